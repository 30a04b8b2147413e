//! Renders a stack component into one node's manifest by expanding its templates and settings.
//!
//! Templates can use `cluster.{id,name}`, `node.{name,role,address,group,labels}`, `masters` and `nodes`
//! (lists of `{name,role,address,labels}`), `settings.*`, and the paths `store`, `config` and `pki`.
//! Bootstrap config templates also use the component's `members`, the flag `existing` (the node joins a
//! running cluster), and their directory `first`.
//!
//! A component whose templates do not mention `node.` is rendered once per role, which keeps rendering linear
//! in the number of nodes.

mod members;
mod script;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use castrum_model::call::{Call, Target};
use castrum_model::manifest::{
    ACTIVE_DIR, Assertion, BOOTSTRAP_CONFIG_DIR, Blob, Check, ComponentManifest, DigestCache,
    DirectoryManifest, HttpAssertion, MembershipManifest, OutputManifest, OwnElement, PKI_DIR, Peer,
};
use castrum_model::membership::MemberLists;
use castrum_model::names::{ClusterId, ClusterName, ComponentName, Digest, NodeName, Role};
use castrum_model::network::{Port, Protocol};
use handlebars::{Context, Handlebars};
use serde_json::{Value, json};

use crate::blueprint::Blueprint;
use crate::stack::{Component, Stack};

/// An error while rendering a component.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RenderError {
    /// A template does not parse.
    #[error("template `{path}`: {message}")]
    Template {
        /// The template's path.
        path: String,
        /// The parser's error message.
        message: String,
    },
    /// A template fails to render.
    #[error("component `{component}`, {location}: {message}")]
    Render {
        /// The component.
        component: ComponentName,
        /// The template or field of the component that failed.
        location: String,
        /// The template engine's error message.
        message: String,
    },
}

/// The template variables for one node.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeContext<'a> {
    /// Its name.
    pub name: &'a NodeName,
    /// The node's role.
    pub role: Role,
    /// Its address inside the cluster.
    pub address: IpAddr,
    /// The group that declares it.
    pub group: &'a str,
    /// Labels for workloads.
    pub labels: &'a BTreeMap<String, String>,
}

impl NodeContext<'_> {
    fn value(&self) -> Value {
        json!({
            "name": self.name, "role": self.role, "address": self.address,
            "group": self.group, "labels": self.labels,
        })
    }
}

/// The template variables for the cluster. The list of all nodes is built lazily, because most components
/// need only the masters.
#[derive(Debug)]
pub struct ClusterContext<'a> {
    masters: Vec<Value>,
    all: &'a [NodeContext<'a>],
    nodes: OnceCell<Vec<Value>>,
    member_lists: Option<&'a MemberLists>,
}

impl<'a> ClusterContext<'a> {
    /// Creates the context from the nodes with known addresses, sorted by name.
    pub fn new(nodes: &'a [NodeContext<'a>]) -> Self {
        let masters = nodes.iter().filter(|node| node.role == Role::Master);
        let (masters, nodes_read) = (masters.map(NodeContext::value).collect(), OnceCell::new());
        Self { masters, all: nodes, nodes: nodes_read, member_lists: None }
    }

    /// Adds the member lists of the components.
    #[must_use]
    pub fn with_member_lists(self, member_lists: &'a MemberLists) -> Self {
        Self { member_lists: Some(member_lists), ..self }
    }

    fn nodes(&self) -> &[Value] {
        self.nodes.get_or_init(|| self.all.iter().map(NodeContext::value).collect())
    }
}

/// A node's role in forming a component's cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum MembershipRole {
    /// The component has no membership, or no bootstrap node has been chosen.
    None,
    /// This node bootstraps the cluster.
    Bootstrap,
    /// This node joins through the given bootstrap node.
    Join(Peer),
}

/// A rendered component with its digest.
#[derive(Debug, Clone, PartialEq)]
pub struct Rendered {
    /// The component.
    pub manifest: Arc<ComponentManifest>,
    /// Its digest.
    pub digest: Digest,
}

/// The values from the lock file that rendering needs.
#[derive(Debug, Clone)]
pub struct RenderInputs {
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// The name of the cluster.
    pub name: ClusterName,
    /// One entry for every component of the stack.
    pub components: BTreeMap<ComponentName, ComponentInputs>,
}

