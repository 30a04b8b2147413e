//! Deletes the cloud load balancers and disks of workloads, while the controllers that created them still run.

use std::collections::BTreeSet;
use std::time::Duration;

use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass};
use castrum_reconcile::cancel::Cancel;
use castrum_software::kubernetes::Kubernetes;
use castrum_software::kubernetes::cloud::{self, WorkloadResource};
use castrum_state::text::clean;
use tokio::time::sleep;

use crate::access::deadline::within;
use crate::access::kubernetes::kubernetes;
use crate::finding::PlanFinding;
use crate::notifier::Notifier;

const LISTING_TIMEOUT: Duration = Duration::from_mins(1);
/// Kubernetes waits six minutes before it detaches a disk from a dead node.
const DELETION_TIMEOUT: Duration = Duration::from_mins(10);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct WorkloadResources {
    cluster: Kubernetes,
    deleted: BTreeSet<WorkloadResource>,
    kept: BTreeSet<WorkloadResource>,
}

impl WorkloadResources {
    pub(super) async fn observe(context: &Context, keep_all: bool) -> Result<Self, Error> {
        let observe = async {
            let cluster = kubernetes(context).await?;
            let all = cloud::list(&cluster.client).await?;
            let (kept, deleted) = all.into_iter().partition(|resource| keep_all || resource.is_retained());
            Ok(Self { cluster, deleted, kept })
        };
        within(LISTING_TIMEOUT, observe).await
    }

    pub(super) fn warnings(&self) -> impl Iterator<Item = PlanFinding> {
        let deleted = self.deleted.iter().cloned().map(PlanFinding::DestroyedWorkloadResource);
        deleted.chain(self.kept.iter().cloned().map(PlanFinding::KeptWorkloadResource))
    }

    /// Waits until the resources are gone. Fails if one has appeared since [`Self::observe`].
    pub(super) async fn delete(&self, notifier: &dyn Notifier, cancel: &Cancel) -> Result<(), Error> {
        let mut remaining = self.deleted.clone();
        let outcome = tokio::select! {
            outcome = self.delete_remaining(notifier, &mut remaining) => outcome,
            () = cancel.wait() => Err(Error::new(ErrorClass::Interrupted, "interrupted; no machine was deleted")),
            () = sleep(DELETION_TIMEOUT) => {
                let message = "no machine was deleted, because the cloud's controllers have not finished";
                Err(Error::new(ErrorClass::Software, message)
                    .hint("`castrum kubectl -- get events --all-namespaces` shows their errors"))
            }
        };
        let Err(mut error) = outcome else { return Ok(()) };

        if let Err(cause) = cloud::allow_new(&self.cluster.client, &self.deleted).await {
            notifier.note(&format!("warning: the ResourceQuotas `castrum-destroy` may remain: {cause}\n"));
        }
        error.causes.extend(remaining.iter().map(|resource| clean(&format!("{resource} still exists"))));
        Err(error
            .hint("run `castrum destroy` again; with `--keep-workload-resources`, it leaves them to you"))
    }

    async fn delete_remaining(
        &self,
        notifier: &dyn Notifier,
        remaining: &mut BTreeSet<WorkloadResource>,
    ) -> Result<(), Error> {
        let client = &self.cluster.client;
        if !remaining.is_empty() {
            notifier.note("Waiting for the cloud's controllers to delete their load balancers and disks.\n");
        }
        cloud::forbid_new(client, &self.deleted).await?;
        loop {
            let current = &cloud::list(client).await? - &self.kept;
            if let Some(new) = current.difference(&self.deleted).next() {
                return Err(Error::refused(clean(&format!(
                    "no machine was deleted, because the approval did not name {new}"
                ))));
            }
            for resource in remaining.difference(&current) {
                notifier.note(&format!("Deleted {}.\n", clean(&resource.to_string())));
            }
            *remaining = current;
            if remaining.is_empty() {
                return Ok(());
            }

            for resource in remaining.iter() {
                resource.request_deletion(client).await?;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
