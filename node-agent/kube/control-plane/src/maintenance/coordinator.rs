//! Carries out the decisions of the module `turns` on the master that has the Lease.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use castrum_kube_api::faults::accepts_pods;
use castrum_kube_api::reboots::{CONFIG_MAP, DATA_KEY, REPORT_ANNOTATION, RebootState, Stage, Turn};
use castrum_kube_api::scheduling::label;
use castrum_kube_runtime::api::{
    self, MergePatch, NODE_LABEL, NodeSpecPatch, config_maps, find_node, ignore_race, is_cordoned,
    is_deleted, is_node_ready,
};
use castrum_kube_runtime::controller::{Cache, Controller, RESYNC};
use castrum_kube_runtime::eviction::{CORDON_ANNOTATION, CORDONED_FOR_REBOOT, is_cordoned_for_reboot};
use castrum_kube_runtime::files::read;
use castrum_kube_runtime::lease::{self, Candidate};
use castrum_kube_runtime::status::describe;
use castrum_kube_runtime::tls::TlsFiles;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use kube::api::{ObjectMeta, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use tokio::time::timeout;

use super::turns::{Cordon, Decision, Facts, NodeFacts, Policy, decide};
use super::{ChangeLog, TURN_INTERVAL, now, read_state};
use crate::drain::{evict_all, workloads};
use crate::etcd::Etcd;

const LEASE: &str = "reboots";
const PASS_TIMEOUT: Duration = Duration::from_mins(1);

#[derive(clap::Args)]
pub struct Args {
    /// Castrum's name for this master
    #[arg(long)]
    node: String,
    /// A JSON object with the `window` and the `drain_seconds`
    #[arg(long)]
    config: PathBuf,
    #[command(flatten)]
    etcd: TlsFiles,
}

fn cordon_of(node: &Node) -> Cordon {
    match (is_cordoned_for_reboot(node), is_cordoned(node)) {
        (true, true) => Cordon::ForReboot,
        (true, false) => Cordon::Lifted,
        (false, true) => Cordon::Other,
        (false, false) => Cordon::Absent,
    }
}

fn node_facts(node: &Node) -> Option<NodeFacts> {
    Some(NodeFacts {
        name: label(node, NODE_LABEL)?.parse().ok()?,
        group: label(node, "castrum.internal/group").map(str::to_owned),
        is_master: label(node, "node-role.kubernetes.io/control-plane").is_some(),
        is_ready: is_node_ready(node),
        accepts_pods: accepts_pods(node) == Some(true),
        cordon: cordon_of(node),
        report: node.annotations().get(REPORT_ANNOTATION).and_then(|text| serde_json::from_str(text).ok()),
    })
}

/// Whether a cordon for a reboot must be set or removed. Any other cordon stays.
fn is_cordon_outdated(cordon: Cordon, is_wanted: bool) -> bool {
    match cordon {
        Cordon::Absent => is_wanted,
        Cordon::ForReboot | Cordon::Lifted => !is_wanted,
        Cordon::Other => false,
    }
}

/// A pod with a claim may be unable to run elsewhere, and the replacements of the others may need it to become ready. So it
/// leaves last, which also keeps it up if a disruption budget blocks the drain.
fn next_evictions(mut pods: Vec<Pod>) -> Vec<Pod> {
    let has_claim = |pod: &Pod| {
        let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        volumes.any(|volume| volume.persistent_volume_claim.is_some())
    };
    if !pods.iter().all(has_claim) {
        pods.retain(|pod| !has_claim(pod));
    }
    pods.retain(|pod| !is_deleted(pod));
    pods
}

struct Coordinator<'a> {
    args: &'a Args,
    client: &'a Client,
    etcd: Etcd,
    controller: Controller,
    nodes: Cache<NodeFacts>,
}

