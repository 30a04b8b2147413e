//! Takes over a release whose records a tenant could have written.
//!
//! Helm never sees those records. It upgrades from a *baseline*: a record without hooks and values, which has only the
//! names of the release's objects.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff;
use kube::api::DynamicObject;
use kube::{Api, Client};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::discovery::Discovery;
use super::ext::{ApiExt as _, ClientExt as _, Meta, ObjectExt as _};
use super::guard::{Guard, PROPAGATION_DELAY, end_reservation};
use super::history::{
    ADOPTED_FORMAT_LABEL, DIGEST_LABEL, RELEASE_NAME_ANNOTATION, RELEASE_NAMESPACE_ANNOTATION, ReleaseId,
};
use super::manifest::{annotation, name_of, namespace_of};
use super::ownership::HELM;
use super::releases::{Revision, encode};
use crate::post_render::{KEPT_KINDS, POLICY};
use crate::{Deployment, Error};

/// With this value in the label `owner`, Helm does not find a record.
const REPLACED: &str = "castrum-replaced";
/// A higher number is forged, and could overflow.
const MAX_REVISION: u32 = 1_000_000;

pub(super) const WARNING: &str = "a tenant could have written its Helm records, so they are replaced; if the change \
                                  fails, it cannot be rolled back";

/// A release that Helm can upgrade from its baseline. After an interruption, the next run adopts it again.
pub(super) struct Adoption<'a> {
    client: &'a Client,
    guard: &'a Guard,
    id: ReleaseId,
    /// The name of the baseline's Secret.
    baseline: String,
    replaced: Vec<Meta<Secret>>,
}

impl<'a> Adoption<'a> {
    pub async fn begin(
        client: &'a Client,
        guard: &'a Guard,
        id: ReleaseId,
        deployment: &Deployment,
    ) -> Result<Self, Error> {
        guard.reserve(&id).await?;
        sleep(PROPAGATION_DELAY).await;

        let revision = Revision::latest(client, &id).await?;
        if let Some(revision) = &revision {
            mark_kept_objects(client, revision).await?;
        }

        let replaced = reserved_secrets(client, &id).await?;
        let number =
            baseline_number(&replaced.iter().filter_map(|secret| number_in_name(&id, secret)).collect());
        let baseline = format!("{}{number}", id.record_prefix());
        let secret = baseline_secret(&id, number, deployment, revision.as_ref());
        client.within::<Meta<Secret>>(&id.namespace).apply(&baseline, HELM, &secret).await?;

        let adoption = Self { client, guard, id, baseline, replaced };
        adoption.set_owner_of_old_records(REPLACED).await?;
        Ok(adoption)
    }

    /// Call this once Helm has stored a revision. Unless that `is_deployed`, the old records stay, hidden from Helm.
    pub async fn finish(self, is_deployed: bool) -> Result<(), Error> {
        // A rollback to the baseline would empty every object.
        self.secrets().remove(&self.baseline).await?;
        self.guard.trust(&self.id).await?;

        if is_deployed {
            delete_secrets(self.client, &self.replaced).await?;
        }
        Ok(())
    }

    /// Gives the release back, after Helm has failed before it changed anything.
    pub async fn cancel(self) -> Result<(), Error> {
        self.set_owner_of_old_records(HELM).await?;
        self.secrets().remove(&self.baseline).await?;
        end_reservation(self.client, &self.id).await
    }

    async fn set_owner_of_old_records(&self, owner: &str) -> Result<(), Error> {
        let patch = json!({ "metadata": { "labels": { "owner": owner } } });
        for record in self.replaced.iter().filter(|secret| secret.label("owner") == Some(HELM)) {
            self.secrets().merge(record.name(), &patch).await?;
        }
        Ok(())
    }

    fn secrets(&self) -> Api<Meta<Secret>> {
        self.client.within(&self.id.namespace)
    }
}

/// The Secrets that have the name or the labels of a record of the release.
pub(super) async fn reserved_secrets(client: &Client, id: &ReleaseId) -> Result<Vec<Meta<Secret>>, Error> {
    let mut secrets = client.within::<Meta<Secret>>(&id.namespace).list_all().await?;
    secrets.retain(|secret| {
        let has_labels =
            matches!(secret.label("owner"), Some(HELM | REPLACED)) && secret.label("name") == Some(&id.name);
        has_labels || number_in_name(id, secret).is_some()
    });
    Ok(secrets)
}

pub(super) async fn delete_secrets(client: &Client, secrets: &[Meta<Secret>]) -> Result<(), Error> {
    for secret in secrets {
        let api = client.within::<Meta<Secret>>(secret.namespace_name());
        api.merge(secret.name(), &json!({ "metadata": { "finalizers": null } })).await?;
        api.remove(secret.name()).await?;
    }
    Ok(())
}

/// Continues the release's numbers, and leaves the next one free for Helm.
fn baseline_number(taken: &BTreeSet<u32>) -> u32 {
    let mut number = taken.range(..MAX_REVISION).next_back().map_or(1, |last| last + 1);
    while taken.contains(&number) || taken.contains(&(number + 1)) {
        number += 1;
    }
    number
}

