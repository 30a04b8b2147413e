//! Chooses between the local lock file and the one in the state bucket.
//!
//! The bucket's copy wins if the local one is missing, equal, or an earlier version from the bucket (a stale checkout). The local
//! copy wins only if the bucket has none yet. In every other case the two have diverged, and the operator must choose.

use castrum_planner::lock::Lock;

/// The result of comparing the local lock file with the one in the bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LockFileChoice {
    /// Neither exists.
    None,
    /// Only the local one exists.
    Local(Lock),
    /// Both are equal.
    Both(Lock),
    /// The bucket's copy wins, because the local one is missing or older.
    Remote(Lock),
    /// The two have diverged.
    Diverged,
}

/// Chooses the authoritative lock file. `was_in_bucket` reports whether the local one is an earlier version
/// from the bucket.
pub fn choose_lock_file<E>(
    local: Option<Lock>,
    remote: Option<Lock>,
    was_in_bucket: impl FnOnce(&Lock) -> Result<bool, E>,
) -> Result<LockFileChoice, E> {
    Ok(match (local, remote) {
        (None, None) => LockFileChoice::None,
        (Some(local), None) => LockFileChoice::Local(local),
        (None, Some(remote)) => LockFileChoice::Remote(remote),
        (Some(local), Some(remote)) if local == remote => LockFileChoice::Both(remote),
        (Some(local), Some(remote))
            if local.pins.cluster_id == remote.pins.cluster_id && was_in_bucket(&local)? =>
        {
            LockFileChoice::Remote(remote)
        }
        (Some(_), Some(_)) => LockFileChoice::Diverged,
    })
}

#[cfg(test)]
mod tests {
    use castrum_model::names::ClusterId;
    use castrum_planner::lock::StateChange;

    use super::*;

    fn lock(cluster: u8, bootstrap_node: Option<&str>) -> Lock {
        let mut lock = Lock::new(ClusterId::from_bytes([cluster; 6]), "demo".parse().expect("a name"));
        if let Some(node) = bootstrap_node {
            let (component, node) = ("etcd".parse().expect("a name"), node.parse().expect("a name"));
            lock.state.apply(StateChange::SetBootstrapNode { component, node, replaces: None });
        }
        lock
    }

    fn choose(local: Option<Lock>, remote: Option<Lock>, was_in_bucket: bool) -> LockFileChoice {
        choose_lock_file::<()>(local, remote, |_| Ok(was_in_bucket)).expect("nothing fails here")
    }

    #[test]
    fn bucket_wins_unless_empty_or_diverged() {
        let (old, new) = (lock(1, None), lock(1, Some("masters-1")));
        assert_eq!(choose(None, None, true), LockFileChoice::None);
        assert_eq!(choose(Some(new.clone()), None, false), LockFileChoice::Local(new.clone()));
        assert_eq!(choose(None, Some(new.clone()), false), LockFileChoice::Remote(new.clone()));
        assert_eq!(choose(Some(new.clone()), Some(new.clone()), false), LockFileChoice::Both(new.clone()));
        assert_eq!(choose(Some(old.clone()), Some(new.clone()), true), LockFileChoice::Remote(new.clone()));
        assert_eq!(choose(Some(new.clone()), Some(old), false), LockFileChoice::Diverged);
        assert_eq!(choose(Some(lock(2, None)), Some(new), true), LockFileChoice::Diverged, "another cluster");
    }
}
