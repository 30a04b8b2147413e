//! Elects the master that does a task for the whole cluster.
//!
//! As in client-go, a candidate measures with its own monotonic clock how long the Lease has not changed. So the masters'
//! clocks need not agree.

use std::time::Duration;

use anyhow::Result;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt as _};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::api::SYSTEM_NAMESPACE;
use crate::status::describe;

const DURATION_SECONDS: u16 = 30;
/// The holder stops all work this long after it began its last successful renewal.
const RENEW_DEADLINE: Duration = Duration::from_secs(25);
const INTERVAL: Duration = Duration::from_secs(6);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// Half of the number that a restore adds to etcd's revision.
const RESTORE_GAP: u64 = 500_000_000;

pub struct Candidate<'a> {
    pub client: &'a Client,
    /// The name of the Lease in the system namespace.
    pub lease: &'a str,
    pub node: &'a str,
}

/// The time during which this master has the Lease.
pub struct Term {
    renewed_at: Instant,
    version: Option<String>,
}

/// The version of the Lease, and when this master first saw it.
struct Observation {
    version: Option<String>,
    since: Instant,
}

impl Observation {
    fn is_available(&mut self, lease: &Lease, node: &str, now: Instant) -> bool {
        if self.version != lease.resource_version() {
            *self = Self { version: lease.resource_version(), since: now };
        }

        let has_expired = now.duration_since(self.since).as_secs() >= u64::from(DURATION_SECONDS);
        has_expired || holder(lease).is_none_or(|holder| holder == node)
    }
}

fn holder(lease: &Lease) -> Option<&str> {
    lease.spec.as_ref()?.holder_identity.as_deref()
}

/// Whether etcd was restored between two values of `resourceVersion`.
pub fn spans_restore(earlier: Option<&str>, later: Option<&str>) -> bool {
    let [earlier, later] = [earlier, later].map(|version| version?.parse::<u64>().ok());
    earlier.zip(later).is_some_and(|(earlier, later)| earlier.abs_diff(later) > RESTORE_GAP)
}

/// Waits until this master has the Lease.
pub async fn acquire(candidate: &Candidate<'_>) -> Term {
    let mut observed = Observation { version: None, since: Instant::now() };
    let mut last_problem = String::new();
    loop {
        let attempt =
            try_to_write(candidate, |lease| observed.is_available(lease, candidate.node, Instant::now()));
        match attempt.await {
            Ok(Some(term)) => return term,
            Ok(None) => sleep(INTERVAL).await,
            Err(error) => {
                let problem = describe(&error);
                if problem != last_problem {
                    tracing::warn!("cannot get the Lease: {problem}");
                    last_problem = problem;
                }
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

impl Term {
    /// Renews the Lease. Returns before another master can take it, and after a restore of etcd.
    pub async fn keep(mut self, candidate: &Candidate<'_>) {
        loop {
            let renewed = tokio::select! {
                biased;
                () = sleep_until(self.renewed_at + RENEW_DEADLINE) => None,
                renewed = self.renew(candidate) => renewed,
            };
            match renewed {
                Some(next) if !spans_restore(self.version.as_deref(), next.version.as_deref()) => self = next,
                _ => return,
            }
        }
    }

    async fn renew(&self, candidate: &Candidate<'_>) -> Option<Self> {
        sleep_until(self.renewed_at + INTERVAL).await;
        loop {
            if let Ok(term) = try_to_write(candidate, |lease| holder(lease) == Some(candidate.node)).await {
                return term;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Makes this master the holder, if `is_available` accepts the Lease. A missing Lease has no holder.
async fn try_to_write(
    candidate: &Candidate<'_>,
    is_available: impl FnOnce(&Lease) -> bool,
) -> Result<Option<Term>> {
    let api = Api::<Lease>::namespaced(candidate.client.clone(), SYSTEM_NAMESPACE);
    let mut lease =
        timeout(REQUEST_TIMEOUT, Box::pin(api.get_opt(candidate.lease))).await??.unwrap_or_default();
    if !is_available(&lease) {
        return Ok(None);
    }

    lease.metadata.name = Some(candidate.lease.to_owned());
    lease.spec = Some(LeaseSpec {
        holder_identity: Some(candidate.node.to_owned()),
        lease_duration_seconds: Some(DURATION_SECONDS.into()),
        renew_time: Some(MicroTime(jiff::Timestamp::now())),
        ..LeaseSpec::default()
    });

    let params = PostParams::default();
    let renewed_at = Instant::now();
    let written = if lease.resource_version().is_some() {
        timeout(REQUEST_TIMEOUT, Box::pin(api.replace(candidate.lease, &params, &lease))).await??
    } else {
        timeout(REQUEST_TIMEOUT, Box::pin(api.create(&params, &lease))).await??
    };
    Ok(Some(Term { renewed_at, version: written.resource_version() }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::from_yaml;

    #[test]
    fn lease_expires_by_the_clock_of_the_observer() {
        let start = Instant::now();
        let mut observed = Observation { version: None, since: start };
        let mut is_available = |version: u32, node: &str, seconds: u64| {
            let spec = "{holderIdentity: a, renewTime: '2001-01-01T00:00:00.000000Z'}";
            let lease = from_yaml(&format!("{{metadata: {{resourceVersion: '{version}'}}, spec: {spec}}}"));
            observed.is_available(&lease, node, start + Duration::from_secs(seconds))
        };

        assert!(!is_available(1, "b", 100));
        assert!(is_available(1, "a", 100));
        assert!(!is_available(2, "b", 140));
        assert!(!is_available(2, "b", 169));
        assert!(is_available(2, "b", 170));
    }

    #[test]
    fn only_the_bump_of_a_restore_separates_versions() {
        assert!(spans_restore(Some("9000"), Some("1000004000")));
        assert!(!spans_restore(Some("1000004000"), Some("1009000000")));
    }
}
