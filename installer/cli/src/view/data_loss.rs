//! The data that a plan deletes or finds lost, with its backups.

use castrum_model::names::Timestamp;
use castrum_planner::claim_backups::{ClaimPlan, PlannedBackup};
use castrum_planner::data_loss::{Data, DataLossPlan};
use castrum_state::text::clean;

use super::style::{Text, Tone, duration};

/// These lists come last, next to the prompt, and are never shortened.
pub(super) fn data_loss_lines(text: &mut Text, plan: &DataLossPlan, heading: &str) {
    let now = text.opts.now;
    let data = |planned: &ClaimPlan| Data::Claim(planned.claim.clone());

    let already_lost: Vec<_> = plan.claims.iter().filter(|planned| !plan.names(&data(planned))).collect();
    text.heading_if_any("Lost volumes", &already_lost);
    for planned in already_lost {
        let returns = planned.is_restored() && planned.unschedulable.is_none();
        let (tone, sign) = if returns { (Tone::Warn, '~') } else { (Tone::Bad, '!') };
        let line = format!("  {sign} {} {}", planned.claim, backup_text(planned, now));
        text.styled(tone, 4, &clean(&line));
        namesake_line(text, planned);
    }

    text.heading_if_any(&format!("{heading} (`--allow-data-loss` approves it)"), &plan.losses);
    for loss in &plan.losses {
        text.styled(Tone::Bad, 4, &format!("  - {}", clean(&loss.to_string())));
        let Some(planned) = plan.claims.iter().find(|planned| data(planned) == loss.data) else { continue };
        if let Some(obstacle) = &planned.obstacle
            && planned.backup != PlannedBackup::Exempt
        {
            text.wrapped(4, &format!("    It gets no new backup, because {}.", clean(obstacle)));
        }
        text.wrapped(4, &format!("    It {}.", clean(&backup_text(planned, now))));
        namesake_line(text, planned);
    }
}

fn namesake_line(text: &mut Text, planned: &ClaimPlan) {
    let Some(backup) = &planned.namesake_backup else { return };
    let line = format!(
        "    Another claim has recently had this name. For its data, run `castrum backup restore {backup}` afterwards."
    );
    text.styled(Tone::Warn, 4, &clean(&line));
}

/// A sentence about the claim, without its subject.
fn backup_text(planned: &ClaimPlan, now: Timestamp) -> String {
    let (backup, restore) = match &planned.backup {
        PlannedBackup::New => {
            ("is backed up first".to_owned(), "the run restores that backup, without later writes")
        }
        PlannedBackup::Exempt => {
            ("is annotated `skip`, and so exempt from backups".to_owned(), "it gets an empty volume")
        }
        PlannedBackup::Stored { name, taken_at, is_consistent } => {
            let caveat = if *is_consistent { "" } else { ", a live copy that may be inconsistent" };
            let age = duration(now.since(*taken_at));
            (format!("has the backup {name} ({age} old{caveat})"), "the run restores that backup")
        }
        PlannedBackup::Missing { store } => (format!("has no backup in `{store}`"), "its pods cannot start"),
        PlannedBackup::Unknown { cause } => {
            (format!("may have a backup, but none can be chosen ({cause})"), "its volume stays lost for now")
        }
    };
    if let Some(cause) = &planned.unschedulable {
        return format!("{backup}; the restore FAILS until a node accepts its pods ({cause})");
    }
    if planned.needs_restore { format!("{backup}; {restore}") } else { backup }
}
