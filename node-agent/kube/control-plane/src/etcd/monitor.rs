//! Compares the running member with its peers, to find out whether it must stop serving.
//!
//! etcd's own corruption checks stay off, because their alarm makes every member refuse writes.

use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::join_all;
use itertools::Itertools as _;
use tokio::time::sleep;

use super::client::{Etcd, Hash, Membership};

const INTERVAL: Duration = Duration::from_secs(3);
/// A hash reads the whole database.
const HASH_INTERVAL: Duration = Duration::from_mins(5);

/// Why the member must stop. The values are the exit codes that `etcd-maintenance/stop-member.sh` expects.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub enum Fault {
    #[error("its data differs from that of the majority")]
    Diverged = 80,
    #[error("etcd was rebuilt without it")]
    Superseded = 81,
}

pub async fn await_fault(etcd: &Etcd) -> Fault {
    let mut next_hash = Instant::now();
    let mut has_differed = false;
    loop {
        sleep(INTERVAL).await;
        let Ok(own) = etcd.membership().await else {
            // Damage is most likely after a crash.
            next_hash = Instant::now();
            continue;
        };

        let others = own.voters().filter(|member| member.id != own.header.member_id);
        let peers: Vec<_> = others.filter_map(|member| etcd.of(member)).collect();

        let views = join_all(peers.iter().map(Etcd::membership)).await;
        if views.iter().flatten().any(|view| supersedes(view, &own)) {
            return Fault::Superseded;
        }

        // One peer cannot outvote this member.
        if peers.len() < 2 || Instant::now() < next_hash {
            continue;
        }
        let differs = differs_from_majority(etcd, &peers, own.voters().count()).await.unwrap_or(false);
        if differs && has_differed {
            return Fault::Diverged;
        }
        if !differs {
            next_hash = Instant::now() + HASH_INTERVAL;
        }
        has_differed = differs;
    }
}

/// Whether `view` is of another cluster, in which this master has no vote. During a restore, it has one in both.
fn supersedes(view: &Membership, own: &Membership) -> bool {
    let Some(this) = own.voters().find(|member| member.id == own.header.member_id) else { return false };
    view.header.cluster_id != own.header.cluster_id
        && view.voters().all(|member| member.peer_urls != this.peer_urls)
}

async fn differs_from_majority(etcd: &Etcd, peers: &[Etcd], voters: usize) -> Result<bool> {
    let own = etcd.status().await?;
    let mut revision: u64 = own.header.revision.parse()?;
    for status in join_all(peers.iter().map(Etcd::status)).await.into_iter().flatten() {
        // During an upgrade, a member may hash differently, and another one is about to restart.
        if status.version != own.version {
            return Ok(false);
        }
        revision = revision.min(status.header.revision.parse()?);
    }

    let (hash, others) =
        tokio::join!(etcd.hash(revision), join_all(peers.iter().map(|peer| peer.hash(revision))));
    Ok(is_outvoted(&hash?, others.into_iter().flatten(), voters))
}

/// Whether a majority of all `voters` agrees on another hash of the same revisions.
fn is_outvoted(own: &Hash, others: impl Iterator<Item = Hash>, voters: usize) -> bool {
    let differing =
        others.filter(|other| other.compact_revision == own.compact_revision && other.value != own.value);
    differing.counts_by(|other| other.value).into_values().any(|count| count > voters / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_agreeing_majority_outvotes_a_member() {
        let hash = |value| Hash { value, compact_revision: "5".to_owned() };
        let outvoted = |others: [u32; 2], voters| is_outvoted(&hash(1), others.into_iter().map(hash), voters);
        assert!(outvoted([2, 2], 3));
        assert!(!outvoted([1, 2], 3) && !outvoted([2, 3], 3) && !outvoted([2, 2], 5));

        let compacted = Hash { value: 1, compact_revision: "9".to_owned() };
        assert!(!is_outvoted(&compacted, [2, 2].into_iter().map(hash), 3));
    }
}
