//! The state of the scheduled backups.

use castrum_engine::ops::BackupHealth;
use castrum_state::text::clean;

use super::MAX_SHOWN;
use crate::view::style::{Text, Tone, age, comma_list};

pub(super) fn backup_section(text: &mut Text, health: &BackupHealth) {
    text.heading("Backups");
    let summary = match (&health.bucket, &health.unobserved) {
        (None, _) => "Without a `backup` section, nothing leaves the cluster: the masters keep only local snapshots of \
                      etcd. See `castrum explain backup`."
            .to_owned(),
        (Some(bucket), Some(cause)) => format!("{bucket}: the state is unknown: {cause}"),
        (Some(bucket), None) => {
            let total = health.subjects.len();
            let times: Vec<_> = health.subjects.iter().filter_map(|subject| subject.last_backup).collect();
            let verified = health.subjects.iter().filter(|subject| subject.last_verified.is_some()).count();
            let oldest = times.iter().min().and_then(|at| age(*at, text.opts.now));
            let within = oldest.map_or_default(|age| format!(" within the last {age}"));
            format!("{bucket}: {} of {total} backed up{within}; {verified} verified by a restore", times.len())
        }
    };
    text.wrapped(2, &format!("  {}", clean(&summary)));

    let shown = text.opts.limit(MAX_SHOWN);
    let missing: Vec<_> = health.subjects.iter().filter(|entry| entry.last_backup.is_none()).collect();
    if !missing.is_empty() {
        let names = comma_list(missing.iter().take(shown).map(|entry| &entry.subject));
        let more = if missing.len() > shown { ", ..." } else { "" };
        text.styled(Tone::Warn, 4, &format!("  no backup yet: {}{more}", clean(&names)));
    }

    for problem in health.problems.iter().take(shown) {
        text.styled(Tone::Bad, 4, &format!("  ! {}: {}", clean(&problem.subject), clean(&problem.message)));
    }
    if health.problems.len() > shown {
        text.wrapped(4, &format!("  and {} more; `-o json` lists all", health.problems.len() - shown));
    }
}
