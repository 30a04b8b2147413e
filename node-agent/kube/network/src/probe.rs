//! Verifies that a user's workload would run on this node.
//!
//! The `DaemonSet` `pod-probe` keeps one small pod on each node. The probe tests the network from inside that pod, and
//! deletes the pod from time to time. Its replacement passes through admission, the controller manager, the scheduler,
//! the kubelet, the runtime and CNI, although no agent may create pods.

mod connectivity;
mod pods;
mod requests;

use std::net::IpAddr;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, anyhow};
use castrum_kube_runtime::api::{self, conditions, node_selector};
use castrum_kube_runtime::controller::{Cache, Controller, RESYNC};
use castrum_kube_runtime::status::StatusFile;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::{Node, NodeCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use rustix::fs::{StatVfs, StatVfsMountFlags, statvfs};
use tokio::time::timeout;

use pods::ProbePods;
use requests::Requests;

const NAMESPACE: &str = "castrum-system";
/// The name of the `DaemonSet`, its Service and the Lease.
const NAME: &str = "pod-probe";
/// Longer than the longest timeout of an admission webhook, so that the error names the webhook.
const PASS_TIMEOUT: Duration = Duration::from_secs(45);

/// How long a healthy node may show a fault. Other controllers repair drift within this time, and kube-proxy follows a
/// replaced pod.
const FAULT_GRACE: Duration = Duration::from_secs(20);
/// How long a healthy node may wait for a new pod that shows no fault.
const START_GRACE: Duration = Duration::from_secs(90);
/// Each may be on its own file system. The kubelet watches only its own, and does not notice that it is read-only.
const DATA_DIRECTORIES: [&str; 3] = ["/var/lib/castrum", "/var/lib/castrum/etcd", "/var/lib/kubelet"];

#[derive(clap::Args)]
pub struct Args {
    /// Castrum's name for this node
    #[arg(long)]
    node: String,
    /// Also verify that the API accepts writes and admits pods
    #[arg(long)]
    api_writes: bool,
    /// Also verify that the pod reaches other nodes, their pods and the DNS resolver
    #[arg(long)]
    worker: bool,
    /// The resolvers for names outside the cluster; by default, those of the node
    #[arg(long = "resolver")]
    resolvers: Vec<IpAddr>,
}

/// Why a pass did not succeed.
#[derive(Debug)]
struct Failure {
    error: anyhow::Error,
    /// How long the node still counts as healthy.
    grace: Duration,
}

impl Failure {
    fn waiting(message: String) -> Self {
        Self { error: anyhow!(message), grace: START_GRACE }
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self { error, grace: FAULT_GRACE }
    }
}

/// Hides short failures of a healthy node. Only a successful pass makes a node healthy.
#[derive(Default)]
struct Verdict {
    is_healthy: bool,
    failing_since: Option<Instant>,
    /// When the failures other than [`Failure::waiting`] began.
    faulty_since: Option<Instant>,
}

impl Verdict {
    fn update(&mut self, outcome: Result<(), Failure>, now: Instant) -> Result<()> {
        let Err(failure) = outcome else {
            *self = Self { is_healthy: true, ..Self::default() };
            return Ok(());
        };

        let failing_since = *self.failing_since.get_or_insert(now);
        let since =
            if failure.grace == START_GRACE { failing_since } else { *self.faulty_since.get_or_insert(now) };
        self.is_healthy &= now < since + failure.grace;
        if self.is_healthy { Ok(()) } else { Err(failure.error) }
    }
}

#[derive(Clone, PartialEq)]
struct OwnNode {
    name: String,
    fault: Option<String>,
}

/// Describes the first condition that keeps new pods off the Node.
fn node_fault(node: &Node) -> Option<String> {
    conditions(node).find_map(|NodeCondition { type_, status, message, .. }| {
        let message = message.as_deref().unwrap_or_default();
        match (type_.as_str(), status == "True") {
            ("Ready", false) => Some(format!("the Node is not Ready: {message}")),
            ("DiskPressure", true) => Some(
                "the Node has DiskPressure, so the kubelet evicts pods: free space under /var/lib, or enlarge the disk".to_owned(),
            ),
            ("MemoryPressure" | "PIDPressure" | "NetworkUnavailable", true) => Some(format!("the Node has {type_}: {message}")),
            _ => None,
        }
    })
}

fn disk_fault(disk: &StatVfs) -> Option<&'static str> {
    if disk.f_flag.contains(StatVfsMountFlags::RDONLY) {
        Some("is read-only: look for disk errors with `dmesg`, then repair it and reboot the node")
    } else if disk.f_bavail == 0 {
        Some("is full: delete files, or enlarge the disk")
    } else {
        // Btrfs reports no inodes at all.
        (disk.f_files > 0 && disk.f_favail == 0)
            .then_some("has no free inodes: find their users with `du --inodes -x`")
    }
}

