//! Copies the pull secrets of a claim's pod to the namespace of its check.
//!
//! From Kubernetes 1.35 on, a pod needs them even for an image that its node already has (KEP-2535). Only the kubelet
//! reads the copies; the check's container does not get them.

use anyhow::{Context as _, Result};
use castrum_kube_api::backups::VERIFY_NAMESPACE;
use castrum_kube_runtime::controller::find;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, ListParams, ObjectMeta, PostParams};
use kube::{Api, Client, ResourceExt as _};

const PULL_SECRET_TYPES: [&str; 2] = ["kubernetes.io/dockerconfigjson", "kubernetes.io/dockercfg"];
/// A tenant's pod could name thousands.
const MAX_SECRETS: usize = 32;

/// Returns the names of the copies. Like the kubelet, skips a Secret that is missing or has another type.
pub async fn copy(client: &Client, namespace: &str, names: &[String]) -> Result<Vec<String>> {
    let originals = Api::<Secret>::namespaced(client.clone(), namespace);
    let copies = Api::<Secret>::namespaced(client.clone(), VERIFY_NAMESPACE);

    let mut copied = Vec::new();
    for name in names.iter().filter(|name| is_object_name(name)).take(MAX_SECRETS) {
        let found = find(originals.clone(), name).await;
        let found = found.with_context(|| format!("failed to read the pull secret {namespace}/{name}"))?;
        let Some(Secret { type_, data, .. }) = found.filter(is_pull_secret) else { continue };

        let metadata = ObjectMeta { generate_name: Some("pull-".to_owned()), ..ObjectMeta::default() };
        let copy = Secret { metadata, type_, data, ..Secret::default() };
        let created = copies.create(&PostParams::default(), &copy).await;
        copied.push(created.context("failed to copy a pull secret")?.name_any());
    }
    Ok(copied)
}

pub async fn delete_copies(client: &Client) -> Result<()> {
    let copies = Api::<Secret>::namespaced(client.clone(), VERIFY_NAMESPACE);
    let deleted = copies.delete_collection(&DeleteParams::default(), &ListParams::default()).await;
    deleted.map(drop).context("failed to delete the copies of pull secrets")
}

/// The API server does not validate the names in `imagePullSecrets`, and a name becomes part of a URL.
fn is_object_name(name: &str) -> bool {
    name.starts_with(|char: char| char.is_ascii_alphanumeric())
        && name.chars().all(|char| char.is_ascii_alphanumeric() || "-.".contains(char))
}

fn is_pull_secret(secret: &Secret) -> bool {
    secret.type_.as_deref().is_some_and(|kind| PULL_SECRET_TYPES.contains(&kind))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_cannot_reach_another_namespace() {
        assert!(is_object_name("registry.example-1"));
        for name in ["", "..", "../../other/secrets/login", "login?watch=1", "a%2Fb"] {
            assert!(!is_object_name(name), "{name}");
        }
    }
}
