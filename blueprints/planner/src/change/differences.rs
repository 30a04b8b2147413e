//! Compares two configurations of one component. The impact of a changed setting is inferred from the
//! templates that read it, unless the stack has a rule for it.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::render::mentions_in;
use castrum_config::stack::{ChangeClass, Component, NEW_BINARY_REASON, Reversibility};
use castrum_model::names::ComponentName;

use super::{ComponentDeployment, Difference};
use crate::lock::AppliedConfig;
use crate::lock::Attribute;

const CONFIG: &str = "the process must restart to read the changed file";
const RELOADS_FILE: &str = "the process reloads the changed file";
const KEYS: &str = "the process reads the node's certificates and keys, which change";
const BOOTSTRAP_ONLY: &str =
    "the value is only read when the component is bootstrapped, so the change would have no effect";
const UNRECORDED: &str = "the lock file does not record the applied configuration";

/// The desired configuration of a component, for comparison with the applied ones.
pub(super) struct ComponentComparison<'a> {
    pub(super) name: &'a ComponentName,
    pub(super) component: &'a Component,
    pub(super) templates: &'a BTreeMap<String, String>,
    pub(super) desired: &'a AppliedConfig,
}

/// The difference for a component that was removed from the stack.
pub(super) fn removal(applied: &[AppliedConfig]) -> Vec<Difference> {
    let Some(last) = applied.last() else { return Vec::new() };
    let stopped = "the component is stopped and its data is left in place".to_owned();
    let (class, reason) = match (last.quorum, &last.unit) {
        (true, _) => {
            (ChangeClass::Forbidden, "the component is a quorum store, and its data would be lost".to_owned())
        }
        (false, Some(_)) => (ChangeClass::Restart, stopped),
        (false, None) => (ChangeClass::Live, "the component has no running process".to_owned()),
    };
    let hint = last.quorum.then(|| "add the component back to the stack".to_owned());
    vec![Difference { hint, ..plain(Attribute::Removed, class, reason) }]
}