async fn renew_lease(client: &Client) -> Result<()> {
    let lease = Lease {
        metadata: ObjectMeta { name: Some(NAME.to_owned()), ..ObjectMeta::default() },
        spec: Some(LeaseSpec { renew_time: Some(MicroTime(Timestamp::now())), ..LeaseSpec::default() }),
    };
    let leases = Api::<Lease>::namespaced(client.clone(), NAMESPACE);
    let renewed = leases.patch(NAME, &PatchParams::apply(NAME).force(), &Patch::Apply(lease)).await;
    renewed.map(drop).context("the API does not accept writes")
}

async fn probe(args: &Args, client: &Client, nodes: &Cache<OwnNode>) -> Result<(), Failure> {
    let node = nodes.list()?.pop().context("the kubelet has not registered its Node")?;
    if let Some(fault) = node.fault {
        return Err(Failure { error: anyhow!(fault), grace: Duration::ZERO });
    }

    for path in DATA_DIRECTORIES {
        if let Some(fault) = statvfs(path).ok().as_ref().and_then(disk_fault) {
            return Err(anyhow!("the file system of {path} {fault}").into());
        }
    }

    let pods = ProbePods::read(client).await?;
    if args.api_writes {
        renew_lease(client).await?;
        pods.check_admission().await?;
        pods.request_missing_pods().await?;
    }

    let Some(address) = pods.running_pod(&node.name).await? else { return Ok(()) };
    connectivity::check_node(address).await?;
    if args.worker {
        connectivity::check_cluster(address, &pods.peers(&node.name).await?, &args.resolvers).await?;
    }
    Ok(())
}

pub async fn run(args: Args) -> Result<()> {
    let client = api::client().await?;
    let controller = Controller::default();
    let mut requests = Requests::watch(&controller, &client);
    let nodes = controller.watch(Api::all(client.clone()), &node_selector(&args.node), |node: &Node| {
        Some(OwnNode { name: node.name_any(), fault: node_fault(node) })
    });
    let mut status = StatusFile::new()?;
    let mut verdict = Verdict::default();

    loop {
        let started = SystemTime::now();
        let request = requests.unanswered();
        let outcome = timeout(PASS_TIMEOUT, probe(&args, &client, &nodes)).await;
        let outcome = outcome.unwrap_or_else(|_| Err(anyhow!("the API does not respond").into()));
        status.report(&verdict.update(outcome, Instant::now()))?;
        if verdict.failing_since.is_none() {
            status.confirm(started)?;
            if let Some(request) = request {
                // After a timeout, the next pass answers.
                let _ = timeout(PASS_TIMEOUT, requests.answer(request, &args.node)).await;
            }
        }

        // `apply` waits for the first success, so a new failure is probed more often.
        let retry = verdict
            .failing_since
            .map(|since| (since.elapsed() / 20).clamp(Duration::from_millis(500), RESYNC));
        controller.wait_for_change(retry.unwrap_or(RESYNC)).await;
    }
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    #[test]
    fn only_a_healthy_node_gets_a_grace_period() {
        let start = Instant::now();
        let mut verdict = Verdict::default();
        let mut is_healthy =
            |second, outcome| verdict.update(outcome, start + Duration::from_secs(second)).is_ok();
        let waiting = || Err(Failure::waiting(String::new()));
        let fault = || Err(anyhow!("no route").into());

        assert!(!is_healthy(0, waiting()));
        assert!(is_healthy(1, Ok(())));
        assert!(is_healthy(10, waiting()));
        assert!(is_healthy(50, fault()), "a slow start does not use up the grace period for faults");
        assert!(!is_healthy(70, fault()));
        assert!(!is_healthy(71, waiting()));

        assert!(is_healthy(100, Ok(())));
        assert!(is_healthy(110, waiting()));
        assert!(!is_healthy(200, waiting()));
    }

    #[test]
    fn file_system_needs_free_blocks_and_inodes_if_it_counts_them() {
        let is_faulty = |blocks, inodes| {
            let mut disk = statvfs("/").unwrap();
            disk.f_flag = StatVfsMountFlags::empty();
            disk.f_bavail = blocks;
            disk.f_files = inodes;
            disk.f_favail = 0;
            disk_fault(&disk).is_some()
        };
        assert_eq!([is_faulty(1, 0), is_faulty(0, 0), is_faulty(1, 100)], [false, true, true]);
    }

    #[test]
    fn pressure_is_a_fault_but_a_cordon_is_not() {
        let fault = |condition: &str| {
            node_fault(&from_yaml(&format!(
                "{{spec: {{unschedulable: true}}, status: {{conditions: [{condition}]}}}}"
            )))
        };
        assert_eq!(fault("{type: Ready, status: 'True'}, {type: DiskPressure, status: 'False'}"), None);
        assert!(fault("{type: DiskPressure, status: 'True'}").unwrap().contains("DiskPressure"));
        assert_eq!(
            fault("{type: Ready, status: Unknown, message: silent}").unwrap(),
            "the Node is not Ready: silent"
        );
    }
}
