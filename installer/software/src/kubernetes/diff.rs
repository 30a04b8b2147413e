//! Compares the objects of a release with the live cluster.
//!
//! The API server predicts the result of each write in a dry run, so defaults, units and mutating webhooks cause no
//! false differences.

use std::collections::BTreeMap;

use castrum_planner::diff::{Fields, ObjectAction, ObjectChange, compare, fields};
use castrum_planner::software::{ManualEdits, ReleaseChange};
use futures_util::{StreamExt as _, stream};
use kube::api::{DynamicObject, Patch, PatchParams};
use kube::{Api, Client};
use serde_json::{Map, Value, json};

use super::discovery::Discovery;
use super::ext::ApiExt as _;
use super::history::RELEASE_NAME_ANNOTATION;
use super::manifest::{annotation, display_name, name_of, namespace_of, string};
use super::ownership::{HELM, Owner, has_client_side_fields, without_fields_of};
use super::releases::Revision;
use super::static_volumes;
use crate::post_render::POLICY;
use crate::secrets::KnownSecrets;
use crate::{Deployment, Error};

pub(super) const CONCURRENT_OBJECTS: usize = 8;

/// The beginnings of the paths that servers and tools maintain. `last-applied-configuration` may also repeat a Secret's data.
const BOOKKEEPING: [&str; 10] = [
    "status.",
    "metadata.managedFields",
    "metadata.generation",
    "metadata.resourceVersion",
    "metadata.namespace",
    "metadata.labels.app.kubernetes.io/managed-by",
    "metadata.annotations.meta.helm.sh/",
    "metadata.annotations.castrum.internal/",
    "metadata.annotations.kubectl.kubernetes.io/last-applied-configuration",
    "spec.template.metadata.annotations.kubectl.kubernetes.io/restartedAt",
];

/// An object of a manifest that exists in the cluster.
struct LiveObject<'a> {
    api: Api<DynamicObject>,
    declared: &'a Value,
    live: Value,
}

impl<'a> LiveObject<'a> {
    /// `namespace` is that of the release.
    async fn find(
        discovery: &Discovery,
        namespace: &str,
        declared: &'a Value,
    ) -> Result<Option<Self>, Error> {
        let Some(api) = discovery.api_of(declared, namespace).await? else { return Ok(None) };
        let live = api.find(name_of(declared)).await?;
        Ok(live.map(|live| Self { api, declared, live: json!(live) }))
    }

    async fn dry_run(&self, patch: Patch<&Value>) -> Result<Option<DynamicObject>, Error> {
        let mut params = PatchParams::apply(HELM).dry_run();
        params.force = matches!(patch, Patch::Apply(_));
        self.api.patch_opt(name_of(self.declared), &params, patch).await
    }

    /// The object after it is applied. `None` if the API would reject it now.
    async fn predict(&self) -> Option<Value> {
        // Helm adds this label. A Job without any would get those of its pods.
        let mut applied = self.declared.clone();
        if applied["kind"] == "Job" && applied["metadata"]["labels"].as_object().is_none_or(Map::is_empty) {
            applied["metadata"]["labels"] = json!({ "app.kubernetes.io/managed-by": "Helm" });
        }

        let predicted = match self.dry_run(Patch::Apply(&applied)).await {
            Ok(predicted) => predicted,
            Err(_) => self.dry_run(Patch::Merge(self.declared)).await.ok()?,
        };
        predicted.map(|object| json!(object))
    }

    /// An edit that cannot be reverted, such as the growth of a claim, is not among the reverted ones.
    async fn edits(&self) -> ManualEdits {
        let Self { declared, live, .. } = self;
        let wanted = visible_fields(declared);
        let current = visible_fields(live);
        let is_declared = |path: &String| {
            wanted.contains_key(path)
                || path.strip_prefix("data.").is_some_and(|key| declared["stringData"].get(key).is_some())
        };

        let mut edits = ManualEdits::default();
        if wanted.iter().any(|(path, value)| current.get(path) != Some(value))
            && let Some(predicted) = self.predict().await
        {
            let [before, after] = [live, &predicted]
                .map(|object| visible_fields(&without_fields_of(Owner::Controller, live, object)));
            if before
                .keys()
                .chain(after.keys())
                .any(|path| is_declared(path) && before.get(path) != after.get(path))
            {
                edits.reverted.push(display_name(declared));
            }
        }

        let unedited = visible_fields(&without_fields_of(Owner::Person, live, live));
        let added = current.keys().filter(|path| !unedited.contains_key(*path) && !is_declared(path));
        // The API allocates node ports.
        let added = added.filter(|path| path.rsplit('.').next() != Some("nodePort"));
        edits.kept.extend(added.map(|path| format!("{} {path}", display_name(declared))));
        edits
    }
}

