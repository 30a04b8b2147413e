//! Finds the users of APIs that the next version of Kubernetes no longer serves.
//!
//! An API server knows when each of its APIs will be removed, and has a metric for every such API that was requested since it
//! started. See <https://kubernetes.io/docs/reference/using-api/deprecation-policy/#rest-resources-aka-client-objects>.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::stack::release_of;
use kube::Client;

use super::connection;
use super::discovery::Discovery;
use super::ext::ApiExt as _;
use super::history::History;
use super::manifest::{name_of, string};
use super::releases::Revision;
use crate::Error;

const METRIC: &str = "apiserver_requested_deprecated_apis{";

/// One user of a resource that a later version does not serve.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RemovedApiUse {
    /// `GROUP/VERSION RESOURCE`.
    pub resource: String,
    /// `None` for an unknown client, which has requested the resource since the API server started.
    pub release: Option<String>,
}

/// The uses of the resources that `version` does not serve.
pub async fn removed_apis_in_use(client: &Client, version: &str) -> Result<Vec<RemovedApiUse>, Error> {
    let mut histories = History::all(client).await?;
    histories.retain(History::is_trusted);
    let revisions = Revision::read_all(client, histories).await?;

    let discovery = Discovery::new(client);

    let mut releases: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for revision in &revisions {
        for object in &revision.objects {
            let api_version = string(object, "/apiVersion");
            let is_prerelease = api_version.contains("alpha") || api_version.contains("beta");
            if is_prerelease
                && let Some(api) = discovery.api_of(object, revision.namespace_of(object)).await?
            {
                let resource = api.resource_url().rsplit('/').next().unwrap_or_default();
                let users = releases.entry(format!("{api_version} {resource}")).or_default();
                if users.is_empty() {
                    // The request makes the resource appear in the metric.
                    api.find(name_of(object)).await?;
                }
                users.insert(revision.release());
            }
        }
    }

    let mut uses = Vec::new();
    for resource in removed_resources(&connection::text(client, "/metrics").await?, version) {
        match releases.get(&resource) {
            Some(names) => {
                uses.extend(names.iter().map(|name| RemovedApiUse {
                    resource: resource.clone(),
                    release: Some((*name).to_owned()),
                }));
            }
            None => uses.push(RemovedApiUse { resource, release: None }),
        }
    }
    Ok(uses)
}

/// The requested resources, as `GROUP/VERSION RESOURCE`, that are removed in `version` or earlier.
fn removed_resources(metrics: &str, version: &str) -> BTreeSet<String> {
    let resource = |line: &str| {
        // The values are names, so they have no commas or escapes.
        let (labels, _) = line.strip_prefix(METRIC)?.split_once('}')?;
        let labels: BTreeMap<_, _> = labels.split(',').filter_map(|pair| pair.split_once('=')).collect();
        let label = |name| labels.get(name).map_or("", |value| value.trim_matches('"'));

        let is_removed = release_of(label("removed_release"))? <= release_of(version)?;
        is_removed.then(|| format!("{}/{} {}", label("group"), label("version"), label("resource")))
    };
    metrics.lines().filter_map(resource).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_that_is_only_deprecated_or_removed_later_is_not_reported() {
        let metrics = [("early", "1.9"), ("now", "1.34"), ("later", "1.35"), ("never", "")].map(|(resource, release)| {
            format!(r#"{METRIC}group="g",removed_release="{release}",resource="{resource}",subresource="",version="v1beta1"}} 1"#)
        });
        assert_eq!(
            Vec::from_iter(removed_resources(&metrics.join("\n"), "1.34.3")),
            ["g/v1beta1 early", "g/v1beta1 now"]
        );
    }
}
