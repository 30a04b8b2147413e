//! The messages of the provider protocol (`providers/PROTOCOL.md`) and their JSON encoding.
//!
//! Only this module serializes user data, which holds a join token. The types that carry it do not implement `Debug`.

pub(crate) mod framing;

use std::collections::BTreeMap;

use castrum_model::names::{ClusterId, Digest, ResourceKind, ResourcePath, Role, SiteName};
use castrum_model::resource::MachineSettings;
use castrum_model::settings::SettingProblem;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    Abilities, Blind, BootData, CLUSTER_LABEL, Failure, MachineSpec, Observation, PowerState, RESOURCE_LABEL,
    ResourceSeen, ResourceSpec, Wanted, idempotency_key,
};

/// The version of the contract that is spoken here.
pub const CONTRACT_VERSION: u32 = 1;

/// The first message: for which site of which cluster a provider is wanted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Hello {
    /// The version of the contract that the installer speaks.
    pub contract: u32,
    /// The cluster.
    pub cluster: ClusterId,
    /// The site.
    pub site: SiteName,
    /// What the blueprint says about the site.
    #[serde(default)]
    pub settings: BTreeMap<String, Value>,
}

impl Hello {
    /// A greeting in the version of this crate.
    pub fn new(cluster: ClusterId, site: SiteName, settings: BTreeMap<String, Value>) -> Self {
        Self { contract: CONTRACT_VERSION, cluster, site, settings }
    }
}

/// A provider's answer to the greeting.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Welcome {
    pub(crate) contract: u32,
    pub(crate) provider: String,
    pub(crate) version: String,
    pub(crate) abilities: WireAbilities,
}

/// A provider that does not take the greeting.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Refusal {
    pub(crate) failure: Failure,
}

/// Abilities without the provider's name, which stands beside them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent capabilities")]
pub(crate) struct WireAbilities {
    kinds: Vec<String>,
    boot_data: bool,
    power: bool,
    #[serde(default, skip_serializing_if = "is_zero")]
    stale_ms: u64,
    #[serde(default, skip_serializing_if = "is_false")]
    image_names: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    fixed: Vec<String>,
    #[serde(default, skip_serializing_if = "is_false")]
    identity: bool,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    machine_settings: BTreeMap<Role, MachineSettings>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde hands over a reference")]
fn is_false(flag: &bool) -> bool {
    !flag
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde hands over a reference")]
fn is_zero(millis: &u64) -> bool {
    *millis == 0
}

impl WireAbilities {
    pub(crate) fn of(abilities: &Abilities) -> Self {
        let kinds = abilities.kinds.iter().map(|kind| kind.as_str().to_owned()).collect();
        let Abilities { boot_data, power, stale_ms, image_names, identity, .. } = *abilities;
        let machine_settings = abilities.machine_settings.clone();
        let fixed = abilities.fixed.iter().map(|property| property.as_str().to_owned()).collect();
        Self { kinds, boot_data, power, stale_ms, image_names, fixed, identity, machine_settings }
    }

    /// Kinds and properties that are not known here are left out: nothing here could ask for them.
    pub(crate) fn read(&self, provider: &str) -> Abilities {
        let known = |kind: &ResourceKind| self.kinds.iter().any(|name| name == kind.as_str());
        Abilities {
            provider: provider.to_owned(),
            kinds: ResourceKind::ALL.into_iter().filter(known).collect(),
            boot_data: self.boot_data,
            power: self.power,
            stale_ms: self.stale_ms,
            image_names: self.image_names,
            fixed: self.fixed.iter().filter_map(|name| name.parse().ok()).collect(),
            identity: self.identity,
            machine_settings: self.machine_settings.clone(),
        }
    }
}

/// What is asked for.
#[derive(Serialize, Deserialize)]
#[serde(tag = "verb", rename_all = "kebab-case")]
pub(crate) enum Verb {
    Observe,
    Ensure {
        wanted: Box<WireWanted>,
    },
    Remove {
        path: ResourcePath,
    },
    PowerState {
        machine: ResourcePath,
    },
    PowerSet {
        machine: ResourcePath,
        power: PowerState,
    },
    PowerKill {
        machine: ResourcePath,
    },
    Preflight {
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        machines: Vec<MachineSpec>,
    },
    FindImage {
        release: String,
    },
    #[serde(other)]
    Unknown,
}

impl Verb {
    /// The name of the verb in the protocol.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Observe => "observe",
            Self::Ensure { .. } => "ensure",
            Self::Remove { .. } => "remove",
            Self::PowerState { .. } => "power-state",
            Self::PowerSet { .. } => "power-set",
            Self::PowerKill { .. } => "power-kill",
            Self::Preflight { .. } => "preflight",
            Self::FindImage { .. } => "find-image",
            Self::Unknown => "unknown",
        }
    }
}

/// One resource as it shall be, with all that a provider in another language would have to compute.
#[derive(Serialize, Deserialize)]
pub(crate) struct WireWanted {
    path: ResourcePath,
    spec: ResourceSpec,
    /// The digest of the spec.
    digest: Digest,
    /// The idempotency key of its creation.
    key: String,
    /// What it has to carry.
    labels: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    boot_data: Option<String>,
}