fn plain(attribute: Attribute, class: ChangeClass, reason: impl Into<String>) -> Difference {
    let reason = reason.into();
    Difference {
        attribute,
        from: None,
        to: None,
        class,
        reversibility: Reversibility::Reversible,
        reason,
        hint: None,
    }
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
        let nodes = (worst.is_empty() && differing > deployment.rekeyed).then(|| self.node_list_difference());
        let keys =
            (deployment.rekeyed > 0).then(|| plain(Attribute::Credentials, self.process_impact(), KEYS));
        worst.into_values().chain(nodes).chain(keys).collect()
    }

    fn compare(&self, before: &AppliedConfig, deployment: &ComponentDeployment) -> Vec<Difference> {
        let mut all = self.roles(before);
        let versions = self.versions(before, self.can_downgrade(deployment));
        if versions.is_empty() && before.bundle != self.desired.bundle {
            all.push(plain(
                Attribute::Files,
                self.process_impact(),
                "the files that the process reads change",
            ));
        }
        all.extend(versions);
        all.extend(self.account(before));
        all.extend(self.directories(before));
        all.extend(self.settings(before));
        all.extend(self.texts(before));
        if before.bootstrap.is_some() && before.bootstrap != self.desired.bootstrap {
            let class = self.component.changes.bootstrap.unwrap_or(ChangeClass::Forbidden);
            let keep = || "revert `membership.bootstrap` in the stack".to_owned();
            all.push(Difference {
                hint: (class == ChangeClass::Forbidden).then(keep),
                ..plain(Attribute::Bootstrap, class, BOOTSTRAP_ONLY)
            });
        }
        if before.metadata != self.desired.metadata {
            all.push(plain(Attribute::Checks, ChangeClass::Live, "no process reads the checks"));
        }
        if before.reload != self.desired.reload {
            all.push(plain(Attribute::ReloadedFiles, ChangeClass::Live, "no process reads it"));
        }
        all
    }

    /// The impact of changing something that the component's process reads, if it has a process.
    fn process_impact(&self) -> ChangeClass {
        if self.desired.unit.is_some() { ChangeClass::Restart } else { ChangeClass::Live }
    }

    /// The impact of changing a config file. If the list of reloadable files changes too, the process is
    /// restarted.
    fn file_impact(&self, path: &str, before: &AppliedConfig) -> ChangeClass {
        let reloads = before.reload == self.desired.reload && self.desired.reload.contains(path);
        if reloads { self.process_impact().min(ChangeClass::Reload) } else { self.process_impact() }
    }

    fn roles(&self, before: &AppliedConfig) -> Vec<Difference> {
        let left: BTreeSet<_> = before.roles.difference(&self.desired.roles).collect();
        let quorum = before.quorum || self.desired.quorum;
        if before.roles == self.desired.roles || (left.is_empty() && !quorum) {
            return Vec::new();
        }
        let names = |roles: &BTreeSet<castrum_model::names::Role>| {
            roles.iter().map(|role| role.as_str()).collect::<Vec<_>>().join(", ")
        };
        let (class, reason) = if quorum {
            (ChangeClass::Forbidden, "the component is a quorum store, which must run on exactly the masters")
        } else {
            (self.process_impact(), "the component is stopped on nodes of the removed roles")
        };
        let (from, to) = (names(&before.roles), names(&self.desired.roles));
        let hint = quorum.then(|| format!("set the component's roles back to {from}"));
        vec![Difference { from: Some(from), to: Some(to), hint, ..plain(Attribute::Roles, class, reason) }]
    }

    /// Whether a downgrade of any distance is safe. A quorum store keeps its data format until its last
    /// member has upgraded. Other components migrate their data per node, so no node may have upgraded yet.
    fn can_downgrade(&self, deployment: &ComponentDeployment) -> bool {
        if self.component.quorum {
            return deployment.up_to_date > 0;
        }
        deployment.differing.is_empty() && deployment.unknown == 0
    }

    fn versions(&self, before: &AppliedConfig, can_downgrade: bool) -> Vec<Difference> {
        let differing = self.desired.versions.iter().filter_map(|(package, to)| {
            let from = before.versions.get(package)?;
            (from != to).then_some((package, from, to))
        });
        let rule = self.component.changes.versions.as_ref();
        let difference = |(package, from, to): (&String, &String, &String)| {
            let ends = Difference {
                from: Some(from.clone()),
                to: Some(to.clone()),
                ..plain(Attribute::Version(package.clone()), self.process_impact(), NEW_BINARY_REASON)
            };
            match rule.filter(|rule| rule.package == *package) {
                Some(rule) => {
                    let step = rule.classify(from, to, can_downgrade);
                    let class =
                        if step.class == ChangeClass::Forbidden { step.class } else { self.process_impact() };
                    Difference {
                        class,
                        reversibility: step.reversibility,
                        reason: step.reason,
                        hint: step.hint,
                        ..ends
                    }
                }
                // A component with data directories may have written data in a newer format.
                None if !self.desired.directories.is_empty() => {
                    Difference { reversibility: Reversibility::Compensable, ..ends }
                }
                None => ends,
            }
        };
        differing.map(difference).collect()
    }

    fn account(&self, before: &AppliedConfig) -> Option<Difference> {
        if before.account == self.desired.account {
            return None;
        }
        let name = |account: &Option<String>| account.clone().unwrap_or_else(|| "root".to_owned());
        let (from, to) = (name(&before.account), name(&self.desired.account));
        let keeps_data = before.directories.keys().any(|path| self.desired.directories.contains_key(path));
        let (class, reason, hint) = if keeps_data {
            let hint = Some(format!("set the account back to `{from}`"));
            (ChangeClass::Forbidden, "the files in its data directories belong to the previous account", hint)
        } else {
            (self.process_impact(), "the process runs under a different account", None)
        };
        Some(Difference { from: Some(from), to: Some(to), hint, ..plain(Attribute::Account, class, reason) })
    }

    fn directories(&self, before: &AppliedConfig) -> Vec<Difference> {
        let desired = &self.desired.directories;
        let gone =
            before.directories.keys().filter(|path| !desired.contains_key(*path)).map(|path| Difference {
                hint: Some(format!("keep the directory `{path}` in the stack")),
                ..plain(
                    Attribute::Directory(path.clone()),
                    ChangeClass::Forbidden,
                    "the data in the directory would be left behind, and the component would start empty",
                )
            });
        let other = desired.iter().filter_map(|(path, to)| {
            let from = before.directories.get(path);
            let reason = if from.is_some() { "owner and mode are set" } else { "the directory is created" };
            (from != Some(to) && before.account == self.desired.account).then(|| Difference {
                from: from.cloned(),
                to: Some(to.clone()),
                ..plain(Attribute::Directory(path.clone()), ChangeClass::Live, reason)
            })
        });
        gone.chain(other).collect()
    }

    fn settings(&self, before: &AppliedConfig) -> Vec<Difference> {
        let differing = self.desired.settings.iter().filter_map(|(setting, to)| {
            let from = before.settings.get(setting)?;
            (from != to).then_some((setting, from, to))
        });
        differing
            .map(|(setting, from, to)| {
                self.setting(setting, &display_value(from), &display_value(to), before)
            })
            .collect()
    }

    fn setting(&self, setting: &str, from: &str, to: &str, before: &AppliedConfig) -> Difference {
        let (mut class, mut reason) = self.setting_impact(setting, before);
        let rule = self.component.changes.settings.get(setting);
        if let Some(rule) = rule {
            class = rule.class.unwrap_or(class);
            reason.clone_from(&rule.reason);
        }
        let hint = (class == ChangeClass::Forbidden).then(|| {
            format!("set `stack.settings.{}.{setting}` back to {from}, or create a new cluster", self.name)
        });
        Difference {
            from: Some(from.to_owned()),
            to: Some(to.to_owned()),
            reversibility: rule.map(|rule| rule.undo).unwrap_or_default(),
            hint,
            ..plain(Attribute::Setting(setting.to_owned()), class, reason)
        }
    }

    /// The impact of changing a setting, inferred from the templates that read it.
    fn setting_impact(&self, setting: &str, before: &AppliedConfig) -> (ChangeClass, String) {
        let word = format!("settings.{setting}");
        let bootstrap = self.component.membership.as_ref().map(|membership| as_text(&membership.bootstrap));
        if bootstrap.is_some_and(|text| mentions_in(&text, &word)) {
            return (ChangeClass::Forbidden, BOOTSTRAP_ONLY.to_owned());
        }
        match self.variable_impact(&[&word], before) {
            (ChangeClass::Live, _) => (ChangeClass::Live, "no process reads it".to_owned()),
            (class, None) => (class, "the systemd unit uses the setting".to_owned()),
            (ChangeClass::Reload, Some(path)) => {
                (ChangeClass::Reload, format!("the process reloads `{path}`"))
            }
            (class, Some(path)) => (class, format!("the process reads the setting from `{path}`")),
        }
    }

    /// The impact of changing any of the template variables `words`, and the config file that causes it
    /// (`None` for the unit).
    fn variable_impact(&self, words: &[&str], before: &AppliedConfig) -> (ChangeClass, Option<&str>) {
        let mentions = |template: &String| words.iter().any(|word| self.template_mentions(template, word));
        let files = self.component.config.iter().filter(|(_, template)| mentions(template));
        let files = files.map(|(path, _)| (self.file_impact(path, before), Some(path.as_str())));
        let unit =
            self.component.unit.iter().filter(|unit| mentions(unit)).map(|_| (ChangeClass::Restart, None));
        let worst = files.chain(unit).rev().max_by_key(|(class, _)| *class);
        worst.unwrap_or((ChangeClass::Live, None))
    }

    fn template_mentions(&self, template: &str, word: &str) -> bool {
        self.templates.get(template).is_some_and(|text| mentions_in(text, word))
    }

    fn texts(&self, before: &AppliedConfig) -> Vec<Difference> {
        let (old, new) = (&before.config, &self.desired.config);
        let paths: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
        let differing = paths.into_iter().filter(|path| old.get(*path) != new.get(*path));
        let difference = |path: &String| {
            let class = self.file_impact(path, before);
            plain(
                Attribute::ConfigFile(path.clone()),
                class,
                if class == ChangeClass::Reload { RELOADS_FILE } else { CONFIG },
            )
        };
        let mut all: Vec<Difference> = differing.map(difference).collect();
        if before.unit != self.desired.unit {
            all.push(plain(Attribute::Unit, ChangeClass::Restart, "the systemd unit changes"));
        }
        all
    }

    /// The difference when the component's own configuration is unchanged, so the cause must be the node data
    /// in its templates.
    fn node_list_difference(&self) -> Difference {
        let (class, _) = self.variable_impact(&["node.", "masters", "nodes", "cluster."], self.desired);
        let reason = match class {
            ChangeClass::Live => "no process reads it",
            _ => "its files list the cluster's nodes, which have changed",
        };
        plain(Attribute::Nodes, class, reason)
    }

    /// The difference when the applied configuration was not recorded. The change is forbidden unless it
    /// cannot harm data.
    fn unrecorded(&self) -> Difference {
        let (changes, keeps) = (&self.component.changes, !self.desired.directories.is_empty());
        let fixed = keeps || self.desired.bootstrap.is_some() || changes.versions.is_some();
        if !fixed {
            return plain(Attribute::Unknown, self.process_impact(), UNRECORDED);
        }
        let hint = "restore the lock file from version control".to_owned();
        Difference { hint: Some(hint), ..plain(Attribute::Unknown, ChangeClass::Forbidden, UNRECORDED) }
    }
}

fn display_value(value: &serde_json::Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn as_text(data: &impl serde::Serialize) -> String {
    serde_json::to_string(data).expect("a component is plain data")
}
