//! Validates existing hosts: the provider must accept them, their number must match `count`, and each must be
//! unique.

use std::collections::BTreeMap;

use castrum_model::diagnostic::quote;
use castrum_model::resource::ExistingMachine;

use super::Validator;
use crate::document::Code;
use crate::document::path::{Step, steps};
use crate::document::raw::{FieldValue, RawGroup};

/// The provider that uses existing hosts instead of creating machines.
pub(super) const PROVIDER: &str = "ssh";

/// The addresses of the machines validated so far, each with the name of its node.
#[derive(Default)]
struct UsedAddresses {
    /// Address and SSH port: several machines may be reached through one address.
    ssh_endpoints: BTreeMap<(String, u16), String>,
    private: BTreeMap<String, String>,
}

impl Validator<'_> {
    /// Checks that a group's `machines` match its provider and its count.
    pub(super) fn machines(&mut self, group: &RawGroup) {
        let Some(provider) = self.provider(group) else { return };
        let name = group.name.as_str();
        match (&group.machines, provider == PROVIDER) {
            (FieldValue::Valid(_), false) => {
                let message = format!(
                    "provider {} creates its own machines and does not accept `machines`",
                    quote(provider)
                );
                let hint = format!("remove `machines`, or use a site with `provider: {PROVIDER}`");
                self.error(Code::Conflict, steps!["groups", name, "machines"], message, hint);
            }
            (FieldValue::Absent, true) => {
                let message = format!(
                    "`groups.{name}` needs `machines`, because provider `{PROVIDER}` does not create any"
                );
                let hint = "list the existing hosts: `machines: [{ address: 10.0.0.5 }]`".to_owned();
                self.error(Code::MissingKey, steps!["groups", name], message, hint);
            }
            (FieldValue::Valid(machines), true) => match group.count {
                FieldValue::Valid(count) if usize::try_from(count) != Ok(machines.len()) => {
                    let message = format!("`count` is {count}, but {} machines are listed", machines.len());
                    let hint = "omit `count`; it defaults to the number of machines".to_owned();
                    self.error(Code::Conflict, steps!["groups", name, "count"], message, hint);
                }
                FieldValue::Absent if machines.is_empty() => {
                    let message = format!("`groups.{name}` lists no machine");
                    self.error(Code::MissingKey, steps!["groups", name, "machines"], message, None);
                }
                _ => {}
            },
            _ => {}
        }
    }

    /// Checks that no machine is listed twice in the cluster.
    pub(super) fn check_unique_machines(&mut self) {
        let mut used = UsedAddresses::default();
        for group in &self.raw.groups {
            let FieldValue::Valid(machines) = &group.machines else { continue };
            for (index, machine) in machines.iter().enumerate() {
                let Some(machine) = machine else { continue };
                let node = format!("{}-{}", group.name, index + 1);
                let at =
                    [Step::Key("groups"), Step::Key(&group.name), Step::Key("machines"), Step::Item(index)];
                self.check_unique_machine(machine, &node, &at, &mut used);
            }
        }
    }

    fn check_unique_machine(
        &mut self,
        machine: &ExistingMachine,
        node: &str,
        at: &[Step<'_>],
        used: &mut UsedAddresses,
    ) {
        let field =
            |key: &'static str| -> Vec<Step<'_>> { at.iter().copied().chain([Step::Key(key)]).collect() };
        let endpoint = machine.endpoint();
        if let Some(other) = used.ssh_endpoints.get(&endpoint) {
            let message = format!("{} is already used by `{other}`", quote(&machine.address));
            self.error(Code::DuplicateValue, &field("address"), message, None);
        } else {
            used.ssh_endpoints.insert(endpoint, node.to_owned());
        }
        let Some(address) = machine.private_address.map(|address| address.to_string()) else { return };
        if let Some(other) = used.private.get(&address) {
            let message = format!("{} is already the private address of `{other}`", quote(&address));
            self.error(Code::DuplicateValue, &field("privateAddress"), message, None);
        } else {
            used.private.insert(address, node.to_owned());
        }
    }
}
