//! Decides which certificate to order next. This module does no I/O.
//!
//! The budgets stay below <https://letsencrypt.org/docs/rate-limits/>, whose limits are token buckets too.

use std::collections::BTreeMap;

use castrum_kube_api::https::{HostProblem, is_lets_encrypt};
use itertools::Itertools as _;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::config::Host;

/// These limits keep the ledger and the problems within the 1 MiB of a `ConfigMap`.
const MAX_ATTEMPTS: usize = 400;
const MAX_PROBLEMS: usize = 200;
const MAX_ERROR_BYTES: usize = 500;
/// A renewal that has failed this often no longer precedes the new hosts.
const MAX_URGENT_FAILURES: u32 = 3;
/// The CA blocks a host after 1,152 failures in a row, which a name with ever-changing addresses must not reach.
const MAX_EARLY_RETRIES: u32 = 200;
/// A host whose first order must wait longer for the rate limits counts as failed.
const MAX_PENDING_WAIT: SignedDuration = SignedDuration::from_hours(1);

/// A token bucket.
struct Budget {
    key: String,
    burst: i32,
    /// The time in which it regains one token.
    interval: SignedDuration,
}

impl Budget {
    fn new(key: String, burst: i32, interval_minutes: i64) -> Self {
        Self { key, burst, interval: SignedDuration::from_mins(interval_minutes) }
    }

    /// For the host, its namespace and the cluster. The CA allows a host 5 failures, and another every 12 minutes. It allows
    /// an account 300 orders, and another every 36 seconds. New hosts cannot spend the share of the renewals.
    fn for_orders(host: &Host) -> [Self; 3] {
        let Host { name, namespace, .. } = host;
        let failures = Self::new(format!("failures/{name}"), 5, 15);
        if host.issued.is_some() {
            let renewals = Self::new(format!("renewals/{namespace}"), 100, 3);
            [failures, renewals, Self::new("renewals".into(), 180, 1)]
        } else {
            let orders = Self::new(format!("orders/{namespace}"), 20, 6);
            [failures, orders, Self::new("orders".into(), 100, 2)]
        }
    }

    /// Let's Encrypt allows a registered domain 50 new certificates a week. The last two labels stand for that domain,
    /// which is too strict for a suffix such as `co.uk`.
    fn for_certificates(host: &Host, server: &str) -> Vec<Self> {
        if host.issued.is_some() || !is_lets_encrypt(server) {
            return Vec::new();
        }
        let key = format!("domain/{}", host.name.rsplit('.').take(2).join("."));
        vec![Self::new(format!("{key}/{}", host.namespace), 20, 12 * 60), Self::new(key, 45, 4 * 60)]
    }
}

/// The last order for a host.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Attempt {
    /// In a row, including an order that has not ended.
    failures: u32,
    retry_at: Timestamp,
    /// The time from the CA's `Retry-After`.
    not_before: Timestamp,
    /// A hash of the addresses to which the host resolved.
    addresses: Option<u64>,
    error: Option<String>,
}

/// The stored history of orders. It names no Ingress, so recreating one changes nothing.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Ledger {
    server: String,
    /// The digest of the settings.
    settings: String,
    last_order_at: Timestamp,
    attempts: BTreeMap<String, Attempt>,
    /// When each budget will have all its tokens again.
    full_at: BTreeMap<String, Timestamp>,
}

fn back_off(failures: u32) -> SignedDuration {
    match failures {
        0..=1 => SignedDuration::from_secs(15),
        2 => SignedDuration::from_mins(2),
        3 => SignedDuration::from_mins(5),
        4..=12 => SignedDuration::from_mins(15),
        13..=48 => SignedDuration::from_hours(1),
        _ => SignedDuration::from_hours(6),
    }
}

impl Host {
    /// As Let's Encrypt advises, a certificate is renewed with a third of its lifetime left, and a short-lived one with half.
    fn is_due(&self, now: Timestamp) -> bool {
        self.issued.as_ref().is_none_or(|validity| {
            let lifetime = validity.end.duration_since(validity.start);
            let parts = if lifetime < SignedDuration::from_hours(10 * 24) { 2 } else { 3 };
            validity.end.duration_since(now) <= lifetime / parts
        })
    }

    fn is_expiring(&self, now: Timestamp) -> bool {
        self.issued.as_ref().is_some_and(|validity| {
            validity.end.duration_since(now) < validity.end.duration_since(validity.start) / 6
        })
    }

