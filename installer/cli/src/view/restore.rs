//! The confirmation text of `castrum backup restore`: which data is replaced and which is kept.

use castrum_engine::ops::{DataRestore, RestorePreview};
use castrum_model::backup::{Backup, BackupSubject};
use castrum_model::names::Timestamp;
use castrum_state::text::{clean, utc};
use itertools::Itertools;

use super::names::ranges;
use super::style::duration;

/// Describes which data is lost, which services stop and for how long, and which keep running.
pub fn restore_text(view: &RestorePreview<'_>, now: Timestamp) -> String {
    let describe = |backup: &&Backup| {
        let Backup { name, taken_at, .. } = backup;
        let component = backup.subject();
        let at = utc(*taken_at);
        let age = duration(now.since(*taken_at));
        let contents = clean(&contents_summary(backup));
        if view.is_recovery {
            return format!(
                "This rebuilds {component} from the current data of {} ({contents}).\n  \
                 lost:    the very last writes may be missing, and so is all that the other masters have accepted without it\n  \
                 keeps:   all workloads, and a copy of each master's previous data until you delete it\n\n",
                backup.node
            );
        }

        let impact = if view.lost == view.masters {
            format!("  lost:    data written to {component} since then\n")
        } else {
            in_place_impact(&component, &ranges(view.masters.difference(&view.lost), usize::MAX))
        };
        format!("`{}` rolls {component} back by {age}, to {at} ({contents}).\n{impact}\n", clean(name))
    };
    view.backups.iter().map(describe).collect::<String>() + &lost_masters_text(view) + &removals_text(view)
}

/// Formats the summary that the snapshot script printed, such as `revision 7`, without its `hash` entry.
fn contents_summary(backup: &Backup) -> String {
    let entries = backup.component().into_iter().flat_map(|snapshot| &snapshot.summary);
    entries.filter(|(key, _)| *key != "hash").map(|(key, value)| format!("{key} {value}")).join(", ")
}

/// Describes which data the restore of claims and images replaces.
pub fn data_restore_text(restores: &[DataRestore<'_>], save_first: bool, now: Timestamp) -> String {
    let describe = |DataRestore { backup, target }: &DataRestore<'_>| {
        let effect = match target {
            None => "adds the missing images of the backup".to_owned(),
            Some(claim) => format!("stops the pods of {claim}, and replaces its files with the backup"),
        };
        let age = duration(now.since(backup.taken_at));
        clean(&format!("`{}` {effect} from {} ({age} ago).", backup.name, utc(backup.taken_at)))
    };
    let lines = restores.iter().map(describe).join("\n");

    let replaced = if restores.iter().all(|restore| restore.target.is_none()) {
        ""
    } else if save_first {
        "  saves:   the replaced files, in a new backup\n"
    } else {
        "  lost:    the replaced files; no copy is kept\n"
    };
    format!("{lines}\n{replaced}  keeps:   etcd and all other data\n\n")
}

fn in_place_impact(component: &BackupSubject, masters: &str) -> String {
    format!(
        "  lost:    data written to {component} since then; each master keeps a copy of its previous \
         data until you delete it\n  stops:   {component} on {masters}, all at once, for a few seconds. Requests fail during \
         that time\n  keeps:   all other components and all workloads\n"
    )
}

/// Describes how the restore handles masters whose machines are lost.
fn lost_masters_text(view: &RestorePreview<'_>) -> String {
    if view.lost.is_empty() {
        return String::new();
    }
    let lost = ranges(&view.lost, usize::MAX);
    if view.is_recovery {
        return format!("Removed, and added again once re-created, powered on or reachable: {lost}.\n\n");
    }
    if view.lost != view.masters {
        return format!(
            "The machines of {lost} are lost. Replacements are created and added after the restore.\n\n"
        );
    }
    "All masters are lost. New masters are created first, and every other node joins them.\n\n".to_owned()
}

/// Names the undeclared nodes whose machines the restore also deletes.
fn removals_text(view: &RestorePreview<'_>) -> String {
    if view.removed.is_empty() {
        return String::new();
    }
    let removed = ranges(&view.removed, usize::MAX);
    format!("No longer declared, and removed with all data on their disks: {removed}.\n\n")
}

#[cfg(test)]
mod tests {
    use castrum_model::backup::{BackupContent, BackupReason, ComponentSnapshot, Verification};
    use castrum_model::names::Digest;

    use super::*;

    fn backup(component: &str, content: [(&str, u64); 2]) -> Backup {
        Backup {
            name: format!("{component}-20261127T000831Z"),
            cluster: "0123456789ab".parse().unwrap(),
            taken_at: Timestamp(1_795_738_111_000),
            node: "masters-1".parse().unwrap(),
            reason: BackupReason::Request,
            key: String::new(),
            content: BackupContent::Component(ComponentSnapshot {
                component: component.parse().unwrap(),
                version: "1".to_owned(),
                bytes: 1,
                sha256: Digest::of(b"x"),
                summary: content.map(|(key, value)| (key.to_owned(), value.into())).into(),
            }),
            verification: Verification::Readable,
        }
    }

    #[test]
    fn restore_confirmation_lists_data_loss_and_downtime() {
        let etcd = backup("etcd", [("hash", 1), ("revision", 7)]);
        let names = |names: &[&str]| names.iter().map(|name| name.parse().unwrap()).collect();
        let mut view = RestorePreview {
            backups: vec![&etcd],
            masters: names(&["masters-1", "masters-2", "masters-3"]),
            lost: names(&["masters-3"]),
            removed: [].into(),
            is_recovery: false,
        };
        let text = |view: &RestorePreview<'_>| restore_text(view, Timestamp(1_795_748_911_000));
        assert_eq!(
            text(&view),
            "\
`etcd-20261127T000831Z` rolls etcd back by 3h 00m, to 2026-11-27T00:08:31Z (revision 7).
  lost:    data written to etcd since then; each master keeps a copy of its previous data until you delete it
  stops:   etcd on masters-1, masters-2, all at once, for a few seconds. Requests fail during that time
  keeps:   all other components and all workloads

The machines of masters-3 are lost. Replacements are created and added after the restore.

"
        );
        view.lost = view.masters.clone();
        view.removed = ["agents-4", "agents-5"].map(str::to_owned).into();
        let all = text(&view);
        let rest = "No longer declared, and removed with all data on their disks: agents-4, agents-5.\n\n";
        let text = all.strip_suffix(rest).expect("removals are listed last");
        let last =
            "All masters are lost. New masters are created first, and every other node joins them.\n\n";
        assert!(text.ends_with(last), "{text}");
    }
}