/// The values from the lock file that rendering needs for one component.
#[derive(Debug, Clone)]
pub struct ComponentInputs {
    /// How often the component's cluster has been bootstrapped.
    pub epoch: u64,
    /// The pinned bundle, if the component has one.
    pub bundle: Option<Blob>,
    /// Earlier bundles that a node must not roll back to.
    pub retired_bundles: BTreeSet<Digest>,
}

/// Renders the components of one stack with one blueprint's settings.
#[derive(Debug, Clone)]
pub struct Renderer {
    templates: Handlebars<'static>,
    components: BTreeMap<ComponentName, PreparedComponent>,
    cluster: Value,
}

#[derive(Debug, Clone)]
struct PreparedComponent {
    epoch: u64,
    component: Component,
    wave: u32,
    bundle: Option<Blob>,
    retired_bundles: BTreeSet<Digest>,
    settings: Value,
    is_per_node: bool,
    needs_nodes: bool,
}

impl Renderer {
    /// Parses every template.
    pub fn new(blueprint: &Blueprint, stack: &Stack, inputs: &RenderInputs) -> Result<Self, RenderError> {
        let mut templates = Handlebars::new();
        templates.set_strict_mode(true);
        templates.register_escape_fn(handlebars::no_escape);
        for (path, text) in &stack.templates {
            templates
                .register_template_string(path, text)
                .map_err(|error| RenderError::Template { path: path.clone(), message: error.to_string() })?;
        }
        for component in stack.components.values() {
            for text in inline_templates(component) {
                let named = templates.register_template_string(&text, &text);
                named.map_err(|error| RenderError::Template { path: text, message: error.to_string() })?;
            }
        }
        let chosen = &blueprint.stack.settings;
        let components = stack.components.iter().map(|(name, component)| {
            let mentions = |word: &str| mentions(component, &stack.templates, word);
            let prepared = PreparedComponent {
                epoch: inputs.components[name].epoch,
                component: component.clone(),
                wave: stack.waves[name],
                bundle: inputs.components[name].bundle.clone(),
                retired_bundles: inputs.components[name].retired_bundles.clone(),
                settings: merged_settings(component, chosen.get(name.as_str())),
                is_per_node: mentions("node.") || !component.bootstrap_config.is_empty(),
                needs_nodes: mentions("nodes"),
            };
            (name.clone(), prepared)
        });
        let cluster = json!({ "id": inputs.cluster, "name": inputs.name });
        Ok(Self { components: components.collect(), templates, cluster })
    }

    /// The components that must be healthy before `name` is started.
    pub fn requires(&self, name: &ComponentName) -> &BTreeSet<ComponentName> {
        &self.components[name].component.requires
    }

    /// Whether dependents of `name` need only a majority of its nodes to be healthy.
    pub fn is_quorum(&self, name: &ComponentName) -> bool {
        self.components[name].component.quorum
    }

    /// Whether `name` forms a cluster that exactly one node bootstraps.
    pub fn has_membership(&self, name: &ComponentName) -> bool {
        self.components[name].component.membership.is_some()
    }

    /// Returns the current bootstrap epoch of `name`.
    pub fn epoch(&self, name: &ComponentName) -> u64 {
        self.components[name].epoch
    }

    /// Sets the epoch of a component that is bootstrapped again.
    pub fn set_epoch(&mut self, name: &ComponentName, epoch: u64) {
        if let Some(prepared) = self.components.get_mut(name) {
            prepared.epoch = epoch;
        }
    }

    /// Whether `name` supports cordoning and draining nodes.
    pub fn has_availability(&self, name: &ComponentName) -> bool {
        self.components[name].component.availability.is_some()
    }

    /// The roles that run `name`.
    pub fn roles(&self, name: &ComponentName) -> &BTreeSet<Role> {
        &self.components[name].component.roles
    }

    /// The pinned bundle of `name`.
    pub fn bundle(&self, name: &ComponentName) -> Option<&Blob> {
        self.components[name].bundle.as_ref()
    }

    /// Earlier bundles of `name` that no node may roll back to once all nodes have been upgraded.
    pub fn retired_bundles(&self, name: &ComponentName) -> &BTreeSet<Digest> {
        &self.components[name].retired_bundles
    }

    /// The wave of `name` in the boot order, starting at 1.
    pub fn wave(&self, name: &ComponentName) -> u32 {
        self.components[name].wave
    }

