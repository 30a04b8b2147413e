//! The list of backups.

use castrum_engine::ops::BackupList;
use castrum_model::backup::{Backup, BackupContent, BackupReason, Consistency, Verification};
use castrum_state::text::{clean, utc};
use serde_json::Value;

use super::Opts;
use super::json::{Document, ListedBackup};
use super::style::{Tone, bytes, duration};
use super::table::{Cell, Table, cell, toned};

pub fn backups_text(list: &BackupList, opts: &Opts) -> String {
    if list.backups.is_empty() && list.unreadable.is_empty() {
        return format!("there is no backup in `{}`\n", clean(&list.store));
    }

    let mut table =
        Table::new(&["NAME", "SUBJECT", "TAKEN", "SIZE", "CONSISTENCY", "REASON", "VERIFICATION"])
            .optional_columns(&["REASON", "TAKEN", "SUBJECT"]);
    for backup in &list.backups {
        table.row([
            cell(&backup.name),
            cell(backup.subject().to_string()),
            cell(utc(backup.taken_at)),
            cell(bytes(backup.bytes())),
            consistency(backup),
            cell(reason(backup.reason)),
            verification(&backup.verification),
        ]);
    }
    for entry in &list.unreadable {
        let known = [entry.name.as_str(), "", "", "", "", ""].map(cell);
        table.row(known.into_iter().chain([toned(Tone::Bad, "unreadable")]));
    }
    table.render(opts)
}

/// One line for each backup that is unreadable or has not passed its test, with the cause.
pub fn causes_text(list: &BackupList) -> String {
    let tested = list.backups.iter().filter_map(|backup| match &backup.verification {
        Verification::NotVerified { cause, .. } | Verification::Failed { cause, .. } => {
            Some((&backup.name, cause))
        }
        Verification::Readable | Verification::Restored { .. } => None,
    });
    let unreadable = list.unreadable.iter().map(|entry| (&entry.name, &entry.cause));
    tested.chain(unreadable).map(|(name, cause)| clean(&format!("warning: {name}: {cause}")) + "\n").collect()
}

fn consistency(backup: &Backup) -> Cell {
    match &backup.content {
        BackupContent::Component(_) => cell("snapshot"),
        BackupContent::Images(_) => cell(""),
        BackupContent::Claim(claim) => match claim.consistency {
            Consistency::Frozen { pause_millis } => cell(format!("frozen {}", duration(pause_millis))),
            Consistency::Snapshot => cell("snapshot"),
            Consistency::Live { .. } => toned(Tone::Warn, "live"),
        },
    }
}

fn reason(reason: BackupReason) -> &'static str {
    match reason {
        BackupReason::Schedule => "schedule",
        BackupReason::Request => "request",
        BackupReason::BeforeChange => "before change",
        BackupReason::BeforeRestore => "before restore",
    }
}

fn verification(result: &Verification) -> Cell {
    match *result {
        Verification::Readable => cell("readable"),
        Verification::Restored { restore_millis, checked, .. } => {
            let check = if checked { "checked" } else { "no check" };
            toned(Tone::Good, format!("restored in {}, {check}", duration(restore_millis)))
        }
        Verification::NotVerified { .. } => toned(Tone::Warn, "not verified"),
        Verification::Failed { .. } => toned(Tone::Bad, "failed"),
    }
}

pub fn backups_json(list: &BackupList) -> Value {
    let unreadable = list
        .unreadable
        .iter()
        .map(|entry| ListedBackup::Unreadable { name: &entry.name, error: &entry.cause });
    let items = list.backups.iter().map(ListedBackup::Readable).chain(unreadable).collect();
    Document::Backups { store: &list.store, items }.to_value()
}
