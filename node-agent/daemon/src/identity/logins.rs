//! Who may log in: the installer's lines in `authorized_keys` of the user that boot data made for it.
//!
//! Its lines are known by the cluster's id at their end, and nobody else's are touched. Where there is none, nothing is put
//! there: the machine was lent, and is logged in to by its owner's keys, or somebody took the right back.

use castrum_model::boot::LOGIN_USER;
use castrum_model::names::ClusterId;

use crate::act::accounts;
use crate::act::files::{FileError, read_if_there, replace_for};
use crate::paths::Paths;

/// Puts `logins` in the place of the lines by which the machine lets the installer in.
pub(super) fn let_in(paths: &Paths, cluster: &ClusterId, logins: &[String]) -> Result<(), FileError> {
    let Some((owner, home)) = accounts::home(paths, LOGIN_USER)?.filter(|_| !logins.is_empty()) else {
        return Ok(());
    };
    let path = home.join(".ssh/authorized_keys");
    let text = read_if_there(&path)?.unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    match next_text(&text, &format!(" castrum-{cluster}"), logins) {
        Some(next) => replace_for(owner, &path, next.as_bytes(), 0o600),
        None => Ok(()),
    }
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
