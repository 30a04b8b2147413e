//! Fields that are well-formed but that the provider or the role cannot apply.

use castrum_model::names::Role;
use castrum_model::resource::INSTANCE_TYPE;
use serde_json::Value;

use super::Validator;
use crate::document::Code;
use crate::document::path::steps;
use crate::document::raw::{FieldValue, RawGroup, RawSite};
use crate::open_port::OpenPort;

/// Provider, group field, and the reason why the provider cannot apply the field.
const UNSUPPORTED: [(&str, &str, &str); 2] = [
    ("local", "size", "its nodes share the CPUs, memory and disk of this machine"),
    ("local", "zones", "all its nodes run on this machine"),
];

/// The group fields that no provider can apply to listed hosts, each with the reason.
const UNSUPPORTED_ON_HOSTS: [(&str, &str); 3] = [
    ("size", "it uses the listed machines as they are"),
    ("disks", "it neither creates nor mounts disks"),
    ("zones", "it does not place machines"),
];

impl Validator<'_> {
    pub(super) fn unsupported_bastion(&mut self, site: &RawSite) {
        let path = steps!["sites", site.name.as_str(), "bastion"];
        if site.provider.as_deref() == Some("sim") && self.document.contains(path) {
            let message = "provider `sim` does not support `bastion`: its nodes accept no connections";
            self.key_error(Code::Conflict, path, message, "remove `bastion`");
        }
    }

    pub(super) fn unsupported_fields(&mut self, group: &RawGroup) {
        let Some(provider) = self.provider(group) else { return };
        let lists_hosts = group.machines != FieldValue::Absent;
        let by_provider = UNSUPPORTED.into_iter().filter(|(name, ..)| *name == provider);
        let by_provider = by_provider.map(|(_, field, reason)| (field, reason));
        let unsupported = if lists_hosts { UNSUPPORTED_ON_HOSTS.to_vec() } else { by_provider.collect() };
        for (field, reason) in unsupported {
            let path = steps!["groups", group.name.as_str(), field];
            if self.document.contains(path) {
                let message = format!("provider `{provider}` does not support `{field}`: {reason}");
                self.key_error(Code::Conflict, path, &message, &format!("remove `{field}`"));
            }
        }

        self.overridden_size(group);
        if group.role == Some(Role::Master) && group.settings.get("spot") == Some(&Value::Bool(true)) {
            self.error(
                Code::Conflict,
                steps!["groups", group.name.as_str(), "settings", "spot"],
                "masters cannot run on spot machines, because the cloud may reclaim all of them at once",
                "remove `spot`",
            );
        }

        if group.role == Some(Role::PublicAgent) && group.ingress == Some(false) {
            let path = steps!["groups", group.name.as_str(), "ingress"];
            let hint = "remove `ingress`, or use `role: agent`";
            self.error(Code::Conflict, path, "public agents always accept outside traffic", hint);
        }

        let has_firewall = !lists_hosts && provider != "local";
        let has_public_port = group.open_ports.iter().flatten().any(OpenPort::is_public);
        if has_firewall && has_public_port && group.role == Some(Role::Agent) && group.ingress != Some(true) {
            self.warn(
                steps!["groups", group.name.as_str(), "openPorts"],
                "private agents have no public address, so these ports are only reachable inside the site",
                "add a source, as in `9100/tcp from cluster`, or open the ports on a group with `ingress: true`",
            );
        }
    }

    /// Warns about `size` fields that the `instanceType` of the group or its site overrides.
    fn overridden_size(&mut self, group: &RawGroup) {
        let site_overrides = match self.site(group).and_then(|site| site.settings.get(INSTANCE_TYPE)) {
            Some(Value::Object(by_role)) => {
                group.role.is_some_and(|role| by_role.contains_key(role.as_str()))
            }
            other => other.is_some(),
        };
        let owner = if group.settings.contains_key(INSTANCE_TYPE) {
            "group"
        } else if site_overrides {
            "site"
        } else {
            return;
        };
        for field in ["cpus", "memory"] {
            let path = steps!["groups", group.name.as_str(), "size", field];
            if self.document.contains(path) {
                let message =
                    format!("`size.{field}` has no effect, because the {owner} sets `instanceType`");
                self.warn(path, &message, &format!("remove either `size.{field}` or `instanceType`"));
            }
        }
    }

    /// Reports `authorizedKeys` on the `ssh` provider, whose hosts never read the user data that carries
    /// them. It is an error if every group uses that provider, else a warning.
    pub(super) fn unsupported_access(&mut self) {
        let groups = &self.raw.groups;
        let on_ssh = groups.iter().filter(|group| self.provider(group) == Some("ssh")).count();
        if on_ssh == 0 || self.raw.access.authorized_keys.is_empty() {
            return;
        }
        let path = steps!["access", "authorizedKeys"];
        let message = "provider `ssh` does not install `authorizedKeys` on its machines";
        let hint = "add the keys to `~/.ssh/authorized_keys` on those machines instead";
        if on_ssh == groups.len() {
            self.key_error(Code::Conflict, path, message, hint);
        } else {
            self.warn(path, message, hint);
        }
    }
}