impl Coordinator<'_> {
    async fn lead(&self) {
        let mut log = ChangeLog::default();
        loop {
            let outcome =
                timeout(PASS_TIMEOUT, self.pass()).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
            let has_turn = outcome.as_ref().is_ok_and(|decision| decision.state.turn.is_some());
            log.write(outcome.map_or_else(|error| Some(describe(&error)), |decision| decision.note));
            self.controller.wait_for_change(if has_turn { TURN_INTERVAL } else { RESYNC }).await;
        }
    }

    async fn pass(&self) -> Result<Decision> {
        let policy: Policy = serde_json::from_slice(&read(&self.args.config)?)?;
        let (state, version) = read_state(self.client).await?;
        let nodes = self.nodes.list()?;
        let pods = self.pods_to_drain(state.turn.as_ref()).await?;
        let is_pending = nodes.iter().any(|node| node.pending_since().is_some());
        let etcd_members = if is_pending { self.etcd.available_voters().await } else { None };

        // Until the node has its cordon, it may get further pods.
        let has_workloads = pods.as_ref().is_none_or(|pods| !pods.is_empty());
        let mut decision =
            decide(&state, &Facts { nodes: &nodes, etcd_members, has_workloads }, &policy, now());
        if decision.state != state {
            self.save(&decision.state, version).await?;
        }

        let turn = decision.state.turn.as_ref();
        for node in &nodes {
            self.set_cordon(node, turn.is_some_and(|turn| turn.drains && turn.node == node.name)).await?;
        }
        if let Some(pods) = pods
            && decision.state.turn == state.turn
            && let Some(blocker) = evict_all(self.client, &next_evictions(pods), false).await?
        {
            decision.note = decision.note.map(|note| format!("{note}: {blocker}"));
        }
        Ok(decision)
    }

    /// `None` unless a node is being drained, and has its cordon.
    async fn pods_to_drain(&self, turn: Option<&Turn>) -> Result<Option<Vec<Pod>>> {
        let Some(Turn { node, stage: Stage::Draining { .. }, .. }) = turn else { return Ok(None) };
        match find_node(self.client, node).await? {
            Some(node) if cordon_of(&node) == Cordon::ForReboot => {
                workloads(self.client, &node).await.map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Fails if another master has written the state since `resource_version`.
    async fn save(&self, state: &RebootState, resource_version: Option<String>) -> Result<()> {
        let stored = ConfigMap {
            metadata: ObjectMeta {
                name: Some(CONFIG_MAP.to_owned()),
                resource_version,
                ..ObjectMeta::default()
            },
            data: Some([(DATA_KEY.to_owned(), serde_json::to_string(state)?)].into()),
            ..ConfigMap::default()
        };
        let params = PatchParams::apply("castrum-reboots").force();
        let saved = config_maps(self.client).patch(CONFIG_MAP, &params, &Patch::Apply(stored)).await;
        saved.map(drop).context("failed to record whose turn it is to reboot")
    }

    async fn set_cordon(&self, cached: &NodeFacts, is_wanted: bool) -> Result<()> {
        if !is_cordon_outdated(cached.cordon, is_wanted) {
            return Ok(());
        }
        let node = find_node(self.client, &cached.name).await?;
        let Some(node) = node.filter(|node| is_cordon_outdated(cordon_of(node), is_wanted)) else {
            return Ok(());
        };

        let mut patch = MergePatch::annotation(CORDON_ANNOTATION, is_wanted.then_some(CORDONED_FOR_REBOOT));
        patch.spec = Some(NodeSpecPatch::Unschedulable(is_wanted));
        patch.metadata.resource_version = node.resource_version();
        let sent = patch.send(&Api::<Node>::all(self.client.clone()), &node.name_any()).await;
        ignore_race(sent).with_context(|| format!("failed to change the cordon of {}", cached.name))
    }
}

pub async fn run(args: Args) -> Result<()> {
    let client = api::client().await?;
    let controller = Controller::default();
    let nodes = controller.watch(Api::all(client.clone()), NODE_LABEL, node_facts);
    let etcd = Etcd::local(args.etcd.client()?);
    let coordinator = Coordinator { args: &args, client: &client, etcd, controller, nodes };

    let candidate =
        Candidate { client: &client, lease: LEASE, node: &args.node, duration: &|| lease::DEFAULT_DURATION };
    loop {
        let term = lease::acquire(&candidate).await;
        tracing::info!("this master coordinates the reboots");
        tokio::select! {
            biased;
            cause = term.keep(&candidate) => tracing::warn!("lost the Lease: {cause}"),
            () = coordinator.lead() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    #[test]
    fn pods_with_claims_leave_after_the_others_have_stopped() {
        let database = "{metadata: {name: db}, spec: {containers: [], volumes: [{name: a, persistentVolumeClaim: {claimName: a}}]}}";
        let web = "{metadata: {name: web}}";
        let stopping = "{metadata: {name: web, deletionTimestamp: '2027-01-01T00:00:00Z'}}";

        for (pods, expected) in [
            (vec![database, web], vec!["web"]),
            (vec![database, stopping], vec![]),
            (vec![database], vec!["db"]),
        ] {
            let evicted = next_evictions(pods.into_iter().map(from_yaml).collect());
            assert_eq!(evicted.iter().map(Pod::name_any).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn only_the_cordon_for_a_reboot_is_undone() {
        for (annotations, expected) in [
            ("{castrum.internal/cordoned: reboot}", true),
            ("{castrum.internal/cordoned: 'true'}", false),
            ("{}", false),
        ] {
            let node = from_yaml(&format!(
                "{{metadata: {{annotations: {annotations}}}, spec: {{unschedulable: true}}}}"
            ));
            assert_eq!(is_cordon_outdated(cordon_of(&node), false), expected, "{annotations}");
        }
    }

    #[test]
    fn stack_renders_the_policy() {
        let policy: Policy =
            serde_json::from_str(&crate::rendered::live_file("reboots", "config.json")).unwrap();
        assert_eq!(policy.window.unwrap().duration_seconds, 4 * 3600);
        assert!(policy.drain_seconds > 0);
    }
}
