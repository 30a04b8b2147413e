//! A stack as data: the components that make the platform, read from `stack.yaml` and the templates beside it.
//!
//! From this one description are computed the boot waves, firewall rules, port preflight, checks and documentation. A
//! [`StackFiles`] is the text of the folder; [`Stack::read`] checks all of it and returns every finding at once.

mod backup;
mod changes;
mod custom_checks;
mod members;
mod reload;
mod setting;
mod versions;

use std::collections::{BTreeMap, BTreeSet};

pub use backup::{BackupScripts, ScriptKind};
use castrum_model::availability::AvailabilityCalls;
use castrum_model::call::Call;
use castrum_model::manifest::{Assertion, HttpAssertion};
use castrum_model::names::{ComponentName, Digest, Role};
use castrum_model::network::{Port, Protocol};
use castrum_model::preflight::ComponentDemands;
use castrum_model::status::UNIT_CHECK;
pub use changes::{Class, Undo};
pub use custom_checks::{own_check_file, own_check_name};
pub use members::MemberScripts;
use serde::{Deserialize, Serialize};
pub use setting::{Setting, SettingType};
pub use versions::{PROGRAM, Step, VersionRule};

/// The files of a stack's folder: relative path to text. `stack.yaml` is one of them.
pub type StackFiles = BTreeMap<String, String>;

/// A versioned set of components that makes the platform.
#[derive(Debug, Clone, PartialEq)]
pub struct Stack {
    /// The stack's name.
    pub name: String,
    /// Its version.
    pub version: String,
    /// What it is, in a sentence.
    pub description: String,
    /// Packages that every node's operating system provides and that are never shipped.
    pub provided: BTreeSet<String>,
    /// The components.
    pub components: BTreeMap<ComponentName, Component>,
    /// The place of each component in the boot order, from 1: one more than the highest of what it requires.
    pub waves: BTreeMap<ComponentName, u32>,
    /// The templates that components name, by path.
    pub templates: BTreeMap<String, String>,
    /// The digest of all the files.
    pub digest: Digest,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct StackDocument {
    api_version: String,
    name: String,
    version: String,
    description: String,
    #[serde(default)]
    provided: BTreeSet<String>,
    components: BTreeMap<ComponentName, Component>,
}

/// One service of a stack.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Component {
    /// Which part of the platform layer it belongs to.
    pub category: Category,
    /// What it is, in a sentence.
    pub description: String,
    /// The roles whose nodes carry it.
    pub roles: BTreeSet<Role>,
    /// The components whose checks must be ok before it is started, on every node that carries them.
    #[serde(default)]
    pub requires: BTreeSet<ComponentName>,
    /// Whether a majority of its nodes is enough for what requires it (a quorum store), or all of them are needed.
    #[serde(default)]
    pub quorum: bool,
    /// Where its files come from; without one it has none of its own.
    #[serde(default)]
    pub source: Option<Source>,
    /// The system account that it runs as; root without one.
    #[serde(default)]
    pub account: Option<String>,
    /// Data folders that are made before it starts and never removed by an upgrade.
    #[serde(default)]
    pub folders: Vec<Folder>,
    /// The ports that it listens on.
    #[serde(default)]
    pub ports: Vec<ServicePort>,
    /// What it asks of the machine.
    #[serde(default)]
    pub demands: ComponentDemands,
    /// What a blueprint may set, by name.
    #[serde(default)]
    pub settings: BTreeMap<String, Setting>,
    /// Config files: the path in the component's config tree to the path of its template.
    #[serde(default)]
    pub config: BTreeMap<String, String>,
    /// Those of its config files that its process reads again when its unit is reloaded: a change of nothing but these restarts
    /// nothing.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub reload: BTreeSet<String>,
    /// Files that are read when the process is started for the first time, and never after: path to the path of its template. They
    /// lie beside the config, under `{{first}}`, and what they say of members changes without a restart of anybody.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub first: BTreeMap<String, String>,
    /// The path of the template of its systemd unit; without one it has no process of its own.
    #[serde(default)]
    pub unit: Option<String>,
    /// How it becomes part of the cluster, where that takes more than starting it.
    #[serde(default)]
    pub membership: Option<Membership>,
    /// How its members are changed while it runs, on masters; without it, they cannot be.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub members: Option<MemberScripts>,
    /// Cluster-internal values that nodes with the component hand to peers of the given roles.
    #[serde(default)]
    pub facts: BTreeMap<String, FactSource>,
    /// What must hold for it to count as healthy, beside its unit being active.
    #[serde(default)]
    pub checks: Vec<CheckTemplate>,
    /// How its data is backed up; without it, it is not.
    #[serde(default)]
    pub backup: Option<BackupScripts>,
    /// What a change of it means, where that cannot be told from where something is read.
    #[serde(default)]
    pub changes: ChangeRules,
    /// How its workload is kept from single nodes, and sent away, where it has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub availability: Option<AvailabilityCalls>,
}

