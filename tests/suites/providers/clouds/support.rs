//! The test clusters, and assertions about runs.

use std::collections::BTreeMap;
use std::time::Duration;

use castrum_config::blueprint::Group;
use castrum_model::names::Role;
use castrum_model::network::{Port, Protocol};
use castrum_model::resource::Disk;
use castrum_model::settings::Settings;
use castrum_planner::event::EventKind;
use castrum_planner::plan::Progress;
use castrum_reconcile::Outcome;
use castrum_tests::cloud::{Account, Call, Cloud, CloudCluster};
use castrum_tests::cluster::{Cluster, site};
use castrum_tests::stack::stack;

/// The id of all test clusters.
pub const CLUSTER: &str = "0123456789ab";

/// A cluster with only one master.
pub fn single_master() -> Cluster {
    Cluster::new(stack()).group("masters", Role::Master, 1).limits(|limits| limits.min_ready_seconds = 0)
}

/// One node of each role, which needs every kind of resource. The public agents serve one port with TCP and UDP.
pub fn three_roles() -> Cluster {
    let mut cluster = single_master().group("agents", Role::Agent, 1).group("edges", Role::PublicAgent, 1);
    group(&mut cluster, "masters").open_ports = vec![Port { number: 8443, protocol: Protocol::Tcp }.into()];
    group(&mut cluster, "agents").disks = vec![Disk { size_gib: 10, mount: "/data".to_owned() }];
    group(&mut cluster, "edges").open_ports =
        [Protocol::Tcp, Protocol::Udp].map(|protocol| Port { number: 53, protocol }.into()).into();
    cluster
}

pub fn group<'a>(cluster: &'a mut Cluster, name: &str) -> &'a mut Group {
    cluster.blueprint.groups.get_mut(name).unwrap()
}

pub fn site_settings(cluster: &mut Cluster) -> &mut Settings {
    &mut cluster.blueprint.sites.get_mut(&site()).unwrap().settings
}

/// A machine type that is larger than the test clusters need.
pub fn large_type(cloud: Cloud) -> &'static str {
    match cloud {
        Cloud::Aws => "m5.xlarge",
        Cloud::Gcp => "e2-standard-4",
        Cloud::Azure => "Standard_D4s_v5",
        Cloud::OpenStack => "xlarge",
    }
}

/// Whether faults are injected at every call instead of a sample.
pub fn all_points() -> bool {
    std::env::var_os("CASTRUM_ALL_POINTS").is_some()
}

/// The operations of the mutating calls.
pub fn mutations(calls: &[Call]) -> Vec<&str> {
    calls.iter().filter(|call| call.is_mutation()).map(|call| call.operation.as_str()).collect()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Command {
    Apply,
    Destroy,
}

impl Command {
    /// Runs the command on a fresh engine. Returns the outcome, and the messages of the failed steps.
    pub async fn attempt(self, cluster: &CloudCluster) -> (Outcome, String) {
        let (engine, events, _canceller) = cluster.engine();
        let run = async {
            match self {
                Self::Apply => engine.converge(cluster.desired()).await.unwrap(),
                Self::Destroy => engine.destroy().await,
            }
        };
        let outcome =
            tokio::time::timeout(Duration::from_mins(if all_points() { 30 } else { 10 }), run).await;
        let mut failures = BTreeMap::<String, usize>::new();
        for event in events.all() {
            if let EventKind::StepFailed { id, message, .. } = event.kind {
                *failures.entry(format!("{id}: {message}")).or_default() += 1;
            }
        }
        let lines: Vec<_> = failures.iter().map(|(failure, count)| format!("{count}x {failure}")).collect();
        let failures = lines.join("\n");
        let started = events.started();
        (outcome.unwrap_or_else(|_| panic!("{self:?} timed out\nsteps: {started:?}\n{failures}")), failures)
    }

    /// Runs the command, which must converge.
    pub async fn run(self, cluster: &CloudCluster) {
        let (Outcome { progress, plan, observed }, failures) = self.attempt(cluster).await;
        let waits = plan.blocked.iter().map(|blocked| format!("{}: {}", blocked.subject, blocked.last_seen));
        let failed = plan.failures.iter().map(|failure| format!("{}: {}", failure.subject, failure.reason));
        assert!(
            progress == Some(Progress::Converged),
            "{self:?} did not converge\n{failures}\nunfinished: {:#?}\nunobserved: {:?}",
            failed.chain(waits).collect::<Vec<_>>(),
            observed.unobserved
        );
    }
}

/// Asserts that the plan is empty, and that `apply` makes no mutating call.
pub async fn assert_nothing_to_do(account: &Account, cluster: &CloudCluster) {
    account.proxy.take_calls();
    assert_eq!(cluster.plan().await, BTreeMap::new(), "the plan should be empty");
    Command::Apply.run(cluster).await;
    assert_eq!(mutations(&account.proxy.take_calls()), [""; 0], "`apply` should change nothing");
}
