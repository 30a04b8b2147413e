//! Keeps the blueprint's labels and taints on the Nodes. A kubelet may not set role labels, and sets taints only when it
//! registers.
//!
//! An annotation on each Node records what Castrum has set there. Everything else belongs to others, and stays.
//!
//! A provider ID cannot change. So if a lost instance has a successor, its Node is deleted, and the kubelet registers again.

mod admission;
mod stopped_pods;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use castrum_kube_api::keys::{OUT_OF_SERVICE_TAINT, OUT_OF_SERVICE_VALUE};
use castrum_kube_api::scheduling::parse_taint;
use castrum_kube_runtime::api::{self, MergePatch, NODE_LABEL, NodeSpecPatch, delete_object, ignore_race};
use castrum_kube_runtime::controller::{Controller, list, list_with};
use castrum_kube_runtime::status::describe;
use k8s_openapi::api::core::v1::{Node, NodeStatus, Taint};
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};
use serde::{Deserialize, Serialize};

const RECORD_ANNOTATION: &str = "castrum.internal/metadata";

#[derive(clap::Args)]
pub struct Args {
    /// A JSON object with the `address`, `labels` and `taints` of each node, by Castrum's name for it
    file: PathBuf,
    /// Apply the file once and exit; failures are left to the running controller
    #[arg(long)]
    once: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Metadata {
    labels: BTreeMap<String, String>,
    /// Each is `KEY[=VALUE]:EFFECT`.
    taints: Vec<String>,
    #[serde(rename = "providerId", skip_serializing_if = "Option::is_none")]
    provider_id: Option<String>,
}

/// The metadata of one node, and the time at which a master received it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Record {
    #[serde(flatten)]
    metadata: Metadata,
    #[serde(default)]
    received: Timestamp,
    #[serde(default, skip_serializing)]
    address: String,
}

/// Every master runs this controller. One with an older blueprint must not undo the work of the others.
fn is_outdated(received: Timestamp, recorded: Timestamp, now: Timestamp) -> bool {
    received < recorded && recorded <= now
}

/// The patch that gives `node` the `declared` metadata, or `None` if the Node already has it.
fn plan(node: &Node, declared: &Record, now: Timestamp) -> Option<MergePatch> {
    let recorded = node.annotations().get(RECORD_ANNOTATION).and_then(|text| serde_json::from_str(text).ok());
    let recorded: Record = recorded.unwrap_or_default();
    let desired = if is_outdated(declared.received, recorded.received, now) { &recorded } else { declared };

    let mut patch = MergePatch::default();
    if desired.metadata != recorded.metadata {
        patch = MergePatch::annotation(RECORD_ANNOTATION, Some(&serde_json::to_string(desired).ok()?));
    }

    for key in recorded.metadata.labels.keys().chain(desired.metadata.labels.keys()) {
        let value = desired.metadata.labels.get(key);
        if node.labels().get(key) != value {
            patch.metadata.labels.insert(key.clone(), value.cloned());
        }
    }

    let current = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let mut taints = merge_taints(current, &recorded.metadata, &desired.metadata);
    if api::is_node_ready(node) {
        taints.retain(|taint| {
            taint.key != OUT_OF_SERVICE_TAINT || taint.value.as_deref() != Some(OUT_OF_SERVICE_VALUE)
        });
    }
    if taints != current {
        // The patch replaces the whole list, which other controllers change too.
        patch.metadata.resource_version = node.resource_version();
        patch.spec = Some(NodeSpecPatch::Taints(taints));
    }

    (patch != MergePatch::default()).then_some(patch)
}

/// Whether an earlier instance registered the Node. A Node that is newer than `declared` may be from a later one.
fn is_of_earlier_instance(node: &Node, declared: &Record) -> bool {
    let registered = node.spec.as_ref().and_then(|spec| spec.provider_id.as_ref());
    let ids = registered.zip(declared.metadata.provider_id.as_ref());
    ids.is_some_and(|(registered, declared)| registered != declared)
        && node.creation_timestamp().is_some_and(|created| created.0 < declared.received)
}

