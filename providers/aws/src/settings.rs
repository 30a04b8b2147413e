//! Parses the blueprint settings of an AWS site, without calling AWS.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use castrum_model::names::Role;
use castrum_model::settings::SettingProblem;
use castrum_provider::Failure;
use ipnet::IpNet;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::failure::invalid;

/// Every setting, with a description of its valid values.
const KNOWN: [(&str, &str); 11] = [
    ("admin", "a list of address ranges such as `[203.0.113.0/24]`"),
    ("cidr", "an IPv4 range such as `10.20.0.0/16`"),
    ("endpoint", "a URL that begins with `https://` or `http://`"),
    ("gateways", "`single` or `per-zone`"),
    (
        "image",
        "a `name`, and the owner as `owner`: a 12-digit account ID, `self`, `amazon` or `aws-marketplace`",
    ),
    ("instanceProfile", "the name of an IAM instance profile"),
    (
        "instanceType",
        "an instance type such as `m7i.large`, or a map from `master`, `agent` or `public-agent` to an instance type",
    ),
    ("region", "a region such as `eu-central-1`"),
    ("spot", "`true` to run agents on spot instances, or `false`"),
    ("stale", "a whole number of milliseconds, 0 or more"),
    ("zones", "a list of availability zones such as `[eu-central-1a]`"),
];
/// EC2 is eventually consistent: a new object may be missing from listings for this many milliseconds.
const STALE_MS: u64 = 10_000;
/// The AWS account that publishes the official Debian images.
const DEBIAN_ACCOUNT: &str = "136693071363";

/// A site's settings.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Settings {
    pub(crate) admin: Vec<IpNet>,
    pub(crate) endpoint: Option<String>,
    pub(crate) image: Option<ImageName>,
    pub(crate) instance_profile: Option<String>,
    pub(crate) instance_type: InstanceTypes,
    pub(crate) region: Option<String>,
    pub(crate) spot: bool,
    pub(crate) stale_ms: u64,
    pub(crate) zones: Vec<String>,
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
    /// Reads the settings of a site. Fails with the first problem.
    pub(crate) fn read(settings: &BTreeMap<String, Value>) -> Result<Self, Failure> {
        let (settings, problems) = Self::parse(settings);
        match problems.into_iter().next() {
            Some(SettingProblem { message, hint, .. }) => Err(Failure { hint, ..invalid(message) }),
            None => Ok(settings),
        }
    }

    /// Reads the settings of a site, and lists those that are unknown, missing or of the wrong type.
    pub(crate) fn parse(settings: &BTreeMap<String, Value>) -> (Self, Vec<SettingProblem>) {
        let problems = SettingProblem::unknown("provider `aws`", settings, &KNOWN.map(|(name, _)| name));
        let mut reader = Reader { settings, problems };
        let parsed = Self {
            admin: reader.admin(),
            endpoint: reader.value("endpoint"),
            image: reader.value("image"),
            instance_profile: reader.value("instanceProfile"),
            instance_type: reader.value("instanceType").unwrap_or_default(),
            region: reader.value("region"),
            spot: reader.value("spot").unwrap_or_default(),
            stale_ms: reader.value("stale").unwrap_or(STALE_MS),
            zones: reader.value("zones").unwrap_or_default(),
        };
        (parsed, reader.problems)
    }
}

/// The problem of an invalid value. It names the setting, the value and what is expected.
pub(crate) fn malformed(name: &str, value: &Value) -> SettingProblem {
    let expected = KNOWN.iter().find(|(known, _)| *known == name).map_or("", |(_, expected)| expected);
    SettingProblem::malformed(name, value, expected)
}

/// Reads typed values from a settings map and collects the problems.
struct Reader<'a> {
    settings: &'a BTreeMap<String, Value>,
    problems: Vec<SettingProblem>,
}

impl Reader<'_> {
    fn value<T: DeserializeOwned>(&mut self, name: &str) -> Option<T> {
        let value = self.settings.get(name).filter(|value| !value.is_null())?;
        T::deserialize(value).inspect_err(|_| self.problems.push(malformed(name, value))).ok()
    }

    /// The `admin` ranges: sorted, without duplicates, and with the host bits cleared as EC2 does.
    fn admin(&mut self) -> Vec<IpNet> {
        const HINT: &str =
            "list the address ranges from which you run Castrum, as in `admin: [203.0.113.7/32]`";
        if self.settings.get("admin").is_none_or(|value| value.is_null() || *value == json!([])) {
            let text = "setting `admin` of provider `aws` is missing, so the machines would be unreachable";
            self.problems.push(SettingProblem::new("admin", text, HINT));
        }
        let mut ranges = BTreeSet::new();
        for text in self.value::<Vec<String>>("admin").unwrap_or_default() {
            // `ipnet` accepts leading zeros, which other programs read as octal. `IpAddr` rejects them.
            let has_address =
                text.split_once('/').is_some_and(|(address, _)| address.parse::<IpAddr>().is_ok());
            if has_address && let Ok(range) = text.parse::<IpNet>() {
                ranges.insert(range.trunc());
            } else {
                let text =
                    format!("`{text}` in setting `admin` of provider `aws` is not a valid address range");
                self.problems.push(SettingProblem::new("admin", text, HINT));
            }
        }
        ranges.into_iter().collect()
    }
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
            (json!({ "admin": ["0.0.0.0/0"], "regoin": "x" }), "`regoin`", "did you mean `region`?"),
            (json!({ "admin": ["0.0.0.0/0"], "spot": "yes" }), "`spot`", "spot instances"),
            (json!({ "admin": ["0.0.0.0/0"], "image": { "owner": "x" } }), "`image`", "the owner"),
        ] {
            let failure = read(&wrong).expect_err("the settings are invalid");
            assert_eq!(failure.class, FailureClass::Invalid);
            assert!(failure.message.contains(expected), "{failure}");
            assert!(failure.hint.as_deref().unwrap_or_default().contains(hint), "{:?}", failure.hint);
        }
    }
}
