//! Creates system accounts with `systemd-sysusers`, and reads them from `/etc/passwd` (a static binary has no NSS).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

use super::files::{FileError, read_text};
use crate::paths::Paths;

const TOOL: &str = "systemd-sysusers";
const TIMEOUT: Duration = Duration::from_secs(30);

/// Why creating or looking up an account failed.
#[derive(Debug, thiserror::Error)]
pub enum AccountError {
    #[error("failed to run `{TOOL}`")]
    Run(#[source] std::io::Error),
    #[error("`{TOOL}` did not finish within {} s", TIMEOUT.as_secs())]
    TimedOut,
    #[error("`{TOOL}` failed: {0}")]
    Failed(String),
    #[error("failed to read the system accounts")]
    Read(#[from] FileError),
    /// The account does not exist, or its name is invalid.
    #[error("there is no account `{0}`")]
    Missing(String),
}

/// The user ID and primary group ID of an account.
pub(crate) type OwnerIds = (u32, u32);

/// Creates a system account without a login. An existing account is not changed.
pub(crate) async fn create(paths: &Paths, account: &str) -> Result<(), AccountError> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    if account.is_empty() || !account.bytes().all(plain) {
        return Err(AccountError::Missing(account.to_owned()));
    }
    let mut command = Command::new(TOOL);
    if paths.root() != Path::new("/") {
        command.arg(format!("--root={}", paths.root().display()));
    }
    command.arg("--inline").arg(format!("u {account} - \"castrum component\""));
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
    let ended = tokio::time::timeout(TIMEOUT, command.output()).await;
    let output = ended.map_err(|_| AccountError::TimedOut)?.map_err(AccountError::Run)?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(AccountError::Failed(stderr.lines().last().unwrap_or("no error output").to_owned()))
}

pub(crate) fn all(paths: &Paths) -> Result<BTreeMap<String, OwnerIds>, FileError> {
    Ok(read_text(&paths.passwd())?.lines().filter_map(parse_passwd_line).collect())
}

pub(crate) fn ids(paths: &Paths, account: &str) -> Result<OwnerIds, AccountError> {
    all(paths)?.get(account).copied().ok_or_else(|| AccountError::Missing(account.to_owned()))
}

/// Returns the IDs and the home directory of a login account, or `None` if it does not exist.
pub(crate) fn home(paths: &Paths, account: &str) -> Result<Option<(OwnerIds, PathBuf)>, FileError> {
    let text = read_text(&paths.passwd())?;
    let mut entries =
        text.lines().filter_map(|line| Some((parse_passwd_line(line)?, line.split(':').nth(5)?)));
    let found = entries.find(|((name, _), _)| name == account);
    Ok(found.map(|((_, ids), home)| (ids, paths.at(home))))
}

fn parse_passwd_line(line: &str) -> Option<(String, OwnerIds)> {
    let mut fields = line.split(':');
    let name = fields.next()?.to_owned();
    let user = fields.nth(1)?.parse().ok()?;
    let group = fields.next()?.parse().ok()?;
    Some((name, (user, group)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwd_line_yields_name_uid_and_gid() {
        assert_eq!(
            parse_passwd_line("etcd:x:998:997::/:/usr/sbin/nologin"),
            Some(("etcd".to_owned(), (998, 997)))
        );
        assert_eq!(parse_passwd_line("+nis"), None);
        assert_eq!(parse_passwd_line(""), None);
    }

    #[tokio::test]
    async fn account_is_created_under_the_root_idempotently() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("etc")).unwrap();
        let paths = Paths::new(dir.path());
        assert!(matches!(ids(&paths, "etcd"), Err(AccountError::Missing(_))));
        create(&paths, "etcd").await.unwrap();
        let first = ids(&paths, "etcd").unwrap();
        assert!(first.0 > 0 && first.0 < 1000, "{first:?}");
        create(&paths, "etcd").await.unwrap();
        assert_eq!(ids(&paths, "etcd").unwrap(), first);
        assert!(matches!(create(&paths, "x\" - 0 0").await, Err(AccountError::Missing(_))));
    }
}
