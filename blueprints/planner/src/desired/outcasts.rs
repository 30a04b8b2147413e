//! Masters that were expelled while they were not declared, and are declared again before their machine went. What such a machine
//! holds is that of a member which is none any more: nobody lets it in with that, so it is replaced.

use castrum_model::charter::Charter;
use castrum_model::names::{ComponentName, NodeName, Role};

use super::Desired;
use crate::observed::Observed;

/// Those of them whose machine is there.
pub(super) fn outcasts(desired: &Desired, observed: &Observed) -> Vec<NodeName> {
    let known = desired.renderer.chartered();
    let charters = desired.charters.iter();
    let charters: Vec<_> = charters.filter(|(name, c)| known.contains(name) && !c.seats.is_empty()).collect();
    if charters.is_empty() || !desired.restores.is_empty() {
        return Vec::new();
    }
    let masters = desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let cast_out = masters.filter(|(name, node)| {
        let machine = observed.resources.get(&node.machine).and_then(|seen| seen.machine.as_ref());
        let heard = observed.nodes.get(*name).and_then(|seen| seen.heard.as_ref());
        // What the machine before it said says nothing of this one.
        let heard = heard.filter(|heard| machine.is_some_and(|machine| heard.at >= machine.created_at));
        let seated = |charter: &Charter| charter.seats.contains_key(*name);
        let is_member = charters.iter().any(|(_, charter)| seated(charter));
        let was_member = |(component, charter): &(&ComponentName, &Charter)| {
            let for_masters = desired.renderer.roles(component).iter().eq([&Role::Master]);
            let holds = heard.is_some_and(|heard| heard.status.components.contains_key(*component));
            // Whoever comes begins with nothing of it before it has a seat.
            holds && !seated(charter) && (for_masters || is_member)
        };
        charters.iter().any(was_member)
    });
    cast_out.map(|(name, _)| name.clone()).collect()
}
