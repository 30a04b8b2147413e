//! Renders a stack component into one node's manifest by expanding its templates and settings.
//!
//! `variables.rs` defines the template variables, and `helpers.rs` the helpers.
//!
//! A template file that reads no field of `node` except `role` is rendered once per role, and so is a component that
//! has only such templates. Most other components are rendered once per class of nodes; see `classes.rs`. A template
//! gets the large variables only if it reads them.

pub(crate) mod classes;
mod credentials;
mod helpers;
pub(crate) mod identity;
mod node;
mod scripts;
mod variables;
mod version;

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use castrum_model::manifest::{
    Assertion, Blob, Check, ComponentManifest, DigestCache, DirectoryManifest, HttpAssertion, TlsFiles,
};
use castrum_model::membership::{MemberChange, MemberLists, MemberOrigin};
use castrum_model::names::{ClusterId, ClusterName, ComponentName, Digest, NodeName, Role};
use castrum_model::os::Architecture;
use castrum_model::peers::Peers;
use castrum_model::secrets::ProvidedSecret;
use castrum_model::wireguard;
use handlebars::{Context, Handlebars, RenderErrorReason};
use serde_json::{Value, json};

pub use self::version::ComponentVersion;
use self::version::EMULATION_FILE;
use crate::blueprint::{Blueprint, NodeKind};
use crate::firewall::{self, Firewall, FirewallExceptions};
use crate::stack::{
    CheckTemplate, Component, PortScope, SharedSecret, Stack, StackFiles, Variables, only_prints_identity,
};
use classes::{ClassComponent, ClassInstance, Classes, Identity, Sharing};
pub use node::NodeContext;

/// An address that is reserved for documentation (RFC 5737).
const SAMPLE_ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

/// An error while rendering a component.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RenderError {
    #[error("template `{path}`: {message}")]
    Template { path: String, message: String },
    #[error("failed to render {location} for component `{component}`: {message}")]
    Render {
        component: ComponentName,
        /// The template file and line, or the field of the component's definition, that failed.
        location: String,
        message: String,
    },
}

/// The template variables for the cluster. The list of all nodes is built on demand, because most templates
/// need only the masters.
#[derive(Debug)]
pub struct ClusterContext<'a> {
    masters: Vec<Value>,
    all: &'a [NodeContext<'a>],
    member_lists: Option<&'a MemberLists>,
    peers: Peers,
}

impl<'a> ClusterContext<'a> {
    /// Creates the context from the nodes with known addresses, which the caller must have sorted by name.
    pub fn new(nodes: &'a [NodeContext<'a>]) -> Self {
        let masters = nodes.iter().filter(|node| node.role == Role::Master);
        let mut masters: Vec<_> = masters.map(NodeContext::value).collect();
        for master in &mut masters {
            master["endpoint"] = master["address"].clone();
        }
        Self { masters, all: nodes, member_lists: None, peers: Peers::default() }
    }

    #[must_use]
    pub fn with_peers(mut self, peers: Peers) -> Self {
        for master in &mut self.masters {
            let listed = peers.wireguard.as_ref().and_then(|list| list.nodes.get(master["name"].as_str()?));
            if let Some(endpoint) = listed.and_then(|listed| listed.endpoint) {
                master["endpoint"] = json!(endpoint);
            }
        }
        Self { peers, ..self }
    }

    #[must_use]
    pub fn with_member_lists(self, member_lists: &'a MemberLists) -> Self {
        Self { member_lists: Some(member_lists), ..self }
    }

    /// Returns the members of `name` (all masters if no list is recorded), and whether `node` joins an
    /// existing cluster.
    fn members(&self, name: &ComponentName, node: &NodeContext<'_>) -> (Cow<'_, [Value]>, bool) {
        let member_list = self.member_lists.and_then(|member_lists| member_lists.get(name));
        let Some(member_list) = member_list.filter(|member_list| !member_list.members.is_empty()) else {
            return (Cow::Borrowed(&self.masters), false);
        };
        let members = member_list.members.iter();
        let members = members.map(|(name, member)| json!({ "name": name, "address": member.address }));
        let existing =
            member_list.members.get(node.name).is_some_and(|member| member.origin == MemberOrigin::Added);
        (Cow::Owned(members.collect()), existing)
    }

    /// The node that is being removed from the members of `name`.
    fn leaving_member(&self, name: &ComponentName) -> Option<&NodeName> {
        let change = self.member_lists?.get(name)?.change.as_ref()?;
        (change.kind == MemberChange::Remove).then_some(&change.node)
    }
}

/// A component as it is rendered for one node. Clones share the content.
#[derive(Debug, Clone)]
pub struct Rendered {
    /// The digest of [`Self::manifest`].
    pub digest: Digest,
    content: Content,
}

#[derive(Debug, Clone)]
enum Content {
    Complete(Arc<ComponentManifest>),
    OfClass(Arc<ClassInstance>),
}

impl Rendered {
    /// Computes the digest of `manifest`.
    pub fn new(manifest: ComponentManifest) -> Self {
        let manifest = manifest.with_digest();
        Self { digest: manifest.digest.clone(), content: Content::Complete(Arc::new(manifest)) }
    }

    /// The component with the digest of its node's credentials, so that it restarts when they change.
    #[must_use]
    pub fn with_credentials(&self, credentials: &Digest) -> Self {
        Self::new(ComponentManifest { credentials: Some(credentials.clone()), ..(**self.manifest()).clone() })
    }

    /// The node's component. The first call may have to copy it from the node's class.
    pub fn manifest(&self) -> &Arc<ComponentManifest> {
        match &self.content {
            Content::Complete(manifest) => manifest,
            Content::OfClass(instance) => instance.manifest(&self.digest),
        }
    }

    /// Like [`Self::manifest`], but copies nothing. The digest and that of the credentials may be others, and texts outside the live config may have
    /// placeholders for the node's names and address. It must not be published.
    pub fn outline(&self) -> &Arc<ComponentManifest> {
        match &self.content {
            Content::Complete(manifest) => manifest,
            Content::OfClass(instance) => instance.outline(),
        }
    }
}

/// The values from the lock file that rendering needs.
#[derive(Debug, Clone)]
pub struct RenderInputs {
    pub cluster: ClusterId,
    pub name: ClusterName,
    /// One entry for every component of the stack.
    pub components: BTreeMap<ComponentName, ComponentInputs>,
    /// The fingerprint of each of the user's secrets, by reference.
    pub secrets: BTreeMap<String, Digest>,
    /// The version of the stack's defaults when the cluster was created.
    pub defaults_version: Option<u32>,
}

/// The values from the lock file that rendering needs for one component.
#[derive(Debug, Clone, Default)]
pub struct ComponentInputs {
    pub bundles: BTreeMap<Architecture, Blob>,
    /// Earlier bundles that a node must not roll back to.
    pub retired_bundles: BTreeSet<Digest>,
    /// The result of [`Component::emulation_config`], while the component emulates an older version.
    pub emulation: Option<String>,
}

/// Renders the components of one stack with one blueprint's settings.
#[derive(Debug, Clone)]
pub struct Renderer {
    templates: Arc<Handlebars<'static>>,
    components: BTreeMap<ComponentName, PreparedComponent>,
    secrets: BTreeMap<String, SharedSecret>,
    /// The variable `node.host`, by group.
    hosts: BTreeMap<String, Value>,
    firewall: Firewall,
    has_wireguard: bool,
}

