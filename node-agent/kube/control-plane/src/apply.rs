//! Applies a component's API objects, and deletes those that the component no longer has.
//!
//! This role runs at every boot, when an admission webhook may refuse all writes because its own pod has not started.
//! So it reads first, and an unchanged file needs no write.
//!
//! It then keeps restoring deleted and edited objects. During a rollout, masters have different files, so only those
//! whose file was applied last do that.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use base64::Engine as _;
use castrum_kube_api::keys::owner_key;
use castrum_kube_api::records::recorded;
use castrum_kube_runtime::api::{self, delete_object, only};
use castrum_kube_runtime::controller::{Lenient, RESYNC};
use castrum_kube_runtime::files::read_text;
use castrum_kube_runtime::json::contains;
use castrum_kube_runtime::status::{StatusFile, describe};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, ObjectMeta, Patch, PatchParams};
use kube::core::GroupVersion;
use kube::{Api, Client, ResourceExt as _};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::{sleep, timeout};

/// The number of failed attempts after which applied objects are reported as faulty. Attempts
/// while the API is not ready do not count.
const MAX_FAILURES: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_secs(2);
const ATTEMPT_TIMEOUT: Duration = Duration::from_mins(2);
const RECORD_KEY: &str = "applied.json";
/// Marks an object that is only created if it is missing. It is never changed or deleted, so a user can replace it.
const REPLACEABLE_ANNOTATION: &str = "castrum.internal/replaceable";

#[derive(clap::Args)]
pub struct Args {
    /// The component that owns the objects
    #[arg(long)]
    owner: String,
    /// A YAML file with the objects, in the order in which to apply them
    file: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Kind {
    api_version: String,
    kind: String,
}

#[derive(Debug)]
struct Object {
    kind: Kind,
    body: DynamicObject,
}

impl Object {
    /// Ignores the version, because the API serves one object in all versions of its group.
    fn is_same(&self, other: &Self) -> bool {
        let group =
            |object: &Self| object.kind.api_version.split_once('/').map(|(group, _)| group.to_owned());
        self.kind.kind == other.kind.kind
            && self.body.metadata.name == other.body.metadata.name
            && self.body.metadata.namespace == other.body.metadata.namespace
            && group(self) == group(other)
    }
}

impl std::fmt::Display for Object {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let namespace = self.body.namespace().map_or_default(|namespace| namespace + "/");
        write!(f, "{} {namespace}{}", self.kind.kind, self.body.name_any())
    }
}

#[derive(Debug, PartialEq)]
enum Action {
    /// The object is missing, or its definition has changed.
    Apply,
    /// Someone has edited the object. This may have been a mutating webhook, so a failure is only a warning.
    Revert,
    /// The object has no label of the owner, so the list of live objects lacks it.
    CreateIfMissing,
    Delete,
    /// Removes only the owner's labels from a namespace, which may hold the objects of others.
    Release,
}

fn sha256(text: &str) -> String {
    base64::prelude::BASE64_STANDARD.encode(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()))
}

fn parse(text: &str, owner_key: &str) -> Result<Vec<Object>> {
    let documents: Vec<Value> = serde_saphyr::from_str_multiple(text)?;
    let objects = documents.iter().filter(|document| !document.is_null()).map(|document| {
        let mut body = DynamicObject::deserialize(document)?;
        if !body.annotations().contains_key(REPLACEABLE_ANNOTATION) {
            body.labels_mut().insert(owner_key.to_owned(), "true".to_owned());
            body.annotations_mut().insert(owner_key.to_owned(), sha256(&document.to_string()));
        }
        Ok(Object { kind: Kind::deserialize(document)?, body })
    });
    objects.collect()
}

/// The writes that turn the owner's `live` objects into the `desired` ones.
fn plan<'a>(desired: &'a [Object], live: &'a [Object], owner_key: &str) -> Vec<(Action, &'a Object)> {
    let digest = |object: &'a Object| object.body.annotations().get(owner_key);
    let mut actions = Vec::new();

    for object in desired {
        match live.iter().find(|live| live.is_same(object)) {
            _ if digest(object).is_none() => actions.push((Action::CreateIfMissing, object)),
            Some(live) if digest(live) == digest(object) => {
                let mut labels = object.body.labels().iter();
                let has_labels = labels.all(|(key, value)| live.body.labels().get(key) == Some(value));
                // The API server adds defaults.
                if !has_labels || !contains(&live.body.data, &object.body.data) {
                    actions.push((Action::Revert, object));
                }
            }
            _ => actions.push((Action::Apply, object)),
        }
    }

    for object in live {
        // Controllers copy labels to the objects that they create.
        let is_owned = digest(object).is_some() && object.body.owner_references().is_empty();
        let is_deleted = object.body.metadata.deletion_timestamp.is_some();
        if is_owned && !is_deleted && !desired.iter().any(|desired| desired.is_same(object)) {
            let action = if object.kind.kind == "Namespace" { Action::Release } else { Action::Delete };
            actions.push((action, object));
        }
    }
    actions
}

