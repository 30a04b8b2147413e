//! Who the members of a component are, as templates see it, and how one is asked to change that.

use std::borrow::Cow;

use castrum_model::manifest::MemberOrder;
use castrum_model::membership::{Charter, Charters, MemberChange, Since};
use castrum_model::names::ComponentName;
use serde_json::{Value, json};

use super::{ClusterContext, Fill, NodeContext, RenderError, Renderer};

impl ClusterContext<'_> {
    /// The members of `name`, all masters where that is not written down, and whether `node` joins what is there already.
    pub(super) fn members(&self, name: &ComponentName, node: &NodeContext<'_>) -> (Cow<'_, [Value]>, bool) {
        let charter = self.charters.and_then(|charters| charters.get(name));
        let Some(charter) = charter.filter(|charter| !charter.seats.is_empty()) else {
            return (Cow::Borrowed(&self.masters), false);
        };
        let seat = |(name, seat): (&_, &castrum_model::membership::Seat)| json!({ "name": name, "address": seat.address });
        let existing = charter.seats.get(node.name).is_some_and(|seat| seat.since == Since::Admission);
        (Cow::Owned(charter.seats.iter().map(seat).collect()), existing)
    }
}

impl Renderer {
    /// Whether it is written down who the members of `name` are, since they can be changed.
    pub fn has_charter(&self, name: &ComponentName) -> bool {
        self.components.get(name).is_some_and(|known| known.component.members.is_some())
    }

    /// The components whose members are written down, in boot order.
    pub fn chartered(&self) -> Vec<&ComponentName> {
        let mut names: Vec<_> = self.components.keys().filter(|name| self.has_charter(name)).collect();
        names.sort_by_key(|name| (self.wave(name), *name));
        names
    }

    /// Whether some member of `name` is asked for such a change; if not, a node sees to it itself.
    pub fn is_asked_for(&self, name: &ComponentName, what: MemberChange) -> bool {
        let members = self.components.get(name).and_then(|known| known.component.members.as_ref());
        members.is_some_and(|members| members.template(what).is_some())
    }

    /// What `node` is asked for, as charters say.
    pub fn orders(
        &self,
        charters: &Charters,
        node: &NodeContext<'_>,
        cluster: &ClusterContext<'_>,
    ) -> Result<Vec<(ComponentName, MemberOrder)>, RenderError> {
        let asked = |(name, charter): (&ComponentName, &Charter)| {
            let pending = charter.change.as_ref().filter(|pending| pending.asked == *node.name)?;
            let members = self.components.get(name)?.component.members.as_ref()?;
            let template = members.template(pending.what)?.clone();
            Some((name.clone(), charter.serial, pending.clone(), template))
        };
        let orders = charters.iter().filter_map(asked).map(|(name, serial, pending, template)| {
            let context = self.context(&name, node, cluster);
            let fill = Fill { templates: &self.templates, component: &name, context: &context };
            let script = fill.file(&template)?;
            let (what, node, address) = (pending.what, pending.node, pending.address);
            Ok((name, MemberOrder { serial, what, node, address, script }))
        });
        orders.collect()
    }
}