#[derive(Debug, Clone)]
struct PreparedComponent {
    component: Component,
    inputs: ComponentInputs,
    wave: u32,
    /// The file that defines the component, for error messages.
    file: String,
    /// The template variables that depend only on a node's architecture.
    constants: BTreeMap<Architecture, Value>,
    provided_secrets: BTreeMap<String, ProvidedSecret>,
    read: Variables,
    is_per_node: bool,
    /// Whether the output differs within a class of nodes only in the node's identity.
    is_per_class: bool,
    /// The template files that render the same on all nodes of a role.
    shared_templates: Vec<String>,
    /// The template files and inline templates that read the variable `nodes`.
    node_list_templates: Vec<String>,
}

impl PreparedComponent {
    fn new(name: &ComponentName, stack: &Stack, blueprint: &Blueprint, inputs: &RenderInputs) -> Self {
        let component = &stack.components[name];
        let texts: StackFiles =
            component.template_paths().map(|path| (path.clone(), stack.template_text(path))).collect();
        let inline = component.inline_templates();
        let read = Variables::in_text(&texts.values().chain(&inline).map(String::as_str).collect::<String>());

        let settings = stack.settings(name.as_str(), &blueprint.stack);
        let references = stack.secret_references(name, &settings).into_iter();
        let provided_secrets = references.map(|(name, reference)| {
            (name, ProvidedSecret { fingerprint: inputs.secrets.get(&reference).cloned(), reference })
        });

        // A single template is searched only for variables that the component reads.
        let is_per_node = read.differ_within_role();
        let is_shared = |text: &str| !(is_per_node && Variables::in_text(text).differ_within_role());
        let reads_nodes = |text: &str| read.contains("nodes") && Variables::in_text(text).contains("nodes");
        let shared = component.template_paths().filter(|path| is_shared(&texts[*path]));
        let node_list_files = component.template_paths().filter(|path| reads_nodes(&texts[*path]));
        let node_list_inline = inline.iter().filter(|text| reads_nodes(text));

        let constants = Architecture::ALL.map(|architecture| {
            (architecture, variables::constants(name, &read, stack, blueprint, inputs, architecture))
        });

        let mut prepared = Self {
            is_per_class: texts.values().chain(&inline).map(String::as_str).all(only_prints_identity),
            node_list_templates: node_list_files.chain(node_list_inline).cloned().collect(),
            shared_templates: shared.cloned().collect(),
            provided_secrets: provided_secrets.collect(),
            component: component.clone(),
            inputs: inputs.components[name].clone(),
            wave: stack.waves[name],
            file: stack.component_files.get(name).map_or("stack.yaml", String::as_str).to_owned(),
            constants: constants.into(),
            is_per_node,
            read,
        };
        for check in &mut prepared.component.checks {
            check.timeout = check.timeout.max(blueprint.limits.check_seconds.unwrap_or(0));

            // On a busy machine, one slow check must not restart a working unit.
            let three_attempts = check.timeout.saturating_mul(3);
            check.restart_after = check.restart_after.map(|seconds| seconds.max(three_attempts));
        }
        prepared
    }
}

/// Parses every template of the stack. Fails at the first syntax error.
///
/// Validation and each renderer of a command need the same templates, so the last result is reused.
pub fn parse_templates(stack: &Stack) -> Result<Arc<Handlebars<'static>>, RenderError> {
    static LAST: Mutex<Option<(StackFiles, Arc<Handlebars<'static>>)>> = Mutex::new(None);
    let last = || LAST.lock().unwrap_or_else(PoisonError::into_inner);

    // An inline template is registered under its own text.
    let inline = stack.components.values().flat_map(Component::inline_templates);
    let mut sources = stack.templates.clone();
    sources.extend(inline.map(|text| (text.clone(), text)));
    if let Some((_, templates)) = last().as_ref().filter(|(parsed, _)| *parsed == sources) {
        return Ok(Arc::clone(templates));
    }

    let mut templates = Handlebars::new();
    templates.set_strict_mode(true);
    templates.register_escape_fn(handlebars::no_escape);
    helpers::register(&mut templates);
    for (path, text) in &sources {
        let invalid = |message| RenderError::Template { path: path.clone(), message };
        templates.register_template_string(path, text).map_err(|error| invalid(error.to_string()))?;
    }

    let templates = Arc::new(templates);
    *last() = Some((sources, Arc::clone(&templates)));
    Ok(templates)
}

impl Renderer {
    /// Creates a renderer, and parses every template of the stack. Fails at the first syntax error.
    pub fn new(blueprint: &Blueprint, stack: &Stack, inputs: &RenderInputs) -> Result<Self, RenderError> {
        let templates = parse_templates(stack)?;

        let prepare = |name| PreparedComponent::new(name, stack, blueprint, inputs);
        let components = stack.components.keys().map(|name| (name.clone(), prepare(name))).collect();
        Ok(Self {
            components,
            templates,
            hosts: crate::host_variables::variables(&blueprint.groups),
            firewall: Firewall::new(blueprint, stack),
            has_wireguard: stack.has_wireguard(),
            secrets: stack.secrets.clone(),
        })
    }

    #[must_use]
    pub fn with_firewall_exceptions(mut self, exceptions: FirewallExceptions) -> Self {
        self.firewall.exceptions = exceptions;
        self
    }

    /// What the firewall component closes. `None` if the providers of all sites have their own firewall.
    pub fn closed_ports(&self) -> Option<firewall::ClosedPorts> {
        self.firewall.closed_ports()
    }

    /// The components that must be healthy before `name` is started.
    pub fn requires(&self, name: &ComponentName) -> &BTreeSet<ComponentName> {
        &self.components[name].component.requires
    }

    /// Whether `name` has a port that the firewall must guard from its first start. The firewall itself needs the list of peers.
    pub fn needs_firewall(&self, name: &ComponentName) -> bool {
        let listens = self.components[name].component.ports.iter().any(|port| port.from != PortScope::Node);
        listens
            && ![firewall::PEERS_COMPONENT, wireguard::COMPONENT].contains(&name.as_str())
            && self.components.contains_key(firewall::PEERS_COMPONENT)
    }

    /// Whether the tunnel must work before `name` first starts, because any process may connect to other nodes.
    pub fn needs_wireguard(&self, name: &ComponentName) -> bool {
        let exempt =
            [crate::host::COMPONENT, firewall::COMPONENT, firewall::PEERS_COMPONENT, wireguard::COMPONENT];
        self.has_wireguard && self.has_process(name) && !exempt.contains(&name.as_str())
    }

    /// See [`Stack::has_wireguard`].
    pub fn has_wireguard(&self) -> bool {
        self.has_wireguard
    }

    /// The enabled components that must be upgraded on every master before `name` is upgraded.
    pub fn upgrade_after(&self, name: &ComponentName) -> impl Iterator<Item = &ComponentName> {
        let listed = self.components[name].component.upgrade_after.iter();
        listed.filter(|listed| self.components.contains_key(*listed))
    }

