//! Decides when a failed login may be repeated, so that retries do not lock this machine out.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use super::history::RATE_LIMIT_WAIT;
use crate::error::{SshError, SshErrorKind};
use crate::host_key::HostKeyCheck;

/// What a host may hold against this machine after a failed login.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Penalty {
    /// The attempt has not reached the host.
    None,
    /// `ufw limit` counts refused connections too, so fast retries would keep the port closed.
    RateLimit,
    /// fail2ban bans an address after five failed logins in ten minutes, and many guides set three.
    Ban,
}

impl Penalty {
    fn of(error: &SshError) -> Self {
        match error {
            SshError::Unreachable { source, .. } if source.kind() != ErrorKind::ConnectionRefused => {
                Self::None
            }
            SshError::TimedOut { .. } | SshError::Bastion { .. } => Self::None,
            SshError::AuthRefused { .. } => Self::Ban,
            _ if error.kind() == SshErrorKind::HostKey => Self::Ban,
            _ => Self::RateLimit,
        }
    }

    /// The delay after `failures` consecutive failures.
    fn delay(self, failures: u32) -> Duration {
        match (self, failures) {
            (Self::None, _) | (Self::RateLimit, 1) => Duration::from_secs(2),
            (Self::RateLimit, 2) => Duration::from_secs(10),
            (Self::RateLimit, _) => RATE_LIMIT_WAIT,
            // A booting host refuses all users but root for a moment.
            (Self::Ban, 1) => Duration::from_secs(30),
            (Self::Ban, _) => Duration::from_mins(10),
        }
    }
}

/// The last login to a host, which has failed.
pub(super) struct FailedLogin {
    pub(super) error: SshError,
    pub(super) at: Instant,
    /// The host keys that the login accepted.
    check: HostKeyCheck,
    /// How many consecutive logins have failed with the same [`Penalty`].
    failures: u32,
}

impl FailedLogin {
    pub(super) fn new(error: SshError, check: HostKeyCheck, previous: Option<&Self>, at: Instant) -> Self {
        let similar = previous.filter(|previous| Penalty::of(&previous.error) == Penalty::of(&error));
        Self { failures: similar.map_or(1, |previous| previous.failures.saturating_add(1)), error, at, check }
    }

    /// Whether a login with `check` would fail too. Other trusted keys may accept a refused host key.
    pub(super) fn applies_to(&self, check: &HostKeyCheck) -> bool {
        self.error.kind() != SshErrorKind::HostKey || self.check == *check
    }

    pub(super) fn retry_at(&self) -> Instant {
        self.at + Penalty::of(&self.error).delay(self.failures)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::host_key::{HostKeyPolicy, KnownHosts};
    use crate::target::Target;

    /// The seconds at which a caller that always retries reaches the host.
    fn attempts(error: &SshError) -> Vec<u64> {
        let target = Target { address: "host".to_owned(), port: 22, user: "root".to_owned() };
        let check = HostKeyCheck::new(&HostKeyPolicy::KnownHosts(KnownHosts::default()), &target).unwrap();
        let start = Instant::now();

        let first = FailedLogin::new(error.clone(), check.clone(), None, start);
        let next = |last: &FailedLogin| {
            Some(FailedLogin::new(error.clone(), check.clone(), Some(last), last.retry_at()))
        };
        std::iter::successors(Some(first), next).take(8).map(|login| (login.at - start).as_secs()).collect()
    }

    #[test]
    fn refused_connection_is_repeated_after_the_window_of_ufw_limit_within_a_minute() {
        let source = Arc::new(ErrorKind::ConnectionRefused.into());
        let seconds = attempts(&SshError::Unreachable { address: String::new(), source });
        assert!(seconds.array_windows().any(|[last, next]| next - last > 30 && *next < 60), "{seconds:?}");
    }

    #[test]
    fn refused_key_is_never_tried_three_times_in_ten_minutes() {
        let error = SshError::AuthRefused { address: String::new(), user: String::new(), tried: Vec::new() };
        let seconds = attempts(&error);
        assert!(seconds.array_windows().all(|[first, _, third]| third - first > 600), "{seconds:?}");
    }
}
