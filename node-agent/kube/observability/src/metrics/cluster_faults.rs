//! Exports the faults that [`faults`] defines, and the state of the upstream resolvers.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

use anyhow::Result;
use castrum_kube_api::faults::{self, Fault, LEASE_NAMESPACE};
use castrum_kube_runtime::controller::Controller;
use castrum_kube_runtime::sockets::{DNS_ADDRESS, Origin};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::jiff::Timestamp;
use kube::{Api, Client};
use tokio::sync::watch;

use super::label_value;

const INTERVAL: Duration = Duration::from_secs(15);

/// Keeps the metrics in `page` current. Does not affect the exporter's health.
pub async fn export(client: &Client, page: watch::Sender<String>) -> Result<()> {
    let controller = Controller::default();
    let apis = controller.watch_all(client, faults::unavailable_api);
    let workers = controller.watch_all(client, faults::accepts_pods);
    let ready = controller.watch_all(client, faults::ready_service);
    let webhooks = [
        controller.watch_all(client, |each| Some(faults::validating_services(each))),
        controller.watch_all(client, |each| Some(faults::mutating_services(each))),
    ];
    let leases = Api::<Lease>::namespaced(client.clone(), LEASE_NAMESPACE);
    let leases = controller.watch(leases, "", |lease| Some(lease.clone()));

    loop {
        let mut found: BTreeSet<_> = apis.list().unwrap_or_default().into_iter().collect();
        found.extend(faults::no_schedulable_node(&workers.list().unwrap_or_default()));
        found.extend(faults::missing_leaders(&leases.list().unwrap_or_default(), Timestamp::now()));
        if let Ok(ready) = ready.list() {
            let services = webhooks.iter().flat_map(|cache| cache.list().unwrap_or_default().concat());
            found.extend(services.filter_map(|service| faults::unserved_webhook(&service, &ready)));
        }

        let resolves = Origin::Node.resolve(DNS_ADDRESS.into(), ".").await.is_ok();
        let mut text = format!("castrum_upstream_dns_up {}\n", u8::from(resolves));
        for Fault { kind, message } in found {
            writeln!(text, r#"castrum_cluster_fault{{kind="{kind}",message={}}} 1"#, label_value(&message))?;
        }

        page.send_replace(text);
        tokio::time::sleep(INTERVAL).await;
    }
}