/// The changes that people have made to the objects of `revision`. Skips objects that cannot be read, which the
/// release's health reports.
pub(super) async fn manual_edits(client: &Client, revision: &Revision) -> ManualEdits {
    let discovery = &Discovery::new(client);
    let of_objects = stream::iter(&revision.objects).map(|declared| async move {
        Some(
            LiveObject::find(discovery, revision.namespace_of(declared), declared).await.ok()??.edits().await,
        )
    });

    let mut all = ManualEdits::default();
    for edits in of_objects.buffered(CONCURRENT_OBJECTS).collect::<Vec<_>>().await.into_iter().flatten() {
        all.reverted.extend(edits.reverted);
        all.kept.extend(edits.kept);
    }
    all
}

/// Reverts the edits that Helm cannot. Its client-side apply ignores the live state of custom resources, and its
/// server-side apply fails if an edit has changed the key of a list item, such as the number of a Service's port.
/// `next` has the objects after the change, so that no field passes through its old value.
pub(super) async fn revert_edits(
    client: &Client,
    change: &ReleaseChange,
    deployment: &Deployment,
    next: &[Value],
) -> Result<(), Error> {
    let discovery = &Discovery::new(client);
    for declared in next.iter().filter(|object| change.edited.contains(&display_name(object))) {
        let Some(object) = LiveObject::find(discovery, &change.namespace, declared).await? else { continue };
        let is_client_side_extension =
            !deployment.release.server_side_apply && string(declared, "/apiVersion").contains('.');
        if is_client_side_extension || object.dry_run(Patch::Apply(declared)).await.is_err() {
            object
                .api
                .patch_opt(name_of(declared), &PatchParams::apply(HELM), Patch::Merge(declared))
                .await?;
        }
    }
    Ok(())
}

/// A release before and after a change.
pub(super) struct Comparison<'a> {
    pub client: &'a Client,
    pub discovery: &'a Discovery,
    pub change: &'a ReleaseChange,
    pub revision: Option<&'a Revision>,
    /// The objects and hooks after the change.
    pub next: &'a [Value],
}

impl Comparison<'_> {
    pub fn installed(&self) -> &[Value] {
        self.revision.map_or(&[], |revision| &revision.objects)
    }

    /// The objects that the change creates or updates.
    pub async fn writes(&self, deployment: &Deployment) -> Vec<ObjectChange> {
        let values = self.revision.map_or(&Value::Null, Revision::values);
        let secrets = KnownSecrets::new(deployment, values, self.installed().iter().chain(self.next));

        let applied =
            without_hooks(self.next).map(|declared| self.object_change(declared, deployment, &secrets));
        let mut changes: Vec<_> = stream::iter(applied).buffered(CONCURRENT_OBJECTS).collect().await;
        changes.retain(|change| change.action != ObjectAction::Update || !change.fields.is_empty());
        changes
    }

    pub async fn deletions(&self) -> Result<Vec<ObjectChange>, Error> {
        let Some(revision) = self.revision else { return Ok(Vec::new()) };
        let mut staying = revision.handed_over(self.client).await?;
        let mut bound = static_volumes::bound(self.client, revision).await?;
        bound.retain(|volume| !self.change.volumes.contains(&volume.claim));
        staying.extend(bound.into_iter().map(|volume| volume.object));

        let owned = revision.objects.iter().filter(|object| !staying.contains(object));
        Ok(deletions_between(owned, self.next, &self.change.namespace))
    }

    /// Whether the masters delete their own object of this name before the release changes.
    pub async fn is_freed(&self, declared: &Value, deployment: &Deployment) -> bool {
        if !deployment.frees_metrics_api || declared["kind"] != "APIService" {
            return false;
        }
        let found = LiveObject::find(self.discovery, &self.change.namespace, declared).await;
        matches!(found, Ok(Some(object)) if is_built_in_metrics_api(&object.live))
    }

    async fn object_change(
        &self,
        declared: &Value,
        deployment: &Deployment,
        secrets: &KnownSecrets,
    ) -> ObjectChange {
        if self.is_freed(declared, deployment).await {
            return whole_object(declared, ObjectAction::Create);
        }

        let namespace = &self.change.namespace;
        let prediction = match LiveObject::find(self.discovery, namespace, declared).await {
            Ok(None) => return whole_object(declared, ObjectAction::Create),
            Ok(Some(object)) => object.predict().await.map(|predicted| [object.live, predicted]),
            Err(_) => None,
        };

        // Without a prediction, for example until the same change has upgraded a CRD, compare the manifests.
        let mut before = find(self.installed(), declared, namespace).map_or_default(visible_fields);
        let mut after = visible_fields(declared);
        if let Some(objects) = prediction {
            let [live, mut predicted] = objects.each_ref().map(visible_fields);
            // Helm also removes the fields that an earlier client-side apply has set.
            if has_client_side_fields(&objects[0]) {
                predicted.retain(|path, value| after.contains_key(path) || before.get(path) != Some(value));
            }
            before = live;
            after = predicted;
        }

        update(declared, &before, &after, secrets)
    }

    /// A warning for the objects that `next` adds to the release, but that already exist. Helm refuses to take those over.
    pub async fn ownership_conflict(&self, deployment: &Deployment) -> Option<String> {
        let ReleaseChange { name, namespace, .. } = self.change;
        let mut taken = Vec::new();
        for declared in without_hooks(self.next) {
            if find(self.installed(), declared, namespace).is_none()
                && !self.is_freed(declared, deployment).await
                && let Ok(Some(object)) = LiveObject::find(self.discovery, namespace, declared).await
                && annotation(&object.live, RELEASE_NAME_ANNOTATION) != name.as_str()
            {
                taken.push(display_name(declared));
            }
        }

        let warning = "Helm fails if these objects still exist by then, because they are not the release's";
        (!taken.is_empty()).then(|| format!("{warning}: {}", taken.join(", ")))
    }
}

