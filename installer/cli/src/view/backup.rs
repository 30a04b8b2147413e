//! The list of backups and their metadata.

use castrum_engine::backup::Listed;
use castrum_engine::text::{clean, utc};
use castrum_planner::backup::Backup;
use serde_json::{Value, json};

use super::style::{Tone, bytes, safe};
use super::table::{Table, cell, toned};
use super::{FORMAT_VERSION, Opts};

/// The list, for people.
pub fn backups_text(listed: &[Listed], shelf: &str, opts: &Opts) -> String {
    if listed.is_empty() {
        return format!("there is no backup in `{}`\n", clean(shelf));
    }
    let mut table = Table::new(&["NAME", "TAKEN", "HOLDS", "SIZE", "VERIFIED", "NODE", "VERSION"])
        .spare(&["VERSION", "NODE", "TAKEN"]);
    for Listed { name, about } in listed {
        match about {
            Ok(backup) => table.row([
                cell(name),
                cell(utc(backup.taken_at)),
                cell(holds(backup)),
                cell(bytes(backup.size)),
                if backup.verified { toned(Tone::Good, "yes") } else { toned(Tone::Warn, "no") },
                cell(backup.node.to_string()),
                cell(&backup.version),
            ]),
            Err(error) => {
                let dash = || cell("");
                let said = toned(Tone::Bad, error.to_string());
                table.row([cell(name), dash(), said, dash(), dash(), dash(), dash()]);
            }
        }
    }
    table.render(opts)
}

/// What the component says of its data, without what only programs compare.
pub(super) fn holds(backup: &Backup) -> String {
    let said = backup.content.iter().filter(|(key, _)| *key != "hash");
    said.map(|(key, value)| format!("{key} {value}")).collect::<Vec<_>>().join(", ")
}

/// The list, as data.
pub fn backups_json(listed: &[Listed], shelf: &str) -> Value {
    let items = listed.iter().map(|Listed { name, about }| match about {
        Ok(backup) => json!(backup),
        Err(error) => json!({ "name": name, "error": error.to_string() }),
    });
    safe(json!({
        "format_version": FORMAT_VERSION,
        "kind": "backups",
        "place": shelf,
        "items": items.collect::<Vec<_>>(),
    }))
}
