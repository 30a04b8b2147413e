//! Records recent connections in files, which tell a host's rate limit from a stopped SSH server.
//!
//! Both refuse the connection. But a few commands in a row reach the limit of `ufw limit`, and the next one should wait.

use std::path::PathBuf;
use std::time::Duration;

use castrum_model::names::Digest;
use itertools::Itertools as _;

use crate::target::Target;

/// `ufw limit` counts the connections of this many seconds.
const WINDOW_SECONDS: u64 = 30;
/// After this pause, `ufw limit` has forgotten all connections.
pub(super) const RATE_LIMIT_WAIT: Duration = Duration::from_secs(WINDOW_SECONDS + 1);
/// `ufw limit` refuses the sixth connection, but the user's other programs may have made some of them.
const SUSPICIOUS_ATTEMPTS: usize = 3;

/// A directory with one file for each SSH server. Each line is an attempt, as `UNIX-SECONDS IS-ACCEPTED`.
#[derive(Clone)]
pub(super) struct History {
    pub(super) directory: PathBuf,
}

/// A TCP connection that a host has accepted or refused.
#[derive(Clone, Copy)]
pub(super) struct Attempt {
    pub(super) second: u64,
    pub(super) is_accepted: bool,
}

impl Attempt {
    fn parse(line: &str) -> Option<Self> {
        let (second, is_accepted) = line.split_once(' ')?;
        Some(Self { second: second.parse().ok()?, is_accepted: is_accepted.parse().ok()? })
    }
}

impl History {
    /// Returns the attempts of the last minute, which end with `attempt`. Ignores I/O errors: a lost history costs only the wait.
    pub(super) fn add(&self, target: &Target, attempt: Attempt) -> Vec<Attempt> {
        let file = self.directory.join(Digest::of(target.to_string().as_bytes()).short());
        let text = std::fs::read_to_string(&file).unwrap_or_default();

        let mut attempts: Vec<_> = text.lines().filter_map(Attempt::parse).collect();
        attempts.retain(|earlier| earlier.second.abs_diff(attempt.second) <= 2 * WINDOW_SECONDS);
        attempts.push(attempt);

        let lines =
            attempts.iter().map(|attempt| format!("{} {}", attempt.second, attempt.is_accepted)).join("\n");
        let _ = std::fs::create_dir_all(&self.directory).and_then(|()| std::fs::write(&file, lines));
        attempts
    }
}

/// Whether the last of `attempts` was refused in a burst, by a server that has accepted an earlier one.
pub(super) fn suggests_rate_limit(attempts: &[Attempt]) -> bool {
    let Some(last) = attempts.last() else { return false };
    let burst = attempts.iter().filter(|attempt| attempt.second.abs_diff(last.second) <= WINDOW_SECONDS);
    !last.is_accepted
        && burst.count() >= SUSPICIOUS_ATTEMPTS
        && attempts.iter().any(|attempt| attempt.is_accepted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_in_a_burst_after_an_accepted_connection_suggests_a_rate_limit() {
        for (lines, expected) in [
            ("100 true,101 true,102 false", true),
            ("100 true,101 true,102 true", false),
            ("100 false,101 false,102 false", false),
            ("100 true,101 true,140 false", false),
            ("100 true,170 false,171 false,172 false", false),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let history = History { directory: directory.path().join("ssh") };
            let target = Target { address: "host".to_owned(), port: 22, user: "root".to_owned() };

            let mut attempts = Vec::new();
            for line in lines.split(',') {
                attempts = history.add(&target, Attempt::parse(line).unwrap());
            }
            assert_eq!(suggests_rate_limit(&attempts), expected, "{lines}");
        }
    }
}