impl WireWanted {
    pub(crate) fn of(wanted: &Wanted, cluster: &ClusterId) -> Self {
        let labels =
            [(CLUSTER_LABEL, cluster.to_string()), (RESOURCE_LABEL, wanted.path.to_string())].into_iter();
        Self {
            path: wanted.path.clone(),
            spec: wanted.spec.clone(),
            digest: wanted.spec.digest(),
            key: idempotency_key(cluster, &wanted.path),
            labels: labels.map(|(name, value)| (name.to_owned(), value)).collect(),
            boot_data: wanted.boot_data.as_ref().map(|boot_data| boot_data.expose().to_owned()),
        }
    }

    /// `None`: the spec says something that is not known here, and would be left out silently.
    pub(crate) fn read(self) -> Option<Wanted> {
        let same = self.spec.digest() == self.digest;
        same.then(|| Wanted {
            path: self.path,
            spec: self.spec,
            boot_data: self.boot_data.map(BootData::new),
        })
    }
}

/// What was seen in one look. The time is the asker's.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct WireObservation {
    pub(crate) seen: BTreeMap<ResourcePath, ResourceSeen>,
    #[serde(default)]
    pub(crate) blind: Vec<Blind>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) identity: Option<String>,
}

impl From<Observation> for WireObservation {
    fn from(whole: Observation) -> Self {
        Self { seen: whole.seen, blind: whole.blind, identity: whole.identity }
    }
}

/// A message with its kind, as one line.
fn line(say: &str, body: impl Serialize) -> String {
    // Everything here is plain data, whose keys are texts.
    let mut body = serde_json::to_value(body).unwrap_or_default();
    body["say"] = say.into();
    format!("{body}\n")
}

pub(crate) fn hello(hello: &Hello) -> String {
    line("hello", hello)
}

/// A `hello` that asks for validation only.
pub(crate) fn validate(hello: &Hello, zones: &[String]) -> String {
    let mut body = serde_json::to_value(hello).unwrap_or_default();
    body["validate"] = json!({ "zones": zones });
    line("hello", body)
}

pub(crate) fn validated(validation: &Validation) -> String {
    line("validated", validation)
}

/// The zones in a `hello` line that asks for validation only; `None` for any other line.
pub(crate) fn zones_to_validate(line: &[u8]) -> Option<Vec<String>> {
    let hello: Value = serde_json::from_slice(line).ok()?;
    Some(Vec::deserialize(&hello.get("validate")?["zones"]).unwrap_or_default())
}

pub(crate) fn welcome(welcome: &Welcome) -> String {
    line("hello", welcome)
}

pub(crate) fn refuse(failure: &Failure) -> String {
    line("refuse", json!({ "failure": failure }))
}

pub(crate) fn call(id: u64, deadline_ms: u64, verb: &Verb) -> String {
    let mut body = serde_json::to_value(verb).unwrap_or_default();
    body["id"] = id.into();
    body["deadline_ms"] = deadline_ms.into();
    line("call", body)
}

pub(crate) fn cancel(id: u64) -> String {
    line("cancel", json!({ "id": id }))
}

pub(crate) fn shutdown() -> String {
    line("shutdown", json!({}))
}

pub(crate) fn answer(id: u64, result: &Result<Value, Failure>) -> String {
    match result {
        Ok(result) => line("answer", json!({ "id": id, "result": result })),
        Err(failure) => line("failure", json!({ "id": id, "failure": failure })),
    }
}

/// What is wrong with a text that should be JSON, without a word of it.
pub(crate) fn describe_json_error(error: &serde_json::Error) -> String {
    format!("{:?} error in column {}", error.classify(), error.column())
}

/// The part of a blueprint that a provider validates.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ValidationRequest {
    /// The site's settings.
    pub settings: BTreeMap<String, Value>,
    /// Every zone that the site's settings or its groups name.
    pub zones: Vec<String>,
}

/// A provider's verdict on a site's settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Validation {
    /// Every unknown, malformed or missing setting.
    pub problems: Vec<SettingProblem>,
    /// The IPv4 range from which the provider picks the network of a site without `cidr`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_pool: Option<String>,
}

#[cfg(test)]
mod tests {
    use castrum_model::resource::Property;

    use super::*;

    #[test]
    fn abilities_come_through_whole_and_without_what_is_not_known_here() {
        let told = Abilities {
            provider: "place".to_owned(),
            kinds: vec![ResourceKind::Network, ResourceKind::Machine],
            boot_data: true,
            power: true,
            stale_ms: 7,
            image_names: true,
            fixed: Property::ALL.into(),
            identity: true,
            machine_settings: [(Role::PublicAgent, [("spot".to_owned(), "true".to_owned())].into())].into(),
        };
        let mut wire = serde_json::to_value(WireAbilities::of(&told)).expect("JSON");
        wire["fixed"].as_array_mut().expect("a list").push("colour".into());
        wire["kinds"].as_array_mut().expect("a list").push("moon".into());
        let read: WireAbilities = serde_json::from_value(wire).expect("abilities");
        assert_eq!(read.read("place"), told);
    }
}
