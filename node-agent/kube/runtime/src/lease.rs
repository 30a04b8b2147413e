//! Elects the master that does a task for the whole cluster.
//!
//! As in client-go, a candidate measures with its own monotonic clock how long the Lease has not changed. So the masters'
//! clocks need not agree.

use std::time::Duration;

use anyhow::{Context as _, Error, Result, anyhow, ensure};
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff;
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt as _};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::api::SYSTEM_NAMESPACE;
use crate::status::describe;

/// How long the other masters wait for a silent holder.
pub const DEFAULT_DURATION: Duration = Duration::from_secs(30);
/// The holder stops all work this long before another master can take the Lease.
const SAFETY_MARGIN: Duration = Duration::from_secs(5);
const INTERVAL: Duration = Duration::from_secs(6);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Half of the number that a restore adds to etcd's revision.
const RESTORE_GAP: u64 = 500_000_000;

pub struct Candidate<'a> {
    pub client: &'a Client,
    /// The name of the Lease in the system namespace.
    pub lease: &'a str,
    pub node: &'a str,
    /// The duration for the next renewal. The other masters read it from the Lease.
    pub duration: &'a dyn Fn() -> Duration,
}

/// The time during which this master has the Lease.
pub struct Term {
    /// When the last successful write began.
    renewed_at: Instant,
    stored: Lease,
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

        let has_expired = now.duration_since(self.since) >= duration_of(lease);
        has_expired || holder(lease).is_none_or(|holder| holder == node)
    }
}

fn holder(lease: &Lease) -> Option<&str> {
    lease.spec.as_ref()?.holder_identity.as_deref()
}

fn duration_of(lease: &Lease) -> Duration {
    let seconds = lease.spec.as_ref().and_then(|spec| u64::try_from(spec.lease_duration_seconds?).ok());
    seconds.map_or(DEFAULT_DURATION, Duration::from_secs)
}

