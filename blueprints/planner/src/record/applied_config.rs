//! The configuration of a component, as the state file records it when it is applied.
//!
//! Later plans compare the desired configuration with this record to classify each change.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::{AlertTarget, Group, StackConfig};
use castrum_config::stack::{CheckTemplate, Component, DataDirectory, Reversibility, Source, Stack};
use castrum_model::names::{ComponentName, Digest, GroupName, Role};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{ClusterRecord, Pins};

const ACME_SERVER_INPUT: &str = "https.server";

/// For each component, every configuration that a node may still run, the newest last.
pub type AppliedConfigs = BTreeMap<ComponentName, Vec<AppliedConfig>>;

/// The part of a component or machine that a change concerns.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", content = "name", rename_all = "kebab-case")]
#[derive(derive_more::Display)]
pub enum Attribute {
    /// The component was enabled, or added to the stack.
    #[display("the component is added")]
    Added,
    /// A setting disables the component.
    #[display("the component is disabled")]
    Disabled,
    /// The component was removed from the stack.
    #[display("the component is no longer in the stack")]
    Removed,
    #[display("certificates and keys")]
    Credentials,
    /// The packages of the node's distribution.
    #[display("operating system")]
    OperatingSystem,
    /// The files of the bundle.
    #[display("files")]
    Files,
    #[display("checks or dependencies")]
    Checks,
    #[display("roles")]
    Roles,
    /// The version of this package.
    #[display("version of {_0}")]
    Version(String),
    #[display("account")]
    Account,
    /// The data directory at this path.
    #[display("directory {_0}")]
    Directory(String),
    /// The stack setting with this name.
    #[display("setting {_0}")]
    Setting(String),
    /// A value outside the component that its templates read, by its key in [`AppliedConfig::inputs`].
    #[display("{_0}")]
    Input(String),
    /// The files that change without a restart or a rollout.
    #[display("live config files")]
    LiveConfig,
    /// The kernel modules and parameters.
    #[display("kernel modules and parameters")]
    Kernel,
    /// The config file at this path.
    #[display("config file {_0}")]
    ConfigFile(String),
    #[display("unit")]
    Unit,
    /// The set of nodes that the config files list.
    #[display("nodes of the cluster")]
    Nodes,
    /// The state file does not record the applied configuration.
    #[display("unknown configuration")]
    Unknown,
    /// This property or provider setting of a group's machines.
    #[display("{_0} of its machines")]
    Machine(String),
}

/// A change of one attribute that cannot be rolled back.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IrreversibleChange {
    pub attribute: Attribute,
    pub from: Option<String>,
    pub to: Option<String>,
}

/// The irreversible changes of each component.
pub type IrreversibleChanges = BTreeMap<ComponentName, BTreeSet<IrreversibleChange>>;

/// The configuration of a component. Long texts are stored as digests. Settings and versions are stored in
/// full, so that users can compare them.
#[serde_with::skip_serializing_none]
#[serde_with::apply(BTreeMap => #[serde(default, skip_serializing_if = "BTreeMap::is_empty")])]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AppliedConfig {
    pub roles: BTreeSet<Role>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub quorum: bool,
    /// The version of each package that the stack lists by name.
    pub versions: BTreeMap<String, String>,
    pub bundle: Option<Digest>,
    /// The content of the file that selects an emulated version.
    pub emulation: Option<String>,
    pub account: Option<String>,
    /// The digest of the component's `credentials` section.
    pub credentials: Option<Digest>,
    pub os_update: Option<u32>,
    /// The owner and mode of each data directory, by path.
    pub directories: BTreeMap<String, String>,
    /// The settings, including defaults.
    pub settings: BTreeMap<String, Value>,
    /// The values outside the component that its templates read. The keys are `components.NAME.enabled`,
    /// `components.NAME.settings.SETTING`, `backup.FIELD` and `groups.NAME.FIELD`.
    pub inputs: BTreeMap<String, Value>,
    /// The digest of the templates of the live config files.
    pub live_config: Option<Digest>,
    /// The digest of the kernel modules and parameters.
    pub kernel: Option<Digest>,
    /// The digest of each config file template with its partials, by path in the config tree.
    pub config: BTreeMap<String, Digest>,
    /// The digest of the systemd unit template.
    pub unit: Option<Digest>,
    /// The digest of the parts whose change restarts nothing: checks, availability scripts and dependencies.
    pub metadata: Digest,
}

