//! Finds the fields that custom resources lose when their CRD changes.
//!
//! The API server drops every field that the schema does not specify. See
//! <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definitions/#field-pruning>.

use std::collections::{BTreeMap, BTreeSet};

use castrum_planner::data_loss::{Data, DataLoss, DataLossPlan};
use castrum_planner::software::ReleaseChange;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::{Api, Client};
use serde_json::Value;

use super::crds::Crd;
use super::ext::{ApiExt as _, list_json, resource};
use super::history::RELEASE_NAME_ANNOTATION;
use super::manifest::{annotation, list, name_of, string};
use crate::{Error, ErrorKind};

/// The top-level fields that are not the user's data.
const IGNORED_FIELDS: [&str; 4] = ["apiVersion", "kind", "metadata", "status"];

/// The fields that are lost if the CRDs among `next` are applied. The release's own objects do not count, because its
/// chart declares them.
pub(super) async fn lost_fields(
    client: &Client,
    change: &ReleaseChange,
    next: &[Value],
) -> Result<Vec<DataLoss>, Error> {
    let mut losses = Vec::new();
    for definition in next.iter().filter(|object| object["kind"] == "CustomResourceDefinition") {
        let resource = name_of(definition);
        for (path, count) in count_users(client, change, definition).await? {
            losses.push(DataLoss {
                data: Data::Field { resource: resource.to_owned(), path },
                release: None,
                cause: format!(
                    "`{}` removes it from the CRD, and it is set in {count} of the objects",
                    change.name
                ),
            });
        }
    }
    Ok(losses)
}

/// Checks `definitions` again just before they are applied, because the plan may not have been able to render them.
pub(super) async fn refuse_unapproved(
    client: &Client,
    change: &ReleaseChange,
    definitions: &[Value],
    approved: &DataLossPlan,
) -> Result<(), Error> {
    let losses = lost_fields(client, change, definitions).await?;
    let Some(loss) = losses.iter().find(|loss| !approved.names(&loss.data)) else { return Ok(()) };
    let text =
        format!("`{}` was not changed, because the approved plan did not name {}", change.name, loss.data);
    Err(Error::new(ErrorKind::Refused, text)
        .hint("run `castrum apply` to review the loss, or remove the field from the objects"))
}

/// The number of objects that set each field which `definition` no longer has.
async fn count_users(
    client: &Client,
    change: &ReleaseChange,
    definition: &Value,
) -> Result<BTreeMap<String, usize>, Error> {
    let mut users = BTreeMap::new();
    // The live schema stays JSON, like the one that it is compared with.
    let api = Api::<DynamicObject>::all_with(client.clone(), &resource::<Crd>());
    let live = api.find(name_of(definition)).await?.map_or_default(|live| live.data);
    let Some(stored) = list(&live, "/spec/versions").iter().find(|version| version["storage"] == true) else {
        return Ok(users);
    };

    // Without a conversion webhook, the next write stores an object unchanged under the new storage version.
    let is_converted = definition["spec"]["conversion"]["strategy"] == "Webhook";
    let next = list(definition, "/spec/versions").iter().find(|version| {
        if is_converted { version["name"] == stored["name"] } else { version["storage"] == true }
    });
    let Some(next) = next.filter(|next| next["schema"] != stored["schema"]) else { return Ok(users) };
    let [old, new] = [stored, next].map(|version| &version["schema"]["openAPIV3Schema"]);

    let kind = GroupVersionKind::gvk(
        string(&live, "/spec/group"),
        string(stored, "/name"),
        string(&live, "/spec/names/kind"),
    );
    let kind = ApiResource::from_gvk_with_plural(&kind, string(&live, "/spec/names/plural"));
    for object in list_json(client, &kind, ListParams::default()).await? {
        if annotation(&object, RELEASE_NAME_ANNOTATION) == change.name.as_str() {
            continue;
        }
        for path in pruned("", &object, old, new) {
            *users.entry(path).or_default() += 1;
        }
    }
    Ok(users)
}

/// The paths in `value` that the schema `new` lacks, except those that only have the default of the schema `old`.
fn pruned(path: &str, value: &Value, old: &Value, new: &Value) -> BTreeSet<String> {
    let keeps_unknown = new["x-kubernetes-preserve-unknown-fields"] == true;
    let is_resource = path.is_empty() || new["x-kubernetes-embedded-resource"] == true;

    let mut paths = BTreeSet::new();
    if let Some(items) = value.as_array()
        && !keeps_unknown
    {
        for item in items {
            paths.extend(pruned(&format!("{path}[]"), item, &old["items"], &new["items"]));
        }
    }

    for (key, value) in value.as_object().into_iter().flatten() {
        if is_resource && IGNORED_FIELDS.contains(&key.as_str()) {
            continue;
        }
        let path = format!("{path}.{key}");
        let [old, new] =
            [old, new].map(|schema| schema["properties"].get(key).unwrap_or(&schema["additionalProperties"]));
        if !new.is_null() {
            paths.extend(pruned(&path, value, old, new));
        } else if !keeps_unknown && old["default"] != *value {
            paths.insert(path);
        }
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chart::parse_document;

    #[test]
    fn only_values_that_someone_has_set_are_lost() {
        let [object, old, new] = [
"{metadata: {name: a}, size: 3, mode: fast, ports: [{name: a, tls: true}], labels: {a: b}, extra: {a: b}}",
"properties: {mode: {default: fast}}",
"properties:
               ports: {items: {properties: {name: {}}}}
               labels: {additionalProperties: {}}
               extra: {x-kubernetes-preserve-unknown-fields: true}",
].map(|text| parse_document(text).unwrap());
        assert_eq!(Vec::from_iter(pruned("", &object, &old, &new)), [".ports[].tls", ".size"]);
    }
}
