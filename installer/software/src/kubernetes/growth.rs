//! Grows the claims of a release whose chart asks for more space.
//!
//! Helm alone cannot: a `StatefulSet`'s claim templates are immutable, and a rollback cannot shrink a claim. So the claims
//! grow before Helm runs, and the installed revision gets the new sizes. The upgrade and its rollback then change no size.

use std::time::Duration;

use castrum_kube_api::quantity::parse_bytes;
use castrum_planner::software::{ReleaseAction, ReleaseStatus};
use castrum_provider::poll::Poller;
use castrum_state::text::clean;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::api::{DeleteParams, DynamicObject, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::{Value, json};

use super::diff::{Comparison, find};
use super::ext::{ApiExt as _, ClientExt as _, ObjectExt as _, decode, resource};
use super::manifest::{display_name, list, name_of, namespace_of};
use super::releases::Revision;
use crate::{Error, ErrorKind};

const SIZE: &str = "/spec/resources/requests/storage";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const DELETION_TIMEOUT: Duration = Duration::from_mins(2);

/// A claim, or a claim template of a `StatefulSet`, whose size differs between two manifests.
#[derive(Debug, PartialEq)]
pub(super) struct Resize {
    /// `KIND/NAME` of the claim or the `StatefulSet`.
    pub object: String,
    namespace: String,
    /// The name of the claim or the template.
    claim: String,
    /// The name of the `StatefulSet`.
    set: Option<String>,
    from: Size,
    to: Size,
}

#[derive(Debug, PartialEq)]
struct Size {
    text: String,
    bytes: u64,
}

impl Size {
    fn of(claim: &Value) -> Option<Self> {
        let value = claim.pointer(SIZE)?;
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        Some(Self { bytes: parse_bytes(&text)?, text })
    }
}

/// The object itself if it is a claim, or its claim templates.
pub(super) fn claims_in(object: &Value) -> &[Value] {
    match object["kind"].as_str() {
        Some("PersistentVolumeClaim") => std::slice::from_ref(object),
        Some("StatefulSet") if object["apiVersion"] == "apps/v1" => {
            list(object, "/spec/volumeClaimTemplates")
        }
        _ => &[],
    }
}

/// `namespace` is that of objects that name none.
pub(super) fn resizes(installed: &[Value], next: &[Value], namespace: &str) -> Vec<Resize> {
    let resize = |object: &Value, claim: &Value| {
        let old_claims = claims_in(find(installed, object, namespace)?);
        let from = Size::of(old_claims.iter().find(|old| name_of(old) == name_of(claim))?)?;
        let to = Size::of(claim)?;
        (from.bytes != to.bytes).then(|| Resize {
            object: display_name(object),
            namespace: namespace_of(object, namespace).to_owned(),
            claim: name_of(claim).to_owned(),
            set: (object["kind"] == "StatefulSet").then(|| name_of(object).to_owned()),
            from,
            to,
        })
    };
    next.iter()
        .flat_map(|object| claims_in(object).iter().filter_map(move |claim| resize(object, claim)))
        .collect()
}

impl Comparison<'_> {
    /// The record of an adopted release is not trusted, and the sizes of a failed revision may never have taken effect.
    pub fn resizes(&self) -> Vec<Resize> {
        let is_deployed = self.revision.is_some_and(|revision| revision.status() == ReleaseStatus::Deployed);
        if !is_deployed || self.change.action == ReleaseAction::Adopt {
            return Vec::new();
        }
        resizes(self.installed(), self.next, &self.change.namespace)
    }
}

/// Grows the claims that are larger in `next` than in `revision`. The next run completes an interrupted call.
pub(super) async fn grow(client: &Client, revision: &mut Revision, next: &[Value]) -> Result<(), Error> {
    let namespace = revision.history.id.namespace.clone();
    let mut growths = resizes(&revision.objects, next, &namespace);
    growths.retain(Resize::grows);
    if growths.is_empty() {
        return Ok(());
    }

    // No claim grows unless all can.
    for params in [PatchParams::default().dry_run(), PatchParams::default()] {
        for growth in &growths {
            growth.patch_claims(client, &params).await?;
        }
    }
    for growth in &growths {
        growth.replace_set(client).await?;
    }

    let with_new_sizes = |mut object: Value| {
        for growth in &growths {
            if display_name(&object) == growth.object && namespace_of(&object, &namespace) == growth.namespace
            {
                growth.set_size(&mut object);
            }
        }
        Some(object)
    };
    revision.rewrite(client, with_new_sizes).await
}

impl Resize {
    pub fn grows(&self) -> bool {
        self.to.bytes > self.from.bytes
    }

    /// Such as ``the claim `data` of StatefulSet/db from 1Gi to 2Gi``.
    pub fn describe(&self) -> String {
        let owner = if self.set.is_some() { format!(" of {}", self.object) } else { String::new() };
        clean(&format!("the claim `{}`{owner} from {} to {}", self.claim, self.from.text, self.to.text))
    }

    pub fn announcement(&self) -> String {
        format!("this grows {}, which cannot be undone", self.describe())
    }

    /// The announcement of a growth, or else why the API rejects it.
    pub async fn warning(&self, client: &Client) -> String {
        match self.patch_claims(client, &PatchParams::default().dry_run()).await {
            Ok(()) => self.announcement(),
            Err(error) => clean(&format!("the change is likely to fail: {}", error.lines().join(": "))),
        }
    }

