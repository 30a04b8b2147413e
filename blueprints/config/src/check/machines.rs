//! Validates existing hosts: the provider must accept them, their number must match `count`, and each must be
//! unique.

use std::collections::BTreeMap;

use castrum_model::diagnostic::quote;

use super::Validator;
use crate::document::Code;
use crate::document::path::steps;
use crate::document::raw::{FieldValue, RawGroup};

/// The provider that uses existing hosts instead of creating machines.
pub(super) const PROVIDER: &str = "ssh";

impl Validator<'_> {
    /// Checks that a group's `machines` match its provider and its count.
    pub(super) fn machines(&mut self, group: &RawGroup) {
        let Some(provider) = self.provider(group) else { return };
        let name = group.name.as_str();
        match (&group.machines, provider == PROVIDER) {
            (FieldValue::Valid(_), false) => {
                let provider = quote(provider);
                let message =
                    format!("provider {provider} creates its own machines and does not accept `machines`");
                let hint = format!("remove `machines`, or use a site with `provider: {PROVIDER}`");
                self.error(Code::Conflict, steps!["groups", name, "machines"], &message, &hint);
            }
            (FieldValue::Absent, true) => {
                let message = format!(
                    "`groups.{name}` needs `machines`, because provider `{PROVIDER}` does not create any"
                );
                let hint = "list the existing hosts: `machines: [{ address: 10.0.0.5 }]`";
                self.error(Code::MissingKey, steps!["groups", name], &message, hint);
            }
            (FieldValue::Valid(machines), true) => match group.count {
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
            },
            _ => {}
        }
    }

    /// Checks that no machine is listed twice in the cluster.
    pub(super) fn check_unique_machines(&mut self) {
        // Each map gives the first node that uses an SSH endpoint or a private address.
        let (mut endpoints, mut private_addresses) = (BTreeMap::new(), BTreeMap::new());
        for group in &self.raw.groups {
            let FieldValue::Valid(machines) = &group.machines else { continue };
            for (index, machine) in machines.iter().enumerate() {
                let Some(machine) = machine else { continue };
                let node = format!("{}-{}", group.name, index + 1);
                let path = |key: &'static str| *steps!["groups", group.name.as_str(), "machines", index, key];
                let first = endpoints.entry(machine.endpoint()).or_insert_with(|| node.clone());
                if *first != node {
                    let message = format!("{} is already used by `{first}`", quote(&machine.address));
                    self.report(Code::DuplicateValue, &path("address"), &message, None);
                }
                let Some(address) = machine.private_address else { continue };
                let first = private_addresses.entry(address).or_insert_with(|| node.clone());
                if *first != node {
                    let message = format!("`{address}` is already the private address of `{first}`");
                    self.report(Code::DuplicateValue, &path("privateAddress"), &message, None);
                }
            }
        }
    }
}