/// What changes of a component mean. All else is told by who reads it: what a process reads is a restart, or a
/// reload if it says so, what is read only at the founding is forbidden, and what only checks read is taken up while the process goes on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ChangeRules {
    /// By setting.
    #[serde(default)]
    pub settings: BTreeMap<String, SettingRule>,
    /// Which versions it may go to from which; without this, any.
    #[serde(default)]
    pub versions: Option<VersionRule>,
    /// What it means that its membership would be founded otherwise; forbidden if left out.
    #[serde(default)]
    pub founding: Option<Class>,
}

/// What the change of a setting means.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct SettingRule {
    /// What it takes; by who reads the setting, if left out.
    #[serde(default)]
    pub class: Option<Class>,
    /// How far it can be undone.
    #[serde(default)]
    pub undo: Undo,
    /// Why, in a sentence.
    pub reason: String,
}

/// The eight categories of the platform layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Category {
    /// Who is in the cluster, and its shared state.
    ClusterManagement,
    /// What runs where.
    ContainerOrchestration,
    /// What runs it.
    ContainerRuntimes,
    /// What is recorded about it.
    LoggingAndMetrics,
    /// How it is reached.
    Networking,
    /// Where software comes from.
    PackageManagement,
    /// Who may do what.
    IamAndSecurity,
    /// Where data stays.
    Storage,
}

/// Where a component's files come from.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub enum Source {
    /// Debian packages with their library closure, resolved through the machine's own apt configuration.
    Deb(DebSource),
    /// An archive by address, pinned by its digest.
    Tarball(TarballSource),
    /// A file of the stack's own folder.
    File(FileSource),
}

/// Debian packages, extracted side by side.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct DebSource {
    /// The packages asked for; what they depend on comes along, but for what the stack lists as provided.
    pub packages: BTreeSet<String>,
    /// Further packages that are not to come along.
    #[serde(default)]
    pub without: BTreeSet<String>,
    /// Those of the packages that are always taken from the release that nodes run, whatever other one is named: what needs a
    /// newer C library than nodes have does not run there.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub native: BTreeSet<String>,
    /// What is asked for beside, where packages are taken from the release of that name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub also: BTreeMap<String, BTreeSet<String>>,
    /// Links to make in the bundle, path to target (package scripts, which would make them, are not run).
    #[serde(default)]
    pub links: BTreeMap<String, String>,
    /// Only paths under these prefixes are kept; empty: all.
    #[serde(default)]
    pub keep: BTreeSet<String>,
    /// Paths under these prefixes are dropped.
    #[serde(default)]
    pub drop: BTreeSet<String>,
}

/// An archive by address.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct TarballSource {
    /// Where it is: `https://`, `http://` or `file://`. Its content is trusted by the digest, not by the address.
    pub url: String,
    /// The digest of the archive as it is served.
    pub sha256: Digest,
    /// How many leading path parts are dropped.
    #[serde(default)]
    pub strip: u32,
}

