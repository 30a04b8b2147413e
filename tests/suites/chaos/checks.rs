//! Decides whether a cluster has healed. Each error describes the first problem.

use std::thread::sleep;
use std::time::Duration;

use castrum_provider::PowerState;
use jiff::Timestamp;
use serde_json::Value;

use crate::kubernetes::workloads::ETCDCTL;
use crate::outages::MASTERS;
use crate::outages::client::Client;
use crate::outages::output::check_health;
use crate::world::TestCluster;

/// The shortest time for which no request of the client may fail.
const QUIET_PERIOD: Duration = Duration::from_secs(3);
/// Prints the status files of the processes that a signal has stopped.
const LIST_FROZEN: &str = "grep -ls '^State:.T' /proc/[0-9]*/status || true";

/// Asks the client, the machines and Kubernetes, and only then `status`.
pub(super) fn cluster_works(world: &TestCluster, client: &Client) -> Result<(), String> {
    let start = Timestamp::now();
    sleep(QUIET_PERIOD);
    client.check_since(start)?;

    for (node, (_, power)) in world.machines() {
        if power != PowerState::On {
            return Err(format!("{node} is {power:?}"));
        }
        let frozen = world.exec(&node, LIST_FROZEN);
        if !frozen.is_empty() {
            return Err(format!("{node} has a frozen process: {frozen}"));
        }
    }

    let nodes = world.try_kubectl_line("get nodes --no-headers --request-timeout=20s")?;
    if nodes.matches(" Ready ").count() != world.nodes().len() {
        return Err(nodes);
    }
    check_health(world)
}

/// Checks that etcd has a member for each master, and that all have the same data at the current revision.
pub(super) fn etcd_hashes_agree(world: &TestCluster) -> Result<(), String> {
    let hashes = |flags: &str| {
        let line =
            format!("{ETCDCTL} --command-timeout=30s endpoint hashkv --write-out=json {flags} 2>&1 || true");
        let output = world.exec(MASTERS[0], &line);
        serde_json::from_str::<Vec<Value>>(&output).map_err(|error| format!("{error}: {output}"))
    };

    let revision = hashes("")?[0]["HashKV"]["header"]["revision"].as_u64().expect("a revision");
    let members = hashes(&format!("--cluster --rev={revision}"))?;

    let values: Vec<_> =
        members.iter().map(|member| member["HashKV"]["hash"].as_u64().expect("a hash")).collect();
    if values == [values[0]; MASTERS.len()] { Ok(()) } else { Err(format!("{members:?}")) }
}
