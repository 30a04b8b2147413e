//! The scripts that change a running component's membership. The agent of an existing member runs them.
//!
//! Each script runs with `sh -eu` as root and receives the name and address of the affected node. It must be
//! idempotent, because the same member may rerun it after a crash, or another member may take over.

use castrum_model::membership::MemberChange;
use castrum_model::names::Role;
use serde::{Deserialize, Serialize};

use super::Component;

/// The script templates that add, promote and remove members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct MemberScripts {
    /// Adds a node as a non-voting member before its process first starts.
    pub add: String,
    /// Promotes an added member to a voter. The script fails until the member has caught up.
    pub promote: String,
    /// Removes a member, whether or not it is running. If the member is the leader, leadership is transferred
    /// first.
    pub remove: String,
    /// Whether the unit of a removed member sets its old data aside when the node is added again. Otherwise
    /// Castrum replaces the node's machine first.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_rejoin: bool,
}

impl MemberScripts {
    pub fn templates(&self) -> impl Iterator<Item = &String> {
        [&self.add, &self.promote, &self.remove].into_iter()
    }

    /// Returns the template path for a change.
    pub fn template(&self, change: MemberChange) -> &String {
        match change {
            MemberChange::Add => &self.add,
            MemberChange::Promote => &self.promote,
            MemberChange::Remove => &self.remove,
        }
    }
}

/// Reports the errors in a component's `members` declaration.
pub(super) fn check(component: &Component, report: &mut impl FnMut(&str)) {
    if component.members.is_none() {
        if !component.bootstrap_config.is_empty() {
            report("has `bootstrapConfig` files, but no `members`");
        }
        return;
    }
    if !component.roles.contains(&Role::Master) {
        report("has `members`, but does not run on masters");
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Stack, StackFiles};

    fn validation_error(members: &str) -> String {
        let stack = format!(
            "apiVersion: castrum.stack/v2\nname: a\nversion: 1.0.0\ndescription: A.\ncomponents:\n  store:\n    \
             category: storage\n    description: A.\n    roles: [master]\n    unit: x\n    {members}\n"
        );
        let files: StackFiles = [("stack.yaml", stack.as_str()), ("x", "x")]
            .map(|(path, text)| (path.to_owned(), text.to_owned()))
            .into();
        Stack::read(&files).map_or_else(|error| error.to_string(), |_| String::new())
    }

    #[test]
    fn incomplete_member_scripts_are_rejected() {
        assert_eq!(validation_error("members: {add: x, promote: x, remove: x}"), "");
        assert!(validation_error("members: {add: x, remove: x}").contains("`promote`"));
        assert!(
            validation_error("members: {add: x, promote: x, remove: y}")
                .contains("`y` is not in the stack directory")
        );
        assert!(validation_error("bootstrapConfig: {a: x}").contains("no `members`"));
    }
}
