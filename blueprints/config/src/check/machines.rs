//! Validates host lists: all entries must be of one kind, their number must match `count`, and each must be unique.
//!
//! The engine checks whether the site's provider accepts the list, because only the provider knows.

use std::collections::BTreeMap;

use castrum_model::diagnostic::quote;
use castrum_model::resource::ListedHost;

use super::Validator;
use crate::document::Code;
use crate::document::path::steps;
use crate::document::raw::{FieldValue, RawGroup};

/// The blueprint fields of an SSH host, other than `address`.
const SSH_KEYS: [&str; 7] = ["privateAddress", "publicAddress", "nodeName", "port", "user", "key", "hostKey"];
const INVENTORY_KEYS: [&str; 2] = ["name", "settings"];
const KINDS_HINT: &str =
    "an SSH host has an `address`, and may have a `nodeName`; an inventory host has a `name` and `settings`";

impl Validator<'_> {
    pub(super) fn machines(&mut self, group: &RawGroup) {
        let FieldValue::Valid(machines) = &group.machines else { return };
        let name = group.name.as_str();

        match group.count {
            FieldValue::Valid(count) if usize::try_from(count) != Ok(machines.len()) => {
                let message = format!("`count` is {count}, but {} machines are listed", machines.len());
                let hint = "omit `count`; it defaults to the number of machines";
                self.error(Code::Conflict, steps!["groups", name, "count"], &message, hint);
            }
            FieldValue::Absent if machines.is_empty() => {
                let message = format!("`groups.{name}` lists no machine");
                self.report(Code::MissingKey, steps!["groups", name, "machines"], &message, None);
            }
            _ => {}
        }

        let first = machines.iter().find_map(FieldValue::valid);
        let lists_ssh_hosts = first.is_some_and(|host| host.ssh().is_some());
        for (index, entry) in machines.iter().enumerate() {
            let path = steps!["groups", name, "machines", index];
            match entry {
                FieldValue::Absent => {
                    let message = "a machine needs an `address` or a `name`";
                    self.error(Code::MissingKey, path, message, KINDS_HINT);
                }
                FieldValue::Valid(host) if host.ssh().is_some() != lists_ssh_hosts => {
                    let message = "a group cannot list both SSH hosts and inventory hosts";
                    self.error(Code::Conflict, path, message, "move this host to another group");
                }
                FieldValue::Valid(host) => self.check_host_keys(name, index, host),
                FieldValue::Invalid => {}
            }
        }
    }

    /// Rejects blueprint keys of the other kind of host: `name` on an SSH host, `port` on an inventory host.
    fn check_host_keys(&mut self, group: &str, index: usize, host: &ListedHost) {
        let (own_key, foreign_keys) = match host {
            ListedHost::Ssh(_) => ("address", &INVENTORY_KEYS[..]),
            ListedHost::Inventory(_) => ("name", &SSH_KEYS[..]),
        };
        for &key in foreign_keys {
            let path = steps!["groups", group, "machines", index, key];
            if self.document.contains(path) {
                let message = format!("a machine cannot have both `{own_key}` and `{key}`");
                self.key_error(Code::Conflict, path, &message, KINDS_HINT);
            }
        }
    }

    /// Checks that no machine is listed twice in the cluster.
    pub(super) fn check_unique_machines(&mut self) {
        // Each map gives the first node that uses an SSH endpoint, a private address or a name.
        let mut endpoints = BTreeMap::new();
        let mut private_addresses = BTreeMap::new();
        let mut node_names = BTreeMap::new();
        let mut names = BTreeMap::new();

        for group in &self.raw.groups {
            let FieldValue::Valid(machines) = &group.machines else { continue };
            for (index, entry) in machines.iter().enumerate() {
                let Some(host) = entry.valid() else { continue };
                let node = format!("{}-{}", group.name, index + 1);
                let path = |key: &'static str| *steps!["groups", group.name.as_str(), "machines", index, key];

                let (key, value, first) = match host {
                    ListedHost::Ssh(machine) => (
                        "address",
                        &machine.address,
                        endpoints.entry(machine.endpoint()).or_insert_with(|| node.clone()),
                    ),
                    ListedHost::Inventory(host) => {
                        ("name", &host.name, names.entry(&host.name).or_insert_with(|| node.clone()))
                    }
                };
                if *first != node {
                    let message = format!("{} is already used by `{first}`", quote(value));
                    self.report(Code::DuplicateValue, &path(key), &message, None);
                }

                if let Some(name) = host.node_name() {
                    let first = node_names.entry(name).or_insert_with(|| node.clone());
                    let numbered = name
                        .rsplit_once('-')
                        .filter(|(_, number)| !number.starts_with('0') && number.parse::<u32>().is_ok());
                    if *first != node {
                        let message = format!("`{name}` is already the `nodeName` of `{first}`");
                        self.report(Code::DuplicateValue, &path("nodeName"), &message, None);
                    } else if let Some((prefix, _)) = numbered
                        && self.raw.groups.iter().any(|other| other.name.as_str() == prefix)
                    {
                        let message = format!("`{name}` is reserved for a node of the group `{prefix}`");
                        let hint = "omit `nodeName`, or rename the group";
                        self.error(Code::Conflict, &path("nodeName"), &message, hint);
                    }
                }

                let Some(address) = host.ssh().and_then(|machine| machine.private_address) else { continue };
                let first = private_addresses.entry(address).or_insert_with(|| node.clone());
                if *first != node {
                    let message = format!("`{address}` is already the private address of `{first}`");
                    self.report(Code::DuplicateValue, &path("privateAddress"), &message, None);
                }
            }
        }
    }
}