    /// Whether the templates of `name` use the list of all nodes.
    pub fn needs_nodes(&self, name: &ComponentName) -> bool {
        self.components[name].needs_nodes
    }

    /// Whether `name` has a systemd unit, and therefore a log.
    pub fn has_process(&self, name: &ComponentName) -> bool {
        self.components.get(name).is_some_and(|c| c.component.unit.is_some())
    }

    /// Returns the interval in seconds of each check of `name`, which applies while the check passes.
    pub fn check_intervals(&self, name: &ComponentName) -> BTreeMap<&str, u32> {
        let checks = self.components.get(name).into_iter().flat_map(|c| &c.component.checks);
        checks.map(|check| (check.name.as_str(), check.every)).collect()
    }

    /// Builds the template variables of `name` for one node.
    fn context(&self, name: &ComponentName, node: &NodeContext<'_>, cluster: &ClusterContext<'_>) -> Context {
        let PreparedComponent { settings, needs_nodes, .. } = &self.components[name];
        let active = format!("{ACTIVE_DIR}/{name}");
        let (members, existing) = cluster.members(name, node);
        Context::from(json!({
            "members": members,
            "existing": existing,
            "bootstrapConfig": format!("{BOOTSTRAP_CONFIG_DIR}/{name}"),
            "cluster": self.cluster,
            "node": node.value(),
            "masters": cluster.masters,
            "nodes": if *needs_nodes { cluster.nodes() } else { &[] },
            "settings": settings,
            "store": format!("{active}/store"),
            "config": format!("{active}/config"),
            "pki": PKI_DIR,
        }))
    }

    /// Returns the name and description of each upgrade gate of `name` that runs on masters.
    pub fn upgrade_gates(&self, name: &ComponentName) -> impl Iterator<Item = (&str, &str)> {
        let checks = self.components.get(name).into_iter().flat_map(|c| &c.component.checks);
        let gates =
            checks.filter(|c| c.upgrade_gate && (c.roles.is_empty() || c.roles.contains(&Role::Master)));
        gates.map(|check| (check.name.as_str(), check.description.as_str()))
    }

    /// Whether `check` counts towards the health of `name`. Upgrade gates do not.
    pub fn is_health_check(&self, name: &ComponentName, check: &str) -> bool {
        let checks = self.components.get(name).into_iter().flat_map(|c| &c.component.checks);
        !checks.filter(|declared| declared.upgrade_gate).any(|declared| declared.name == check)
    }

    /// Every component, in order of name.
    pub fn names(&self) -> impl Iterator<Item = &ComponentName> {
        self.components.keys()
    }

    /// Starts a rendering session for one cluster state. The session caches results that nodes share.
    pub fn session<'a>(&'a self, cluster: &'a ClusterContext<'a>) -> Session<'a> {
        Session { renderer: self, cluster, shared: BTreeMap::new() }
    }
}

/// Renders components for one cluster state and caches results that nodes share.
#[derive(Debug)]
pub struct Session<'a> {
    renderer: &'a Renderer,
    cluster: &'a ClusterContext<'a>,
    shared: BTreeMap<(ComponentName, Role, MembershipRole), Rendered>,
}

