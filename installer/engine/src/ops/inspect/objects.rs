//! Reads Kubernetes objects with either kind of credential.

use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_software::kubernetes::Kubernetes;
use castrum_software::kubernetes::scope::Scope;
use kube::Client;

use crate::access::kubernetes::kubernetes;
use crate::access::user::UserAccess;

/// A connection to the Kubernetes API.
pub enum ApiAccess {
    Administrator(Box<Kubernetes>),
    User(Box<UserAccess>),
}

impl ApiAccess {
    /// Connects with a certificate from the keyring.
    pub async fn administrator(context: &Context) -> Result<Self, Error> {
        context.require_machines("have no Kubernetes API")?;
        Ok(Self::Administrator(Box::new(kubernetes(context).await?)))
    }

    pub fn client(&self) -> &Client {
        match self {
            Self::Administrator(cluster) => &cluster.client,
            Self::User(user) => &user.client,
        }
    }

    /// Returns `namespace` if it is given, and otherwise all that the credential is known to permit.
    pub async fn scope(&self, namespace: Option<String>) -> Result<Scope, Error> {
        match (namespace, self) {
            (Some(name), _) => Ok(Scope::Namespaces(vec![name])),
            (None, Self::Administrator(_)) => Ok(Scope::All),
            (None, Self::User(user)) => user.scope(None).await,
        }
    }
}
