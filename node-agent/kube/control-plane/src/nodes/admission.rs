//! Publishes the current nodes for the admission policy `castrum-node-registration`, which keeps a removed agent from
//! registering again. The list is an annotation of that policy's binding.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result};
use castrum_kube_runtime::api::{MergePatch, ignore_race};
pub(super) use k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicyBinding as Binding;
use k8s_openapi::jiff::Timestamp;
use kube::{Api, ResourceExt as _};

use super::{Record, is_outdated, read_declared};

pub(super) const LABEL: &str = "castrum.internal/current-nodes";
/// `NAME=ADDRESS` for each node, separated by spaces.
const NODES_ANNOTATION: &str = "castrum.internal/nodes";
/// The time at which a master received the published list.
const RECEIVED_ANNOTATION: &str = "castrum.internal/received";

/// The patch that gives `binding` the address of each declared node, or `None` if it is current.
fn plan(binding: &Binding, declared: &BTreeMap<String, Record>, now: Timestamp) -> Option<MergePatch> {
    let received = declared.values().next()?.received;
    let entries: Vec<_> =
        declared.iter().map(|(name, record)| format!("{name}={}", record.address)).collect();
    let nodes = entries.join(" ");

    let published = binding.annotations();
    let recorded = published.get(RECEIVED_ANNOTATION).and_then(|text| text.parse().ok());
    if published.get(NODES_ANNOTATION) == Some(&nodes)
        || is_outdated(received, recorded.unwrap_or_default(), now)
    {
        return None;
    }

    let mut patch = MergePatch::annotation(NODES_ANNOTATION, Some(&nodes));
    patch.metadata.annotations.insert(RECEIVED_ANNOTATION.to_owned(), Some(received.to_string()));
    patch.metadata.resource_version = binding.resource_version();
    Some(patch)
}

/// Updates the binding with the label [`LABEL`], once the component `addons` has created it.
pub(super) async fn publish(api: &Api<Binding>, labeled: &[Binding], file: &Path) -> Result<()> {
    let declared = read_declared(file).with_context(|| format!("failed to read {}", file.display()))?;
    let Some(binding) = labeled.first() else { return Ok(()) };
    let Some(patch) = plan(binding, &declared, Timestamp::now()) else { return Ok(()) };

    let patched = patch.send(api, &binding.name_any()).await;
    ignore_race(patched).context("failed to publish the list of current nodes")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn declared(names: &[&str], second: i64) -> BTreeMap<String, Record> {
        let received = Timestamp::from_second(second).unwrap();
        let record = Record { received, address: "10.0.0.1".to_owned(), ..Record::default() };
        names.iter().map(|&name| (name.to_owned(), record.clone())).collect()
    }

    fn apply(binding: &mut Binding, patch: MergePatch) {
        let annotations = patch.metadata.annotations.into_iter();
        binding.annotations_mut().extend(annotations.map(|(key, value)| (key, value.unwrap())));
    }

    #[test]
    fn master_with_an_older_list_does_not_readmit_a_node() {
        let now = Timestamp::now();
        let before = declared(&["kept", "removed"], 10);
        let after = declared(&["kept"], 20);

        let mut binding = Binding::default();
        for (nodes, expected) in [(&before, "kept=10.0.0.1 removed=10.0.0.1"), (&after, "kept=10.0.0.1")] {
            let patch = plan(&binding, nodes, now).unwrap();
            apply(&mut binding, patch);
            assert_eq!(binding.annotations()[NODES_ANNOTATION], expected);
        }

        assert_eq!(plan(&binding, &before, now), None);
        assert_eq!(plan(&binding, &after, now), None);
    }
}