/// What a `ConfigMap` remembers for each owner.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Record {
    /// The digest of the file that was applied last.
    file: String,
    /// All kinds that the owner has ever applied. Listing every kind of the cluster would depend on aggregated APIs and
    /// conversion webhooks.
    kinds: BTreeSet<Kind>,
}

struct Applier {
    client: Client,
    owner: String,
    file_digest: String,
    /// Whether this process has applied its file once.
    has_applied: bool,
    resources: BTreeMap<Kind, ApiResource>,
}

impl Applier {
    async fn reconcile(&mut self, desired: &[Object]) -> Result<()> {
        let owner_key = owner_key(&self.owner);
        let recorded = self.read_record().await.context("failed to read the record of applied objects")?;
        if self.has_applied && recorded.as_ref().is_some_and(|record| record.file != self.file_digest) {
            return Ok(());
        }

        let mut record = Record { file: self.file_digest.clone(), ..recorded.clone().unwrap_or_default() };
        record.kinds.extend(desired.iter().map(|object| object.kind.clone()));
        if recorded.as_ref() != Some(&record) {
            self.write_record(&record).await.context("failed to record the applied objects")?;
        }

        let mut live = Vec::new();
        for kind in record.kinds {
            let Some(resource) = self.discover(&kind).await? else { continue };
            // A tenant can give its own objects the label.
            let api = Api::<Lenient<DynamicObject>>::all_with(self.client.clone(), &resource);
            let listed = api.list(&ListParams::default().labels(&owner_key)).await;
            let listed = listed.with_context(|| format!("failed to list {}", resource.plural))?;
            let bodies = listed.into_iter().filter_map(|read| read.object);
            live.extend(bodies.map(|body| Object { kind: kind.clone(), body }));
            self.resources.insert(kind, resource);
        }

        // One refused object must not keep the other components from getting theirs.
        let mut outcome = Ok(());
        for (action, object) in plan(desired, &live, &owner_key) {
            if action != Action::CreateIfMissing {
                tracing::info!("{action:?} {object}");
            }
            let resource = self.resources.get(&object.kind);
            let resource = resource.with_context(|| format!("the API does not serve the {object}"))?;
            let written = self.execute(&action, object, resource).await;
            match written.with_context(|| format!("failed to write the {object}")) {
                Err(error) if action == Action::Revert => tracing::warn!("{}", describe(&error)),
                result => outcome = outcome.and(result),
            }
        }
        outcome
    }

    /// The name of the record, and of the field manager.
    fn name(&self) -> String {
        format!("castrum-{}", self.owner)
    }

    fn records(&self) -> Api<ConfigMap> {
        Api::namespaced(self.client.clone(), "kube-system")
    }

    async fn read_record(&self) -> Result<Option<Record>> {
        let object = self.records().get_opt(&self.name()).await?;
        Ok(object.and_then(|object| recorded(&object, RECORD_KEY)))
    }

    async fn write_record(&self, record: &Record) -> Result<()> {
        let object = ConfigMap {
            metadata: ObjectMeta { name: Some(self.name()), ..ObjectMeta::default() },
            data: Some([(RECORD_KEY.to_owned(), serde_json::to_string(record)?)].into()),
            ..ConfigMap::default()
        };
        self.records().patch(&self.name(), &self.apply_params(), &Patch::Apply(object)).await?;
        Ok(())
    }

    /// Returns `None` if the API does not serve the kind.
    async fn discover(&self, kind: &Kind) -> Result<Option<ApiResource>> {
        if let Some(known) = self.resources.get(kind) {
            return Ok(Some(known.clone()));
        }
        let gvk: GroupVersionKind = kind.api_version.parse::<GroupVersion>()?.with_kind(&kind.kind);
        match kube::discovery::pinned_kind(&self.client, &gvk).await {
            Ok((resource, _)) => Ok(Some(resource)),
            Err(kube::Error::Discovery(_)) => Ok(None),
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
            Err(error) => Err(error).with_context(|| format!("failed to discover the kind {}", kind.kind)),
        }
    }

