//! Parses the blueprint settings of an AWS site, without calling AWS.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use castrum_model::names::Role;
use castrum_model::settings::SettingProblem;
use castrum_provider::Failure;
use ipnet::IpNet;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::failure::invalid;

/// The default of `stale`: for how many milliseconds a new object may be missing from EC2's listings.
const STALE_MS: u64 = 10_000;
/// The AWS account that publishes the official Debian images.
const DEBIAN_ACCOUNT: &str = "136693071363";

/// A site's settings. Castrum itself reads `cidr` and `gateways`, and rejects unknown keys.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Settings {
    /// Read by [`admin_ranges`].
    #[serde(skip)]
    pub(crate) admin: Vec<IpNet>,
    pub(crate) endpoint: Option<String>,
    pub(crate) image: Option<ImageName>,
    pub(crate) instance_profile: Option<String>,
    #[serde(default)]
    pub(crate) instance_type: InstanceTypes,
    pub(crate) region: Option<String>,
    #[serde(default)]
    pub(crate) spot: bool,
    #[serde(rename = "stale", default = "default_stale_ms")]
    pub(crate) stale_ms: u64,
    #[serde(default)]
    pub(crate) zones: Vec<String>,
}

fn default_stale_ms() -> u64 {
    STALE_MS
}

/// Selects AMIs by owner and name.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ImageName {
    /// The account that owns the image.
    pub(crate) owner: String,
    /// The image name, in which `*` matches any text.
    pub(crate) name: String,
}

impl ImageName {
    /// The official image of a release, as in `debian-12`.
    pub(crate) fn of_release(release: &str) -> Self {
        Self { owner: DEBIAN_ACCOUNT.to_owned(), name: format!("{release}-amd64-*") }
    }
}

/// The `instanceType` setting, which overrides the choice by machine size.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(untagged)]
pub(crate) enum InstanceTypes {
    #[default]
    BySize,
    All(String),
    ByRole(BTreeMap<Role, String>),
}

impl InstanceTypes {
    /// The configured instance type for a role, if any.
    pub(crate) fn for_role(&self, role: Role) -> Option<&str> {
        match self {
            Self::BySize => None,
            Self::All(name) => Some(name),
            Self::ByRole(names) => names.get(&role).map(String::as_str),
        }
    }
}

impl Settings {
    pub(crate) fn read(settings: &BTreeMap<String, Value>) -> Result<Self, Failure> {
        let admin = admin_ranges(settings)
            .map_err(|problem| Failure { hint: problem.hint, ..invalid(problem.message) })?;
        let parsed: Self = serde_json::from_value(json!(settings)).map_err(|error| {
            invalid(format!("the settings of provider `aws` are not valid: {error}"))
                .with_hint("run `castrum validate` for details")
        })?;
        Ok(Self { admin, ..parsed })
    }
}

/// The `admin` ranges: sorted, without duplicates, and with the host bits cleared as EC2 does.
pub(crate) fn admin_ranges(settings: &BTreeMap<String, Value>) -> Result<Vec<IpNet>, SettingProblem> {
    const HINT: &str = "list the address ranges from which you run Castrum, as in `admin: [203.0.113.7/32]`";
    let Some(listed) = settings.get("admin").and_then(Value::as_array).filter(|listed| !listed.is_empty())
    else {
        let text = "setting `admin` of provider `aws` is missing, so the machines would be unreachable";
        return Err(SettingProblem::new("admin", text, HINT));
    };
    let mut ranges = BTreeSet::new();
    for text in listed.iter().map(|range| range.as_str().unwrap_or_default()) {
        // `ipnet` accepts leading zeros, which other programs read as octal. `IpAddr` rejects them.
        let has_address = text.split_once('/').is_some_and(|(address, _)| address.parse::<IpAddr>().is_ok());
        let Some(range) = text.parse::<IpNet>().ok().filter(|_| has_address) else {
            let text = format!("`{text}` in setting `admin` of provider `aws` is not a valid address range");
            return Err(SettingProblem::new("admin", text, HINT));
        };
        ranges.insert(range.trunc());
    }
    Ok(ranges.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use castrum_provider::FailureClass;

    use super::*;

    fn read(value: &Value) -> Result<Settings, Failure> {
        Settings::read(&serde_json::from_value(value.clone()).expect("an object"))
    }

    #[test]
    fn omitted_settings_have_defaults() {
        let settings = read(&json!({ "admin": ["203.0.113.9/24", "203.0.113.0/24", "2001:db8::1/64"] }));
        let settings = settings.expect("settings");
        let admin: Vec<_> = settings.admin.iter().map(ToString::to_string).collect();
        assert_eq!(
            admin,
            ["203.0.113.0/24", "2001:db8::/64"],
            "ranges are deduplicated and their host bits cleared"
        );
        assert_eq!((settings.stale_ms, settings.spot), (STALE_MS, false));
        assert_eq!(settings.instance_type.for_role(Role::Master), None);
    }

    #[test]
    fn instance_type_is_set_globally_or_per_role() {
        let admin = json!(["0.0.0.0/0"]);
        let all = read(&json!({ "admin": admin, "instanceType": "m7i.large" })).expect("settings");
        assert_eq!(all.instance_type.for_role(Role::Agent), Some("m7i.large"));
        let roles = json!({ "master": "c7i.xlarge", "public-agent": "t3.small" });
        let roles = read(&json!({ "admin": admin, "instanceType": roles })).expect("settings").instance_type;
        assert_eq!(roles.for_role(Role::Master), Some("c7i.xlarge"));
        assert_eq!(
            (roles.for_role(Role::Agent), roles.for_role(Role::PublicAgent)),
            (None, Some("t3.small"))
        );
    }

    #[test]
    fn invalid_settings_are_rejected_with_a_hint() {
        for (wrong, expected, hint) in [
            (json!({}), "`admin`", "admin: [203.0.113.7/32]"),
            (json!({ "admin": [] }), "`admin`", "admin: [203.0.113.7/32]"),
            (json!({ "admin": ["203.0.113.7"] }), "`203.0.113.7`", "admin: [203.0.113.7/32]"),
            (json!({ "admin": ["203.0.113.7/33"] }), "`203.0.113.7/33`", "admin: ["),
            (json!({ "admin": ["010.0.0.0/8"] }), "`010.0.0.0/8`", "admin: ["),
            (json!({ "admin": ["0.0.0.0/0"], "spot": "yes" }), "expected a boolean", "castrum validate"),
        ] {
            let failure = read(&wrong).expect_err("the settings are invalid");
            assert_eq!(failure.class, FailureClass::Invalid);
            assert!(failure.message.contains(expected), "{failure}");
            assert!(failure.hint.as_deref().unwrap_or_default().contains(hint), "{:?}", failure.hint);
        }
    }
}