    /// Whether `name` is a quorum component such as etcd, whose dependents need a healthy majority of it.
    pub fn is_quorum(&self, name: &ComponentName) -> bool {
        self.components[name].component.quorum
    }

    /// Whether the component `name` supports cordoning and draining nodes.
    pub fn has_availability(&self, name: &ComponentName) -> bool {
        self.components[name].component.availability.is_some()
    }

    pub fn runs_on(&self, name: &ComponentName, kind: NodeKind) -> bool {
        self.components[name].component.runs_on(kind)
    }

    /// The field `roles` of `name`, which is empty for a component with `ingress`.
    pub fn roles(&self, name: &ComponentName) -> &BTreeSet<Role> {
        &self.components[name].component.roles
    }

    pub fn bundle(&self, name: &ComponentName, architecture: Architecture) -> Option<&Blob> {
        self.components[name].inputs.bundles.get(&architecture)
    }

    /// See [`ComponentInputs::emulation`].
    pub fn emulation(&self, name: &ComponentName) -> Option<&String> {
        self.components[name].inputs.emulation.as_ref()
    }

    /// The bundles of `name` for all architectures.
    pub fn bundles(&self, name: &ComponentName) -> impl Iterator<Item = &Blob> + use<'_> {
        self.components[name].inputs.bundles.values()
    }

    /// The bundles of `name` from before an irreversible upgrade that is still being rolled out.
    pub fn retired_bundles(&self, name: &ComponentName) -> &BTreeSet<Digest> {
        &self.components[name].inputs.retired_bundles
    }

    /// The stage of `name` in the boot order: 1 without dependencies, else one more than their highest.
    pub fn wave(&self, name: &ComponentName) -> u32 {
        self.components[name].wave
    }

    /// Whether the templates of `name` use the list of all nodes.
    pub fn needs_nodes(&self, name: &ComponentName) -> bool {
        !self.components[name].node_list_templates.is_empty()
    }

    /// Whether a certificate renewal or a key rotation changes the component `name`.
    pub fn depends_on_certificates(&self, name: &ComponentName) -> bool {
        self.components[name].component.depends_on_certificates()
    }

    /// Whether the component `name` has a systemd unit, and therefore a log.
    pub fn has_process(&self, name: &ComponentName) -> bool {
        self.component(name).is_some_and(|component| component.unit.is_some())
    }

    /// Returns the interval in seconds of each check of `name`, which applies while the check passes.
    pub fn check_intervals(&self, name: &ComponentName) -> BTreeMap<&str, u32> {
        self.checks(name).map(|check| (check.name.as_str(), check.every)).collect()
    }

    fn component(&self, name: &ComponentName) -> Option<&Component> {
        self.components.get(name).map(|prepared| &prepared.component)
    }

    fn checks(&self, name: &ComponentName) -> impl Iterator<Item = &CheckTemplate> {
        self.component(name).into_iter().flat_map(|component| &component.checks)
    }

    /// Creates an expander with the template variables of the component `name` for one node.
    fn expander<'a>(
        &'a self,
        name: &'a ComponentName,
        node: &NodeContext<'_>,
        cluster: &ClusterContext<'a>,
    ) -> TemplateExpander<'a> {
        let prepared = &self.components[name];
        let mut variables = variables::for_node(name, prepared, node, cluster);
        if let Some(host) = self.hosts.get(node.group)
            && prepared.read.contains("node.host")
        {
            variables["node"]["host"] = host.clone();
        }
        match name.as_str() {
            firewall::COMPONENT => variables["node"]["firewall"] = self.firewall.variables(node),
            firewall::PEERS_COMPONENT => variables["peers"] = json!(cluster.peers),
            _ => {}
        }

        let context = Context::from(variables);
        TemplateExpander {
            templates: &self.templates,
            component: name,
            file: &prepared.file,
            context,
            nodes: cluster.all,
            node_list_templates: &prepared.node_list_templates,
            shared: None,
            has_placeholders: false,
        }
    }

    /// The name and description of each check of `name` that must pass before a master is changed.
    pub fn upgrade_gates(&self, name: &ComponentName) -> impl Iterator<Item = (&str, &str)> {
        let gates = self.checks(name).filter(|check| check.upgrade_gate && runs_on(check, Role::Master));
        gates.map(|check| (check.name.as_str(), check.description.as_str()))
    }

    /// The setting that an upgrade gate of `name` lists in `repairedBy`, with its desired value.
    pub fn repair_setting(&self, name: &ComponentName, gate: &str) -> Option<(&str, &Value)> {
        let setting = self.checks(name).find(|check| check.name == gate)?.repaired_by.as_deref()?;
        let constants = &self.components[name].constants[&Architecture::default()];
        Some((setting, constants.get("settings")?.get(setting)?))
    }

    /// Whether the instances of `name` on the masters hold shared state, so that each one's health matters to the others.
    pub fn is_replicated(&self, name: &ComponentName) -> bool {
        self.component(name).is_some_and(|component| component.quorum || component.members.is_some())
            || self.upgrade_gates(name).next().is_some()
    }

    /// Whether `check` counts towards the health of `name`: true unless it only gates master changes.
    pub fn is_health_check(&self, name: &ComponentName, check: &str) -> bool {
        !self.checks(name).any(|declared| declared.upgrade_gate && declared.name == check)
    }

    pub fn names(&self) -> impl Iterator<Item = &ComponentName> {
        self.components.keys()
    }

    /// Renders each component and its scripts for sample nodes, to find undefined variables without a cluster.
    pub fn check_templates(&self, blueprint: &Blueprint) -> Result<(), RenderError> {
        // Seven nodes per group are enough to list every master.
        let mut samples = Vec::new();
        for (name, group) in &blueprint.groups {
            samples.extend((1..=group.count.min(7)).map(|number| (NodeName::of(name, number), name, group)));
        }

        let nodes = samples.iter().map(|(name, group_name, group)| NodeContext {
            name,
            role: group.role,
            architecture: group.architecture,
            address: SAMPLE_ADDRESS,
            group: group_name.as_str(),
            site: group.site.as_str(),
            zone: group.zones.first().map(String::as_str),
            labels: &group.labels,
            taints: &group.taints,
            schedulable: group.is_schedulable(),
            ingress: group.kind().ingress,
            disks: &group.disks,
            instance: None,
            is_load_balanced: true,
            os_update: None,
        });
        let nodes: Vec<_> = nodes.collect();

        let cluster = ClusterContext::new(&nodes);
        let mut session = self.session(&cluster);
        let first_master = nodes.iter().find(|node| node.role == Role::Master);
        for node in &nodes {
            for name in self.names().filter(|name| self.runs_on(name, node.kind())) {
                session.render(name, node)?;
                if first_master == Some(node) {
                    let expander = self.expander(name, node, &cluster);
                    for path in self.components[name].component.script_paths() {
                        expander.file(path)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Starts a rendering session for one cluster state. The session caches results that nodes share.
    pub fn session<'a>(&'a self, cluster: &'a ClusterContext<'a>) -> Session<'a> {
        Session {
            renderer: self,
            cluster,
            shared: BTreeMap::new(),
            shared_files: BTreeMap::new(),
            classes: Classes::default(),
            samples: BTreeMap::new(),
        }
    }
}

/// Renders components for one cluster state and caches results that nodes share.
#[derive(Debug)]
pub struct Session<'a> {
    renderer: &'a Renderer,
    cluster: &'a ClusterContext<'a>,
    shared: BTreeMap<(ComponentName, NodeKind, Architecture, Option<u32>), Rendered>,
    shared_files: BTreeMap<(ComponentName, Role, Architecture), SharedFiles>,
    classes: Classes,
    /// The results of [`Self::render_sample`], by group.
    samples: BTreeMap<(ComponentName, String, Option<u32>), Rendered>,
}

/// The output of each of a component's `shared_templates`, from the first node of a role that rendered it.
type SharedFiles = BTreeMap<String, OnceCell<String>>;

impl Session<'_> {
    pub fn render(&mut self, name: &ComponentName, node: &NodeContext<'_>) -> Result<Rendered, RenderError> {
        let prepared = &self.renderer.components[name];
        if prepared.is_per_node {
            return match Identity::of(node) {
                Some(identity) if prepared.is_per_class => self.render_in_class(name, node, identity),
                _ => self.render_one(name, node),
            };
        }
        let key = (name.clone(), node.kind(), node.architecture, node.os_update);
        if let Some(rendered) = self.shared.get(&key) {
            return Ok(rendered.clone());
        }
        let rendered = self.render_one(name, node)?;
        self.shared.insert(key, rendered.clone());
        Ok(rendered)
    }

    /// Gives the result of [`Self::render`] and [`Rendered::with_credentials`], but hashes a component of a class only once.
    pub fn render_with_credentials(
        &mut self,
        name: &ComponentName,
        node: &NodeContext<'_>,
        credentials: &Digest,
    ) -> Result<Rendered, RenderError> {
        if let Sharing::Shared(component) = self.classes.sharing(name, node)
            && let Some(identity) = Identity::of(node)
        {
            return Ok(component.for_node_with_credentials(identity, credentials));
        }
        Ok(self.render(name, node)?.with_credentials(credentials))
    }

    /// Renders a component for a sample node of the group of `node`. All nodes of the group share the result, so it
    /// is only good for a preview.
    pub fn render_sample(
        &mut self,
        name: &ComponentName,
        node: &NodeContext<'_>,
    ) -> Result<Rendered, RenderError> {
        let key = (name.clone(), node.group.to_owned(), node.os_update);
        if let Some(rendered) = self.samples.get(&key) {
            return Ok(rendered.clone());
        }
        let sample_name: NodeName = "sample-1".parse().expect("a valid name");
        let sample = NodeContext {
            name: &sample_name,
            address: SAMPLE_ADDRESS,
            zone: None,
            instance: None,
            ..node.clone()
        };
        let rendered = self.render(name, &sample)?;
        self.samples.insert(key, rendered.clone());
        Ok(rendered)
    }

    /// Renders the first two nodes of a class in full. The second one proves that the placeholders give the same result.
    fn render_in_class(
        &mut self,
        name: &ComponentName,
        node: &NodeContext<'_>,
        identity: Identity,
    ) -> Result<Rendered, RenderError> {
        let sharing = self.classes.sharing(name, node);
        match sharing {
            Sharing::Shared(component) => Ok(component.for_node(identity)),
            Sharing::Impossible => self.render_one(name, node),
            Sharing::Unused => {
                *sharing = Sharing::UsedOnce;
                self.render_one(name, node)
            }
            Sharing::UsedOnce => {
                let rendered = self.render_one(name, node)?;
                let outline = self.expand(name, node, true).ok();
                let component =
                    outline.and_then(|outline| ClassComponent::verified(outline, identity, &rendered));
                *self.classes.sharing(name, node) = component.map_or(Sharing::Impossible, Sharing::Shared);
                Ok(rendered)
            }
        }
    }

    fn render_one(&mut self, name: &ComponentName, node: &NodeContext<'_>) -> Result<Rendered, RenderError> {
        self.expand(name, node, false).map(Rendered::new)
    }

    /// Expands all templates of a component. The result has no digest yet.
    fn expand(
        &mut self,
        name: &ComponentName,
        node: &NodeContext<'_>,
        has_placeholders: bool,
    ) -> Result<ComponentManifest, RenderError> {
        let PreparedComponent { component, inputs, wave, provided_secrets, shared_templates, .. } =
            &self.renderer.components[name];
        let unrendered = || shared_templates.iter().map(|path| (path.clone(), OnceCell::new())).collect();
        let shared = &*self
            .shared_files
            .entry((name.clone(), node.role, node.architecture))
            .or_insert_with(unrendered);
        let mut expander = TemplateExpander {
            shared: Some(shared),
            has_placeholders,
            ..self.renderer.expander(name, node, self.cluster)
        };
        if has_placeholders {
            classes::insert_placeholders(&mut expander.context.data_mut()["node"]);
        }

        let is_on_node = |required: &&ComponentName| self.renderer.runs_on(required, node.kind());
        let mut config = expander.files(&component.config)?;
        config.extend(inputs.emulation.clone().map(|text| (EMULATION_FILE.to_owned(), text)));
        Ok(ComponentManifest {
            name: name.clone(),
            wave: *wave,
            requires: component.requires.iter().filter(is_on_node).cloned().collect(),
            bundle: inputs.bundles.get(&node.architecture).cloned(),
            account: component.account.clone(),
            directories: directories(component),
            config,
            bootstrap_config: expander.files(&component.bootstrap_config)?,
            live_config: expander.live_files(&component.live_config)?,
            unit: expander.unit(component)?,
            checks: expander.checks(component, node.role)?,
            restore: None,
            availability: expander.availability(component)?,
            credentials: None,
            os_update: node.os_update,
            secrets: expander.secret_files(component, &self.renderer.secrets, provided_secrets, node.role)?,
            sealed: None,
            digest: Digest::of(b""),
            digests: DigestCache::default(),
        })
    }
}