/// The limit for one request under a Lease of this duration. It leaves time to repeat a request that went to a dead master.
pub fn request_timeout(duration: Duration) -> Duration {
    duration / 3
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
        let is_available = |lease: &Lease| observed.is_available(lease, candidate.node, Instant::now());
        match candidate.write_if((candidate.duration)(), is_available).await {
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
    /// Renews the Lease until the term ends, and returns the cause. A term ends before another master can take the Lease,
    /// and after a restore of etcd.
    pub async fn keep(mut self, candidate: &Candidate<'_>) -> Error {
        loop {
            sleep_until(self.renewed_at + INTERVAL).await;
            match self.renew_in_time(candidate).await {
                Ok(next) => self = next,
                Err(cause) => return cause,
            }
        }
    }

    async fn renew_in_time(&self, candidate: &Candidate<'_>) -> Result<Self> {
        // A write can shorten the Lease although its response is lost.
        let duration = (candidate.duration)();
        let limit = duration.min(duration_of(&self.stored)).saturating_sub(SAFETY_MARGIN);

        let next = tokio::select! {
            biased;
            () = sleep_until(self.renewed_at + limit) => Err(anyhow!("no renewal succeeded for {} s", limit.as_secs())),
            next = self.renew(candidate, duration) => next.context("it was deleted, or has another holder"),
        }?;

        let [earlier, later] = [self, &next].map(|term| term.stored.metadata.resource_version.as_deref());
        ensure!(!spans_restore(earlier, later), "etcd was restored");
        Ok(next)
    }

    /// Takes one request, unless that fails. Returns `None` if this master is no longer the holder.
    async fn renew(&self, candidate: &Candidate<'_>, duration: Duration) -> Option<Self> {
        match candidate.write(self.stored.clone(), duration).await {
            Ok(term) => return Some(term),
            Err(error) => tracing::warn!("cannot renew the Lease: {}", describe(&error)),
        }

        loop {
            if let Ok(term) =
                candidate.write_if(duration, |lease| holder(lease) == Some(candidate.node)).await
            {
                return term;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

impl Candidate<'_> {
    fn api(&self) -> Api<Lease> {
        Api::namespaced(self.client.clone(), SYSTEM_NAMESPACE)
    }

    /// Makes this master the holder, if `is_available` accepts the current Lease. A missing Lease has no holder.
    async fn write_if(
        &self,
        duration: Duration,
        is_available: impl FnOnce(&Lease) -> bool,
    ) -> Result<Option<Term>> {
        let lease = send(duration, self.api().get_opt(self.lease)).await?.unwrap_or_default();
        if is_available(&lease) { self.write(lease, duration).await.map(Some) } else { Ok(None) }
    }

    /// Makes this master the holder. Fails if the Lease has changed since it was read.
    async fn write(&self, mut lease: Lease, duration: Duration) -> Result<Term> {
        lease.metadata.name = Some(self.lease.to_owned());
        lease.spec = Some(LeaseSpec {
            holder_identity: Some(self.node.to_owned()),
            lease_duration_seconds: Some(duration.as_secs().try_into()?),
            renew_time: Some(MicroTime(jiff::Timestamp::now())),
            ..LeaseSpec::default()
        });

        let api = self.api();
        let params = PostParams::default();
        let renewed_at = Instant::now();
        let stored = if lease.resource_version().is_some() {
            send(duration, api.replace(self.lease, &params, &lease)).await?
        } else {
            send(duration, api.create(&params, &lease)).await?
        };
        Ok(Term { renewed_at, stored })
    }
}

async fn send<T>(lease_duration: Duration, request: impl Future<Output = kube::Result<T>>) -> Result<T> {
    let limit = request_timeout(lease_duration);
    let response = timeout(limit, request).await;
    Ok(response.map_err(|_| anyhow!("the API did not answer within {} s", limit.as_secs()))??)
}

#[cfg(test)]
mod tests {
    use kube::client::Body;

    use super::*;
    use crate::api::from_yaml;

    fn lease_of(seconds: u64) -> Lease {
        let spec = format!("{{holderIdentity: a, leaseDurationSeconds: {seconds}}}");
        from_yaml(&format!("{{metadata: {{resourceVersion: '1'}}, spec: {spec}}}"))
    }

    /// How long a term lasts if the API echoes each request after `latency`, or `None` after an hour. All in seconds.
    async fn term_length(stored_duration: u64, next_duration: u64, latency: u64) -> Option<u64> {
        let api = tower::service_fn(move |request: http::Request<Body>| async move {
            sleep(Duration::from_secs(latency)).await;
            Ok::<_, !>(http::Response::new(request.into_body()))
        });
        let client = Client::new(api, SYSTEM_NAMESPACE);
        let duration = || Duration::from_secs(next_duration);
        let candidate = Candidate { client: &client, lease: "task", node: "a", duration: &duration };

        let start = Instant::now();
        let term = Term { renewed_at: start, stored: lease_of(stored_duration) };
        timeout(Duration::from_hours(1), term.keep(&candidate)).await.ok()?;
        Some(start.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn term_outlasts_a_slow_api() {
        assert_eq!(term_length(30, 30, 9).await, None);
        assert_eq!(term_length(120, 120, 39).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn unanswered_renewal_ends_the_term_within_the_old_and_the_new_duration() {
        assert_eq!(term_length(120, 120, 999).await, Some(115));
        assert_eq!(term_length(120, 30, 999).await, Some(25));
        assert_eq!(term_length(30, 120, 999).await, Some(25));
    }

    #[test]
    fn candidate_waits_for_the_duration_that_the_holder_chose() {
        let start = Instant::now();
        let mut observed = Observation { version: None, since: start };

        let available = [0, 119, 120]
            .map(|seconds| observed.is_available(&lease_of(120), "b", start + Duration::from_secs(seconds)));
        assert_eq!(available, [false, false, true]);
    }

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
