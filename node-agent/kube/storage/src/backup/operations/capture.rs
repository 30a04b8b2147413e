//! Fixes the files of several claims at one instant, with the best method that is available.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result};
use castrum_backup::{Repository, now};
use castrum_kube_api::backups::MODE_ANNOTATION;
use castrum_model::backup::{Consistency, ResticSnapshot};
use castrum_model::names::{NodeName, Timestamp};
use futures_util::future::try_join_all;
use itertools::Itertools as _;
use tokio::time::sleep;

use crate::backup::claims::Claim;
use crate::backup::client::{Clones, NoRoom, Source, clone_volumes};
use crate::backup::cluster::Cluster;
use crate::backup::csi;
use crate::backup::messages::{clean, explain};
use crate::backup::mount::{self, Mount};
use crate::backup::options::{self, BackupMode};

/// The time before several nodes try again, in which a pod that has disturbed them can finish starting or ending.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Dropping it deletes the clones, the snapshots and the helper pods.
pub struct Capture {
    pub taken_at: Timestamp,
    method: Method,
    /// One for each claim.
    mounts: Vec<Mount>,
}

enum Method {
    /// The mounts are those of copies.
    Snapshots { _kept: Vec<csi::Snapshot> },
    /// One for each node.
    Clones(Vec<Clones>),
    /// With the cause, unless the owner has asked for it.
    Live(Option<String>),
}

impl Capture {
    pub async fn new(cluster: &Cluster, claims: &[&Claim], timeout: Duration) -> Result<Self> {
        let nodes: BTreeSet<_> =
            claims.iter().copied().flat_map(Claim::scheduled_pods).map(|(_, node)| node).collect();
        let wants_live =
            !nodes.is_empty() && claims.iter().all(|claim| options::mode(claim) == BackupMode::Live);

        let mut causes = Vec::new();
        if !wants_live {
            match Self::with_snapshots(cluster, claims, timeout).await {
                Ok(Some(capture)) => return Ok(capture),
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!("cloning instead of using a VolumeSnapshot: {}", explain(&error));
                    causes.push(explain(&error));
                }
            }
        }

        let mounts = try_join_all(claims.iter().map(|claim| mount::hold(cluster, claim, timeout))).await?;
        if wants_live {
            return Ok(Self { taken_at: now(), method: Method::Live(None), mounts });
        }

        let is_on_one_node = |claim: &&Claim| claim.scheduled_pods().map(|(_, node)| node).all_equal();
        if claims.iter().all(is_on_one_node) {
            match clone_mounts(&mounts, options::max_pause(claims)).await? {
                Ok(clones) => {
                    let taken_at =
                        clones.iter().map(|own| own.taken_at).max().context("there is no claim")?;
                    return Ok(Self { taken_at, method: Method::Clones(clones), mounts });
                }
                Err(cause) => causes.push(cause),
            }
        } else {
            causes.push(format!(
                "pods on several nodes share a claim; create a VolumeSnapshotClass for its driver, \
                 or give that claim the annotation `{MODE_ANNOTATION}: live`"
            ));
        }
        Ok(Self { taken_at: now(), method: Method::Live(Some(clean(&causes.join("; ")))), mounts })
    }

    async fn with_snapshots(cluster: &Cluster, claims: &[&Claim], timeout: Duration) -> Result<Option<Self>> {
        let taken_at = now();
        let Some(snapshots) = csi::take(cluster, claims, timeout).await? else { return Ok(None) };

        let mounting =
            snapshots.iter().zip(claims).map(|(snapshot, claim)| snapshot.mount(cluster, claim, timeout));
        let mounts = try_join_all(mounting).await?;
        Ok(Some(Self { taken_at, method: Method::Snapshots { _kept: snapshots }, mounts }))
    }

    /// The node that reads the claim at `index`.
    pub fn node(&self, index: usize) -> NodeName {
        self.mounts[index].worker.node.clone()
    }

    /// Stores the files of the claim at `index`.
    pub async fn upload(
        &mut self,
        index: usize,
        repository: &Repository,
        progress: &dyn Fn(u64),
    ) -> Result<(ResticSnapshot, Consistency)> {
        let mount = &self.mounts[index];
        let consistency = match &mut self.method {
            Method::Snapshots { .. } => Consistency::Snapshot,
            Method::Live(cause) => Consistency::Live { cause: cause.clone() },
            Method::Clones(all) => {
                let node = &mount.worker.node;
                let clones =
                    all.iter_mut().find(|own| own.worker.node == *node).context("the node has no clones")?;
                let position = self.mounts[..index].iter().filter(|other| other.worker.node == *node).count();

                let pause_millis = u64::try_from(clones.pause.as_millis()).unwrap_or(u64::MAX);
                match clones.back_up(position, repository, progress).await {
                    Err(error) if error.is::<NoRoom>() => Consistency::Live { cause: Some(explain(&error)) },
                    files => return Ok((files?, Consistency::Frozen { pause_millis })),
                }
            }
        };

        let source = Source::Live(mount.location.clone());
        let files = mount.worker.back_up(source, repository, progress).await?;
        Ok((files, consistency))
    }
}

/// Each node gets its locations in the order of `mounts`.
async fn clone_mounts(mounts: &[Mount], max_pause: Duration) -> Result<Result<Vec<Clones>, String>> {
    let mut shares = Vec::new();
    for worker in mounts.iter().map(|mount| &mount.worker).unique_by(|worker| worker.node.clone()) {
        let own = mounts.iter().filter(|mount| mount.worker.node == worker.node);
        shares.push((worker.clone(), own.map(|mount| mount.location.clone()).collect_vec()));
    }

    // A single node repeats its own attempts.
    let cloned = clone_volumes(&shares, max_pause).await?;
    if cloned.is_ok() || shares.len() == 1 {
        return Ok(cloned);
    }
    sleep(RETRY_DELAY).await;
    clone_volumes(&shares, max_pause).await
}
