//! Renders a component once for a class of nodes, instead of once for each node.
//!
//! The nodes of a class differ only in their identity: their names, address and provider ID. Most templates only print
//! those values. Such a component is rendered with placeholders. A node's digest then takes one pass over that text, and
//! the node gets a copy of its own only when a manifest is published to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use castrum_model::manifest::ComponentManifest;
use castrum_model::names::{ComponentName, Digest};
use castrum_model::os::Architecture;
use castrum_model::resource::Disk;
use serde_json::Value;

use super::identity::IDENTITY;
use super::{Content, NodeContext, Rendered};
use crate::blueprint::NodeKind;

/// Stands for the digest of a node's credentials, which no template reads.
const CREDENTIALS_PLACEHOLDER: char = '\u{fdd4}';

/// Whether `text` is the placeholder of a node's name or address, which are always valid in a certificate.
pub(super) fn is_host_placeholder(text: &str) -> bool {
    let mut hosts = IDENTITY.iter().filter(|(field, _)| ["name", "address"].contains(field));
    hosts.any(|(_, placeholder)| text.chars().eq([*placeholder]))
}

fn is_placeholder(character: char) -> bool {
    character == CREDENTIALS_PLACEHOLDER || IDENTITY.iter().any(|(_, placeholder)| *placeholder == character)
}

/// A node's values for the placeholders.
#[derive(Debug, Clone)]
pub(super) struct Identity {
    /// In the order of [`IDENTITY`].
    values: Arc<[String; 4]>,
    credentials: Option<Digest>,
}

impl Identity {
    /// Returns `None` if a value would need escaping in JSON, which its placeholder does not get.
    pub(super) fn of(node: &NodeContext<'_>) -> Option<Self> {
        let values = [
            node.name.as_str().to_owned(),
            node.registered_name().to_owned(),
            node.address.to_string(),
            node.provider_id().to_owned(),
        ];
        let is_plain = |byte: u8| byte.is_ascii_graphic() && byte != b'"' && byte != b'\\';
        values
            .iter()
            .all(|value| value.bytes().all(is_plain))
            .then(|| Self { values: Arc::new(values), credentials: None })
    }

    fn value(&self, placeholder: char) -> &str {
        match IDENTITY.iter().position(|(_, other)| *other == placeholder) {
            Some(index) => &self.values[index],
            None => self.credentials.as_ref().map_or("", Digest::as_str),
        }
    }
}

/// Replaces the identity in the variable `node` with placeholders. An empty provider ID stays, because `{{#if}}` tests for it.
pub(super) fn insert_placeholders(node: &mut Value) {
    for (field, placeholder) in IDENTITY {
        if field != "providerId" || node[field] != "" {
            node[field] = placeholder.to_string().into();
        }
    }
}

/// The classes that one rendering session has seen, by group.
#[derive(Debug, Default)]
pub(super) struct Classes(BTreeMap<String, Vec<Class>>);

impl Classes {
    /// How the class of `node` shares `component`.
    pub(super) fn sharing(&mut self, component: &ComponentName, node: &NodeContext<'_>) -> &mut Sharing {
        let classes = self.0.entry(node.group.to_owned()).or_default();
        let index = classes.iter().position(|class| class.contains(node)).unwrap_or_else(|| {
            classes.push(Class::of(node));
            classes.len() - 1
        });
        classes[index].components.entry(component.clone()).or_default()
    }
}

/// All template variables of a node of one group, except its identity.
#[derive(Debug)]
struct Class {
    kind: NodeKind,
    architecture: Architecture,
    site: String,
    zone: String,
    labels: BTreeMap<String, String>,
    taints: Vec<String>,
    schedulable: bool,
    disks: Vec<Disk>,
    has_provider_id: bool,
    is_load_balanced: bool,
    os_update: Option<u32>,
    components: BTreeMap<ComponentName, Sharing>,
}

impl Class {
    fn of(node: &NodeContext<'_>) -> Self {
        Self {
            kind: node.kind(),
            architecture: node.architecture,
            site: node.site.to_owned(),
            zone: node.effective_zone().to_owned(),
            labels: node.labels.clone(),
            taints: node.taints.to_vec(),
            schedulable: node.schedulable,
            disks: node.disks.to_vec(),
            has_provider_id: !node.provider_id().is_empty(),
            is_load_balanced: node.is_load_balanced,
            os_update: node.os_update,
            components: BTreeMap::new(),
        }
    }

    fn contains(&self, node: &NodeContext<'_>) -> bool {
        // Every field is named, so that a new one cannot be forgotten here.
        let NodeContext {
            name: _,
            address: _,
            group: _,
            zone: _,
            instance: _,
            role: _,
            ingress: _,
            architecture,
            site,
            labels,
            taints,
            schedulable,
            disks,
            is_load_balanced,
            os_update,
        } = *node;

        self.kind == node.kind()
            && self.architecture == architecture
            && self.site == site
            && self.zone == node.effective_zone()
            && self.labels == *labels
            && self.taints == taints
            && self.schedulable == schedulable
            && self.disks == disks
            && self.has_provider_id != node.provider_id().is_empty()
            && self.is_load_balanced == is_load_balanced
            && self.os_update == os_update
    }
}

/// Whether the nodes of a class share a component.
#[derive(Debug, Default)]
pub(super) enum Sharing {
    #[default]
    Unused,
    /// Only one node has needed the component so far, so sharing would save nothing.
    UsedOnce,
    Shared(Arc<ClassComponent>),
    /// Filling in the placeholders would not give every node its component.
    Impossible,
}

