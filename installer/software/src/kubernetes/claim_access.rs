//! Lists claims with their volumes and the pods that use them.

pub use castrum_kube_api::claims::Claim;
use castrum_kube_api::claims::{ClaimUsers, is_temporary, join};
use castrum_kube_api::keys::NODE_LABEL;
use castrum_kube_api::pods;
use castrum_model::names::NodeName;
use castrum_model::volumes::ClaimName;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use kube::{Client, ResourceExt as _};

use super::ext::{ApiExt as _, ClientExt as _, ObjectExt as _};
use crate::Error;

/// Lists all claims that [`join`] keeps.
pub async fn list(client: &Client) -> Result<Vec<Claim>, Error> {
    let claims = client.all::<PersistentVolumeClaim>().list_all().await?;
    if claims.is_empty() {
        return Ok(Vec::new());
    }

    let volumes = client.all::<PersistentVolume>().list_all().await?;
    let mut users = ClaimUsers::default();
    for pod in client.all().list_all().await? {
        users.add(pod);
    }
    Ok(join(claims, volumes, users))
}

/// The pods that use a claim or wait for it, apart from those of Jobs, which are meant to end.
pub async fn long_running_pods(client: &Client, claim: &ClaimName) -> Result<Vec<Pod>, Error> {
    let names_claim = |pod: &Pod| pods::claim_names(pod).any(|name| name == claim.name);
    let is_ending = |pod: &Pod| !pods::is_live(pod) || pod.is_terminating() || is_temporary(pod);
    let belongs_to_job = |pod: &Pod| pod.owner_references().iter().any(|owner| owner.kind == "Job");

    let mut pods = client.within::<Pod>(&claim.namespace).list_all().await?;
    pods.retain(|pod| names_claim(pod) && !is_ending(pod) && !belongs_to_job(pod));
    Ok(pods)
}

/// Whether Kubernetes has a Node object for `node`.
pub async fn is_registered(client: &Client, node: &NodeName) -> Result<bool, Error> {
    let objects = client.all::<Node>().list_all().await?;
    Ok(objects.iter().any(|object| object.label(NODE_LABEL) == Some(node.as_str())))
}
