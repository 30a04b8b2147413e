//! Finds claims with their volumes and pods.

use std::collections::BTreeSet;
use std::rc::Rc;

use anyhow::{Context as _, Result};
use castrum_kube_api::backups::GROUP_ANNOTATION;
pub use castrum_kube_api::claims::Claim;
use castrum_kube_api::claims::{ClaimUsers, bound_volume, join};
use castrum_kube_runtime::controller::{self, Lenient, find};
use castrum_model::volumes::ClaimName;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};

use super::cluster::Cluster;

const PODS_PER_PAGE: u32 = 100;

/// Lists all claims that [`join`] keeps.
pub async fn list(client: &Client) -> Result<Vec<Claim>> {
    let objects = controller::list(Api::<PersistentVolumeClaim>::all(client.clone())).await?;
    if objects.is_empty() {
        return Ok(Vec::new());
    }

    let volumes = controller::list(Api::<PersistentVolume>::all(client.clone())).await?;
    Ok(join(objects, volumes, read_users(Api::all(client.clone())).await?))
}

/// Reads any claim that exists, also one that [`list`] omits.
pub async fn get(client: &Client, name: &ClaimName) -> Result<Option<Claim>> {
    let api = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &name.namespace);
    let Some(object) = find(api, &name.name).await? else { return Ok(None) };
    let volume = match bound_volume(&object) {
        Some(bound) => find(Api::<PersistentVolume>::all(client.clone()), bound).await?,
        None => None,
    };

    let mut users = read_users(Api::namespaced(client.clone(), &name.namespace)).await?;
    Ok(Some(Claim::new(object, volume, &mut users)))
}

pub async fn existing_claim(cluster: &Cluster, name: &ClaimName) -> Result<Claim> {
    let claim = get(&cluster.client, name).await?.filter(|claim| !claim.is_deleted());
    claim.with_context(|| format!("the claim {name} was deleted during its restore"))
}

/// The current value of [`Claim::pods`].
pub async fn users(client: &Client, name: &ClaimName) -> Result<Vec<Rc<Pod>>> {
    Ok(read_users(Api::namespaced(client.clone(), &name.namespace)).await?.into_pods(name))
}

async fn read_users(api: Api<Pod>) -> Result<ClaimUsers> {
    let api = Lenient::api(api);
    let mut params = ListParams::default().limit(PODS_PER_PAGE);
    let mut users = ClaimUsers::default();
    loop {
        let page = api.list(&params).await.context("failed to list the pods")?;
        for pod in page.items.into_iter().filter_map(|read| read.object) {
            users.add(pod);
        }

        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(users);
        }
    }
}

/// Splits claims into the groups that scheduled pods connect: directly, through other claims, or by an annotation.
pub fn connected(claims: Vec<Claim>) -> Vec<Vec<Claim>> {
    let mut groups: Vec<(BTreeSet<String>, Vec<Claim>)> = Vec::new();
    for claim in claims {
        let mut users: BTreeSet<_> = claim.scheduled_pods().filter_map(|(pod, _)| pod.uid()).collect();
        let declared = claim.scheduled_pods().filter_map(|(pod, _)| pod.annotations().get(GROUP_ANNOTATION));
        users.extend(declared.map(|group| format!("{}/{group}", claim.name.namespace)));
        let joined: Vec<_> = groups.extract_if(.., |group| !group.0.is_disjoint(&users)).collect();

        let mut members = Vec::new();
        for (other_users, others) in joined {
            users.extend(other_users);
            members.extend(others);
        }
        members.push(claim);
        groups.push((users, members));
    }
    groups.into_iter().map(|(_, members)| members).collect()
}

/// A claim in the namespace `shop`, from YAML.
#[cfg(test)]
pub fn example(object: &str, pods: &str) -> Claim {
    use castrum_kube_runtime::api::from_yaml;

    let object: PersistentVolumeClaim = from_yaml(object);
    let name = ClaimName { namespace: "shop".to_owned(), name: object.name_any() };
    Claim { name, object, volume: None, pods: from_yaml(pods), ended_pod: None }
}

#[cfg(test)]
mod tests {
    use itertools::Itertools as _;

    use super::*;

    #[test]
    fn annotation_joins_the_claims_of_replicas_within_their_namespace() {
        let mut claims = ["a", "b", "c"].map(|name| {
            let metadata = format!("{{uid: {name}, annotations: {{{GROUP_ANNOTATION}: store}}}}");
            let pods = format!("[{{metadata: {metadata}, spec: {{nodeName: {name}}}}}]");
            example(&format!("metadata: {{name: {name}}}"), &pods)
        });
        claims[2].name.namespace = "other".to_owned();

        let groups = connected(claims.into());
        let names = groups.iter().map(|group| group.iter().map(|claim| &claim.name.name).join(""));
        assert_eq!(names.collect_vec(), ["ab", "c"]);
    }

    #[test]
    fn shared_claim_joins_the_claims_of_both_pods() {
        let claims = [("a", "p"), ("b", "q"), ("c", "r"), ("d", "pq"), ("e", "")].map(|(name, pods)| {
            let mut pods =
                pods.chars().map(|uid| format!("{{metadata: {{uid: {uid}}}, spec: {{nodeName: a}}}}"));
            example(&format!("metadata: {{name: {name}}}"), &format!("[{}]", pods.join(",")))
        });

        let groups = connected(claims.into());
        let names = groups.iter().map(|group| group.iter().map(|claim| &claim.name.name).join(""));
        assert_eq!(names.collect_vec(), ["c", "abd", "e"]);
    }
}
