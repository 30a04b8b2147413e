//! The last journal lines of crashed units, as their nodes report them.

use std::collections::BTreeSet;

use castrum_engine::text::clean;
use castrum_model::names::{ComponentName, NodeName};
use castrum_planner::plan::{Blocked, Condition};
use serde::Serialize;

use super::style::Text;
use super::{ClusterView, Opts};

/// The end of the journal of one component on one node.
#[derive(Debug, Serialize)]
pub(crate) struct Log<'a> {
    node: &'a NodeName,
    component: &'a ComponentName,
    lines: &'a [String],
}

/// The log that explains a wait: that of a crashed component, or of the component that made a node roll back.
pub(crate) fn log_of<'a>(world: &ClusterView<'a>, blocked: &'a Blocked) -> Option<Log<'a>> {
    let node = blocked.node.as_ref()?;
    let status = &world.observed.nodes.get(node)?.heartbeat.as_ref()?.status;
    let (component, lines) = match &blocked.condition {
        Condition::Checks { component } => (component, &status.components.get(component)?.log),
        Condition::RolledBack { .. } => {
            let rollback = status.rolled_back.as_ref()?;
            (rollback.reason.component()?, &rollback.log)
        }
        _ => return None,
    };
    (!lines.is_empty()).then_some(Log { node, component, lines })
}

/// One log for each component: a component that crashes on many nodes usually does so for one reason.
pub(crate) fn logs<'a>(
    world: &ClusterView<'a>,
    waits: impl IntoIterator<Item = &'a Blocked>,
) -> Vec<Log<'a>> {
    let mut components = BTreeSet::new();
    let all = waits.into_iter().filter_map(|blocked| log_of(world, blocked));
    all.filter(|log| components.insert(log.component)).collect()
}

/// Adds a section for each of the [`logs`].
pub(crate) fn log_sections<'a>(
    text: &mut Text,
    world: &ClusterView<'a>,
    waits: impl IntoIterator<Item = &'a Blocked>,
    opts: &Opts,
) {
    for log in logs(world, waits) {
        text.heading(opts.color, &format!("Last log lines of {} on {}", log.component, log.node));
        for line in log.lines {
            text.line(&format!("  | {}", clean(line)));
        }
    }
}
