//! Warns of the objects in the cluster that the platform refuses, or that impair it.

use std::time::Duration;

use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_software::kubernetes::{health, refusals};

use super::deadline::within;
use super::kubernetes::kubernetes;
use super::moved_hosts::recorded_address;
use super::preview::Preview;

const TIMEOUT: Duration = Duration::from_secs(30);

/// One sentence for each refusal and fault. Never fails, because a tenant's objects must not stop a command.
pub(crate) async fn find_refusals(context: &Context, preview: &Preview) -> Vec<String> {
    let Preview { desired, observed, .. } = preview;

    let mut found = Vec::new();
    let read = async {
        let record = context.existing_record()?;
        let addresses = desired.nodes.iter().filter_map(|(name, node)| {
            // The kubelet of a host that has moved still has the address that it was installed with.
            let installed = recorded_address(&record, &node.machine.site, name);
            let address = installed.or(observed.machine(&node.machine)?.address)?;
            Some((name.as_str(), address.to_string()))
        });
        let addresses = addresses.collect();

        let cluster = kubernetes(context).await?;
        found.extend(refusals::forged_nodes(&cluster.client, &addresses).await?);
        found.extend(refusals::warnings(&refusals::in_cluster(&cluster.client).await?, &context.stack));
        found.extend(health::cluster_faults(&cluster.client).await?);
        Ok::<_, Error>(())
    };
    let outcome = within(TIMEOUT, read).await;
    if let Err(error) = outcome {
        found.push(format!("the cluster's objects were not all checked: {}", error.summary()));
    }
    found
}