fn merge_taints(current: &[Taint], recorded: &Metadata, desired: &Metadata) -> Vec<Taint> {
    let parse =
        |metadata: &Metadata| metadata.taints.iter().filter_map(|text| parse_taint(text)).collect::<Vec<_>>();
    let recorded = parse(recorded);
    let desired = parse(desired);
    // A Node has at most one taint for each key and effect.
    let is_same = |a: &Taint, b: &Taint| a.key == b.key && a.effect == b.effect;
    let is_in = |list: &[Taint], taint: &Taint| list.iter().any(|listed| is_same(listed, taint));

    let mut taints = current.to_vec();
    taints.retain(|taint| is_in(&desired, taint) || !is_in(&recorded, taint));
    for wanted in desired {
        match taints.iter_mut().find(|taint| is_same(taint, &wanted)) {
            Some(taint) => taint.value = wanted.value,
            None => taints.push(wanted),
        }
    }
    taints
}

fn read_declared(file: &Path) -> Result<BTreeMap<String, Record>> {
    let received = std::fs::metadata(file)?.modified()?.try_into()?;
    let nodes: BTreeMap<String, Record> = serde_json::from_slice(&std::fs::read(file)?)?;
    Ok(nodes.into_iter().map(|(name, record)| (name, Record { received, ..record })).collect())
}

async fn reconcile(api: &Api<Node>, nodes: &[Node], file: &Path) -> Result<()> {
    let declared = read_declared(file).with_context(|| format!("failed to read {}", file.display()))?;

    let mut outcome = Ok(());
    for node in nodes {
        let Some(declared) = node.labels().get(NODE_LABEL).and_then(|name| declared.get(name)) else {
            continue;
        };
        let name = node.name_any();
        if is_of_earlier_instance(node, declared) {
            tracing::info!("deleting the Node {name}, because it has a new instance");
            let deleted = delete_object(api, node).await;
            outcome = outcome.and(deleted.with_context(|| format!("failed to delete the Node {name}")));
            continue;
        }

        let Some(patch) = plan(node, declared, Timestamp::now()) else { continue };
        tracing::info!("updating the labels and taints of {name}");
        let patched = ignore_race(patch.send(api, &name).await);
        outcome =
            outcome.and(patched.with_context(|| format!("failed to set the labels and taints of {name}")));
    }
    outcome
}

