//! The check before a master's machine is stopped outside a rollout.

use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_model::status::Phase;
use castrum_project::error::Error;
use castrum_provider::PowerState;

use crate::access::preview::Preview;
use crate::finding::{PlanFinding, QuorumShortfall};
use crate::notifier::Notifier;
use crate::text::quorum_loss_sentence;

fn shortfalls(current: &Preview, node: &NodeName) -> impl Iterator<Item = QuorumShortfall> {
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
        let is_short = left < needed && members.contains(&node);
        is_short.then(|| QuorumShortfall { store: store.clone(), node: node.clone(), left, needed, total })
    })
}

/// Fails unless the other members of each store are a healthy quorum. A master without heartbeats may still be a needed
/// member, or have the only good copy.
pub(crate) fn require_quorum_without(current: &Preview, node: &NodeName) -> Result<(), Error> {
    let Some(QuorumShortfall { store, left, needed, .. }) = shortfalls(current, node).next() else {
        return Ok(());
    };
    Err(Error::refused(format!(
        "{node} is not stopped, because `{store}` needs {needed} healthy members without it, and has {left}"
    )))
}

/// Refuses to stop a master that a quorum store needs. Like the disruption check, only warns if the store has too few members to
/// survive any failure.
pub(crate) fn check_quorum(
    current: &Preview,
    notifier: &dyn Notifier,
    node: &NodeName,
    allows_loss: bool,
) -> Result<(), Error> {
    for shortfall in shortfalls(current, node) {
        let QuorumShortfall { left, needed, total, .. } = shortfall;
        // A healthy member implies a quorum, which may include `node` even if its agent does not report.
        let has_quorum = left + 1 == needed && (left > 0 || is_serving(current, node, &shortfall.store));
        if !has_quorum {
            notifier.show(&[PlanFinding::NoQuorum(shortfall.store)]);
        } else if total > needed && !allows_loss {
            return Err(Error::refused(quorum_loss_sentence(&shortfall))
                .hint("start or repair the other masters first, or pass `--allow-quorum-loss`"));
        } else {
            notifier.show(&[PlanFinding::QuorumLoss(shortfall)]);
        }
    }
    Ok(())
}

/// Whether the machine of `node` is on, and has recently reported `store` as healthy.
fn is_serving(current: &Preview, node: &NodeName, store: &ComponentName) -> bool {
    let Preview { desired, observed, clock, .. } = current;
    let machine = observed.machine_path(node).and_then(|path| observed.machine(path));
    let is_stopped =
        machine.is_some_and(|machine| matches!(machine.power, PowerState::Off | PowerState::Paused));
    let heartbeat = observed.recent_heartbeat(node, &desired.limits, clock.now());
    let status = heartbeat.and_then(|heartbeat| heartbeat.status.components.get(store));
    !is_stopped && status.is_some_and(|status| status.phase == Phase::Healthy)
}