/// Expands the templates of one component for one node.
struct TemplateExpander<'a> {
    templates: &'a Handlebars<'static>,
    component: &'a ComponentName,
    file: &'a str,
    /// All variables except `nodes`. Only the `node_list_templates` get that list, because Handlebars copies
    /// every variable for each partial.
    context: Context,
    nodes: &'a [NodeContext<'a>],
    node_list_templates: &'a [String],
    shared: Option<&'a SharedFiles>,
    /// Whether the variable `node` has placeholders for the node's identity.
    has_placeholders: bool,
}

impl TemplateExpander<'_> {
    fn error(&self, location: String, error: &handlebars::RenderError) -> RenderError {
        let message = match error.reason() {
            RenderErrorReason::MissingVariable(Some(name)) => format!("the variable `{name}` is not defined"),
            RenderErrorReason::MissingVariable(None) => "a helper reads an undefined variable".to_owned(),
            reason => reason.to_string(),
        };
        RenderError::Render { component: self.component.clone(), location, message }
    }

    fn expand(&self, template: &str) -> Result<String, handlebars::RenderError> {
        let with_nodes = self.node_list_templates.iter().any(|listed| listed == template).then(|| {
            let mut variables = self.context.data().clone();
            variables["nodes"] = self.nodes.iter().map(NodeContext::value).collect();
            Context::from(variables)
        });
        let context = with_nodes.as_ref().unwrap_or(&self.context);
        // Copy the text, because Handlebars returns even the shortest one in a buffer of 8 KiB.
        Ok(self.templates.render_with_context(template, context)?.as_str().to_owned())
    }

    fn file(&self, template: &str) -> Result<String, RenderError> {
        let shared = self.shared.and_then(|files| files.get(template));
        if let Some(text) = shared.and_then(OnceCell::get) {
            return Ok(text.clone());
        }
        let text = self.expand(template).map_err(|error| {
            // The error may be in a partial that `template` includes.
            let path = error.template_name.as_deref().unwrap_or(template);
            let line = error.line_no.map_or(String::new(), |line| format!("line {line} of "));
            self.error(format!("{line}the template `{path}`"), &error)
        })?;
        if let Some(shared) = shared {
            shared.get_or_init(|| text.clone());
        }
        Ok(text)
    }

    fn unit(&self, component: &Component) -> Result<Option<String>, RenderError> {
        let Some(template) = &component.unit else { return Ok(None) };
        Ok(Some(component.kernel_setup() + &self.file(template)?))
    }

    /// Like [`Self::files`], but the template under `*` renders a YAML map of files whose paths depend on the settings.
    fn live_files(
        &self,
        templates: &BTreeMap<String, String>,
    ) -> Result<BTreeMap<String, String>, RenderError> {
        let mut files = self.files(templates)?;
        if let Some(listing) = files.remove("*") {
            let listed: Option<BTreeMap<String, String>> =
                serde_saphyr::from_str(&listing).map_err(|error| RenderError::Render {
                    component: self.component.clone(),
                    location: format!("the template `{}`", templates["*"]),
                    message: error.to_string(),
                })?;
            files.extend(listed.unwrap_or_default());
        }
        Ok(files)
    }

    /// Renders a map from file path to template path into a map from file path to content.
    fn files(&self, templates: &BTreeMap<String, String>) -> Result<BTreeMap<String, String>, RenderError> {
        templates.iter().map(|(path, template)| Ok((path.clone(), self.file(template)?))).collect()
    }

    /// Expands a string from the component's definition. `location` names its field for error messages.
    fn text(&self, location: &str, text: &str) -> Result<String, RenderError> {
        if !text.contains("{{") {
            return Ok(text.to_owned());
        }
        self.expand(text).map_err(|error| self.error(format!("`{location}` in `{}`", self.file), &error))
    }

    fn value(&self, location: &str, value: &Value) -> Result<Value, RenderError> {
        Ok(match value {
            Value::String(text) => Value::String(self.text(location, text)?),
            Value::Array(items) => {
                Value::Array(items.iter().map(|item| self.value(location, item)).collect::<Result<_, _>>()?)
            }
            Value::Object(map) => {
                let filled = map.iter().map(|(key, item)| Ok((key.clone(), self.value(location, item)?)));
                Value::Object(filled.collect::<Result<_, RenderError>>()?)
            }
            other => other.clone(),
        })
    }

    fn assertion(&self, location: &str, assertion: &Assertion) -> Result<Assertion, RenderError> {
        Ok(match assertion {
            Assertion::Http(http) => Assertion::Http(self.http_assertion(location, http.clone())?),
            Assertion::Tcp(address) => Assertion::Tcp(self.text(location, address)?),
            Assertion::StatusFile(path) => Assertion::StatusFile(self.text(location, path)?),
            Assertion::Exec(args) => {
                Assertion::Exec(args.iter().map(|arg| self.text(location, arg)).collect::<Result<_, _>>()?)
            }
        })
    }

    fn http_assertion(&self, location: &str, mut http: HttpAssertion) -> Result<HttpAssertion, RenderError> {
        http.url = self.text(location, &http.url)?;
        if let Some(TlsFiles { ca, certificate, key }) = http.tls.as_deref_mut() {
            for path in [ca].into_iter().chain(certificate).chain(key) {
                *path = self.text(location, path)?;
            }
        }

        let filtered = http.filter.iter_mut().map(|filter| &mut filter.equals);
        for value in filtered.chain(&mut http.equals).chain(&mut http.body) {
            *value = self.value(location, value)?;
        }
        Ok(http)
    }

    fn checks(&self, component: &Component, role: Role) -> Result<Vec<Check>, RenderError> {
        let checks = component.checks.iter().filter(|check| runs_on(check, role)).map(|check| {
            Ok(Check {
                name: check.name.clone(),
                assert: self.assertion(&format!("checks.{}", check.name), &check.assert)?,
                every: check.every,
                timeout: check.timeout,
                upgrade_gate: check.upgrade_gate,
                restart_after: check.restart_after,
            })
        });
        checks.collect()
    }
}