impl AppliedConfig {
    /// The URL of the CA's ACME directory, if the component orders certificates.
    pub fn acme_server(&self) -> Option<&str> {
        self.inputs.get(ACME_SERVER_INPUT)?.as_str()
    }
}

impl ClusterRecord {
    /// Whether some node may not have finished the last OS update.
    pub fn is_updating_os(&self) -> bool {
        let mut applied = self.state.applied_components().values().flatten();
        applied.any(|config| config.os_update < self.pins.os_update)
    }
}

/// The configuration of each component of `stack`, with the blueprint's settings and the lock file's pins.
pub fn component_configs(
    stack: &Stack,
    stack_config: &StackConfig,
    groups: &BTreeMap<GroupName, Group>,
    pins: &Pins,
) -> BTreeMap<ComponentName, AppliedConfig> {
    let config_of = |name| component_config(stack, name, stack_config, groups, pins);
    stack.components.keys().map(|name| (name.clone(), config_of(name))).collect()
}

fn component_config(
    stack: &Stack,
    name: &ComponentName,
    stack_config: &StackConfig,
    groups: &BTreeMap<GroupName, Group>,
    pins: &Pins,
) -> AppliedConfig {
    let component = &stack.components[name];
    let digest = |path: &String| Digest::of(stack.template_text(path).as_bytes());
    let digests = |files: &BTreeMap<String, String>| -> BTreeMap<String, Digest> {
        files.iter().map(|(path, template)| (path.clone(), digest(template))).collect()
    };

    let kernel_setup = component.kernel_setup();
    let scripts = component.availability.as_ref();
    let availability =
        scripts.map(|scripts| (scripts.scripts().map(digest).collect::<Vec<_>>(), &scripts.uncordon_after));
    let without_description =
        |check: &CheckTemplate| CheckTemplate { description: String::new(), ..check.clone() };
    let checks: Vec<_> = component.checks.iter().map(without_description).collect();
    let directory = |directory: &DataDirectory| {
        let owner = directory.owner.as_deref().or(component.account.as_deref()).unwrap_or("root");
        (directory.path.clone(), format!("{owner} {}", directory.mode))
    };

    AppliedConfig {
        roles: component.default_roles(),
        quorum: component.quorum,
        versions: versions(component, pins, name),
        bundle: pins.components.get(name).and_then(|locked| Some(locked.bundle.as_ref()?.digest.clone())),
        emulation: component.emulation_config(pins.emulated_version()),
        os_update: pins.os_update,
        account: component.account.clone(),
        credentials: component.credentials.as_ref().map(Digest::of_json),
        directories: component.directories.iter().map(directory).collect(),
        settings: stack.settings(name.as_str(), stack_config),
        inputs: inputs(stack, name, stack_config, groups),
        live_config: (!component.live_config.is_empty())
            .then(|| Digest::of_json(&digests(&component.live_config))),
        kernel: (!kernel_setup.is_empty()).then(|| Digest::of(kernel_setup.as_bytes())),
        config: digests(&component.config),
        unit: component.unit.as_ref().map(digest),
        metadata: Digest::of_json(&(&component.requires, checks, availability)),
    }
}

