//! The site and group settings that all clouds have, with their schema and validation.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::Role;
use castrum_model::network::{Ipv4Net, parse_cidr};
use castrum_model::resource::{INSTANCE_TYPE, MachineSettings};
use castrum_provider::SettingsSchema;
use castrum_provider::settings::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

/// The settings of a cloud site.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(extend("required" = ["admin"]))]
pub struct CloudSettings {
    /// The IPv4 ranges of the operators, including the host that runs Castrum or its bastion. The machines are
    /// unreachable without one.
    #[serde(deserialize_with = "admin_ranges")]
    #[schemars(with = "Vec<String>", length(min = 1), extend("examples" = [["203.0.113.7/32"]]))]
    pub admin: Vec<Ipv4Net>,
    /// The IPv4 range of the network that Castrum creates, from /16 to /24. Defaults to `10.N.0.0/16`, where N derives
    /// from the cluster id.
    #[schemars(extend("examples" = ["10.20.0.0/16"]))]
    pub cidr: Option<String>,
    /// Another API endpoint, as a URL that begins with `https://` or `http://`.
    #[schemars(pattern(r"^https?://[A-Za-z0-9._:/\[\]-]+$"))]
    pub endpoint: Option<String>,
    /// An existing cloud identity whose credentials the machines get. By default, they get none.
    #[schemars(length(min = 1))]
    pub identity: Option<String>,
    /// One machine type, or a map from `master`, `agent` or `public-agent` to a machine type. Defaults to the smallest
    /// type that fits a group's `size`.
    pub instance_type: InstanceTypes,
    /// Whether the masters and the public agents get load balancers. Without them, clients use the machines' own
    /// addresses.
    #[schemars(extend("default" = true))]
    pub load_balancers: Option<bool>,
    /// An existing network. Castrum never changes or deletes it, so it must already give machines outbound access.
    pub network: Option<ExistingNetwork>,
    /// Whether machines and load balancers have only private addresses. Castrum then needs a route to the network, or
    /// the site's `bastion`.
    pub private: bool,
    /// The account's quotas, by [`PublishedQuota::setting`](crate::quotas::PublishedQuota::setting).
    #[schemars(skip)]
    pub quotas: BTreeMap<String, usize>,
    /// The region.
    #[schemars(length(min = 1))]
    pub region: Option<String>,
    /// Whether agents and public agents run on spot machines. Masters never do.
    pub spot: bool,
    /// Your own tags for every object that Castrum creates.
    #[schemars(extend("examples" = [{"team": "platform"}]))]
    pub tags: BTreeMap<String, String>,
    /// The zones over which machines are spread, unless their group lists its own.
    pub zones: Vec<String>,
}

/// A network that Castrum uses, but never changes or deletes.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ExistingNetwork {
    /// The network.
    #[schemars(length(min = 1))]
    pub id: String,
    /// The subnet for the machines.
    #[schemars(length(min = 1, max = 1), inner(length(min = 1)))]
    pub subnets: Vec<String>,
    /// The subnets for machines and load balancers with public addresses, in a cloud that needs separate ones.
    #[serde(default)]
    #[schemars(skip)]
    pub public_subnets: Vec<String>,
}

/// The `instanceType` setting, which overrides the choice by machine size.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum InstanceTypes {
    #[default]
    #[schemars(skip)]
    BySize,
    All(TypeName),
    #[serde(rename_all = "kebab-case")]
    ByRole {
        master: Option<TypeName>,
        agent: Option<TypeName>,
        public_agent: Option<TypeName>,
    },
}

// The reference lets a cloud refine all uses at once.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[schemars(extend("$ref" = "#/$defs/instanceType"))]
pub struct TypeName(String);

impl InstanceTypes {
    pub fn for_role(&self, role: Role) -> Option<&str> {
        let name = match (self, role) {
            (Self::BySize, _) => return None,
            (Self::All(name), _) => name,
            (Self::ByRole { master, .. }, Role::Master) => master.as_ref()?,
            (Self::ByRole { agent, .. }, Role::Agent) => agent.as_ref()?,
            (Self::ByRole { public_agent, .. }, Role::PublicAgent) => public_agent.as_ref()?,
        };
        Some(&name.0)
    }
}

/// The settings in which a group's machines differ from the site's.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GroupSettings<'a> {
    /// The name of the machine type. It overrides `size.cpus` and `size.memory`.
    #[schemars(length(min = 1))]
    pub instance_type: Option<&'a str>,
    pub identity: Option<&'a str>,
    pub spot: Option<bool>,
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

pub(crate) fn admin_range(text: &str) -> Result<Ipv4Net, String> {
    let range = parse_cidr(text).map(|range| range.trunc());
    range.ok_or_else(|| format!("`{text}` in `admin` is not a valid IPv4 address range"))
}

/// Sorts the ranges, clears their host bits and drops duplicates.
fn admin_ranges<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Ipv4Net>, D::Error> {
    let ranges: Result<BTreeSet<_>, _> =
        Vec::<String>::deserialize(deserializer)?.iter().map(|text| admin_range(text)).collect();
    ranges.map(Vec::from_iter).map_err(serde::de::Error::custom)
}

/// Combines the schemas of the common settings with that of a cloud's `own` settings and its [`crate::Cloud::SCHEMA_PATCH`].
pub fn schemas(mut own: Value, patch: &str) -> SettingsSchema {
    let mut site = schema::<CloudSettings>();
    let mut group = schema::<GroupSettings<'_>>();
    site["$defs"][INSTANCE_TYPE] = group["properties"][INSTANCE_TYPE].clone();

    let required = [&site, &own].into_iter().filter_map(|schema| schema["required"].as_array());
    own["required"] = required.flatten().cloned().collect();
    merge_patch(&mut site, own);
    merge_patch(&mut site, serde_json::from_str(patch).expect("the patch is valid JSON"));

    // A group's settings follow the site's, also where the cloud has refined or removed them.
    let inherited = json!({
        INSTANCE_TYPE: site["$defs"][INSTANCE_TYPE],
        "identity": site["properties"]["identity"],
        "spot": site["properties"]["spot"],
    });
    merge_patch(&mut group["properties"], inherited);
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
    use castrum_provider::Failure;
    use castrum_provider::settings::parse;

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
        let own = json!({ "properties": { "project": { "type": "string" } } });
        let patched = schemas(own, r#"{ "properties": { "spot": null } }"#);
        let site = patched.site.expect("a schema");
        let group = patched.group.expect("a schema");
        let has = |schema: &Value| {
            ["spot", "project", "identity"].map(|name| schema["properties"].get(name).is_some())
        };
        assert_eq!((has(&site), has(&group)), ([false, true, true], [false, false, true]));
    }
}