    async fn execute(&self, action: &Action, object: &Object, resource: &ApiResource) -> kube::Result<()> {
        let name = object.body.name_any();
        let api: Api<DynamicObject> = match object.body.namespace() {
            Some(namespace) => Api::namespaced_with(self.client.clone(), &namespace, resource),
            None => Api::all_with(self.client.clone(), resource),
        };
        if *action == Action::Delete {
            return delete_object(&api, &object.body).await;
        }
        if *action == Action::CreateIfMissing && api.get_metadata_opt(&name).await?.is_some() {
            return Ok(());
        }

        // The UID keeps the request from creating a namespace that was just deleted.
        let mut without_fields = DynamicObject::new(&name, resource);
        without_fields.metadata.uid = object.body.uid();
        let body = if *action == Action::Release { &without_fields } else { &object.body };
        let apply = async || api.patch(&name, &self.apply_params(), &Patch::Apply(body)).await.map(drop);
        match apply().await {
            // Most fields of a StorageClass are immutable, and deleting a class does not affect its volumes.
            Err(kube::Error::Api(status)) if status.is_invalid() && object.kind.kind == "StorageClass" => {
                let live = api.get_opt(&name).await?;
                let owned = live.filter(|live| live.labels().contains_key(&owner_key(&self.owner)));
                api.delete(&name, &only(&owned.ok_or(kube::Error::Api(status))?)).await?;
                apply().await
            }
            result => result,
        }
    }

    fn apply_params(&self) -> PatchParams {
        PatchParams::apply(&self.name()).force().validation_strict()
    }
}

pub async fn run(args: Args) -> Result<()> {
    let text = read_text(&args.file)?;
    let desired = parse(&text, &owner_key(&args.owner));
    let desired = desired.with_context(|| format!("failed to read {}", args.file.display()))?;
    let mut applier = Applier {
        client: api::client().await?,
        owner: args.owner,
        file_digest: sha256(&text),
        has_applied: false,
        resources: BTreeMap::new(),
    };

    let mut status = StatusFile::new()?;
    let mut failures = 0;
    loop {
        let outcome = timeout(ATTEMPT_TIMEOUT, applier.reconcile(&desired)).await;
        let outcome = outcome.context("the API did not respond").flatten();
        if outcome.is_ok() {
            applier.has_applied = true;
            failures = 0;
        } else if api::is_ready(&applier.client).await {
            failures += 1;
        }

        if outcome.is_ok() || !applier.has_applied || failures >= MAX_FAILURES {
            status.report(&outcome)?;
        }
        sleep(if outcome.is_ok() { RESYNC * 2 } else { RETRY_DELAY }).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "owner";
    const FILE: &str = "
# A comment.
---
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web, namespace: shop}, spec: {replicas: 2}}
";

    /// The actions for `file`, after `FILE` was applied and `edit` has changed the Deployment.
    fn actions(file: &str, edit: fn(&mut DynamicObject)) -> Vec<String> {
        let mut live = parse(FILE, KEY).unwrap();
        edit(&mut live[1].body);
        let desired = parse(file, KEY).unwrap();
        plan(&desired, &live, KEY).iter().map(|(action, object)| format!("{action:?} {object}")).collect()
    }

    #[test]
    fn unchanged_file_needs_no_write_despite_defaults() {
        assert!(actions(FILE, |live| live.data["spec"]["revisionHistoryLimit"] = 10.into()).is_empty());
    }

    #[test]
    fn removed_field_is_applied_and_manual_edit_is_reverted() {
        assert_eq!(actions(&FILE.replace("replicas: 2", ""), |_| ()), ["Apply Deployment shop/web"]);
        assert_eq!(
            actions(FILE, |live| live.data["spec"]["replicas"] = 0.into()),
            ["Revert Deployment shop/web"]
        );
    }

    #[test]
    fn pruning_spares_namespaces_copied_labels_and_other_versions() {
        assert_eq!(actions("", |_| ()), ["Release Namespace shop", "Delete Deployment shop/web"]);
        assert_eq!(actions("", |live| live.annotations_mut().clear()), ["Release Namespace shop"]);
        assert_eq!(actions(&FILE.replace("apps/v1", "apps/v2"), |_| ()), ["Apply Deployment shop/web"]);
    }
}
