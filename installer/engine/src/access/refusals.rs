//! Warns of the objects in the cluster that the platform refuses.

use std::time::Duration;

use castrum_software::kubernetes::refusals;
use tokio::time::timeout;

use super::kubernetes::kubernetes;
use crate::error::Error;
use crate::project::context::Context;

const TIMEOUT: Duration = Duration::from_secs(30);

/// One line for each refusal. Never fails, because a tenant's objects must not stop a command.
pub(crate) async fn refusal_warnings(context: &Context) -> String {
    let read = async { Ok::<_, Error>(refusals::in_cluster(&kubernetes(context).await?.client).await?) };
    let unchecked = |cause: &str| vec![format!("the cluster's access rules were not checked: {cause}")];

    let warnings = match timeout(TIMEOUT, Box::pin(read)).await {
        Ok(Ok(found)) => refusals::warnings(&found, &context.stack),
        Ok(Err(error)) => unchecked(&error.summary()),
        Err(_) => unchecked("the Kubernetes API did not answer in time"),
    };
    warnings.iter().flat_map(|warning| ["warning: ", warning, "\n"]).collect()
}