    fn conflict(&self) -> Option<HostProblem> {
        let Self { name, namespace, .. } = self;
        let secret = self.shadowed_by.as_ref()?;
        let message = format!(
            "clients of {name} may get the certificate in the Secret {secret}, which also has that name: \
             remove the name from that certificate, or the Secret from its Ingress"
        );
        Some(HostProblem {
            namespace: namespace.clone(),
            host: name.clone(),
            message,
            is_expiring: false,
            is_pending: false,
        })
    }
}

impl Ledger {
    /// Drops old entries. Other settings may solve any failure, and another CA has its own limits.
    pub fn prune(&mut self, server: &str, settings: String, now: Timestamp) {
        // Times from a clock that was a year ahead would block all orders for that year.
        let was_clock_ahead = self.last_order_at > now + SignedDuration::from_hours(1);
        if self.server != server || was_clock_ahead {
            *self = Self { server: server.to_owned(), ..Self::default() };
        }
        if self.settings != settings {
            self.settings = settings;
            self.attempts.retain(|_, attempt| attempt.not_before > now);
        }

        let ends = |attempt: &Attempt| attempt.retry_at.max(attempt.not_before);
        let first_excess = self.attempts.values().map(ends).sorted().nth_back(MAX_ATTEMPTS);
        let cutoff = first_excess.unwrap_or(now - SignedDuration::from_hours(24));
        self.attempts.retain(|_, attempt| ends(attempt) > cutoff);
        self.full_at.retain(|_, time| *time > now);
    }

    fn refilled_at(&self, budget: &Budget) -> Timestamp {
        self.full_at.get(&budget.key).copied().unwrap_or_default()
    }

    fn spend(&mut self, budgets: impl IntoIterator<Item = Budget>, now: Timestamp) {
        for budget in budgets {
            let time = self.refilled_at(&budget).max(now) + budget.interval;
            self.full_at.insert(budget.key, time);
        }
    }

    fn failures(&self, host: &Host) -> u32 {
        self.attempts.get(&host.name).map_or(0, |attempt| attempt.failures)
    }

    fn allowed_at(&self, host: &Host) -> Timestamp {
        let budgets =
            Budget::for_orders(host).into_iter().chain(Budget::for_certificates(host, &self.server));
        let tokens = budgets.map(|budget| self.refilled_at(&budget) - budget.interval * (budget.burst - 1));
        let retry = self.attempts.get(&host.name).map(|attempt| attempt.retry_at.max(attempt.not_before));
        tokens.chain(retry).max().unwrap_or_default()
    }