pub async fn run(args: Args) -> Result<()> {
    let client = api::client().await?;
    let api = Api::<Node>::all(client.clone());
    let bindings = Api::<admission::Binding>::all(client);
    if args.once {
        let pass = async {
            let labeled =
                list_with(bindings.clone(), &ListParams::default().labels(admission::LABEL)).await?;
            admission::publish(&bindings, &labeled, &args.file).await?;
            reconcile(&api, &list(api.clone()).await?, &args.file).await
        };
        if let Err(error) = pass.await {
            tracing::warn!("{}", describe(&error));
        }
        return Ok(());
    }

    tokio::spawn(stopped_pods::collect(api.clone().into_client()));

    let controller = Controller::default();
    let nodes = controller.watch(api.clone(), NODE_LABEL, |node| {
        let conditions = api::conditions(node).cloned().collect();
        let status = NodeStatus { conditions: Some(conditions), ..NodeStatus::default() };
        Some(Node { metadata: node.metadata.clone(), spec: node.spec.clone(), status: Some(status) })
    });
    let labeled = controller.watch(bindings.clone(), admission::LABEL, |binding| Some(binding.clone()));

    let pass = async || {
        let published = admission::publish(&bindings, &labeled.list()?, &args.file).await;
        reconcile(&api, &nodes.list()?, &args.file).await.and(published)
    };
    controller.run(pass).await
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    const APPLIED: &str = "{labels: {tier: gold}, taints: ['gpu=a100:NoSchedule']}";
    const NOTHING: &str = "{labels: {}, taints: []}";

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn record(metadata: &str, second: i64) -> Record {
        Record { metadata: from_yaml(metadata), received: at(second), ..Record::default() }
    }

    /// A Node that got `APPLIED` at second 10, and a label and a taint from an operator.
    fn node() -> Node {
        let mut node: Node = from_yaml(
            "metadata: {resourceVersion: '7', labels: {tier: gold, own: x}}\n\
             spec: {taints: [{key: gpu, value: a100, effect: NoSchedule}, {key: own, effect: NoExecute}]}",
        );
        let annotation = serde_json::to_string(&record(APPLIED, 10)).unwrap();
        node.annotations_mut().insert(RECORD_ANNOTATION.to_owned(), annotation);
        node
    }

    #[test]
    fn current_node_needs_no_write() {
        assert_eq!(plan(&node(), &record(APPLIED, 20), at(30)), None);
    }

    #[test]
    fn only_recorded_labels_and_taints_are_removed() {
        let patch = plan(&node(), &record(NOTHING, 20), at(30)).unwrap();
        assert_eq!(patch.metadata.labels, [("tier".to_owned(), None)].into());
        assert_eq!(patch.spec, Some(NodeSpecPatch::Taints(from_yaml("[{key: own, effect: NoExecute}]"))));
        assert_eq!(patch.metadata.resource_version.as_deref(), Some("7"));
    }

    #[test]
    fn only_castrums_out_of_service_taint_is_removed_and_only_from_a_ready_node() {
        let is_removed = |value: &str, ready: &str| {
            let node = from_yaml(&format!(
                "metadata: {{}}\nspec: {{taints: [{{key: {OUT_OF_SERVICE_TAINT}, value: {value}, effect: NoExecute}}]}}\n\
                 status: {{conditions: [{{type: Ready, status: '{ready}'}}]}}"
            ));
            plan(&node, &record(NOTHING, 20), at(30)).is_some()
        };

        assert!(is_removed("castrum", "True"));
        assert!(!is_removed("castrum", "Unknown"));
        assert!(!is_removed("nodeshutdown", "True"));
    }

    #[test]
    fn manual_changes_are_reverted() {
        let mut node = node();
        node.labels_mut().clear();
        node.spec = from_yaml("{taints: [{key: gpu, value: other, effect: NoSchedule}]}");

        let patch = plan(&node, &record(APPLIED, 10), at(30)).unwrap();
        assert_eq!(patch.metadata.labels, [("tier".to_owned(), Some("gold".to_owned()))].into());
        assert_eq!(
            patch.spec,
            Some(NodeSpecPatch::Taints(from_yaml("[{key: gpu, value: a100, effect: NoSchedule}]")))
        );
    }

    #[test]
    fn only_an_older_node_with_another_provider_id_is_deleted() {
        let node =
            from_yaml("metadata: {creationTimestamp: '1970-01-01T00:00:10Z'}\nspec: {providerID: first}");
        let is_deleted = |id: &str, second| {
            is_of_earlier_instance(
                &node,
                &record(&format!("{{labels: {{}}, taints: [], providerId: {id}}}"), second),
            )
        };

        assert!(is_deleted("second", 20));
        assert!(!is_deleted("second", 5));
        assert!(!is_deleted("first", 20));
        assert!(!is_of_earlier_instance(&node, &record(NOTHING, 20)));
    }

    #[test]
    fn newer_record_wins_unless_it_is_dated_in_the_future() {
        assert_eq!(plan(&node(), &record(NOTHING, 5), at(30)), None);
        assert!(plan(&node(), &record(NOTHING, 5), at(6)).is_some());
    }

    #[test]
    fn stack_renders_the_metadata_of_each_node() {
        let text = crate::rendered::live_file("node-metadata", "nodes.json");
        let nodes: BTreeMap<String, Record> = serde_json::from_str(&text).unwrap();

        assert_eq!(nodes["agents-1"].address, "192.0.2.2");
        assert_eq!(nodes["agents-1"].metadata.labels["tier"], "web");
        assert_eq!(
            nodes["masters-1"].metadata.taints,
            ["node-role.kubernetes.io/control-plane:NoSchedule", "dedicated=web:NoSchedule"]
        );
    }
}
