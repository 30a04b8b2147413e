//! Finds the API of the objects in a manifest, whose kinds are known only at run time.

use std::collections::BTreeMap;

use kube::api::DynamicObject;
use kube::core::GroupVersion;
use kube::discovery::{ApiCapabilities, ApiResource, Scope, pinned_group};
use kube::{Api, Client};
use serde_json::Value;
use tokio::sync::Mutex;

use super::ext::{escape, optional};
use crate::Error;

/// Asks once for each API version. Keep it for one operation only, because a release can add kinds.
pub struct Discovery {
    client: Client,
    versions: Mutex<BTreeMap<String, Vec<(ApiResource, ApiCapabilities)>>>,
}

impl Discovery {
    pub fn new(client: &Client) -> Self {
        Self { client: client.clone(), versions: Mutex::default() }
    }

    /// `None` if the API does not serve the kind.
    pub async fn resource(
        &self,
        api_version: &str,
        kind: &str,
    ) -> Result<Option<(ApiResource, Scope)>, Error> {
        let mut versions = self.versions.lock().await;
        if !versions.contains_key(api_version) {
            let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
            let wanted = GroupVersion::gv(&escape(group), &escape(version));
            let served = optional(pinned_group(&self.client, &wanted).await)?;
            let resources = served.map(|served| served.versioned_resources(version));
            versions.insert(api_version.to_owned(), resources.unwrap_or_default());
        }

        let found = versions[api_version].iter().find(|(resource, _)| resource.kind == kind);
        Ok(found.map(|(resource, capabilities)| (resource.clone(), capabilities.scope.clone())))
    }

    /// The API in the namespace of `object`. `None` if the object has no name, or if the API does not serve its kind.
    pub async fn api_of(
        &self,
        object: &Value,
        default_namespace: &str,
    ) -> Result<Option<Api<DynamicObject>>, Error> {
        let field = |pointer: &str| object.pointer(pointer)?.as_str().filter(|text| !text.is_empty());
        let [Some(version), Some(kind), Some(_)] = ["/apiVersion", "/kind", "/metadata/name"].map(field)
        else {
            return Ok(None);
        };
        let Some((resource, scope)) = self.resource(version, kind).await? else { return Ok(None) };

        let namespace = field("/metadata/namespace").unwrap_or(default_namespace);
        Ok(Some(Api::<DynamicObject>::dynamic(self.client.clone(), &resource, &scope).constrain(namespace)))
    }
}