/// A file of the stack's own folder.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct FileSource {
    /// Its path in the stack's folder.
    pub path: String,
    /// Where it lands in the component's store folder.
    pub target: String,
    /// Whether it is a program.
    #[serde(default)]
    pub executable: bool,
}

/// A data folder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Folder {
    /// An absolute path.
    pub path: String,
    /// The owner; the component's account if left out, else root.
    #[serde(default)]
    pub owner: Option<String>,
    /// The mode in octal, as in `0750`.
    #[serde(default = "default_mode")]
    pub mode: String,
}

fn default_mode() -> String {
    "0755".to_owned()
}

/// A port that a component listens on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ServicePort {
    /// The number.
    pub number: u16,
    /// The transport protocol.
    pub protocol: Protocol,
    /// Who may reach it.
    pub from: Reach,
    /// What it is for, in a few words.
    pub purpose: String,
}

/// Who may reach a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reach {
    /// The node itself only.
    Node,
    /// Masters.
    Masters,
    /// Every node of the cluster.
    Cluster,
    /// People and programs outside the cluster: the admin zone on masters, everybody on public agents.
    Outside,
}

/// How a component becomes part of the cluster: founded once on one node, joined by all others.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Membership {
    /// Holds when this node is a member already; then nothing is called.
    pub member: Assertion,
    /// Called on the one node that founds the cluster.
    pub found: Vec<Call>,
    /// Called on every other node. Bodies may name facts of the founder as `${fact:NAME}`.
    pub join: Vec<Call>,
    /// Called on a node that is a member of what was founded before all masters were lost.
    #[serde(default)]
    pub leave: Vec<Call>,
}

/// A value that a node reads from its component and hands to peers over mutual TLS. It never leaves the nodes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct FactSource {
    /// What is called to read it.
    pub call: Call,
    /// Where in the answer it stands (JSON pointer, RFC 6901).
    pub pointer: String,
    /// The roles whose nodes may ask for it.
    pub roles: BTreeSet<Role>,
}

/// A check of a component; strings in its assertion are templates.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct CheckTemplate {
    /// Its name, unique in the component.
    pub name: String,
    /// What holds when it is ok, in a sentence.
    pub description: String,
    /// What is asserted.
    pub assert: Assertion,
    /// Seconds between two runs once it is ok.
    #[serde(default = "default_every")]
    pub every: u32,
    /// Seconds after which a run counts as failed.
    #[serde(default = "default_timeout")]
    pub timeout: u32,
    /// The roles on whose nodes it is run; empty: on every node that carries the component.
    #[serde(default)]
    pub roles: BTreeSet<Role>,
    /// Whether it is asked before and after each change of a master that interrupts the component, on every master. It says
    /// nothing of health: what it finds makes no node that runs unhealthy.
    #[serde(default)]
    pub for_changes: bool,
}

fn default_every() -> u32 {
    10
}

fn default_timeout() -> u32 {
    5
}

/// What is wrong with a stack, every finding at once.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the stack is not valid:\n{}", findings.join("\n"))]
pub struct StackError {
    /// One line each, beginning with the place.
    pub findings: Vec<String>,
}

impl ServicePort {
    /// The port itself.
    pub fn port(&self) -> Port {
        Port { number: self.number, protocol: self.protocol }
    }
}

impl Stack {
    /// The ports of all components that nodes of this role carry.
    pub fn ports(&self, role: Role) -> impl Iterator<Item = &ServicePort> {
        let carried = self.components.values().filter(move |component| component.roles.contains(&role));
        carried.flat_map(|component| &component.ports)
    }

