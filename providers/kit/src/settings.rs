//! The site and group settings that all clouds have, with their schema and validation.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::Role;
use castrum_model::network::{Ipv4Net, parse_cidr};
use castrum_model::resource::{INSTANCE_TYPE, MachineSettings};
use castrum_model::settings::{SettingProblem, Settings, check_prefix};
use castrum_provider::{Failure, SettingsSchema, Validation, ValidationRequest};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use crate::cloud::Cloud;
use crate::failure::invalid;

const SITE_SCHEMA: &str = include_str!("site.schema.json");

/// The common site settings. `site.schema.json` describes each one.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CloudSettings {
    /// Sorted, without duplicates, and with the host bits cleared.
    #[serde(deserialize_with = "admin_ranges")]
    pub admin: Vec<Ipv4Net>,
    pub cidr: Option<String>,
    pub endpoint: Option<String>,
    pub identity: Option<String>,
    pub instance_type: InstanceTypes,
    pub load_balancers: Option<bool>,
    pub network: Option<ExistingNetwork>,
    pub private: bool,
    pub region: Option<String>,
    pub spot: bool,
    pub tags: BTreeMap<String, String>,
    pub zones: Vec<String>,
}

/// A network that Castrum uses, but never changes or deletes.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExistingNetwork {
    pub id: String,
    /// One subnet, or one per zone in a cloud with zonal subnets.
    pub subnets: Vec<String>,
    /// The subnets for machines and load balancers with public addresses, in a cloud that needs separate ones.
    #[serde(default)]
    pub public_subnets: Vec<String>,
}

/// The `instanceType` setting, which overrides the choice by machine size.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(untagged)]
pub enum InstanceTypes {
    #[default]
    BySize,
    All(String),
    ByRole(BTreeMap<Role, String>),
}

impl InstanceTypes {
    pub fn for_role(&self, role: Role) -> Option<&str> {
        match self {
            Self::BySize => None,
            Self::All(name) => Some(name),
            Self::ByRole(names) => names.get(&role).map(String::as_str),
        }
    }
}

impl CloudSettings {
    /// The settings that are fixed when a machine of `role` is created.
    pub(crate) fn machine_settings(&self, role: Role) -> MachineSettings {
        let values = [
            ("identity", self.identity.as_deref()),
            (INSTANCE_TYPE, self.instance_type.for_role(role)),
            ("spot", (self.spot && role != Role::Master).then_some("true")),
        ];
        values.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned()))).collect()
    }
}

/// Parses a site's settings into [`CloudSettings`], or into a provider's own type. Ignores unknown keys.
pub fn parse<T: DeserializeOwned>(provider: &str, settings: &Settings) -> Result<T, Failure> {
    serde_json::from_value(json!(settings)).map_err(|error| {
        invalid(format!("the settings of provider `{provider}` are not valid: {error}"))
            .with_hint("run `castrum validate` for details")
    })
}

fn admin_range(text: &str) -> Result<Ipv4Net, String> {
    let range = parse_cidr(text).map(|range| range.trunc());
    range.ok_or_else(|| format!("`{text}` in `admin` is not a valid IPv4 address range"))
}

fn admin_ranges<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Ipv4Net>, D::Error> {
    let ranges: Result<BTreeSet<_>, _> =
        Vec::<String>::deserialize(deserializer)?.iter().map(|text| admin_range(text)).collect();
    ranges.map(Vec::from_iter).map_err(serde::de::Error::custom)
}