fn is_built_in_metrics_api(registration: &Value) -> bool {
    let service = &registration["spec"]["service"];
    name_of(registration) == "v1beta1.metrics.k8s.io"
        && service["namespace"] == "castrum-system"
        && service["name"] == "observability-api"
}

/// The changes from one manifest to the next. Unlike a [`Comparison`], this knows nothing of the API's defaults.
pub(super) fn writes_between(
    installed: &[Value],
    next: &[Value],
    namespace: &str,
    secrets: &KnownSecrets,
) -> Vec<ObjectChange> {
    let installed = by_identity(installed, namespace);
    let changes = without_hooks(next).filter_map(|declared| {
        let Some(before) = installed.get(&identity(declared, namespace)) else {
            return Some(whole_object(declared, ObjectAction::Create));
        };
        let change = update(declared, &visible_fields(before), &visible_fields(declared), secrets);
        (!change.fields.is_empty()).then_some(change)
    });
    changes.collect()
}

/// The `installed` objects that Helm deletes, because `next` lacks them.
pub(super) fn deletions_between<'a>(
    installed: impl Iterator<Item = &'a Value>,
    next: &[Value],
    namespace: &str,
) -> Vec<ObjectChange> {
    let next = by_identity(next, namespace);
    let deleted = installed.filter(|object| {
        annotation(object, POLICY) != "keep" && !next.contains_key(&identity(object, namespace))
    });
    deleted.map(|object| whole_object(object, ObjectAction::Delete)).collect()
}

fn update(declared: &Value, before: &Fields, after: &Fields, secrets: &KnownSecrets) -> ObjectChange {
    let is_sensitive = |path: &str, value: &Value| {
        (declared["kind"] == "Secret" && !path.starts_with("metadata.")) || secrets.occur_in(value)
    };
    ObjectChange {
        fields: compare(before, after, is_sensitive),
        ..whole_object(declared, ObjectAction::Update)
    }
}

fn whole_object(object: &Value, action: ObjectAction) -> ObjectChange {
    ObjectChange { object: display_name(object), action, fields: Vec::new() }
}

fn visible_fields(object: &Value) -> Fields {
    let mut all = fields(object);
    all.retain(|path, _| !BOOKKEEPING.iter().any(|prefix| path.starts_with(prefix)));
    if object["kind"] == "CustomResourceDefinition" {
        // Most of a schema is documentation.
        all.retain(|path, _| path.rsplit('.').next() != Some("description"));
    }
    all
}

pub(super) fn without_hooks(objects: &[Value]) -> impl Iterator<Item = &Value> {
    objects.iter().filter(|object| object["metadata"]["annotations"].get("helm.sh/hook").is_none())
}

/// The version of `object` among `objects`. `namespace` is that of objects that name none.
pub(super) fn find<'a>(objects: &'a [Value], object: &Value, namespace: &str) -> Option<&'a Value> {
    let name = name_of(object);
    let mut same_name =
        objects.iter().filter(|other| other["metadata"]["name"].as_str().unwrap_or_default() == name);
    same_name.find(|other| identity(other, namespace) == identity(object, namespace))
}

/// Like [`find`], for many lookups.
fn by_identity<'a>(objects: &'a [Value], namespace: &str) -> BTreeMap<String, &'a Value> {
    objects.iter().rev().map(|object| (identity(object, namespace), object)).collect()
}

fn identity(object: &Value, namespace: &str) -> String {
    format!("{}/{}", namespace_of(object, namespace), display_name(object))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_api_of_another_server_is_not_the_built_in_one() {
        let is_built_in = |namespace: &str, name: &str| {
            let spec = json!({ "service": { "namespace": namespace, "name": name } });
            is_built_in_metrics_api(
                &json!({ "metadata": { "name": "v1beta1.metrics.k8s.io" }, "spec": spec }),
            )
        };

        assert!(is_built_in("castrum-system", "observability-api"));
        assert!(!is_built_in("kube-system", "metrics-server"));
    }
}