impl Session<'_> {
    /// Renders the component `name` for `node`.
    pub fn render(
        &mut self,
        name: &ComponentName,
        node: &NodeContext<'_>,
        membership_role: MembershipRole,
    ) -> Result<Rendered, RenderError> {
        let prepared = &self.renderer.components[name];
        if prepared.is_per_node {
            return self.render_one(name, node, membership_role);
        }
        let key = (name.clone(), node.role, membership_role.clone());
        if let Some(rendered) = self.shared.get(&key) {
            return Ok(rendered.clone());
        }
        let rendered = self.render_one(name, node, membership_role)?;
        self.shared.insert(key, rendered.clone());
        Ok(rendered)
    }

    fn render_one(
        &self,
        name: &ComponentName,
        node: &NodeContext<'_>,
        membership_role: MembershipRole,
    ) -> Result<Rendered, RenderError> {
        let PreparedComponent { component, wave, bundle, epoch, .. } = &self.renderer.components[name];
        let context = self.renderer.context(name, node, self.cluster);
        let expander =
            TemplateExpander { templates: &self.renderer.templates, component: name, context: &context };
        let local = |required: &&ComponentName| {
            self.renderer.components[*required].component.roles.contains(&node.role)
        };
        let rendered = |(path, template): (&String, &String)| Ok((path.clone(), expander.file(template)?));
        let (config, bootstrap_config) =
            (component.config.iter().map(rendered), component.bootstrap_config.iter().map(rendered));
        let manifest = ComponentManifest {
            name: name.clone(),
            wave: *wave,
            requires: component.requires.iter().filter(local).cloned().collect(),
            bundle: bundle.clone(),
            account: component.account.clone(),
            directories: directories(component),
            config: config.collect::<Result<_, RenderError>>()?,
            reload: component.reload.clone(),
            bootstrap_config: bootstrap_config.collect::<Result<_, RenderError>>()?,
            unit: component.unit.as_ref().map(|template| expander.file(template)).transpose()?,
            membership: expander.membership(component, membership_role, *epoch)?,
            outputs: expander.outputs(component)?,
            checks: expander.checks(component, node.role)?,
            restore: None,
            availability: component.availability.clone(),
            credentials: None,
            digest: Digest::of(b""),
            digests: DigestCache::default(),
        };
        let manifest = manifest.with_digest();
        let digest = manifest.digest.clone();
        Ok(Rendered { manifest: Arc::new(manifest), digest })
    }
}

/// Expands the templates of one component for one node.
struct TemplateExpander<'a> {
    templates: &'a Handlebars<'static>,
    component: &'a ComponentName,
    context: &'a Context,
}

impl TemplateExpander<'_> {
    fn error(&self, location: &str, message: &impl ToString) -> RenderError {
        let (component, message) = (self.component.clone(), message.to_string());
        RenderError::Render { component, location: location.to_owned(), message }
    }

    fn file(&self, template: &str) -> Result<String, RenderError> {
        self.templates
            .render_with_context(template, self.context)
            .map_err(|error| self.error(template, &error))
    }

    fn text(&self, location: &str, text: &str) -> Result<String, RenderError> {
        if !text.contains("{{") {
            return Ok(text.to_owned());
        }
        self.templates.render_with_context(text, self.context).map_err(|error| self.error(location, &error))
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
            Assertion::Http(http) => Assertion::Http(HttpAssertion {
                url: self.text(location, &http.url)?,
                equals: http.equals.as_ref().map(|value| self.value(location, value)).transpose()?,
                body: http.body.as_ref().map(|value| self.value(location, value)).transpose()?,
                own: http.own.as_ref().map(|own| self.own_element(location, own)).transpose()?.map(Box::new),
                ..http.clone()
            }),
            Assertion::Tcp(address) => Assertion::Tcp(self.text(location, address)?),
            Assertion::Exec(words) => {
                Assertion::Exec(words.iter().map(|word| self.text(location, word)).collect::<Result<_, _>>()?)
            }
        })
    }

    fn own_element(&self, location: &str, own: &OwnElement) -> Result<OwnElement, RenderError> {
        Ok(OwnElement { at: own.at.clone(), equals: self.text(location, &own.equals)? })
    }

    fn call(&self, location: &str, call: &Call) -> Result<Call, RenderError> {
        let target =
            Target { url: self.text(location, &call.target.url)?, socket: call.target.socket.clone() };
        let body = call.body.as_ref().map(|body| self.value(location, body)).transpose()?;
        Ok(Call { target, body, method: call.method.clone(), accept: call.accept.clone() })
    }

    fn membership(
        &self,
        component: &Component,
        membership_role: MembershipRole,
        epoch: u64,
    ) -> Result<Option<MembershipManifest>, RenderError> {
        let Some(membership) = &component.membership else { return Ok(None) };
        let chosen = membership_role != MembershipRole::None;
        let (calls, outputs_from): (&[Call], _) = match membership_role {
            MembershipRole::Join(bootstrap_node) => (&membership.join, Some(bootstrap_node)),
            MembershipRole::Bootstrap => (&membership.bootstrap, None),
            MembershipRole::None => (&[], None),
        };
        // Until a bootstrap node is chosen, use the previous epoch, so that existing members stay members and
        // no node bootstraps.
        let epoch = if chosen { epoch } else { epoch.saturating_sub(1) };
        let is_rebootstrap = chosen && epoch > 0;
        // A joining node may have to leave and retry.
        let leave: &[Call] = if is_rebootstrap || outputs_from.is_some() { &membership.leave } else { &[] };
        let filled = |calls: &[Call]| -> Result<Vec<Call>, RenderError> {
            calls.iter().map(|call| self.call("membership", call)).collect()
        };
        let (calls, leave) = (filled(calls)?, filled(leave)?);
        let member = self.assertion("membership.member", &membership.member)?;
        let tcp = component
            .ports
            .iter()
            .filter(|port| port.protocol == Protocol::Tcp && is_rebootstrap && !leave.is_empty());
        let ports = tcp.map(|port| Port { number: port.number, protocol: port.protocol }).collect();
        Ok(Some(MembershipManifest { member, calls, outputs_from, epoch, leave, ports }))
    }

    fn outputs(&self, component: &Component) -> Result<BTreeMap<String, OutputManifest>, RenderError> {
        let outputs = component.outputs.iter().map(|(name, output)| {
            let call = self.call(&format!("facts.{name}"), &output.call)?;
            Ok((
                name.clone(),
                OutputManifest { call, pointer: output.pointer.clone(), roles: output.roles.clone() },
            ))
        });
        outputs.collect()
    }

    fn checks(&self, component: &Component, role: Role) -> Result<Vec<Check>, RenderError> {
        let here =
            component.checks.iter().filter(|check| check.roles.is_empty() || check.roles.contains(&role));
        let checks = here.map(|check| {
            Ok(Check {
                name: check.name.clone(),
                assert: self.assertion(&format!("checks.{}", check.name), &check.assert)?,
                every: check.every,
                timeout: check.timeout,
                upgrade_gate: check.upgrade_gate,
            })
        });
        checks.collect()
    }
}

