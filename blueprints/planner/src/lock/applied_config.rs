//! The configuration of a component, as the lock file records it when it is applied.
//!
//! Later plans compare the desired configuration with this record to classify each change.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::StackChoice;
use castrum_config::stack::{CheckTemplate, Component, Source, Stack, Undo};
use castrum_model::names::{ComponentName, Digest, Role};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Lock, Pins};

/// Every makeup that some node may have, by component; the newest last.
pub type Applied = BTreeMap<ComponentName, Vec<Makeup>>;

/// The part of a component or machine that a change concerns.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "kind", content = "name", rename_all = "kebab-case")]
pub enum Attribute {
    /// The component was removed from the stack.
    Removed,
    /// The node's certificates and keys.
    Credentials,
    /// The files of the bundle.
    Files,
    /// The calls that bootstrap the component's cluster.
    Bootstrap,
    /// Health checks and outputs.
    Checks,
    /// The list of config files that a reload applies.
    ReloadedFiles,
    /// The roles that run the component.
    Roles,
    /// The version of this package.
    Version(String),
    /// The system account.
    Account,
    /// The data directory at this path.
    Directory(String),
    /// The stack setting with this name.
    Setting(String),
    /// The config file at this path.
    ConfigFile(String),
    /// The systemd unit.
    Unit,
    /// The set of nodes that the config files list.
    Nodes,
    /// The lock file does not record the applied configuration.
    Unknown,
    /// This property or provider setting of a group's machines.
    Machine(String),
}

impl std::fmt::Display for Attribute {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Removed => write!(f, "the component is no longer in the stack"),
            Self::Credentials => write!(f, "certificates and keys"),
            Self::Files => write!(f, "files"),
            Self::Bootstrap => write!(f, "bootstrap calls"),
            Self::Checks => write!(f, "checks and outputs"),
            Self::ReloadedFiles => write!(f, "reloadable files"),
            Self::Roles => write!(f, "roles"),
            Self::Version(name) => write!(f, "version of {name}"),
            Self::Account => write!(f, "account"),
            Self::Directory(name) => write!(f, "directory {name}"),
            Self::Setting(name) => write!(f, "setting {name}"),
            Self::ConfigFile(name) => write!(f, "config file {name}"),
            Self::Unit => write!(f, "unit"),
            Self::Nodes => write!(f, "nodes of the cluster"),
            Self::Unknown => write!(f, "unknown configuration"),
            Self::Machine(name) => write!(f, "{name} of its machines"),
        }
    }
}

/// A change of one attribute that cannot be rolled back.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IrreversibleChange {
    /// The attribute that changes.
    pub attribute: Attribute,
    /// The applied value.
    pub from: Option<String>,
    /// The desired value.
    pub to: Option<String>,
}

/// The irreversible changes of each component.
pub type Irreversible = BTreeMap<ComponentName, BTreeSet<IrreversibleChange>>;

/// What a component is made of. Long texts are named by their digest; settings and versions are for people to compare.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Makeup {
    /// The roles whose nodes carry it.
    pub roles: BTreeSet<Role>,
    /// Whether it is a quorum store.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub quorum: bool,
    /// The version of each package that the stack asks for by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub versions: BTreeMap<String, String>,
    /// Its files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bundle: Option<Digest>,
    /// The account that it runs as.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    /// Its data folders: path to owner and mode.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub folders: BTreeMap<String, String>,
    /// Its settings, defaults among them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, Value>,
    /// The templates of its config files, by path in the config tree.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub config: BTreeMap<String, Digest>,
    /// Those of them that a reload takes up.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub reload: BTreeSet<String>,
    /// The template of its unit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit: Option<Digest>,
    /// How its membership is founded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub founding: Option<Digest>,
    /// All that no process reads: checks, facts, how its membership is joined, what it requires.
    pub watched: Digest,
}

/// What each component of `stack` is made of, with the settings of a blueprint and the pins of a lock file.
pub fn makeups(stack: &Stack, choice: &StackChoice, pins: &Pins) -> BTreeMap<ComponentName, Makeup> {
    let each = stack.components.iter();
    each.map(|(name, component)| (name.clone(), makeup(stack, name, component, choice, pins))).collect()
}

fn makeup(
    stack: &Stack,
    name: &ComponentName,
    component: &Component,
    choice: &StackChoice,
    pins: &Pins,
) -> Makeup {
    let chosen = choice.settings.get(name.as_str());
    let setting = |setting: &String, default: &Value| {
        chosen.and_then(|chosen| chosen.get(setting)).unwrap_or(default).clone()
    };
    let digest =
        |path: &String| Digest::of(stack.templates.get(path).map(String::as_bytes).unwrap_or_default());
    let membership = component.membership.as_ref();
    let joined = membership.map(|membership| (&membership.member, &membership.join));
    let without_description =
        |check: &CheckTemplate| CheckTemplate { description: String::new(), ..check.clone() };
    let checks: Vec<_> = component.checks.iter().map(without_description).collect();
    let owner = |folder: &castrum_config::stack::Folder| {
        let owner = folder.owner.as_deref().or(component.account.as_deref()).unwrap_or("root");
        format!("{owner} {}", folder.mode)
    };
    Makeup {
        roles: component.roles.clone(),
        quorum: component.quorum,
        versions: versions(component, pins, name),
        bundle: pins.components.get(name).and_then(|locked| Some(locked.bundle.as_ref()?.digest.clone())),
        account: component.account.clone(),
        folders: component.folders.iter().map(|folder| (folder.path.clone(), owner(folder))).collect(),
        settings: component.settings.iter().map(|(n, s)| (n.clone(), setting(n, &s.default))).collect(),
        config: component.config.iter().map(|(path, template)| (path.clone(), digest(template))).collect(),
        reload: component.reload.clone(),
        unit: component.unit.as_ref().map(digest),
        founding: membership.map(|membership| digest_of(&membership.found)),
        watched: digest_of(&(&component.requires, checks, &component.facts, joined)),
    }
}

/// What the stack asks for by name; what comes along with it is told by the bundle.
fn versions(component: &Component, pins: &Pins, name: &ComponentName) -> BTreeMap<String, String> {
    let Some(Source::Deb(deb)) = &component.source else { return BTreeMap::new() };
    let asked: BTreeSet<&str> =
        deb.packages.iter().map(|package| package.split(['/', '=']).next().unwrap_or(package)).collect();
    let locked = pins.components.get(name).into_iter().flat_map(|locked| &locked.packages);
    let asked = locked.filter(|package| asked.contains(package.name.as_str()));
    asked.map(|package| (package.name.clone(), package.version.clone())).collect()
}

/// The bundles that some node may still have of versions from which the step to the present one is irreversible.
pub(crate) fn left_for_good(name: &ComponentName, component: &Component, lock: &Lock) -> BTreeSet<Digest> {
    let Some(rule) = &component.changes.versions else { return BTreeSet::new() };
    let present = versions(component, &lock.pins, name);
    let is_left = |known: &&Makeup| {
        let ends = known.versions.get(&rule.package).zip(present.get(&rule.package));
        ends.is_some_and(|(from, to)| rule.judge(from, to, true).undo == Undo::Irreversible)
    };
    let known = lock.state.applied_components().get(name).into_iter().flatten();
    known.filter(is_left).filter_map(|known| known.bundle.clone()).collect()
}

fn digest_of(data: &impl Serialize) -> Digest {
    Digest::of(&serde_json::to_vec(data).expect("a component is plain data"))
}
