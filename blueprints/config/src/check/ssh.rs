//! Reports `ssh` defaults that apply to no host.

use super::Validator;
use crate::document::Code;
use crate::document::path::steps;
use crate::document::raw::{FieldValue, RawGroup};

const KEYS: [&str; 3] = ["port", "user", "key"];

impl Validator<'_> {
    pub(super) fn ssh_defaults(&mut self) {
        let raw = self.raw;
        let document = self.document;
        let [sites, groups] = ["sites", "groups"].map(|section| document.entries_with(section, &["ssh"]));
        for group in raw.groups.iter().filter(|group| groups.contains(group.name.as_str())) {
            self.check_ssh_block("groups", &group.name, &[group]);
        }
        // A group without a valid site may be meant for any site.
        if raw.groups.iter().any(|group| self.site(group).is_none()) {
            return;
        }
        for site in raw.sites.iter().filter(|site| sites.contains(site.name.as_str())) {
            let is_in_site = |group: &&RawGroup| self.site(group).is_some_and(|own| own.name == site.name);
            let groups: Vec<_> = raw.groups.iter().filter(is_in_site).collect();
            self.check_ssh_block("sites", &site.name, &groups);
        }
    }

    /// Checks `SECTION.NAME.ssh`, which covers the hosts of `groups`.
    fn check_ssh_block(&mut self, section: &str, name: &str, groups: &[&RawGroup]) {
        let document = self.document;
        let path = steps![section, name, "ssh"];

        // The group name and list index of each SSH host.
        let mut hosts = Vec::new();
        for group in groups {
            let machines = match &group.machines {
                FieldValue::Valid(machines) => machines,
                FieldValue::Absent => continue,
                FieldValue::Invalid => return,
            };
            for (index, machine) in machines.iter().enumerate() {
                let Some(machine) = machine.valid() else { return };
                hosts.extend(machine.ssh().map(|_| (group.name.as_str(), index)));
            }
        }

        if hosts.is_empty() {
            let message = format!("`{section}.{name}.ssh` has no effect, because it covers no SSH host");
            let hint = "remove `ssh`; it applies only to `machines` that have an `address`";
            self.key_error(Code::Conflict, path, &message, hint);
            return;
        }

        let is_inherited = |key: &str| {
            hosts.iter().any(|&(group, index)| {
                let set_by_group =
                    section == "sites" && document.contains(steps!["groups", group, "ssh", key]);
                !set_by_group && !document.contains(steps!["groups", group, "machines", index, key])
            })
        };
        let keys = KEYS.into_iter().filter(|&key| document.contains(steps![section, name, "ssh", key]));
        let (inherited, overridden): (Vec<_>, Vec<_>) = keys.partition(|key| is_inherited(key));

        for key in overridden {
            let path = steps![section, name, "ssh", key];
            let message = format!("`ssh.{key}` has no effect, because it is overridden for every host");
            let hint = format!("remove this `{key}`, or one that overrides it");
            if inherited.is_empty() {
                self.key_error(Code::Conflict, path, &message, &hint);
            } else {
                self.warn(path, &message, &hint);
            }
        }
    }
}
