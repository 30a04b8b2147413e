//! Finds the objects in the cluster that the platform refuses, or that impair it.

use std::time::Duration;

use castrum_project::context::Context;
use castrum_software::kubernetes::{health, refusals};

use super::deadline::within;
use super::kubernetes::kubernetes;
use super::moved_hosts::recorded_address;
use super::preview::Preview;
use crate::finding::ObjectFinding;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Never fails, because a tenant's objects must not stop a command.
pub async fn check_objects(context: &Context, preview: &Preview) -> Vec<ObjectFinding> {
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
        let client = &cluster.client;
        found.extend(
            refusals::forged_nodes(client, &addresses).await?.into_iter().map(ObjectFinding::ForgedNode),
        );
        let refused = refusals::warnings(&refusals::in_cluster(client).await?, &context.stack);
        found.extend(refused.into_iter().map(ObjectFinding::Refused));
        found.extend(health::cluster_faults(client).await?.into_iter().map(ObjectFinding::Fault));
        Ok(())
    };
    let outcome = within(TIMEOUT, read).await;
    found.extend(outcome.err().map(|error| ObjectFinding::Unchecked { cause: error.summary() }));
    found
}