/// Returns the schemas of the site and group settings, and the problems that they cannot express.
pub(crate) fn validate<C: Cloud>(request: &ValidationRequest) -> Validation {
    let mut settings = request.settings.clone();
    let admin = settings.remove("admin").unwrap_or_default();
    let admin = admin.as_array().into_iter().flatten().filter_map(Value::as_str);
    let hint = "list the address ranges from which you run Castrum, as in `admin: [203.0.113.7/32]`";
    let mut problems: Vec<_> = admin
        .filter_map(|text| admin_range(text).err())
        .map(|text| SettingProblem::new("admin", text, hint))
        .collect();

    let cidr = settings.get("cidr");
    // AWS allows a network of at most /16 and a subnet of at least /28. A /24 has room for sixteen subnets.
    problems.extend(cidr.and_then(|cidr| check_prefix("cidr", cidr, 16..=24)));

    let creates_network = !settings.contains_key("network");
    for name in C::NETWORK_SETTINGS.iter().chain(&["cidr"]) {
        if !creates_network && settings.contains_key(*name) {
            let text = format!("`{name}` cannot be combined with an existing `network`");
            problems.push(SettingProblem::new(name, text, format!("remove `{name}`")));
        }
    }

    // The schema reports the settings that cannot be parsed.
    if let Ok(parsed) = parse::<CloudSettings>(C::NAME, &settings) {
        let reserved = parsed.tags.keys().filter(|key| key.to_ascii_lowercase().starts_with("castrum-"));
        let problem = |key| format!("the tag `{key}` begins with `castrum-`, which is reserved");
        problems.extend(reserved.map(|key| SettingProblem::new("tags", problem(key), "rename the tag")));
        problems.extend(C::validate(&parsed, &request.zones));
    }

    Validation {
        schema: schema(C::SCHEMA),
        problems,
        ranges: cidr.and_then(Value::as_str).map(str::to_owned).into_iter().collect(),
        firewalls: true,
        creates_network,
        default_pool: creates_network.then(|| "10.0.0.0/8".to_owned()),
        ..Validation::default()
    }
}

/// The common schema with a cloud's `patch`. A group has the site's machine settings.
fn schema(patch: &str) -> SettingsSchema {
    let [mut site, patch] = [SITE_SCHEMA, patch]
        .map(|text| serde_json::from_str::<Value>(text).expect("the schema is valid JSON"));
    merge_patch(&mut site, patch);
    let mut properties = json!({ INSTANCE_TYPE: site["$defs"]["instanceType"] });
    for name in ["identity", "spot"] {
        if let Some(property) = site["properties"].get(name) {
            properties[name] = property.clone();
        }
    }
    let group = json!({ "type": "object", "additionalProperties": false, "properties": properties });
    SettingsSchema { site: Some(site), group: Some(group), host: None }
}

/// Applies a JSON merge patch (RFC 7386).
fn merge_patch(target: &mut Value, patch: Value) {
    match (target, patch) {
        (Value::Object(fields), Value::Object(patch)) => {
            for (key, value) in patch {
                if value.is_null() {
                    fields.remove(&key);
                } else {
                    merge_patch(fields.entry(key).or_insert(Value::Null), value);
                }
            }
        }
        (target, patch) => *target = patch,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(value: Value) -> Result<CloudSettings, Failure> {
        parse("test", &serde_json::from_value(value).expect("an object"))
    }

    #[test]
    fn admin_ranges_are_normalized_or_rejected() {
        let settings = read(json!({ "admin": ["203.0.113.9/24", "203.0.113.0/24"] }));
        let admin: Vec<_> = settings.expect("settings").admin.iter().map(ToString::to_string).collect();
        assert_eq!(admin, ["203.0.113.0/24"]);
        for range in ["203.0.113.7", "203.0.113.7/33", "010.0.0.0/8", "2001:db8::/64"] {
            let failure = read(json!({ "admin": [range] })).expect_err("the range is invalid");
            assert!(failure.message.contains(range), "{failure}");
        }
    }

    #[test]
    fn machine_settings_follow_the_role() {
        let settings =
            read(json!({ "instanceType": { "master": "large" }, "spot": true })).expect("settings");
        assert_eq!(json!(settings.machine_settings(Role::Master)), json!({ "instanceType": "large" }));
        assert_eq!(json!(settings.machine_settings(Role::Agent)), json!({ "spot": "true" }));
    }

    #[test]
    fn setting_that_a_cloud_removes_is_missing_from_the_site_and_group_schemas() {
        let patched = schema(r#"{ "properties": { "spot": null, "project": { "type": "string" } } }"#);
        let site = patched.site.expect("a schema");
        let group = patched.group.expect("a schema");
        let has = |schema: &Value| {
            ["spot", "project", "identity"].map(|name| schema["properties"].get(name).is_some())
        };
        assert_eq!((has(&site), has(&group)), ([false, true, true], [false, false, true]));
    }
}
