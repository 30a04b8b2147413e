//! Searches the collected logs through the Kubernetes API.

use castrum_kube_api::logs::{CLUSTER_RESOURCE, LogList, LogQuery, NAMESPACE_RESOURCE};
use castrum_kube_api::observability::{GROUP, VERSION};
use castrum_state::text::clean;
use kube::Client;

use super::ext::escape;
use crate::{Error, ErrorKind};

/// Searches the logs of `namespace`, or with `None` all logs, which only administrators may.
pub async fn search(client: &Client, namespace: Option<&str>, query: &LogQuery) -> Result<LogList, Error> {
    let resource = namespace.map_or_else(
        || CLUSTER_RESOURCE.to_owned(),
        |namespace| format!("namespaces/{}/{NAMESPACE_RESOURCE}", escape(namespace)),
    );
    let parameters =
        form_urlencoded::Serializer::new(String::new()).extend_pairs(query.parameters()).finish();
    let request =
        http::Request::get(format!("/apis/{GROUP}/{VERSION}/{resource}?{parameters}")).body(Vec::new());

    match client.request(request.map_err(kube::Error::HttpError)?).await {
        Err(kube::Error::Api(status)) => {
            Err(Error::new(ErrorKind::Api, format!("cannot search the logs: {}", clean(&status.message))))
        }
        result => Ok(result?),
    }
}