    /// Reads and checks the files of a stack's folder.
    pub fn read(files: &StackFiles) -> Result<Self, StackError> {
        let fail = |finding: String| StackError { findings: vec![finding] };
        let text = files.get("stack.yaml").ok_or_else(|| fail("stack.yaml: the file is missing".into()))?;
        let document: StackDocument =
            serde_saphyr::from_str(text).map_err(|error| fail(format!("stack.yaml: {error}")))?;
        let mut findings = Vec::new();
        if document.api_version != "castrum.stack/v1" {
            findings
                .push(format!("stack.yaml: apiVersion `{}` is not `castrum.stack/v1`", document.api_version));
        }
        let templates = collect_templates(&document.components, files, &mut findings);
        for (name, component) in &document.components {
            check_component(name, component, &document.components, &mut findings);
            let problems = reload::problems(component, &templates);
            findings.extend(problems.map(|problem| format!("components.{name}: {problem}")));
        }
        let waves = waves(&document.components, &mut findings);
        if !findings.is_empty() {
            return Err(StackError { findings });
        }
        Ok(Self {
            name: document.name,
            version: document.version,
            description: document.description,
            provided: document.provided,
            components: document.components,
            waves,
            templates,
            digest: Digest::of(&serde_json::to_vec(files).expect("a map of strings is JSON")),
        })
    }

    /// The components that nodes of `role` carry, in boot order.
    pub fn components_of(&self, role: Role) -> Vec<&ComponentName> {
        let mut names: Vec<_> =
            self.components.iter().filter(|(_, c)| c.roles.contains(&role)).map(|(name, _)| name).collect();
        names.sort_by_key(|name| (self.waves[*name], *name));
        names
    }
}

fn collect_templates(
    components: &BTreeMap<ComponentName, Component>,
    files: &StackFiles,
    findings: &mut Vec<String>,
) -> BTreeMap<String, String> {
    let mut templates = BTreeMap::new();
    for (name, component) in components {
        let scripts = component.backup.iter().flat_map(BackupScripts::templates);
        let members = component.members.iter().flat_map(MemberScripts::templates);
        let read = component.config.values().chain(component.first.values()).chain(&component.unit);
        let mut left: Vec<&str> = read.chain(scripts).chain(members).map(String::as_str).collect();
        while let Some(path) = left.pop() {
            match files.get(path) {
                Some(text) => {
                    if templates.insert(path.to_owned(), text.clone()).is_none() {
                        left.extend(parts(text));
                    }
                }
                None => {
                    findings.push(format!("components.{name}: the template `{path}` is not in the folder"));
                }
            }
        }
    }
    templates
}

/// The paths of the templates that a template takes in, as `{{> PATH}}`.
fn parts(text: &str) -> impl Iterator<Item = &str> {
    text.split("{{>").skip(1).filter_map(|rest| Some(rest.split_once("}}")?.0.trim()))
}

