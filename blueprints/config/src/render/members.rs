//! Renders a component's member list and the scripts that change its membership.

use std::borrow::Cow;

use castrum_model::manifest::MemberOperation;
use castrum_model::membership::{MemberChange, MemberList, MemberLists, MemberOrigin};
use castrum_model::names::ComponentName;
use serde_json::{Value, json};

use super::{ClusterContext, NodeContext, RenderError, Renderer, TemplateExpander};

impl ClusterContext<'_> {
    /// Returns the members of `name` (all masters if no list is recorded), and whether `node` joins an
    /// existing cluster.
    pub(super) fn members(&self, name: &ComponentName, node: &NodeContext<'_>) -> (Cow<'_, [Value]>, bool) {
        let member_list = self.member_lists.and_then(|member_lists| member_lists.get(name));
        let Some(member_list) = member_list.filter(|member_list| !member_list.members.is_empty()) else {
            return (Cow::Borrowed(&self.masters), false);
        };
        let member = |(name, member): (&_, &castrum_model::membership::Member)| json!({ "name": name, "address": member.address });
        let existing =
            member_list.members.get(node.name).is_some_and(|member| member.origin == MemberOrigin::Added);
        (Cow::Owned(member_list.members.iter().map(member).collect()), existing)
    }
}

impl Renderer {
    /// Whether `name` supports membership changes, and therefore has a recorded member list.
    pub fn has_member_list(&self, name: &ComponentName) -> bool {
        self.components.get(name).is_some_and(|prepared| prepared.component.members.is_some())
    }

    /// The components that have a member list, in boot order.
    pub fn components_with_member_list(&self) -> Vec<&ComponentName> {
        let mut names: Vec<_> = self.components.keys().filter(|name| self.has_member_list(name)).collect();
        names.sort_by_key(|name| (self.wave(name), *name));
        names
    }

    /// Whether an existing member runs a script for this change. If not, the affected node makes the change
    /// itself.
    pub fn has_member_script(&self, name: &ComponentName, change: MemberChange) -> bool {
        let members = self.components.get(name).and_then(|prepared| prepared.component.members.as_ref());
        members.is_some_and(|members| members.template(change).is_some())
    }

    /// Renders the pending member operations that `member_lists` assign to `node`.
    pub fn member_operations(
        &self,
        member_lists: &MemberLists,
        node: &NodeContext<'_>,
        cluster: &ClusterContext<'_>,
    ) -> Result<Vec<(ComponentName, MemberOperation)>, RenderError> {
        let assigned = |(name, member_list): (&ComponentName, &MemberList)| {
            let pending = member_list.change.as_ref().filter(|pending| pending.executor == *node.name)?;
            let members = self.components.get(name)?.component.members.as_ref()?;
            let template = members.template(pending.kind)?.clone();
            Some((name.clone(), member_list.serial, pending.clone(), template))
        };
        let member_operations =
            member_lists.iter().filter_map(assigned).map(|(name, serial, pending, template)| {
                let context = self.context(&name, node, cluster);
                let fill =
                    TemplateExpander { templates: &self.templates, component: &name, context: &context };
                let script = fill.file(&template)?;
                let (change, node, address) = (pending.kind, pending.node, pending.address);
                Ok((name, MemberOperation { serial, kind: change, node, address, script }))
            });
        member_operations.collect()
    }
}
