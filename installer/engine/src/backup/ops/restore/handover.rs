//! Fences the masters before a restore, and stores its snapshots where any run that continues it finds them.

use std::time::Duration;

use castrum_backup::{Store, snapshot};
use castrum_model::backup::Backup;
use castrum_project::error::{Error, ErrorClass};

use crate::access::deadline::within;
use crate::backup::epoch::record_epoch;
use crate::backup::store::{default_storage, default_store, own_store, project_storage};
use crate::change::operation::Operation;

pub(super) struct Handover<'a> {
    source: &'a Store,
    /// Whether the snapshots come from elsewhere than the bucket, whose outage then does not block the restore.
    is_bucket_optional: bool,
    /// `None` without a bucket that answers.
    pub(super) bucket_epoch: Option<u64>,
}

impl<'a> Handover<'a> {
    /// Changes nothing.
    pub(super) async fn prepare(operation: &Operation<'_>, source: &'a Store) -> Result<Self, Error> {
        let context = operation.context;
        let is_bucket_optional = source.location() != default_storage(context)?.location();
        let mut handover = Self { source, is_bucket_optional, bucket_epoch: None };
        if context.blueprint.backup.is_none() {
            return Ok(handover);
        }

        let read = async { Ok::<_, Error>(default_store(context).await?.store.epoch().await?) };
        match within(BUCKET_TIMEOUT, read).await {
            Ok(epoch) => handover.bucket_epoch = Some(epoch),
            Err(error) => handover.tolerate_outage(operation, error)?,
        }
        Ok(handover)
    }

    pub(super) async fn run(
        &self,
        operation: &Operation<'_>,
        backups: &[Backup],
        epoch: u64,
    ) -> Result<(), Error> {
        let context = operation.context;
        record_epoch(&context.project, epoch)?;

        if self.bucket_epoch.is_some() {
            let write = async {
                let bucket = default_store(context).await?.store.fenced(epoch);
                bucket.raise_epoch(epoch).await?;
                self.copy_to(&bucket, backups).await
            };
            let Err(error) = write.await else { return Ok(()) };
            self.tolerate_outage(operation, error)?;
        }

        let record = context.existing_record()?;
        let storage = project_storage(&context.blueprint, &context.project)?;
        let own = own_store(&context.project, &record, storage)?.fenced(epoch);
        self.copy_to(&own, backups).await
    }

    async fn copy_to(&self, target: &Store, backups: &[Backup]) -> Result<(), Error> {
        if self.source.location() != target.location() || self.source.cluster() != target.cluster() {
            for backup in backups {
                snapshot::copy(self.source, target, backup).await?;
            }
        }
        Ok(())
    }

    fn tolerate_outage(&self, operation: &Operation<'_>, error: Error) -> Result<(), Error> {
        if !self.is_bucket_optional || error.class == ErrorClass::Refused {
            return Err(error);
        }
        operation.frontend.warn("the restore continues without the backup bucket", &error);
        operation
            .frontend
            .hint("run `castrum apply` when the bucket works again, which keeps replaced masters out of it");
        Ok(())
    }
}

/// How long a restore waits for a bucket that it can do without.
pub(super) const BUCKET_TIMEOUT: Duration = Duration::from_secs(30);