/// A component that is rendered with placeholders.
#[derive(Debug)]
pub(super) struct ClassComponent {
    outline: Arc<ComponentManifest>,
    /// The JSON encoding of `outline`.
    json: Pattern,
    /// The part of it that the digest covers.
    digested_json: Pattern,
    /// The same component for nodes whose credentials have been renewed.
    with_credentials: OnceLock<Arc<Self>>,
}

impl ClassComponent {
    fn new(mut outline: ComponentManifest) -> Arc<Self> {
        let stand_in = outline.credentials.clone();
        let pattern = |json: String| match &stand_in {
            Some(digest) => {
                Pattern::parse(&json.replace(digest.as_str(), &CREDENTIALS_PLACEHOLDER.to_string()))
            }
            None => Pattern::parse(&json),
        };

        Arc::new(Self {
            json: pattern(serde_json::to_string(&outline).expect("a component serializes to JSON")),
            digested_json: pattern(outline.digested_json()),
            outline: Arc::new(outline),
            with_credentials: OnceLock::new(),
        })
    }

    fn with_credentials(&self) -> &Arc<Self> {
        self.with_credentials.get_or_init(|| {
            // A component cannot contain the digest of its own text, so the stand-in occurs only once.
            let stand_in = Digest::of_json(&*self.outline);
            Self::new(ComponentManifest { credentials: Some(stand_in), ..(*self.outline).clone() })
        })
    }

    /// Returns `None` if `outline` cannot serve a class, or does not give the `expected` component for the node with `identity`.
    /// That happens if a setting contains a placeholder, for example.
    pub(super) fn verified(
        outline: ComponentManifest,
        identity: Identity,
        expected: &Rendered,
    ) -> Option<Arc<Self>> {
        if !can_be_filled(&outline) {
            return None;
        }

        let component = Self::new(outline);
        let is_readable = component.fill(&identity).is_ok();
        let filled = component.for_node(identity);
        (is_readable && filled.manifest() == expected.manifest()).then_some(component)
    }

    pub(super) fn for_node(self: &Arc<Self>, identity: Identity) -> Rendered {
        let digest = Digest::of(self.digested_json.fill(&identity).as_bytes());
        let instance = ClassInstance { component: Arc::clone(self), identity, manifest: OnceLock::new() };
        Rendered { digest, content: Content::OfClass(Arc::new(instance)) }
    }

    pub(super) fn for_node_with_credentials(&self, identity: Identity, credentials: &Digest) -> Rendered {
        self.with_credentials().for_node(Identity { credentials: Some(credentials.clone()), ..identity })
    }

    fn fill(&self, identity: &Identity) -> serde_json::Result<ComponentManifest> {
        serde_json::from_str(&self.json.fill(identity))
    }
}

/// Whether all placeholders are in places where filling them in changes nothing else.
fn can_be_filled(outline: &ComponentManifest) -> bool {
    // The planner compares the digest of the outline's live config.
    let mut live_config = outline.live_config.iter().flat_map(|(path, text)| [path, text]);
    let mut certificates = outline.secrets.iter().flat_map(|secrets| secrets.certificates.values());
    !live_config.any(|text| text.contains(is_placeholder))
        && certificates
            .all(|request| has_fixed_order(&request.names) && has_fixed_order(&request.organizations))
}

/// Whether the texts stay distinct and in this order, whatever replaces their placeholders.
fn has_fixed_order(texts: &BTreeSet<String>) -> bool {
    let could_pass = |text: &str, other: &str| {
        text.split_once(is_placeholder).is_some_and(|(before, _)| other.starts_with(before))
    };
    let mut neighbors = texts.iter().zip(texts.iter().skip(1));
    neighbors.all(|(first, second)| !could_pass(first, second) && !could_pass(second, first))
}

/// The component of one node of a class.
#[derive(Debug)]
pub(super) struct ClassInstance {
    component: Arc<ClassComponent>,
    identity: Identity,
    manifest: OnceLock<Arc<ComponentManifest>>,
}

impl ClassInstance {
    pub(super) fn outline(&self) -> &Arc<ComponentManifest> {
        &self.component.outline
    }

    pub(super) fn manifest(&self, digest: &Digest) -> &Arc<ComponentManifest> {
        self.manifest.get_or_init(|| {
            let manifest =
                self.component.fill(&self.identity).expect("an identity needs no escaping in JSON");
            Arc::new(ComponentManifest { digest: digest.clone(), ..manifest })
        })
    }
}

/// A text with gaps for the values of an [`Identity`].
#[derive(Debug)]
struct Pattern {
    /// The text before each gap, and the gap's placeholder.
    parts: Vec<(String, char)>,
    end: String,
}

impl Pattern {
    fn parse(text: &str) -> Self {
        let mut parts = Vec::new();
        let mut start = 0;
        for (at, gap) in text.char_indices().filter(|(_, character)| is_placeholder(*character)) {
            parts.push((text[start..at].to_owned(), gap));
            start = at + gap.len_utf8();
        }
        Self { parts, end: text[start..].to_owned() }
    }

    fn fill(&self, identity: &Identity) -> String {
        let parts = self.parts.iter().flat_map(|(literal, gap)| [literal, identity.value(*gap)]);
        parts.chain([self.end.as_str()]).collect::<Vec<_>>().concat()
    }
}
