//! The check before a master's machine is stopped outside a rollout.

use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_model::status::Phase;
use castrum_project::error::Error;
use castrum_provider::PowerState;

use super::frontend::Frontend;
use crate::access::preview::Preview;

/// A quorum store that has too few healthy members without a node.
struct Shortfall<'a> {
    store: &'a ComponentName,
    left: usize,
    needed: usize,
    total: usize,
}

fn shortfalls<'a>(current: &'a Preview, node: &'a NodeName) -> impl Iterator<Item = Shortfall<'a>> {
    let desired = &current.desired;
    let stores =
        desired.components(Role::Master.into()).iter().filter(|name| desired.renderer.is_quorum(name));
    stores.filter_map(move |store| {
        let members: Vec<&NodeName> = match desired.state.members().get(store) {
            Some(list) => list.members.keys().collect(),
            None => desired.masters().map(|(name, _)| name).collect(),
        };
        let total = members.len();
        let needed = total / 2 + 1;
        let left = members.iter().filter(|name| **name != node && is_serving(current, name, store)).count();
        (left < needed && members.contains(&node)).then_some(Shortfall { store, left, needed, total })
    })
}

/// Fails unless the other members of each store are a healthy quorum. A master without heartbeats may still be a needed
/// member, or have the only good copy.
pub(crate) fn require_quorum_without(current: &Preview, node: &NodeName) -> Result<(), Error> {
    let Some(Shortfall { store, left, needed, .. }) = shortfalls(current, node).next() else { return Ok(()) };
    Err(Error::refused(format!(
        "{node} is not stopped, because `{store}` needs {needed} healthy members without it, and has {left}"
    )))
}

/// Refuses to stop a master that a quorum store needs. Like the disruption check, only warns if the store has too few members to
/// survive any failure.
pub(crate) fn check_quorum(
    current: &Preview,
    frontend: &dyn Frontend,
    node: &NodeName,
    allows_loss: bool,
) -> Result<(), Error> {
    for Shortfall { store, left, needed, total } in shortfalls(current, node) {
        // A healthy member implies a quorum, which may include `node` even if its agent does not report.
        let has_quorum = left + 1 == needed && (left > 0 || is_serving(current, node, store));
        if !has_quorum {
            frontend.note(&format!("warning: `{store}` has no quorum, or its members cannot be reached\n"));
            continue;
        }

        let text = format!(
            "without {node}, `{store}` loses its quorum: {left} of {total} members remain, and it needs {needed}"
        );
        if total > needed && !allows_loss {
            return Err(Error::refused(text)
                .hint("start or repair the other masters first, or pass `--allow-quorum-loss`"));
        }
        frontend.note(&format!("warning: {text}\n"));
    }
    Ok(())
}

/// Whether the machine of `node` is on, and has recently reported `store` as healthy.
fn is_serving(current: &Preview, node: &NodeName, store: &ComponentName) -> bool {
    let Preview { desired, observed, clock, .. } = current;
    let path = observed.machine_paths().find(|path| path.name == node.as_str());
    let machine = path.and_then(|path| observed.machine(path));
    let is_stopped =
        machine.is_some_and(|machine| matches!(machine.power, PowerState::Off | PowerState::Paused));
    let heartbeat = observed.recent_heartbeat(node, &desired.limits, clock.now());
    let status = heartbeat.and_then(|heartbeat| heartbeat.status.components.get(store));
    !is_stopped && status.is_some_and(|status| status.phase == Phase::Healthy)
}