/// The values of other components, of node groups and of the sections `backup`, `alerts` and `https` that the templates of the component `name` read.
fn inputs(
    stack: &Stack,
    name: &ComponentName,
    stack_config: &StackConfig,
    groups: &BTreeMap<GroupName, Group>,
) -> BTreeMap<String, Value> {
    let component = &stack.components[name];
    let read = stack.variables(component);
    let mut inputs = BTreeMap::new();

    for (other, _) in stack.declared_components().filter(|(other, _)| *other != name) {
        let enabled = (format!("components.{other}.enabled"), json!(stack.components.contains_key(other)));
        let settings = stack.settings(other.as_str(), stack_config).into_iter();
        let settings =
            settings.map(|(setting, value)| (format!("components.{other}.settings.{setting}"), value));
        inputs.extend(settings.chain([enabled]).filter(|(variable, _)| read.contains(variable)));
    }

    let is_visible = |group: &Group| {
        component.runs_on(group.kind())
            || read.contains("nodes")
            || read.contains("groups")
            || (group.role == Role::Master && read.contains("masters"))
    };
    for (group_name, group) in groups.iter().filter(|(_, group)| is_visible(group)) {
        let fields = [
            ("labels", json!(group.labels)),
            ("openPorts", json!(group.open_ports.iter().map(ToString::to_string).collect::<Vec<_>>())),
            ("taints", json!(group.taints)),
            ("schedulable", json!(group.is_schedulable())),
            ("ingress", json!(group.kind().ingress)),
        ];
        let fields = fields.into_iter().filter(|(field, _)| read.contains_node_field(field));
        inputs.extend(fields.map(|(field, value)| (format!("groups.{group_name}.{field}"), value)));
    }

    if read.contains("backup") {
        // Without the section, each field is null, so that a plan also shows its addition and its removal.
        let section = json!(stack.backup_settings());
        for field in ["to", "endpoint", "region", "credentials", "schedule", "verify", "keep"] {
            inputs.insert(format!("backup.{field}"), section[field].clone());
        }
    }

    if read.contains("alerts") {
        for (field, target) in stack.alerts.targets() {
            inputs.insert(format!("alerts.{field}"), json!(target.map(AlertTarget::redacted)));
        }
        inputs.insert("alerts.email".to_owned(), json!(stack.alerts.email));
    }

    if read.contains("https") {
        let https = stack.https.as_ref();
        inputs.insert("https.email".to_owned(), json!(https.map(|https| &https.email)));
        inputs.insert(ACME_SERVER_INPUT.to_owned(), json!(https.map(|https| &https.server)));
        let trusted = https.map(|https| &https.ca_certificates).filter(|all| !all.is_empty());
        inputs.insert("https.caFile".to_owned(), json!(trusted.map(Digest::of_json)));
    }

    if read.contains("maintenance") {
        let window = stack.maintenance.window.as_ref();
        let text = window.map(|window| format!("{} for {} s", window.schedule, window.duration_seconds));
        inputs.insert("maintenance".to_owned(), json!(text));
    }

    if read.contains("node.host") {
        for (group, field, value) in castrum_config::host_variables::recorded_variables(groups) {
            if read.contains(&format!("node.host.{field}")) {
                inputs.insert(format!("groups.{group}.host.{field}"), value);
            }
        }
    }
    inputs
}

/// The versions of the packages that the stack lists by name. Their dependencies are covered by the bundle's
/// digest.
fn versions(component: &Component, pins: &Pins, name: &ComponentName) -> BTreeMap<String, String> {
    let is_listed = |package: &str| match &component.source {
        Some(Source::Deb(deb)) => deb.package_names().any(|listed| listed == package),
        source => source.is_some(),
    };
    let locked = pins.components.get(name).into_iter().flat_map(|locked| &locked.packages);
    let listed = locked.filter(|package| is_listed(&package.name));

    // An emulated version comes first, because it determines the data format, and so is the one that version rules compare.
    let emulated = component.emulation_flag().and(pins.emulated_version());
    let version = |installed: &str| match emulated {
        Some(emulated) if emulated != installed => format!("{emulated} (emulated by {installed})"),
        _ => installed.to_owned(),
    };
    listed.map(|package| (package.name.clone(), version(&package.version))).collect()
}

/// The bundles of earlier versions that nodes may still have, but cannot roll back to because the upgrade is
/// irreversible.
pub(crate) fn irreversibly_upgraded_bundles(
    name: &ComponentName,
    component: &Component,
    record: &ClusterRecord,
) -> BTreeSet<Digest> {
    let Some(rule) = &component.changes.versions else { return BTreeSet::new() };
    let current = versions(component, &record.pins, name);
    let is_irreversible = |applied: &&AppliedConfig| {
        let versions = applied.versions.get(&rule.package).zip(current.get(&rule.package));
        versions.is_some_and(|(from, to)| {
            rule.classify(from, to, true).reversibility == Reversibility::Irreversible
        })
    };
    let applied = record.state.applied_components().get(name).into_iter().flatten();
    // A node may return to emulating, because the same program then reads the data.
    let unemulated = applied.filter(|applied| applied.emulation.is_none());
    unemulated.filter(is_irreversible).filter_map(|applied| applied.bundle.clone()).collect()
}
