//! The list of backups and their metadata.

use castrum_planner::backup::Backup;
use castrum_state::backup::BackupEntry;
use castrum_state::text::{clean, utc};
use serde_json::Value;

use super::Opts;
use super::json::{self, Document};
use super::style::{Tone, bytes, comma_list};
use super::table::{Table, cell, toned};

pub fn backups_text(listed: &[BackupEntry], store: &str, opts: &Opts) -> String {
    if listed.is_empty() {
        return format!("there is no backup in `{}`\n", clean(store));
    }

    let mut table = Table::new(&["NAME", "TAKEN", "CONTENTS", "SIZE", "VERIFIED", "NODE", "VERSION"])
        .optional_columns(&["VERSION", "NODE", "TAKEN"]);
    for BackupEntry { name, metadata } in listed {
        match metadata {
            Ok(backup) => table.row([
                cell(name),
                cell(utc(backup.taken_at)),
                cell(contents_summary(backup)),
                cell(bytes(backup.files.as_ref().map_or(backup.size, |files| files.snapshot.bytes))),
                if backup.verified { toned(Tone::Good, "yes") } else { toned(Tone::Warn, "no") },
                cell(backup.node.to_string()),
                cell(&backup.version),
            ]),
            Err(error) => {
                let dash = || cell("");
                let message = toned(Tone::Bad, error.to_string());
                table.row([cell(name), dash(), message, dash(), dash(), dash(), dash()]);
            }
        }
    }
    table.render(opts)
}

/// Formats the summary that the snapshot script printed, such as `revision 7`, without its `hash` entry. For a volume,
/// names its claim and whether its pods ran during the backup.
pub(super) fn contents_summary(backup: &Backup) -> String {
    if let Some(volume) = backup.volume() {
        return clean(&format!("{}, {}", volume.claim, if volume.was_stopped { "stopped" } else { "live" }));
    }
    if backup.files.is_some() {
        return "pushed images".to_owned();
    }
    let entries = backup.content.iter().filter(|(key, _)| *key != "hash");
    comma_list(entries.map(|(key, value)| format!("{key} {value}")))
}

pub fn backups_json(listed: &[BackupEntry], store: &str) -> Value {
    let items = listed.iter().map(|BackupEntry { name, metadata }| match metadata {
        Ok(backup) => json::ListedBackup::Readable(backup),
        Err(error) => json::ListedBackup::Unreadable { name, error: error.to_string() },
    });
    Document::Backups(json::Backups { store, items: items.collect() }).to_value()
}
