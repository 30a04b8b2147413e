//! The names of backups, `STEM-TIME`. Even an unreadable record thus tells its subject and its age.

use castrum_model::backup::BackupSubject;
use castrum_model::names::{ClusterId, Timestamp};
use jiff::civil::DateTime;

use crate::{from_utc, sha256, utc};

const MAX_STEM_CHARS: usize = 70;
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// Returns a name such as `etcd-20261126T233012Z`. It may be taken; see [`crate::Store::unused_name`].
pub fn backup_name(subject: &BackupSubject, at: Timestamp) -> String {
    format!("{}-{}", stem(subject), utc(at).strftime(TIME_FORMAT))
}

/// Claims of one name share a stem. An ambiguous or shortened stem gets a digest, so that it stays distinct.
pub(crate) fn stem(subject: &BackupSubject) -> String {
    let label = subject.to_string();
    let stem = label.replace('/', "--").replace('.', "-");
    if stem.len() <= MAX_STEM_CHARS && !label.contains('.') && !label.contains("--") {
        return stem;
    }

    let start: String = stem.chars().take(MAX_STEM_CHARS).collect();
    format!("{start}-{}", sha256(label.as_bytes()).short())
}

/// Splits a backup's name into its stem and its time.
pub(crate) fn parse(name: &str) -> Option<(&str, Timestamp)> {
    let (stem, time) = name.rsplit_once('-')?;
    let time = from_utc(DateTime::strptime(TIME_FORMAT, time).ok()?)?;
    is_plain(name).then_some((stem, time))
}

pub(crate) fn is_plain(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// The backup to which a file in `records` or `snapshots` belongs.
pub(crate) fn of_file(file: &str) -> &str {
    file.split_once('.').map_or(file, |(name, _)| name)
}

/// The storage key of `path` in the directory of `cluster`.
pub(crate) fn cluster_key(cluster: &ClusterId, path: &str) -> String {
    format!("cluster-{cluster}/{path}")
}

pub(crate) fn cluster_of(directory: &str) -> Option<ClusterId> {
    directory.strip_prefix("cluster-")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::testing::{backup, day};

    #[test]
    fn every_claim_gets_its_own_valid_backup_name() {
        let long = format!("shop/{}", "a".repeat(250));
        let claims =
            ["a-b/c", "a/b-c", "a/b.c", "a--b/c", "a/b--c", &format!("{long}-0"), &format!("{long}-1")];
        let names: BTreeSet<_> = claims.iter().map(|claim| backup(claim, day(1)).name).collect();

        assert_eq!(names.len(), claims.len());
        assert!(names.contains("a-b--c-20240102T000000Z"));
        assert!(names.iter().all(|name| name.len() <= 100 && parse(name).unwrap().1 == day(1)));
        assert_eq!(parse("../etcd-20240102T000000Z"), None);
    }
}
