//! Keeps a `PersistentVolume` that a release declares for as long as its claim.
//!
//! Claims outlive their release. If Helm deleted such a volume, it would stay terminating until its claim is gone.

use castrum_model::volumes::ClaimName;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::Client;
use serde_json::Value;

use super::ext::{ApiExt as _, ClientExt as _, ObjectExt as _};
use super::manifest::{annotation, name_of};
use super::releases::Revision;
use super::volumes::ClaimMeta;
use crate::Error;
use crate::post_render::POLICY;

pub(super) struct BoundVolume {
    /// As the release declares it.
    pub object: Value,
    pub claim: ClaimName,
}

/// The volumes of `revision` that have a claim, except those that Helm keeps anyway.
pub(super) async fn bound(client: &Client, revision: &Revision) -> Result<Vec<BoundVolume>, Error> {
    let mut bound = Vec::new();
    for object in &revision.objects {
        if object["kind"] == "PersistentVolume"
            && annotation(object, POLICY) != "keep"
            && let Some(volume) = client.all::<PersistentVolume>().find(name_of(object)).await?
            && let Some(claim) = claim_of(volume)
        {
            bound.push(BoundVolume { object: object.clone(), claim });
        }
    }
    Ok(bound)
}

fn claim_of(volume: PersistentVolume) -> Option<ClaimName> {
    let is_bound = volume.status?.phase? == "Bound";
    let reference = volume.spec?.claim_ref?;
    is_bound.then_some(ClaimName { namespace: reference.namespace?, name: reference.name? })
}

/// Deletes those of `volumes` whose claim is gone or terminating.
pub(super) async fn delete_unclaimed(client: &Client, volumes: &[BoundVolume]) -> Result<(), Error> {
    for BoundVolume { object, claim } in volumes {
        let live = client.within::<ClaimMeta>(&claim.namespace).find(&claim.name).await?;
        if live.is_none_or(|claim| claim.is_terminating()) {
            client.all::<PersistentVolume>().remove(name_of(object)).await?;
        }
    }
    Ok(())
}
