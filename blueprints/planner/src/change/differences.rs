//! Compares two configurations of one component. The impact of a changed setting is inferred from the
//! templates that read it, unless the stack has a rule for it.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::stack::{ChangeClass, Component, NEW_BINARY_REASON, Reversibility, Stack, Variables};
use castrum_model::names::{ComponentName, Role};
use castrum_model::settings::plain_text;
use itertools::Itertools;
use serde_json::Value;

use super::{ComponentDeployment, Difference};
use crate::diff::differing_keys;
use crate::record::{AppliedConfig, AppliedConfigs, Attribute};

const RESTARTS_FOR_FILE: &str = "the process must restart to read the changed file";
const LIVE_FILE: &str = "the file is replaced at once, without a restart";
const OS_UPDATE: &str = "the node installs its distribution's updates, and reboots if they need it";
const KEYS: &str = "the process reads the node's certificates and keys, which change";
const UNRECORDED: &str = "the state does not record the applied configuration";

/// The desired configuration of a component, for comparison with the applied ones.
pub(super) struct ComponentComparison<'a> {
    pub(super) name: &'a ComponentName,
    pub(super) component: &'a Component,
    pub(super) stack: &'a Stack,
    /// The applied configurations of all components.
    pub(super) applied: &'a AppliedConfigs,
    pub(super) desired: &'a AppliedConfig,
}

/// The difference for a component that is new in a running cluster.
pub(super) fn addition() -> Difference {
    Difference::new(Attribute::Added, ChangeClass::Live, "it starts once its dependencies are healthy")
}

/// The difference for a component that was disabled, or else removed from the stack.
pub(super) fn removal(name: &ComponentName, applied: &AppliedConfig, is_disabled: bool) -> Difference {
    let (class, reason) = match (applied.quorum, &applied.unit) {
        (true, _) => (ChangeClass::Forbidden, "the component is a quorum store, and its data would be lost"),
        (false, Some(_)) if name.as_str() == castrum_config::host::COMPONENT => {
            (ChangeClass::Restart, "the component is stopped, which restores the original host settings")
        }
        (false, Some(_)) => (ChangeClass::Restart, "the component is stopped and its data is left in place"),
        (false, None) => (ChangeClass::Live, "the component has no running process"),
    };
    if is_disabled {
        return Difference::new(Attribute::Disabled, class, reason).with_hint("enable the component again");
    }
    Difference::new(Attribute::Removed, class, reason).with_hint("add the component back to the stack")
}

/// Forbids enabling or disabling a component if the stack forbids a change of the component's setting that does so.
pub(super) fn with_enabling_rule(difference: Difference, name: &ComponentName, stack: &Stack) -> Difference {
    if matches!(difference.attribute, Attribute::Added | Attribute::Disabled)
        && let Some(component) = stack.declared_component(name.as_str())
        && let Some(setting) = component.enabled_by.as_ref().map(|setting| setting.trim_start_matches('!'))
        && let Some(rule) = component.changes.settings.get(setting)
        && rule.class == Some(ChangeClass::Forbidden)
    {
        let hint =
            format!("undo the change of `stack.settings.{name}.{setting}`, or of the add-on that sets it");
        return Difference::new(difference.attribute, ChangeClass::Forbidden, rule.reason.clone())
            .with_hint(hint);
    }
    difference
}

