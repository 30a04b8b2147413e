//! The namespaces that a command reads, and the permissions of its user.

use futures_util::future::try_join_all;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SelfSubjectAccessReview, SelfSubjectAccessReviewSpec,
};
use k8s_openapi::api::core::v1::Namespace;
use kube::api::PostParams;
use kube::{Client, Resource};
use serde::de::DeserializeOwned;

use super::ext::{ApiExt as _, ClientExt as _, Meta, ObjectExt as _};
use crate::Error;

/// A user with roles in single namespaces can list neither the namespaces nor the objects of all of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    All,
    Namespaces(Vec<String>),
}

impl Scope {
    pub async fn list<K>(&self, client: &Client) -> Result<Vec<K>, Error>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned,
    {
        self.list_labeled(client, "").await
    }

    pub async fn list_labeled<K>(&self, client: &Client, selector: &str) -> Result<Vec<K>, Error>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned,
    {
        let apis = match self {
            Self::All => vec![client.all::<K>()],
            Self::Namespaces(names) => names.iter().map(|name| client.within(name)).collect(),
        };
        let lists = try_join_all(apis.iter().map(|api| api.list_labeled(selector))).await?;
        Ok(lists.into_iter().flatten().collect())
    }

    /// The part of the scope in which the user may list `resource`.
    pub async fn permitted(&self, client: &Client, group: &str, resource: &str) -> Result<Self, Error> {
        let list = |namespace| Permission { verb: "list", group, resource, namespace };
        let Self::Namespaces(names) = self else {
            return Ok(if may(client, list(None)).await? { Self::All } else { Self::Namespaces(Vec::new()) });
        };

        let answers = try_join_all(names.iter().map(|name| may(client, list(Some(name.as_str()))))).await?;
        let permitted = names.iter().zip(answers).filter(|(_, is_allowed)| *is_allowed);
        Ok(Self::Namespaces(permitted.map(|(name, _)| name.clone()).collect()))
    }

    pub async fn names(&self, client: &Client) -> Result<Vec<String>, Error> {
        match self {
            Self::Namespaces(names) => Ok(names.clone()),
            Self::All => {
                let namespaces = client.all::<Meta<Namespace>>().list_all().await?;
                Ok(namespaces.iter().map(|namespace| namespace.name().to_owned()).collect())
            }
        }
    }
}

/// A request that RBAC can allow.
#[derive(Debug, Clone, Copy)]
pub struct Permission<'a> {
    pub verb: &'a str,
    /// Empty for the core group.
    pub group: &'a str,
    pub resource: &'a str,
    /// `None` for all namespaces, or for a cluster-scoped kind.
    pub namespace: Option<&'a str>,
}

/// Asks the API whether the client's user has `permission`.
pub async fn may(client: &Client, permission: Permission<'_>) -> Result<bool, Error> {
    let attributes = ResourceAttributes {
        verb: Some(permission.verb.to_owned()),
        group: Some(permission.group.to_owned()),
        resource: Some(permission.resource.to_owned()),
        namespace: permission.namespace.map(str::to_owned),
        ..ResourceAttributes::default()
    };
    let spec = SelfSubjectAccessReviewSpec { resource_attributes: Some(attributes), ..Default::default() };
    let review = SelfSubjectAccessReview { spec, ..Default::default() };

    let answer = client.all().create(&PostParams::default(), &review).await?;
    Ok(answer.status.is_some_and(|status| status.allowed))
}
