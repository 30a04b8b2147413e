//! Maintains the `authorized_keys` file of the login user: the installer's keys, and those from `access.authorizedKeys`.
//!
//! The installer's lines end with the cluster id; other lines are left alone. If there is no such line, none is added: the
//! host was pre-provisioned with its owner's keys, or an operator has revoked the access.

use std::os::unix::fs::chown;

use castrum_model::boot::{ACCESS_KEY_SUFFIX, LOGIN_USER};
use castrum_model::names::ClusterId;

use crate::host::accounts;
use crate::host::files::{FileError, beside, read_if_there, rename_synced, write_synced};
use crate::paths::Paths;

const FILE: &str = ".ssh/authorized_keys";

/// Replaces the installer's keys with `logins`. An empty list keeps the current ones.
pub(super) fn let_in(paths: &Paths, cluster: &ClusterId, logins: &[String]) -> Result<(), FileError> {
    edit(paths, |text| next_text(text, &format!(" castrum-{cluster}"), logins).filter(|_| !logins.is_empty()))
}

/// The installed keys from `access.authorizedKeys`, or `None` if the file has no key of this cluster's installer.
pub(crate) fn access_keys(paths: &Paths, cluster: &ClusterId) -> Result<Option<Vec<String>>, FileError> {
    let Some((_, home)) = accounts::home(paths, LOGIN_USER)? else { return Ok(None) };
    let text = read_if_there(&home.join(FILE))?.unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let keys = text.lines().filter_map(|line| line.strip_suffix(ACCESS_KEY_SUFFIX)).map(str::to_owned);
    Ok(text.contains(&format!(" castrum-{cluster}")).then(|| keys.collect()))
}

/// Replaces the keys from `access.authorizedKeys` with `keys`.
pub(crate) fn set_access_keys(paths: &Paths, keys: &[String]) -> Result<(), FileError> {
    edit(paths, |text| {
        let others = text.lines().filter(|line| !line.ends_with(ACCESS_KEY_SUFFIX)).map(str::to_owned);
        let ours = keys.iter().map(|key| format!("{key}{ACCESS_KEY_SUFFIX}"));
        Some(others.chain(ours).map(|line| line + "\n").collect())
    })
}

/// Atomically replaces the file with the result of `change`, unless that is `None`.
fn edit(paths: &Paths, change: impl FnOnce(&str) -> Option<String>) -> Result<(), FileError> {
    let Some((owner, home)) = accounts::home(paths, LOGIN_USER)? else { return Ok(()) };
    let path = home.join(FILE);
    let text = read_if_there(&path)?.unwrap_or_default();
    let Some(next) = change(&String::from_utf8_lossy(&text)) else { return Ok(()) };
    let temporary = beside(&path);
    write_synced(&temporary, next.as_bytes(), 0o600)?;
    chown(&temporary, Some(owner.0), Some(owner.1)).map_err(FileError::of("give an owner to", &temporary))?;
    rename_synced(&temporary, &path)
}

/// The text with other lines of ours; `None` if it stays as it is.
fn next_text(text: &str, mark: &str, logins: &[String]) -> Option<String> {
    let is_ours = |line: &&str| line.trim_end().ends_with(mark) && !line.trim_start().starts_with('#');
    // What somebody put before the key (`from="10.0.0.0/8"`) holds for the next one as well.
    let first = text.lines().find(is_ours)?;
    let (options, _) = first.split_once("ssh-ed25519 ")?;
    let ours = logins.iter().map(|login| format!("{options}{login}"));
    let others = text.lines().filter(|line| !is_ours(line)).map(str::to_owned);
    let next: String = others.chain(ours).map(|line| line + "\n").collect();
    (next != text).then_some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MARK: &str = " castrum-0123456789ab";

    fn next(text: &str, keys: &[&str]) -> Option<String> {
        let logins: Vec<String> = keys.iter().map(|key| format!("ssh-ed25519 {key}{MARK}")).collect();
        next_text(text, MARK, &logins)
    }

    #[test]
    fn only_lines_of_this_cluster_are_replaced_and_none_is_put_where_there_was_none() {
        let theirs =
            "ssh-ed25519 ME me@home\n# ours once castrum-0123456789ab\nssh-ed25519 X castrum-ba9876543210\n";
        let with = |keys: &[&str]| {
            let ours = keys.iter().map(|key| format!("ssh-ed25519 {key}{MARK}\n"));
            format!("{theirs}{}", ours.collect::<String>())
        };
        assert_eq!(next(&with(&["OLD"]), &["OLD", "NEW"]), Some(with(&["OLD", "NEW"])));
        assert_eq!(next(&with(&["OLD", "NEW"]), &["NEW"]), Some(with(&["NEW"])));
        assert_eq!(next(&with(&["NEW"]), &["NEW"]), None, "it is as wanted");
        assert_eq!((next(theirs, &["NEW"]), next("", &["NEW"])), (None, None));
    }

    #[test]
    fn what_somebody_allows_the_installer_less_by_holds_for_its_next_key() {
        let line = |key: &str| format!("from=\"10.0.0.0/8\" ssh-ed25519 {key}{MARK}\n");
        assert_eq!(next(&line("OLD"), &["NEW"]), Some(line("NEW")));
    }
}