fn directories(component: &Component) -> Vec<DirectoryManifest> {
    let owner = |dir: &crate::stack::DataDirectory| {
        dir.owner.clone().or_else(|| component.account.clone()).unwrap_or_else(|| "root".to_owned())
    };
    let manifests = component.directories.iter().map(|dir| DirectoryManifest {
        path: dir.path.clone(),
        owner: owner(dir),
        mode: u32::from_str_radix(&dir.mode, 8).unwrap_or(0o755),
    });
    manifests.collect()
}

/// Collects the template strings inlined in the component. Each is parsed once and registered under its own
/// text.
fn inline_templates(component: &Component) -> BTreeSet<String> {
    fn collect(value: &Value, texts: &mut BTreeSet<String>) {
        match value {
            Value::String(text) if text.contains("{{") => {
                texts.insert(text.clone());
            }
            Value::Array(items) => items.iter().for_each(|item| collect(item, texts)),
            Value::Object(map) => map.values().for_each(|item| collect(item, texts)),
            _ => {}
        }
    }
    let parts = json!([component.checks, component.membership, component.outputs]);
    let mut texts = BTreeSet::new();
    collect(&parts, &mut texts);
    texts
}

/// Whether a template, check or call of the component mentions `word` inside a `{{ }}`.
fn mentions(component: &Component, templates: &BTreeMap<String, String>, word: &str) -> bool {
    let paths = component.config.values().chain(component.bootstrap_config.values()).chain(&component.unit);
    let files = paths.filter_map(|path| templates.get(path));
    let data = serde_json::to_string(&(&component.checks, &component.membership, &component.outputs))
        .expect("a component is plain data");
    files.map(String::as_str).chain([data.as_str()]).any(|text| mentions_in(text, word))
}

/// Whether `text` mentions `word` inside a `{{ }}`. A word that ends with a dot matches as a prefix.
pub fn mentions_in(text: &str, word: &str) -> bool {
    text.split("{{").skip(1).any(|rest| {
        let inside = rest.split("}}").next().unwrap_or_default();
        inside.split(|c: char| !(c.is_alphanumeric() || c == '.' || c == '_')).any(|token| {
            if word.ends_with('.') {
                token.starts_with(word) || token == &word[..word.len() - 1]
            } else {
                token == word
            }
        })
    })
}

fn merged_settings(component: &Component, chosen: Option<&BTreeMap<String, Value>>) -> Value {
    let value = |name: &String, default: &Value| chosen.and_then(|c| c.get(name)).unwrap_or(default).clone();
    Value::Object(component.settings.iter().map(|(n, s)| (n.clone(), value(n, &s.default))).collect())
}