fn check_component(
    name: &ComponentName,
    component: &Component,
    all: &BTreeMap<ComponentName, Component>,
    findings: &mut Vec<String>,
) {
    let mut say = |text: String| findings.push(format!("components.{name}: {text}"));
    for problem in members::problems(component) {
        say(problem.to_owned());
    }
    if component.roles.is_empty() {
        say("`roles` is empty, so no node would carry it".into());
    }
    for required in &component.requires {
        if !all.contains_key(required) {
            say(format!("requires `{required}`, which is not a component of this stack"));
        }
    }
    if component.unit.is_none() && component.checks.iter().all(|check| check.for_changes) {
        say("has neither a unit nor a check, so nothing could tell whether it is healthy".into());
    }
    if component.backup.is_some() && !component.roles.contains(&Role::Master) {
        say("has a `backup`, and no master carries it".into());
    }
    if !(0.0..=1024.0).contains(&component.demands.cpus) {
        say(format!("demands {} processors, and a machine has 0 to 1024", component.demands.cpus));
    }
    let mut seen = BTreeSet::new();
    for check in &component.checks {
        if !seen.insert(&check.name) || check.name == UNIT_CHECK {
            say(format!("two checks are named `{}`", check.name));
        }
        if check.every == 0 || check.timeout == 0 {
            say(format!("check `{}`: `every` and `timeout` must be at least 1 second", check.name));
        }
        if !check.roles.is_subset(&component.roles) {
            say(format!("check `{}`: `roles` names one whose nodes do not carry the component", check.name));
        }
        if let Assertion::Http(http) = &check.assert
            && let Some(problem) = contradiction(http)
        {
            say(format!("check `{}`: {problem}", check.name));
        }
    }
    component.settings.iter().flat_map(|(name, setting)| setting.declaration_errors(name)).for_each(&mut say);
    for setting in component.changes.settings.keys().filter(|name| !component.settings.contains_key(*name)) {
        say(format!("`changes` names the setting `{setting}`, which it does not have"));
    }
    if let Some(rule) = &component.changes.versions
        && !asks_for(component, &rule.package)
    {
        say(format!("`changes` names the package `{}`, which it does not ask for", rule.package));
    }
    for package in not_asked_for(component) {
        say(format!("`native` names the package `{package}`, which it does not ask for"));
    }
    for folder in &component.folders {
        if !folder.path.starts_with('/') || folder.path.contains("..") {
            say(format!("folder `{}` is not an absolute path", folder.path));
        }
        if u32::from_str_radix(&folder.mode, 8).is_err() {
            say(format!("folder `{}`: mode `{}` is not octal", folder.path, folder.mode));
        }
    }
}

/// What `native` names that is not asked for.
fn not_asked_for(component: &Component) -> Vec<&String> {
    let Some(Source::Deb(deb)) = &component.source else { return Vec::new() };
    deb.native.difference(&deb.packages).collect()
}

fn asks_for(component: &Component, wanted: &str) -> bool {
    let Some(Source::Deb(deb)) = &component.source else { return false };
    deb.packages.iter().any(|package| package.split(['/', '=']).next() == Some(wanted))
}

/// What does not fit together in what is expected of an answer.
fn contradiction(http: &HttpAssertion) -> Option<&'static str> {
    let expects = http.each.is_some() || http.absent || http.equals.is_some();
    if http.pointer.is_none() && (expects || http.leads.is_some()) {
        return Some("`equals`, `each`, `absent` and `leads` need a `pointer`");
    }
    if http.having.is_some() && http.each.is_none() {
        return Some("`having` chooses among the elements of a list, and needs `each`");
    }
    if http.own.is_some() != (http.leads.is_some() && http.each.is_some()) {
        return Some("who `leads` of a list is told by its `own` element, with `each`");
    }
    if http.leads.is_some() && http.own.is_none() && expects {
        return Some("who `leads` is told by what stands at `pointer`, and no other is expected there");
    }
    (http.absent && (http.each.is_some() || http.equals.is_some()))
        .then_some("what is `absent` has no `each` and `equals` nothing")
}

/// Longest paths through `requires`; a cycle is a finding that names its members.
fn waves(
    components: &BTreeMap<ComponentName, Component>,
    findings: &mut Vec<String>,
) -> BTreeMap<ComponentName, u32> {
    let mut waves: BTreeMap<ComponentName, u32> = BTreeMap::new();
    loop {
        let ready: Vec<_> = components
            .iter()
            .filter(|(name, _)| !waves.contains_key(*name))
            .filter_map(|(name, component)| {
                let known = component.requires.iter().filter(|r| components.contains_key(*r));
                let wave =
                    known.map(|r| waves.get(r).copied()).try_fold(0, |high, w| w.map(|w| high.max(w)))?;
                Some((name.clone(), wave + 1))
            })
            .collect();
        if ready.is_empty() {
            break;
        }
        waves.extend(ready);
    }
    let stuck: Vec<_> =
        components.keys().filter(|name| !waves.contains_key(*name)).map(ComponentName::as_str).collect();
    if !stuck.is_empty() {
        findings.push(format!("components: `requires` goes in a circle through {}", stuck.join(", ")));
    }
    waves
}