    /// A `StatefulSet` names its claims `TEMPLATE-NAME-ORDINAL`, and keeps those of the pods that it no longer has.
    fn includes(&self, claim: &str) -> bool {
        let Some(set) = &self.set else { return claim == self.claim };
        claim
            .strip_prefix(&format!("{}-{set}-", self.claim))
            .is_some_and(|ordinal| ordinal.parse::<u64>().is_ok())
    }

    /// Skips the claims that someone has already grown.
    async fn patch_claims(&self, client: &Client, params: &PatchParams) -> Result<(), Error> {
        let api = client.within::<PersistentVolumeClaim>(&self.namespace);
        let patch = json!({ "spec": { "resources": { "requests": { "storage": self.to.text } } } });

        for claim in api.list_all().await?.iter().filter(|claim| self.includes(claim.name())) {
            if Size::of(&json!(claim)).is_some_and(|size| size.bytes >= self.to.bytes) {
                continue;
            }
            api.patch_opt(claim.name(), params, Patch::Merge(&patch)).await.map_err(|error| {
                let message = format!("cannot grow the claim {}/{} to {}", self.namespace, claim.name(), self.to.text);
                let causes = error.lines().into_iter().map(str::to_owned).collect();
                Error { causes, ..Error::new(ErrorKind::Release, message) }
                    .hint("a claim must be bound, and its StorageClass needs `allowVolumeExpansion`; or restore the size")
            })?;
        }
        Ok(())
    }

    /// Sets the size in a claim or a `StatefulSet`. Returns whether it was smaller.
    fn set_size(&self, object: &mut Value) -> bool {
        let index = claims_in(object).iter().position(|claim| {
            name_of(claim) == self.claim && Size::of(claim).is_some_and(|size| size.bytes < self.to.bytes)
        });
        let Some(index) = index else { return false };

        let claim =
            if self.set.is_some() { &mut object["spec"]["volumeClaimTemplates"][index] } else { object };
        claim["spec"]["resources"]["requests"]["storage"] = self.to.text.as_str().into();
        true
    }

    /// Deletes the `StatefulSet` without its pods, and creates it with the new size. It adopts the pods, and restarts none.
    async fn replace_set(&self, client: &Client) -> Result<(), Error> {
        let Some(name) = &self.set else { return Ok(()) };
        let api = Api::<DynamicObject>::namespaced_with(
            client.clone(),
            &self.namespace,
            &resource::<StatefulSet>(),
        );
        let mut set = json!(api.find(name).await?);
        if !self.set_size(&mut set) {
            return Ok(());
        }

        let metadata = set["metadata"].take();
        for field in ["name", "labels", "annotations", "ownerReferences"] {
            set["metadata"][field] = metadata[field].clone();
        }
        let replacement: DynamicObject = decode(set)?;

        api.delete(name, &DeleteParams::orphan()).await?;
        let poller = Poller::new(POLL_INTERVAL, DELETION_TIMEOUT);
        while api.find(name).await?.is_some() {
            if !poller.wait().await {
                let message = format!(
                    "{} is still terminating, so it lacks the new size; its pods keep running",
                    self.object
                );
                return Err(Error::new(ErrorKind::Release, message)
                    .hint("look at its finalizers, and run `castrum apply` again"));
            }
        }
        api.create(&PostParams::default(), &replacement).await?;

        // Helm removes a field only while it is its only owner.
        api.merge(name, &json!({ "metadata": { "managedFields": metadata["managedFields"] } })).await
    }
}

#[cfg(test)]
mod tests {
    use super::super::releases::parse_objects;
    use super::*;

    fn manifest(claim: &str, template: &str) -> Vec<Value> {
        let spec = |size| format!("spec: {{resources: {{requests: {{storage: {size}}}}}}}");
        parse_objects(&format!(
            "{{kind: PersistentVolumeClaim, metadata: {{name: files}}, {}}}\n---\n\
             {{apiVersion: apps/v1, kind: StatefulSet, metadata: {{name: db}}, spec: {{volumeClaimTemplates: \
             [{{metadata: {{name: wal}}, {}}}, {{metadata: {{name: data}}, {}}}]}}}}",
            spec(claim),
            spec("1Gi"),
            spec(template),
        ))
    }

    #[test]
    fn sizes_are_compared_as_amounts() {
        let directions = |claim, template| -> Vec<_> {
            resizes(&manifest("1Gi", "1Gi"), &manifest(claim, template), "shop")
                .iter()
                .map(Resize::grows)
                .collect()
        };
        assert_eq!(directions("1024Mi", "1073741824"), [true; 0]);
        assert_eq!(directions("1G", "1.5Gi"), [false, true]);
    }

    #[test]
    fn growth_of_a_template_touches_only_its_own_claims() {
        let mut installed = manifest("1Gi", "1Gi");
        let next = manifest("1Gi", "2Gi");
        let growth = resizes(&installed, &next, "shop").remove(0);

        let included =
            ["data-db-0", "data-db-12", "data-db-2-0", "wal-db-0"].map(|claim| growth.includes(claim));
        assert_eq!(included, [true, true, false, false]);
        assert!(growth.set_size(&mut installed[1]));
        assert_eq!(installed, next);
    }
}