    /// Renewals come first, and then the namespace that has spent the least.
    pub fn next_order<'a>(&self, hosts: &'a [Host], now: Timestamp) -> Option<&'a Host> {
        let due = hosts.iter().filter(|host| host.obstacle.is_none() && host.is_due(now));
        due.filter(|host| self.allowed_at(host) <= now).min_by_key(|host| {
            let [_, namespace, _] = Budget::for_orders(host);
            let is_urgent = host.issued.is_some() && self.failures(host) < MAX_URGENT_FAILURES;
            (!is_urgent, self.refilled_at(&namespace), self.failures(host))
        })
    }

    /// Counts the order as a failure in advance, so that a crash cannot repeat it for free.
    pub fn begin(&mut self, host: &Host, addresses: Option<u64>, now: Timestamp) {
        self.last_order_at = now;
        self.spend(Budget::for_orders(host), now);

        let attempt = self.attempts.entry(host.name.clone()).or_default();
        attempt.failures += 1;
        attempt.retry_at = now + back_off(attempt.failures);
        attempt.addresses = addresses;
    }

    pub fn succeed(&mut self, host: &Host, now: Timestamp) {
        let [failures, ..] = Budget::for_orders(host);
        self.full_at.remove(&failures.key);
        self.spend(Budget::for_certificates(host, &self.server), now);

        // The cache of Secrets needs a moment to show the certificate.
        self.attempts
            .insert(host.name.clone(), Attempt { retry_at: now + back_off(0), ..Attempt::default() });
    }

    pub fn fail(&mut self, host: &Host, error: &str, retry_after: Option<Timestamp>) {
        let attempt = self.attempts.entry(host.name.clone()).or_default();
        // The CA quotes the host's response, which must not be able to suggest a command.
        attempt.error =
            Some(error[..error.floor_char_boundary(MAX_ERROR_BYTES)].replace(['`', '"', '\\'], "'"));
        attempt.not_before = retry_after.unwrap_or_default();
    }

    /// The failing host whose DNS records to check in this round. The namespaces take turns.
    pub fn next_lookup<'a>(&self, hosts: &'a [Host], round: usize) -> Option<&'a Host> {
        let failing = hosts.iter().filter(|host| self.failures(host) > 0);
        let by_namespace: BTreeMap<_, _> =
            failing.into_group_map_by(|host| host.namespace.clone()).into_iter().collect();

        let group = by_namespace.values().nth(round.checked_rem(by_namespace.len())?)?;
        Some(group[round / by_namespace.len() % group.len()])
    }

    /// Ends the back-off of a host whose DNS records have changed.
    pub fn observe_addresses(&mut self, host: &Host, addresses: u64, now: Timestamp) {
        if let Some(attempt) = self.attempts.get_mut(&host.name)
            && attempt.addresses != Some(addresses)
            && attempt.failures < MAX_EARLY_RETRIES
        {
            attempt.retry_at = attempt.retry_at.min(now);
        }
    }

    fn problem(&self, host: &Host, now: Timestamp) -> Option<HostProblem> {
        let allowed_at = self.allowed_at(host);
        let attempt = self.attempts.get(&host.name);
        let has_succeeded = attempt.is_some_and(|attempt| attempt.failures == 0 && attempt.retry_at > now);
        let is_expiring = host.is_expiring(now);

        let error = attempt.and_then(|attempt| attempt.error.as_ref());
        let is_under_way = host.obstacle.is_none() && error.is_none() && allowed_at <= now + MAX_PENDING_WAIT;
        let is_pending = if host.issued.is_some() { !is_expiring } else { is_under_way };

        let cause = match (host.obstacle, error) {
            _ if has_succeeded || !host.is_due(now) => return None,
            (Some(obstacle), _) => obstacle.to_owned(),
            (None, Some(error)) => format!("{error}; the next attempt is at {allowed_at:.0}"),
            _ if allowed_at > now && self.failures(host) == 0 => {
                format!("the CA's rate limits allow no order before {allowed_at:.0}")
            }
            _ if host.issued.is_some() && !is_expiring => return None,
            _ => "its order is not complete yet".to_owned(),
        };

        let Host { name, namespace, issued, .. } = host;
        let message = match issued {
            Some(validity) => format!(
                "the certificate of {name} ends at {} and is not renewed, because {cause}",
                validity.end
            ),
            None => format!("the host {name} has no certificate, because {cause}"),
        };
        Some(HostProblem {
            namespace: namespace.clone(),
            host: name.clone(),
            message,
            is_expiring,
            is_pending,
        })
    }

    /// The namespaces take turns, so that one cannot push the problems of the others off the list.
    pub fn problems(&self, hosts: &[Host], now: Timestamp) -> Vec<HostProblem> {
        let all = hosts.iter().filter_map(|host| self.problem(host, now).or_else(|| host.conflict()));
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        let turns = all.sorted_by_key(|problem| !problem.is_expiring).map(|problem| {
            let count = counts.entry(problem.namespace.clone()).or_default();
            *count += 1;
            (*count, problem)
        });
        turns.sorted_by_key(|(turn, _)| *turn).take(MAX_PROBLEMS).map(|(_, problem)| problem).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: &str = "https://acme-v02.api.letsencrypt.org/directory";
    const DAY: i64 = 24 * 60;

    fn at(minute: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + 60 * minute).unwrap()
    }

    fn host(namespace: &str, index: usize) -> Host {
        let name = format!("{namespace}-{index}.example.org");
        Host { name, namespace: namespace.to_owned(), obstacle: None, issued: None, shadowed_by: None }
    }

    #[test]
    fn ledger_of_an_earlier_release_keeps_its_attempts_and_budgets() {
        let path = "/../../../tests/samples/0.2.0/servers/kubernetes/https-orders.json";
        let text = std::fs::read_to_string(env!("CARGO_MANIFEST_DIR").to_owned() + path).unwrap();
        let config_map: serde_json::Value = serde_json::from_str(&text).unwrap();
        let ledger: Ledger =
            serde_json::from_str(config_map["data"]["ledger.json"].as_str().unwrap()).unwrap();

        let failed = Host { name: "notes.example.org".to_owned(), ..host("default", 0) };
        let attempt = &ledger.attempts[&failed.name];
        assert!(attempt.failures > 0 && attempt.error.is_some());
        assert!(ledger.allowed_at(&failed) > ledger.last_order_at);
        for budget in Budget::for_orders(&failed) {
            assert!(ledger.refilled_at(&budget) > ledger.last_order_at, "{}", budget.key);
        }
    }

    /// Fails every order, with a restart in each minute. Returns the number of orders.
    fn fail_until(ledger: &mut Ledger, hosts: &[Host], minutes: i64) -> usize {
        let mut orders = 0;
        for now in (0..=minutes).map(at) {
            *ledger = serde_json::from_str(&serde_json::to_string(ledger).unwrap()).unwrap();
            ledger.prune(SERVER, String::new(), now);
            while let Some(host) = ledger.next_order(hosts, now) {
                ledger.begin(host, Some(1), now);
                ledger.fail(host, "wrong address", None);
                orders += 1;
            }
        }
        orders
    }

    #[test]
    fn renewal_time_follows_the_lifetime() {
        for (lifetime, due) in [(90 * DAY, 60 * DAY), (4, 2)] {
            let hosts = [Host { issued: Some(at(0)..at(lifetime)), ..host("shop", 0) }];
            assert!(Ledger::default().next_order(&hosts, at(due - 1)).is_none());
            assert!(Ledger::default().next_order(&hosts, at(due)).is_some());
        }
    }

    #[test]
    fn order_under_a_wrong_clock_blocks_no_later_renewal() {
        let hosts = [Host { issued: Some(at(0)..at(90 * DAY)), ..host("shop", 0) }];
        let mut ledger = Ledger::default();
        ledger.prune(SERVER, String::new(), at(0));
        ledger.begin(&hosts[0], None, at(365 * DAY));

        ledger.prune(SERVER, String::new(), at(60 * DAY));
        assert!(ledger.next_order(&hosts, at(60 * DAY)).is_some());
    }

    #[test]
    fn host_is_pending_until_its_first_order_fails_or_its_certificate_nears_its_end() {
        let new = host("shop", 0);
        let renewed = Host { issued: Some(at(0)..at(90 * DAY)), ..host("shop", 0) };
        let mut ledger = Ledger::default();
        assert!(ledger.problem(&new, at(0)).unwrap().is_pending);

        ledger.fail(&new, "refused", None);
        assert!(!ledger.problem(&new, at(0)).unwrap().is_pending);
        assert!(ledger.problem(&renewed, at(61 * DAY)).unwrap().is_pending);
        assert!(!ledger.problem(&renewed, at(80 * DAY)).unwrap().is_pending);
    }

    #[test]
    fn tenant_with_many_hosts_delays_and_hides_no_other() {
        let mut hosts: Vec<_> = (0..500).map(|index| host("big", index)).collect();
        let mut ledger = Ledger::default();
        assert_eq!(fail_until(&mut ledger, &hosts, 60), 30);

        hosts.push(host("small", 0));
        assert_eq!(ledger.next_order(&hosts, at(70)).unwrap().namespace, "small");
        assert_eq!(ledger.problems(&hosts, at(70))[1].namespace, "small");

        hosts.push(Host { issued: Some(at(0)..at(100)), ..host("big", 500) });
        assert_eq!(ledger.next_order(&hosts, at(60)).unwrap().name, "big-500.example.org");
    }

    #[test]
    fn tenant_cannot_use_up_the_certificates_of_a_shared_domain() {
        let mut ledger = Ledger::default();
        ledger.prune(SERVER, String::new(), at(0));
        for index in 0..20 {
            ledger.succeed(&host("big", index), at(0));
        }

        assert!(ledger.next_order(&[host("big", 20)], at(600)).is_none());
        assert!(ledger.next_order(&[host("small", 0)], at(0)).is_some());
    }

    #[test]
    fn changed_dns_ends_the_back_off_but_not_the_wait_that_the_ca_requires() {
        let hosts = [host("shop", 0)];
        let mut ledger = Ledger::default();
        assert!(fail_until(&mut ledger, &hosts, 3 * DAY) < 60);

        let now = at(3 * DAY);
        ledger.observe_addresses(&hosts[0], 1, now);
        assert!(ledger.next_order(&hosts, now).is_none());
        ledger.observe_addresses(&hosts[0], 2, now);
        assert!(ledger.next_order(&hosts, now).is_some());

        ledger.fail(&hosts[0], "too many orders", Some(at(4 * DAY)));
        ledger.observe_addresses(&hosts[0], 3, now);
        assert!(ledger.next_order(&hosts, now).is_none());
        assert!(ledger.problems(&hosts, now)[0].message.contains("because too many orders"));
    }
}