fn number_in_name(id: &ReleaseId, secret: &Meta<Secret>) -> Option<u32> {
    secret.name().strip_prefix(&id.record_prefix())?.parse().ok()
}

/// Reduces the manifest of an untrusted record to the objects that exist and name the release in their annotations. A
/// tenant can annotate only the objects that it controls anyway.
pub(super) async fn confirmed_objects(
    client: &Client,
    id: &ReleaseId,
    claimed: Vec<Value>,
) -> Result<Vec<Value>, Error> {
    let groups = client.list_api_groups().await?.groups;
    let versions = groups.into_iter().flat_map(|group| group.versions).map(|version| version.group_version);
    let served: BTreeSet<String> = versions.chain(["v1".to_owned()]).collect();

    let mut by_type: BTreeMap<[String; 2], Vec<Value>> = BTreeMap::new();
    for object in claimed {
        let [version, kind] =
            ["apiVersion", "kind"].map(|key| object[key].as_str().unwrap_or_default().to_owned());
        if served.contains(&version) {
            by_type.entry([version, kind]).or_default().push(object);
        }
    }

    let discovery = Discovery::new(client);
    let mut confirmed = Vec::new();
    for ([version, kind], objects) in by_type {
        // The record may name a kind that cannot be listed. An object that is left out here is never deleted.
        let Ok(Some((resource, _))) = discovery.resource(&version, &kind).await else { continue };
        let api = Api::<Meta<DynamicObject>>::all_with(client.clone(), &resource);
        let Ok(live) = api.list_labeled("app.kubernetes.io/managed-by=Helm").await else { continue };

        confirmed.extend(live.iter().filter_map(|live| confirm(id, live, &objects)));
    }
    Ok(confirmed)
}

/// The entry for `live` among the `claimed` objects of its kind, with the metadata on which Helm acts taken from `live`.
fn confirm(id: &ReleaseId, live: &Meta<DynamicObject>, claimed: &[Value]) -> Option<Value> {
    if live.annotation(RELEASE_NAME_ANNOTATION)? != id.name
        || live.annotation(RELEASE_NAMESPACE_ANNOTATION)? != id.namespace
    {
        return None;
    }

    let is_same = |object: &&Value| {
        name_of(object) == live.name()
            && ["", namespace_of(object, &id.namespace)].contains(&live.namespace_name())
    };
    let mut object = claimed.iter().find(is_same)?.clone();

    let is_kept =
        live.annotation(POLICY) == Some("keep") || KEPT_KINDS.iter().any(|kind| object["kind"] == *kind);
    object["metadata"] = json!({ "name": live.name(), "namespace": live.metadata.namespace });
    if is_kept {
        object["metadata"]["annotations"] = json!({ POLICY: "keep" });
    }
    Some(object)
}

/// During an upgrade, Helm looks for the annotation on the live object.
async fn mark_kept_objects(client: &Client, revision: &Revision) -> Result<(), Error> {
    let discovery = Discovery::new(client);
    let patch = json!({ "metadata": { "annotations": { POLICY: "keep" } } });

    for object in revision.objects.iter().filter(|object| annotation(object, POLICY) == "keep") {
        if let Some(api) = discovery.api_of(object, revision.namespace_of(object)).await? {
            api.merge(name_of(object), &patch).await?;
        }
    }
    Ok(())
}

/// The fields are those of Helm's `pkg/release/v1/release.go`. The status keeps Castrum from rolling back to it.
fn baseline_secret(id: &ReleaseId, number: u32, deployment: &Deployment, old: Option<&Revision>) -> Value {
    let documents = old.iter().flat_map(|revision| &revision.objects).map(|object| {
        let identity = json!({ "apiVersion": object["apiVersion"], "kind": object["kind"], "metadata": object["metadata"] });
        format!("---\n{identity}\n")
    });

    let record = json!({
        "name": id.name,
        "namespace": id.namespace,
        "version": number,
        "info": { "status": "failed", "first_deployed": jiff::Timestamp::now() },
        "chart": { "metadata": { "name": deployment.desired.chart, "version": deployment.desired.version } },
        "manifest": documents.collect::<String>(),
        "apply_method": if old.is_some_and(Revision::is_server_side) { "ssa" } else { "csa" },
    });

    let mut labels = json!({
        "owner": HELM,
        "name": id.name,
        "version": number.to_string(),
        "status": "failed",
        DIGEST_LABEL: "baseline",
    });
    if let Some(format) = old.and_then(|old| old.history.data_format()) {
        labels[ADOPTED_FORMAT_LABEL] = format.into();
    }

    json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "type": "helm.sh/release.v1",
        "metadata": { "name": format!("{}{number}", id.record_prefix()), "labels": labels },
        "data": { "release": encode(&record) },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forged_numbers_cause_no_overflow_and_no_collision() {
        assert_eq!(baseline_number(&[1, 2, u32::MAX].into()), 3);
        assert_eq!(baseline_number(&[MAX_REVISION - 1, MAX_REVISION + 1].into()), MAX_REVISION + 2);
    }
}