impl ComponentComparison<'_> {
    /// The differences from each applied configuration. For each attribute, only the most disruptive one is
    /// kept.
    pub(super) fn compare_all(
        &self,
        applied: &[AppliedConfig],
        deployment: &ComponentDeployment,
    ) -> Vec<Difference> {
        let mut worst: BTreeMap<Attribute, Difference> = BTreeMap::new();
        for difference in applied.iter().flat_map(|before| self.compare(before, deployment)) {
            let entry = worst.entry(difference.attribute.clone()).or_insert_with(|| difference.clone());
            if (difference.class, difference.reversibility) > (entry.class, entry.reversibility) {
                *entry = difference;
            }
        }
        let differing: usize = deployment.differing.values().map(BTreeSet::len).sum();
        if applied.is_empty() && differing > 0 {
            return vec![self.unrecorded()];
        }
        let nodes = (worst.is_empty() && differing > deployment.rekeyed).then(|| self.outside_difference());
        let keys = (deployment.rekeyed > 0 && !worst.contains_key(&Attribute::Credentials))
            .then(|| Difference::new(Attribute::Credentials, self.process_impact(), KEYS));
        worst.into_values().chain(nodes).chain(keys).collect()
    }

    fn compare(&self, before: &AppliedConfig, deployment: &ComponentDeployment) -> Vec<Difference> {
        let mut all = Vec::from_iter(self.roles(before));

        let versions = self.versions(before, self.can_downgrade(deployment));
        if versions.is_empty() && before.bundle != self.desired.bundle {
            let reason = "the files that the process reads change";
            all.push(Difference::new(Attribute::Files, self.process_impact(), reason));
        }
        all.extend(versions);

        all.extend(self.account(before));
        if before.credentials != self.desired.credentials {
            let reason = "the process must restart to read its new credentials";
            all.push(Difference::new(Attribute::Credentials, self.process_impact(), reason));
        }

        if before.os_update != self.desired.os_update {
            let reason = if before.os_update < self.desired.os_update {
                OS_UPDATE
            } else {
                "the OS update is cancelled; packages that it installed stay"
            };
            all.push(Difference::new(Attribute::OperatingSystem, self.process_impact(), reason));
        }

        all.extend(self.directories(before));
        let settings = changed_values(&before.settings, &self.desired.settings);
        all.extend(settings.map(|(name, from, to)| self.setting(name, from, to)));
        let inputs = changed_values(&before.inputs, &self.desired.inputs);
        all.extend(inputs.map(|(key, from, to)| self.input(key, from, to)));

        all.extend(self.config_files_and_unit(before));
        if before.live_config != self.desired.live_config {
            all.push(Difference::new(Attribute::LiveConfig, ChangeClass::Live, LIVE_FILE));
        }
        if before.kernel != self.desired.kernel {
            let reason = "they are applied when the unit starts";
            all.push(Difference::new(Attribute::Kernel, ChangeClass::Restart, reason));
        }
        if before.metadata != self.desired.metadata {
            all.push(Difference::new(Attribute::Checks, ChangeClass::Live, "no process reads them"));
        }
        all
    }

    /// The impact of changing a process input: a restart, or `Live` if the component has no process.
    fn process_impact(&self) -> ChangeClass {
        if self.desired.unit.is_some() { ChangeClass::Restart } else { ChangeClass::Live }
    }

    fn roles(&self, before: &AppliedConfig) -> Option<Difference> {
        let quorum = before.quorum || self.desired.quorum;
        if before.roles == self.desired.roles || (before.roles.is_subset(&self.desired.roles) && !quorum) {
            return None;
        }
        let names = |roles: &BTreeSet<Role>| roles.iter().join(", ");
        let (class, reason) = if quorum {
            (ChangeClass::Forbidden, "the component is a quorum store, which must run on exactly the masters")
        } else {
            (self.process_impact(), "the component is stopped on nodes of the removed roles")
        };
        let from = names(&before.roles);
        let to = names(&self.desired.roles);
        let hint = format!("set the component's roles back to {from}");
        Some(Difference::new(Attribute::Roles, class, reason).with_values(from, to).with_hint(hint))
    }

    /// Whether a downgrade only undoes an unfinished upgrade: a member of a quorum store still runs the
    /// older, desired version, or for other components (which migrate their data per node), every node does.
    fn can_downgrade(&self, deployment: &ComponentDeployment) -> bool {
        if self.component.quorum {
            return deployment.up_to_date > 0;
        }
        deployment.differing.is_empty() && deployment.unknown == 0
    }

    fn versions(&self, before: &AppliedConfig, can_downgrade: bool) -> Vec<Difference> {
        let difference = |(package, from, to): (&String, &String, &String)| {
            let attribute = Attribute::Version(package.clone());
            let mut difference =
                Difference::new(attribute, self.process_impact(), NEW_BINARY_REASON).with_values(from, to);
            if let Some(rule) =
                self.component.changes.versions.as_ref().filter(|rule| rule.package == *package)
            {
                let step = rule.classify(from, to, can_downgrade);
                if step.class == ChangeClass::Forbidden {
                    difference.class = step.class;
                }
                difference.reversibility = step.reversibility;
                difference.reason = step.reason;
                difference.hint = step.hint;
            } else if !self.desired.directories.is_empty() {
                // Not fully reversible: the new version may write a newer format to the data directories.
                difference.reversibility = Reversibility::Compensable;
            }
            difference
        };
        changed_values(&before.versions, &self.desired.versions).map(difference).collect()
    }

    fn account(&self, before: &AppliedConfig) -> Option<Difference> {
        if before.account == self.desired.account {
            return None;
        }
        let name = |account: &Option<String>| account.clone().unwrap_or_else(|| "root".to_owned());
        let from = name(&before.account);
        let to = name(&self.desired.account);
        let keeps_data = before.directories.keys().any(|path| self.desired.directories.contains_key(path));
        let (class, reason) = if keeps_data {
            (ChangeClass::Forbidden, "the files in its data directories belong to the previous account")
        } else {
            (self.process_impact(), "the process runs under a different account")
        };
        let hint = format!("set the account back to `{from}`");
        Some(Difference::new(Attribute::Account, class, reason).with_values(from, to).with_hint(hint))
    }

    fn directories(&self, before: &AppliedConfig) -> Vec<Difference> {
        let desired = &self.desired.directories;
        let removed = before.directories.keys().filter(|path| !desired.contains_key(*path)).map(|path| {
            let reason =
                "the data in the directory would be left behind, and the component would start empty";
            Difference::new(Attribute::Directory(path.clone()), ChangeClass::Forbidden, reason)
                .with_hint(format!("keep the directory `{path}` in the stack"))
        });
        let changed = desired.iter().filter_map(|(path, to)| {
            let from = before.directories.get(path);
            let reason = if from.is_some() { "owner and mode are set" } else { "the directory is created" };
            (from != Some(to) && before.account == self.desired.account).then(|| Difference {
                from: from.cloned(),
                to: Some(to.clone()),
                ..Difference::new(Attribute::Directory(path.clone()), ChangeClass::Live, reason)
            })
        });
        removed.chain(changed).collect()
    }

    fn setting(&self, setting: &str, from: &Value, to: &Value) -> Difference {
        let [from, to] = [from, to].map(plain_text);
        let variables =
            [format!("settings.{setting}"), format!("components.{}.settings.{setting}", self.name)];
        let reads = |read: &Variables| variables.iter().any(|variable| read.contains(variable));
        let (mut class, mut reason) = self.variable_impact(reads);
        // The rule of the setting that enables the component is about enabling and disabling it.
        let is_switch = self.component.enabled_by.as_deref() == Some(setting);
        let rule = self.component.changes.settings.get(setting);
        let rule = rule.filter(|rule| !is_switch || rule.class != Some(ChangeClass::Forbidden));
        if let Some(rule) = rule {
            class = rule.class.unwrap_or(class);
            reason.clone_from(&rule.reason);
        }
        let hint = revert_hint(self.name.as_str(), setting, &from);
        let difference = Difference::new(Attribute::Setting(setting.to_owned()), class, reason)
            .with_values(from, to)
            .with_hint(hint);
        Difference { reversibility: rule.map_or_default(|rule| rule.undo), ..difference }
    }

    /// The difference for a changed value of another component or of a node group.
    fn input(&self, key: &str, from: &Value, to: &Value) -> Difference {
        let [from, to] = [from, to].map(plain_text);
        let node_field = key.strip_prefix("groups.").and_then(|rest| rest.rsplit('.').next());
        let reads =
            |read: &Variables| node_field.map_or(read.contains(key), |field| read.contains_node_field(field));
        let (mut class, mut reason) = self.variable_impact(reads);
        let mut hint = format!("set `{key}` back to {from}");
        if let Some((owner, setting)) =
            key.strip_prefix("components.").and_then(|rest| rest.split_once(".settings."))
        {
            hint = revert_hint(owner, setting, &from);
            // The owner of the setting enforces its rule only if it runs both before and after the change.
            let is_enforced = self.applied.contains_key(owner) && self.stack.components.contains_key(owner);
            let rule =
                self.stack.declared_component(owner).and_then(|owner| owner.changes.settings.get(setting));
            if let Some(rule) = rule.filter(|rule| !is_enforced && rule.class == Some(ChangeClass::Forbidden))
            {
                class = ChangeClass::Forbidden;
                reason.clone_from(&rule.reason);
            }
        }
        Difference::new(Attribute::Input(key.to_owned()), class, reason).with_values(from, to).with_hint(hint)
    }

    /// The most disruptive impact among the templates for which `reads` is true, and its reason.
    fn variable_impact(&self, reads: impl Fn(&Variables) -> bool) -> (ChangeClass, String) {
        let is_read_in = |template: &String| reads(&Variables::in_text(&self.stack.template_text(template)));
        let process_impact = self.process_impact();
        let mut impacts = Vec::new();
        for (path, template) in &self.component.config {
            if process_impact != ChangeClass::Live && is_read_in(template) {
                impacts.push((process_impact, format!("the process reads the setting from `{path}`")));
            }
        }
        if self.component.unit.iter().any(is_read_in) {
            impacts.push((ChangeClass::Restart, "the systemd unit uses the setting".to_owned()));
        }
        if reads(&Variables::in_fields(&self.component.credentials)) {
            impacts.push((process_impact, "the component's certificates contain the setting".to_owned()));
        }
        if self.component.live_config.values().any(is_read_in) {
            impacts.push((ChangeClass::Live, LIVE_FILE.to_owned()));
        }
        let worst = impacts.into_iter().rev().max_by_key(|(class, _)| *class);
        worst.unwrap_or_else(|| (ChangeClass::Live, "no process reads it".to_owned()))
    }

    fn config_files_and_unit(&self, before: &AppliedConfig) -> Vec<Difference> {
        let differing = differing_keys(&before.config, &self.desired.config);
        let difference = |path: &String| {
            Difference::new(Attribute::ConfigFile(path.clone()), self.process_impact(), RESTARTS_FOR_FILE)
        };
        let mut all: Vec<Difference> = differing.map(difference).collect();
        if before.unit != self.desired.unit {
            all.push(Difference::new(Attribute::Unit, ChangeClass::Restart, "the systemd unit changes"));
        }
        all
    }

    /// The difference when the component's own configuration is unchanged, so the cause must be a secret's value,
    /// or the node data in its templates.
    fn outside_difference(&self) -> Difference {
        if !self.stack.secret_references(self.name, &self.desired.settings).is_empty() {
            let reason = "the value of one of its secrets, or the node's address, has changed";
            return Difference::new(Attribute::Credentials, self.process_impact(), reason);
        }

        let reads =
            |read: &Variables| ["node", "masters", "nodes", "cluster"].iter().any(|name| read.contains(name));
        let (class, _) = self.variable_impact(reads);
        let reason = match class {
            ChangeClass::Live => "no process reads it",
            _ => "its files depend on the nodes or their disks",
        };
        Difference::new(Attribute::Nodes, class, reason)
    }

    /// The difference when the applied configuration was not recorded. The change is forbidden if the
    /// component has data directories or version rules.
    fn unrecorded(&self) -> Difference {
        let has_data = !self.desired.directories.is_empty() || self.component.changes.versions.is_some();
        let class = if has_data { ChangeClass::Forbidden } else { self.process_impact() };
        Difference::new(Attribute::Unknown, class, UNRECORDED)
            .with_hint("run `castrum state recover` to fetch the masters' copy of the state")
    }
}

fn revert_hint(component: &str, setting: &str, value: &str) -> String {
    format!("set `stack.settings.{component}.{setting}` back to {value}, or create a new cluster")
}

/// The keys that both maps have with different values, each with its old and its new value.
fn changed_values<'a, V: PartialEq>(
    old: &'a BTreeMap<String, V>,
    new: &'a BTreeMap<String, V>,
) -> impl Iterator<Item = (&'a String, &'a V, &'a V)> {
    new.iter().filter_map(|(key, to)| Some((key, old.get(key).filter(|from| *from != to)?, to)))
}
