//! Fields that are well-formed but that the provider or the role cannot apply.

use super::Check;
use crate::document::Code;
use crate::document::path::steps;
use crate::document::written::WrittenGroup;
use crate::names::Role;

/// Provider, group field, and the reason why the provider cannot apply the field.
const UNSUPPORTED: [(&str, &str, &str); 5] = [
    ("ssh", "size", "it uses the listed machines as they are"),
    ("ssh", "disks", "it neither creates nor mounts disks"),
    ("ssh", "zones", "it does not place machines"),
    ("local", "size", "its nodes share the processors, memory and disk of this machine"),
    ("local", "zones", "all its nodes run on this machine"),
];

impl Check<'_> {
    pub(super) fn unsupported_fields(&mut self, group: &WrittenGroup) {
        let Some(provider) = self.provider(group) else { return };
        for (_, field, reason) in UNSUPPORTED.into_iter().filter(|(name, ..)| *name == provider) {
            let path = steps!["groups", group.name.as_str(), field];
            if self.document.contains(path) {
                let message = format!("provider `{provider}` does not support `{field}`: {reason}");
                self.key_error(Code::Conflict, path, message, &format!("remove `{field}`"));
            }
        }
        let has_firewall = !matches!(provider, "ssh" | "local");
        if has_firewall && group.role == Some(Role::Agent) && !group.open_ports.is_empty() {
            self.advise(
                steps!["groups", group.name.as_str(), "openPorts"],
                "private agents have no public address, so these ports are only reachable inside the site",
                "open the ports on a group with `role: public-agent` to reach them from outside",
            );
        }
    }

    /// Authorized keys reach a node in its user data, which `ssh` machines never read.
    pub(super) fn unsupported_access(&mut self) {
        let groups = &self.written.groups;
        let on_ssh = groups.iter().filter(|group| self.provider(group) == Some("ssh")).count();
        if on_ssh == 0 || self.written.access.authorized_keys.is_empty() {
            return;
        }
        let path = steps!["access", "authorizedKeys"];
        let message = "provider `ssh` does not install `authorizedKeys` on its machines";
        let hint = "add the keys to `~/.ssh/authorized_keys` on those machines instead";
        if on_ssh == groups.len() {
            self.key_error(Code::Conflict, path, message.to_owned(), hint);
        } else {
            self.advise(path, message, hint);
        }
    }
}
