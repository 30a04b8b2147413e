//! Maintains the `authorized_keys` file of the login user: the CLI's keys, and those from
//! `access.authorizedKeys`.
//!
//! The CLI's lines end with the cluster id; other lines are left alone. If there is no such line, none is
//! added: the host was pre-provisioned with its owner's keys, or an operator has revoked the access.

use castrum_model::boot::{ACCESS_KEY_SUFFIX, LOGIN_USER};
use castrum_model::names::ClusterId;

use crate::host::accounts;
use crate::host::files::{FileError, read_text, rename_synced, set_owner, temporary_sibling, write_synced};
use crate::paths::Paths;

const FILE: &str = ".ssh/authorized_keys";

/// Replaces the CLI's keys in `authorized_keys` with `logins`. Does nothing if either set is empty.
pub(super) fn set_login_keys(paths: &Paths, cluster: &ClusterId, logins: &[String]) -> Result<(), FileError> {
    let marker = format!(" castrum-{cluster}");
    edit(paths, |text| if logins.is_empty() { None } else { replace_marked_lines(text, &marker, logins) })
}

/// The installed keys from `access.authorizedKeys`; `None` if Castrum does not manage this host's logins.
pub(crate) fn access_keys(paths: &Paths, cluster: &ClusterId) -> Result<Option<Vec<String>>, FileError> {
    let Some((_, home)) = accounts::home(paths, LOGIN_USER)? else { return Ok(None) };
    let text = read_text(&home.join(FILE))?;
    let keys = text.lines().filter_map(|line| line.strip_suffix(ACCESS_KEY_SUFFIX)).map(str::to_owned);
    Ok(text.contains(&format!(" castrum-{cluster}")).then(|| keys.collect()))
}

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
    let Some(next) = change(&read_text(&path)?) else { return Ok(()) };
    let temporary = temporary_sibling(&path);
    write_synced(&temporary, next.as_bytes(), 0o600)?;
    set_owner(&temporary, owner)?;
    rename_synced(&temporary, &path)
}

/// Replaces the lines that end with `mark` with `logins`. `None` if there is no such line, or no change.
fn replace_marked_lines(text: &str, mark: &str, logins: &[String]) -> Option<String> {
    let is_ours = |line: &&str| line.trim_end().ends_with(mark) && !line.trim_start().starts_with('#');
    // Keep options that an operator put before the key, such as `from="10.0.0.0/8"`.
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
        replace_marked_lines(text, MARK, &logins)
    }

    #[test]
    fn ssh_keys_are_written_only_in_place_of_existing_keys_of_this_cluster() {
        let theirs =
            "ssh-ed25519 ME me@home\n# ours once castrum-0123456789ab\nssh-ed25519 X castrum-ba9876543210\n";
        let with = |keys: &[&str]| {
            let ours = keys.iter().map(|key| format!("ssh-ed25519 {key}{MARK}\n"));
            format!("{theirs}{}", ours.collect::<String>())
        };
        assert_eq!(next(&with(&["OLD"]), &["OLD", "NEW"]), Some(with(&["OLD", "NEW"])));
        assert_eq!(next(&with(&["OLD", "NEW"]), &["NEW"]), Some(with(&["NEW"])));
        assert_eq!(next(&with(&["NEW"]), &["NEW"]), None, "the file is already up to date");
        assert_eq!((next(theirs, &["NEW"]), next("", &["NEW"])), (None, None));
    }

    #[test]
    fn key_restrictions_carry_over_to_the_new_key() {
        let line = |key: &str| format!("from=\"10.0.0.0/8\" ssh-ed25519 {key}{MARK}\n");
        assert_eq!(next(&line("OLD"), &["NEW"]), Some(line("NEW")));
    }
}