fn runs_on(check: &CheckTemplate, role: Role) -> bool {
    check.roles.is_empty() || check.roles.contains(&role)
}

fn directories(component: &Component) -> Vec<DirectoryManifest> {
    let manifests = component.directories.iter().map(|dir| DirectoryManifest {
        path: dir.path.clone(),
        owner: dir.owner.as_deref().or(component.account.as_deref()).unwrap_or("root").to_owned(),
        mode: u32::from_str_radix(&dir.mode, 8).unwrap_or(0o755),
    });
    manifests.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::check;
    use crate::document::read;
    use castrum_model::resource::CloudInstance;

    fn blueprint() -> Blueprint {
        let document = read("sim.yaml", include_bytes!("../../examples/sim.yaml"));
        check(&document).expect("a valid blueprint").blueprint
    }

    fn check_templates(files: &StackFiles) -> Result<(), RenderError> {
        renderer(&blueprint(), files)?.check_templates(&blueprint())
    }

    fn renderer(blueprint: &Blueprint, files: &StackFiles) -> Result<Renderer, RenderError> {
        let stack = Stack::read(files).expect("a valid stack").without_disabled(&blueprint.stack);
        let stack = stack.with_sections(blueprint);
        let unpinned = ComponentInputs::default();
        let inputs = RenderInputs {
            defaults_version: Some(1),
            secrets: BTreeMap::new(),
            cluster: ClusterId::from_bytes([1; 6]),
            name: blueprint.name.clone(),
            components: stack.components.keys().map(|name| (name.clone(), unpinned.clone())).collect(),
        };
        Renderer::new(blueprint, &stack, &inputs)
    }

    #[test]
    fn live_config_listing_becomes_files_and_may_be_empty() {
        let live_files = |listing: &str| {
            let mut templates = Handlebars::new();
            templates.register_template_string("listing", listing).unwrap();
            let component = "mirror".parse().unwrap();
            let context = Context::null();
            let expander = TemplateExpander {
                templates: &templates,
                component: &component,
                file: "",
                context,
                nodes: &[],
                node_list_templates: &[],
                shared: None,
                has_placeholders: false,
            };
            expander.live_files(&[("*".to_owned(), "listing".to_owned())].into())
        };
        assert_eq!(live_files("a/b: |\n  text\n"), Ok([("a/b".to_owned(), "text\n".to_owned())].into()));
        assert_eq!(live_files("# Only a comment.\n"), Ok(BTreeMap::new()));
        assert!(live_files("- a\n").unwrap_err().to_string().contains("the template `listing`"));
    }

    #[test]
    fn alerts_section_renders_with_urls_and_with_secrets() {
        let files = crate::stacks::files("kubernetes").unwrap();
        for target in [json!({ "url": "https://example.org" }), json!({ "secret": "env:URL" })] {
            let email = json!({ "to": "a@b.c", "from": "a@b.c", "server": "d", "port": 587 });
            let section = json!({ "webhook": target, "heartbeat": target, "email": email });
            let alerts = serde_json::from_value(section).unwrap();
            let blueprint = Blueprint { alerts, ..blueprint() };
            assert_eq!(renderer(&blueprint, &files).unwrap().check_templates(&blueprint), Ok(()));
        }
    }

    #[test]
    fn https_section_renders() {
        let files = crate::stacks::files("kubernetes").unwrap();
        let section = json!({ "email": "ops@example.org", "server": "https://ca", "caCertificates": [] });
        let blueprint = Blueprint { https: serde_json::from_value(section).unwrap(), ..blueprint() };
        assert_eq!(renderer(&blueprint, &files).unwrap().check_templates(&blueprint), Ok(()));
    }

    #[test]
    fn edited_template_is_parsed_again() {
        for text in ["old", "old", "new"] {
            let stack = Stack::read(&small_stack("config: {a: file}", &[("file", text)])).unwrap();
            assert_eq!(parse_templates(&stack).unwrap().render("file", &json!({})).unwrap(), text);
        }
    }

    #[test]
    fn alert_has_the_command_or_the_link_for_its_runbook() {
        let stack = Stack::read(&crate::stacks::files("kubernetes").unwrap()).unwrap();
        let templates = parse_templates(&stack).unwrap();
        let rule = "a:\n  {{> observability/prometheus/runbook.hbs alert=\"NodeDown\"}}\n  b:\n";

        for (url, line) in [("", "runbook: castrum explain NodeDown"), ("/r", "runbook_url: \"/r#nodedown\"")]
        {
            let text = templates.render_template(rule, &json!({ "settings": { "runbookUrl": url } }));
            assert_eq!(text.unwrap(), format!("a:\n  {line}\n  b:\n"));
        }
    }

    #[test]
    fn check_timeout_of_the_blueprint_raises_only_shorter_timeouts() {
        let mut blueprint = blueprint();
        blueprint.limits.check_seconds = Some(30);
        let checks = "checks: [{name: a, description: A., assert: {tcp: a}}, \
            {name: b, description: B., assert: {tcp: b}, timeout: 60}]";
        let renderer = renderer(&blueprint, &small_stack(checks, &[])).unwrap();
        let timeouts: Vec<_> = renderer.checks(&"web".parse().unwrap()).map(|check| check.timeout).collect();
        assert_eq!(timeouts, [30, 60]);
    }

    #[test]
    fn restart_waits_for_three_timeouts_of_its_check() {
        let mut blueprint = blueprint();
        let files = crate::stacks::files("kubernetes").unwrap();
        let kubelet = "kubelet".parse().unwrap();

        for (timeout, expected) in [(None, 120), (Some(180), 540)] {
            blueprint.limits.check_seconds = timeout;
            let renderer = renderer(&blueprint, &files).unwrap();
            assert_eq!(renderer.checks(&kubelet).find_map(|check| check.restart_after), Some(expected));
        }
    }

    #[test]
    fn built_in_stacks_render_with_defaults_and_with_each_optional_component_toggled() {
        for name in crate::stacks::NAMES {
            let files = crate::stacks::files(name).unwrap();
            let stack = Stack::read(&files).unwrap();
            let mut all_toggled = blueprint();
            all_toggled.stack.settings.clear();
            let defaults = all_toggled.clone();
            let check = |blueprint: &Blueprint| {
                let result =
                    renderer(blueprint, &files).and_then(|renderer| renderer.check_templates(blueprint));
                assert_eq!(result, Ok(()), "{name} with {:?}", blueprint.stack.settings);
            };
            check(&defaults);
            let switches =
                stack.components.iter().filter_map(|(name, component)| component.enabling_setting(name));
            for (owner, setting) in switches.collect::<BTreeSet<_>>() {
                let toggled = match &stack.components[owner].settings[setting].default {
                    Value::Bool(enabled) => json!(!enabled),
                    Value::String(text) if text.is_empty() => json!("192.0.2.10"),
                    Value::String(_) => json!("none"),
                    Value::Array(items) if items.is_empty() => json!(["item"]),
                    other => panic!("add a way to toggle the default {other} of `{owner}.{setting}`"),
                };
                let mut one_toggled = defaults.clone();
                for blueprint in [&mut one_toggled, &mut all_toggled] {
                    let settings = blueprint.stack.settings.entry(owner.to_owned()).or_default();
                    settings.insert(setting.to_owned(), toggled.clone());
                }
                check(&one_toggled);
            }
            check(&all_toggled);
        }
    }

    /// A stack whose component `web` has these further `fields`, and whose component `cache` is disabled.
    fn small_stack(fields: &str, templates: &[(&str, &str)]) -> StackFiles {
        let common = "category: storage\ndescription: A.\nroles: [agent]\ntask: task\n";
        let cache =
            format!("{common}enabledBy: mode\nsettings: {{mode: {{description: A., default: none}}}}");
        let web = format!("{common}{fields}");
        let files = [
            ("stack.yaml", "{apiVersion: castrum.stack/v2, name: a, version: 1.0.0, description: A.}"),
            ("cache/component.yaml", cache.as_str()),
            ("web/component.yaml", web.as_str()),
            ("task", "echo {{component}}"),
        ];
        files.iter().chain(templates).map(|(path, text)| ((*path).to_owned(), (*text).to_owned())).collect()
    }

    fn agent<'a>(name: &'a NodeName, labels: &'a BTreeMap<String, String>) -> NodeContext<'a> {
        NodeContext {
            architecture: Architecture::Amd64,
            name,
            role: Role::Agent,
            address: IpAddr::from([192, 0, 2, 1]),
            group: "agents",
            site: "here",
            zone: None,
            labels,
            taints: &[],
            schedulable: true,
            ingress: false,
            disks: &[],
            instance: None,
            is_load_balanced: true,
            os_update: None,
        }
    }

    /// Renders `web` for two agents in one session.
    fn render_web(files: &StackFiles) -> [Arc<ComponentManifest>; 2] {
        let names: [NodeName; 2] = ["agents-1", "agents-2"].map(|name| name.parse().unwrap());
        let labels = BTreeMap::new();
        let nodes = names.each_ref().map(|name| agent(name, &labels));
        let renderer = renderer(&blueprint(), files).unwrap();
        let cluster = ClusterContext::new(&nodes);
        let mut session = renderer.session(&cluster);
        let web = "web".parse().unwrap();
        nodes.each_ref().map(|node| Arc::clone(session.render(&web, node).unwrap().manifest()))
    }

    #[test]
    fn nodes_share_a_rendering_unless_a_template_or_partial_reads_the_node() {
        let with_partial = |partial| {
            let templates = [("outer", "a:\n  {{> inner}}\nz\n"), ("inner", partial)];
            render_web(&small_stack("liveConfig: {file: outer}", &templates))
        };
        let [first, second] = with_partial("{{node.role}}\n");
        assert!(Arc::ptr_eq(&first, &second));
        let [_, second] = with_partial("b\n{{@root.node.name}}\n");
        assert_eq!(second.live_config["file"], "a:\n  b\n  agents-2\nz\n");
    }

    #[test]
    fn shared_file_is_rendered_beside_a_per_node_file_and_neither_keeps_spare_capacity() {
        let templates = [("shared", "{{node.role}}"), ("own", "{{> name}}"), ("name", "{{node.name}}")];
        let [first, second] = render_web(&small_stack("config: {a: shared, b: own}", &templates));
        for (web, name) in [(first, "agents-1"), (second, "agents-2")] {
            assert_eq!([web.config["a"].as_str(), web.config["b"].as_str()], ["agent", name]);
            assert!(web.config.values().all(|text| text.capacity() < 100));
        }
    }

    /// Checks that nodes get the same components from one session as from a session each, which shares nothing.
    fn assert_sharing_changes_nothing(blueprint: &Blueprint, files: &StackFiles) {
        let names: Vec<NodeName> = (1..=90).map(|number| format!("node-{number}").parse().unwrap()).collect();
        let instance = |number: u8| CloudInstance {
            provider_id: if number == 80 { "a\"b".to_owned() } else { format!("aws:///zone/i-{number}") },
            node_name: number.is_multiple_of(7).then(|| format!("ip-{number}.internal")),
            zone: number.is_multiple_of(5).then(|| "c".to_owned()),
        };
        let instances: Vec<_> = (0..90).map(instance).collect();
        let labels = BTreeMap::new();
        let nodes = names.iter().zip(0_u8..).map(|(name, number)| NodeContext {
            role: [Role::Master, Role::Agent, Role::PublicAgent][usize::from(number % 3)],
            ingress: number % 3 == 2,
            address: IpAddr::from([192, 0, 2, number * 2]),
            zone: (number % 2 == 0).then_some("a"),
            instance: (number >= 30).then(|| &instances[usize::from(number)]),
            ..agent(name, &labels)
        });
        let nodes: Vec<_> = nodes.collect();
        let renderer = renderer(blueprint, files).unwrap();
        let cluster = ClusterContext::new(&nodes[..6]);

        let mut session = renderer.session(&cluster);
        for node in &nodes {
            for name in renderer.names().filter(|name| renderer.runs_on(name, node.kind())) {
                let alone = renderer.session(&cluster).render(name, node).unwrap();
                let shared = session.render(name, node).unwrap();
                assert_eq!(shared.manifest(), alone.manifest(), "{name} on {}", node.name);
                assert_eq!(shared.digest, alone.digest, "{name} on {}", node.name);

                let credentials = Digest::of(node.name.as_str().as_bytes());
                let shared = session.render_with_credentials(name, node, &credentials).unwrap();
                assert_eq!(
                    shared.manifest(),
                    alone.with_credentials(&credentials).manifest(),
                    "{name} on {}",
                    node.name
                );
            }
        }
    }

    #[test]
    fn classes_do_not_change_the_kubernetes_stack_or_the_example() {
        let mut blueprint = blueprint();
        blueprint.stack.settings.clear();
        assert_sharing_changes_nothing(&blueprint, &crate::stacks::files("kubernetes").unwrap());
        assert_sharing_changes_nothing(&blueprint, &crate::stacks::example());
    }

    #[test]
    fn classes_do_not_change_templates_that_compute_with_the_identity() {
        for template in [
            "{{#if (eq node.name \"node-26\")}}special{{/if}}",
            "{{#with node}}{{#if (eq name \"node-26\")}}special{{/if}}{{/with}}",
            "{{replace node.address \"50\" \"x\"}}",
            "{{json node.providerId}} {{node.registeredName}} {{node.zone}}",
            "{{#if node.providerId}}cloud{{/if}}",
            "{{#toml node.labels}}\"{{node.name}}\" = 1\nnode-25x = 2{{/toml}}",
            "\u{fdd0} {{node.address}}",
        ] {
            assert_sharing_changes_nothing(
                &blueprint(),
                &small_stack("config: {a: file}", &[("file", template)]),
            );
        }
    }

    #[test]
    fn classes_do_not_change_live_config_or_the_order_of_certificate_subjects() {
        assert_sharing_changes_nothing(
            &blueprint(),
            &small_stack("liveConfig: {a: file}", &[("file", "{{node.name}}")]),
        );

        let certificate =
            "{authority: a, commonName: a, usages: [client], organizations: [\"{{node.name}}\", node-25x]}";
        let stack = "{apiVersion: castrum.stack/v2, name: a, version: 1.0.0, description: A., authorities: {a: {description: A.}}}";
        let fields = format!("credentials: {{certificates: {{a: {certificate}}}}}");
        assert_sharing_changes_nothing(&blueprint(), &small_stack(&fields, &[("stack.yaml", stack)]));
    }

    #[test]
    fn firewall_opens_the_ingress_to_all_and_the_api_to_admin() {
        let mut blueprint = blueprint();
        blueprint.stack.settings.clear();
        let mut site = blueprint.sites.values().next().unwrap().clone();
        site.settings.insert("admin".to_owned(), json!(["2001:db8::/32"]));
        blueprint.sites.insert("here".parse().unwrap(), site);
        let renderer = renderer(&blueprint, &crate::stacks::files("kubernetes").unwrap()).unwrap();

        let name: NodeName = "servers-1".parse().unwrap();
        let labels = BTreeMap::new();
        let nodes = [NodeContext { role: Role::Master, ingress: true, ..agent(&name, &labels) }];
        let cluster = ClusterContext::new(&nodes);
        let component = renderer.session(&cluster).render(&"firewall".parse().unwrap(), &nodes[0]).unwrap();

        let closed: Vec<_> = renderer.closed_ports().unwrap().ports.iter().map(ToString::to_string).collect();
        let is_closed = |port: &str| closed.iter().any(|other| other == port);
        assert!(is_closed("2379/tcp") && !is_closed("443/tcp"), "{closed:?}");

        let chains = &component.manifest().live_config["chains.nft"];
        for rule in [
            "ip6 saddr 2001:db8::/32 accept",
            "tcp dport 443 jump from_anywhere\n",
            "tcp dport 6443 jump from_admin",
            "tcp dport 2379 jump from_masters",
            "tcp dport 7443 goto refuse",
            "oifname \"docker0\" drop",
            "proto-dst 30000-32767 goto refuse",
        ] {
            assert!(chains.contains(rule), "{rule} is not in {chains}");
        }
        for rule in ["6443 jump from_anywhere", "dport 22 ", "dport 30000-32767 goto refuse"] {
            assert!(!chains.contains(rule), "{rule} is in {chains}");
        }
    }

    #[test]
    fn later_agents_of_a_class_share_every_kubernetes_component() {
        let mut blueprint = blueprint();
        blueprint.stack.settings.clear();
        let renderer = renderer(&blueprint, &crate::stacks::files("kubernetes").unwrap()).unwrap();
        let names: Vec<NodeName> =
            (1..=4).map(|number| format!("agents-{number}").parse().unwrap()).collect();
        let labels = BTreeMap::new();
        let nodes: Vec<_> = names.iter().map(|name| agent(name, &labels)).collect();
        let cluster = ClusterContext::new(&nodes);

        let mut session = renderer.session(&cluster);
        for name in renderer.names().filter(|name| renderer.roles(name).contains(&Role::Agent)) {
            let rendered: Vec<_> = nodes.iter().map(|node| session.render(name, node).unwrap()).collect();
            assert!(
                Arc::ptr_eq(rendered[2].outline(), rendered[3].outline()),
                "{name} is rendered for each node"
            );
        }
    }

    #[test]
    fn backup_section_and_its_credential_reach_only_the_backup_component() {
        let names: [NodeName; 2] = ["masters-1", "masters-2"].map(|name| name.parse().unwrap());
        let labels = BTreeMap::new();
        let masters = names.each_ref().map(|name| NodeContext { role: Role::Master, ..agent(name, &labels) });
        let base =
            "apiVersion: castrum/v1\nname: a\nsites: {a: {provider: sim}}\ngroups: {a: {role: master}}";

        let [without, with] = ["", "backup: {to: 's3://safe'}"].map(|section| {
            let blueprint =
                check(&read("a.yaml", format!("{base}\n{section}").as_bytes())).unwrap().blueprint;
            let renderer = renderer(&blueprint, &crate::stacks::files("kubernetes").unwrap()).unwrap();
            let cluster = ClusterContext::new(&masters);
            let mut session = renderer.session(&cluster);

            let mut manifests = BTreeMap::new();
            for name in renderer.names().filter(|name| renderer.roles(name).contains(&Role::Master)) {
                manifests.insert(
                    name.to_string(),
                    Arc::clone(session.render(name, &masters[0]).unwrap().manifest()),
                );
            }

            let config: Value =
                serde_json::from_str(&manifests["backup"].live_config["config.json"]).unwrap();
            assert_eq!(config["settings"], json!(blueprint.backup));
            assert_eq!(config["masters"]["masters-2"], "192.0.2.1");
            manifests
        });

        let changed: Vec<_> =
            with.keys().filter(|name| with[*name].digest != without[*name].digest).collect();
        assert_eq!(changed, ["backup"]);
        let provided = &with["backup"].secrets.as_ref().unwrap().provided;
        assert_eq!(provided["bucket"].reference, "env:CASTRUM_BACKUP_CREDENTIALS");
    }

    #[test]
    fn services_cannot_get_the_ports_of_a_master_with_ingress() {
        let text = "apiVersion: castrum/v1\nname: a\nsites: {a: {provider: ssh}}\n\
                    groups: {a: {role: master, ingress: true, machines: [{address: 192.0.2.1, port: 2222}]}}";
        let blueprint = check(&read("a.yaml", text.as_bytes())).unwrap().blueprint;
        let renderer = renderer(&blueprint, &crate::stacks::files("kubernetes").unwrap()).unwrap();
        let name = "a-1".parse().unwrap();
        let labels = BTreeMap::new();
        let nodes = [NodeContext { role: Role::Master, ingress: true, ..agent(&name, &labels) }];
        let cluster = ClusterContext::new(&nodes);

        let output = renderer.session(&cluster).render(&"load-balancer".parse().unwrap(), &nodes[0]).unwrap();
        let settings: Value =
            serde_saphyr::from_str(&output.manifest().live_config["public-agents.yaml"]).unwrap();

        assert_eq!(settings["nodes"], json!({ "a-1": "192.0.2.1" }));
        for port in ["22/tcp", "80/tcp", "2222/tcp", "2379/tcp", "6443/tcp", "7443/tcp", "8472/udp"] {
            assert!(settings["platformPorts"].as_array().unwrap().contains(&json!(port)), "{port}");
        }
    }

    #[test]
    fn node_list_is_available_in_files_partials_and_inline_templates() {
        let list = "{{#each nodes}}{{name}};{{/each}}";
        let check = format!("{{name: a, description: A., assert: {{tcp: \"{list}\"}}}}");
        let fields = format!("liveConfig: {{a: list, b: outer}}\nchecks: [{check}]");
        let [web, _] = render_web(&small_stack(&fields, &[("list", list), ("outer", "{{> list}}")]));
        let expected = "agents-1;agents-2;";
        assert_eq!([web.live_config["a"].as_str(), web.live_config["b"].as_str()], [expected; 2]);
        assert_eq!(web.checks[0].assert, Assertion::Tcp(expected.to_owned()));
    }

    #[test]
    fn disabled_component_is_not_required_but_can_be_read() {
        let template = [("file", "{{components.cache.enabled}} {{components.cache.settings.mode}}")];
        let [web, _] = render_web(&small_stack("requires: [cache]\nconfig: {file: file}", &template));
        assert_eq!((web.config["file"].as_str(), web.requires.len()), ("false none", 0));
    }

    #[test]
    fn task_runs_in_a_oneshot_unit_after_the_kernel_is_prepared() {
        let [web, _] = render_web(&small_stack("modules: [vxlan]\nsysctls: {net.ipv4.ip_forward: 1}", &[]));
        assert_eq!(web.config["task.sh"], "echo web");
        let unit = web.unit.as_deref().unwrap();
        let parts =
            ["modprobe -q vxlan", "> /proc/sys/net/ipv4/ip_forward", "Type=oneshot", "/web/config/task.sh"];
        assert!(parts.map(|part| unit.find(part).expect(part)).is_sorted(), "{unit}");
    }

    #[test]
    fn script_can_use_the_node_certificate_without_a_restart() {
        let check = |fields| check_templates(&small_stack(fields, &[("task", "cat {{pki}}/node.crt")]));
        assert_eq!(check("restartOn: {nodeCertificate: false}"), Ok(()));
    }

    #[test]
    fn stack_errors_name_the_component_file() {
        for (fields, template, expected) in [
            ("rolse: []", "", "rolse"),
            ("unit: file", "", "both a `unit` and a `task`"),
            ("enabledBy: cache.typo", "", "undeclared setting `cache.typo`"),
            ("sysctls: {a: \"1; reboot\"}", "", "set `a` to a number"),
            ("config: {a: file}", "{{> file}}", "`file` includes itself"),
            ("config: {a: file}", "{{#if components.typo.enabled}}{{/if}}", "reads `components.typo`"),
        ] {
            let findings = Stack::read(&small_stack(fields, &[("file", template)])).unwrap_err().findings;
            assert!(
                findings[0].starts_with("web/component.yaml: ") && findings[0].contains(expected),
                "{findings:?}"
            );
        }
        let old = [("stack.yaml", "{apiVersion: castrum.stack/v1, removedKey: 1}")];
        let error = Stack::read(&small_stack("", &old)).unwrap_err().to_string();
        assert!(error.contains("convert the stack to `castrum.stack/v2`"), "{error}");
    }

    #[test]
    fn undefined_variable_is_reported_with_its_template_and_line() {
        let mut files = crate::stacks::example();
        assert_eq!(check_templates(&files), Ok(()));
        files.insert("etcd/etcd.env.hbs".to_owned(), "A=1\nB={{settings.typo}}\n".to_owned());
        assert_eq!(
            check_templates(&files).expect_err("an undefined variable").to_string(),
            "failed to render line 2 of the template `etcd/etcd.env.hbs` for component `etcd`: \
             the variable `settings.typo` is not defined"
        );
    }
}
