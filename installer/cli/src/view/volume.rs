//! Local volumes and their moves.

use castrum_engine::ops::{VolumeInfo, VolumeList};
use castrum_kube_api::moves::MoveStage;
use castrum_planner::volume_moves::PlannedMove;
use castrum_state::text::clean;

use super::Opts;
use super::style::{Text, age, bytes, comma_list};
use super::table::{Table, cell};

pub fn volumes_table(volumes: &[VolumeInfo], opts: &Opts) -> String {
    let mut table = Table::new(&["CLAIM", "NODE", "USED", "PODS", "STATUS"]);
    for info in volumes {
        table.row([
            cell(clean(info.volume.display_name())),
            cell(info.node.to_string()),
            cell(info.volume.bytes.map_or_else(|| "-".to_owned(), bytes)),
            cell(info.pods.len().to_string()),
            cell(clean(&status(info))),
        ]);
    }
    table.render_or("No local volumes.", opts)
}

/// Empty if the trash is.
pub fn trash_table(list: &VolumeList, opts: &Opts) -> String {
    if list.trash.is_empty() {
        return String::new();
    }

    let mut table = Table::new(&["CLAIM", "NODE", "USED", "DELETED", "VOLUME"]);
    for (node, volumes) in &list.trash {
        for volume in volumes {
            table.row([
                cell(clean(&volume.claim.as_ref().map_or_default(ToString::to_string))),
                cell(node.to_string()),
                cell(volume.bytes.map_or_else(|| "-".to_owned(), bytes)),
                cell(age(volume.deleted_at, opts.now).map_or_default(|age| format!("{age} ago"))),
                cell(clean(&volume.name)),
            ]);
        }
    }
    format!(
        "\nIn the trash, from which `castrum volume undelete CLAIM` returns them:\n{}",
        table.render(opts)
    )
}

fn status(info: &VolumeInfo) -> String {
    if let Some(node) = &info.volume.found_on {
        return format!("the data is on {node}: run `castrum volume repair`");
    }
    if info.volume.is_lost {
        return "the data is lost: `castrum apply` restores its newest backup".to_owned();
    }
    match (&info.last_move, &info.obstacle) {
        (Some(last), _) if !last.stage.has_ended() => last.message.clone(),
        (_, Some(obstacle)) => obstacle.clone(),
        (Some(last), _) if last.stage == MoveStage::Failed => {
            format!("a move to {} failed: {}", last.target, last.message)
        }
        _ if info.volume.claim.is_some() => "bound".to_owned(),
        _ => "retained".to_owned(),
    }
}

/// A move and its effect on pods, to follow the verb "move".
pub fn move_text(planned: &PlannedMove) -> String {
    let mut parts = vec![planned.to_string()];
    let restarted: Vec<_> = planned.pods.iter().filter(|pod| !planned.unmanaged_pods.contains(pod)).collect();
    if !restarted.is_empty() {
        parts.push(format!("this restarts {}", comma_list(restarted)));
    }
    if !planned.unmanaged_pods.is_empty() {
        parts.push(format!(
            "this deletes {}, which no controller recreates",
            comma_list(&planned.unmanaged_pods)
        ));
    }
    if let Some(budget) = &planned.blocking_budget {
        parts.push(format!(
            "this cordons {}, and fails unless the PodDisruptionBudget {budget} then lets the pods stop",
            planned.source
        ));
    }
    clean(&parts.join("; "))
}

pub(super) fn move_lines(text: &mut Text, moves: &[PlannedMove]) {
    text.heading_if_any("Volumes", moves);
    for planned in moves {
        text.wrapped(4, &format!("  ~ move {}", move_text(planned)));
    }
}
