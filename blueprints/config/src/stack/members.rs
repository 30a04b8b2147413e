//! How the members of a component are changed while it runs, as data: scripts of the stack, run on a sitting member by its agent.
//!
//! Each is run by `sh -eu` as root with the name and the address of the node that it is about. It looks before it acts, since it
//! may be run again: by the same member after a crash, or by another one in its stead.

use castrum_model::membership::MemberChange;
use castrum_model::names::Role;
use serde::{Deserialize, Serialize};

use super::Component;

/// The scripts by which members come and go.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct MemberScripts {
    /// The template of the script that lets a node in, before its process is started for the first time. Without it, a node
    /// becomes a member by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admit: Option<String>,
    /// The template of the script that gives a vote to one that was let in, and fails as long as it has not caught up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promote: Option<String>,
    /// The template of the script after which a node is no member any more, whether it runs or not. If it leads, it does not
    /// any more before.
    pub expel: String,
}

impl MemberScripts {
    /// The paths of all templates.
    pub fn templates(&self) -> impl Iterator<Item = &String> {
        self.admit.iter().chain(&self.promote).chain([&self.expel])
    }

    /// The path of the template for a change; `None` if nobody is asked for it.
    pub fn template(&self, what: MemberChange) -> Option<&String> {
        match what {
            MemberChange::Admit => self.admit.as_ref(),
            MemberChange::Promote => self.promote.as_ref(),
            MemberChange::Expel => Some(&self.expel),
        }
    }
}

/// What is wrong with how a component's members change.
pub(super) fn problems(component: &Component) -> Vec<&'static str> {
    let Some(members) = &component.members else {
        return component
            .first
            .keys()
            .next()
            .map(|_| "has `first` files, and no `members`")
            .into_iter()
            .collect();
    };
    let mut problems = Vec::new();
    if !component.roles.contains(&Role::Master) {
        problems.push("has `members`, and no master carries it");
    }
    if members.admit.is_some() != members.promote.is_some() {
        problems.push("`members`: whoever is admitted without a vote must be promoted, and nobody else");
    }
    if members.admit.is_none() && component.membership.is_none() {
        problems.push(
            "`members`: nobody is admitted, and there is no `membership` by which a node joins by itself",
        );
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::super::{Stack, StackFiles};

    fn refused(members: &str) -> String {
        let stack = format!(
            "apiVersion: castrum.stack/v1\nname: a\nversion: 1.0.0\ndescription: A.\ncomponents:\n  store:\n    \
             category: storage\n    description: A.\n    roles: [master]\n    unit: x\n    {members}\n"
        );
        let files: StackFiles = [("stack.yaml", stack.as_str()), ("x", "x")]
            .map(|(path, text)| (path.to_owned(), text.to_owned()))
            .into();
        Stack::read(&files).map_or_else(|error| error.to_string(), |_| String::new())
    }

    #[test]
    fn members_come_with_all_that_changes_them() {
        assert_eq!(refused("members: {admit: x, promote: x, expel: x}"), "");
        assert!(refused("members: {admit: x, expel: x}").contains("must be promoted"));
        assert!(refused("members: {expel: x}").contains("joins by itself"));
        assert!(refused("members: {admit: x, promote: x, expel: y}").contains("`y` is not in the folder"));
        assert!(refused("first: {a: x}").contains("no `members`"));
    }
}
