//! Lists Kubernetes objects.

use castrum_software::kubernetes::inventory::{Row, rows};
use kube::api::ApiResource;

use crate::access::kubernetes::kubernetes;
use crate::error::Error;
use crate::project::context::Context;

/// Lists the objects of a kind in all namespaces.
pub async fn list_objects(context: &Context, kind: &ApiResource) -> Result<Vec<Row>, Error> {
    context.require_machines("have no Kubernetes API")?;
    Ok(rows(&Box::pin(kubernetes(context)).await?.client, kind).await?)
}
