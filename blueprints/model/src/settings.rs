//! Problems in the `settings` map of a site or component. Providers report them in this form.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::diagnostic::{did_you_mean, quote};
use crate::network::{parse_cidr, reserved};

/// The values of a `settings` map in the blueprint, by key.
pub type Settings = BTreeMap<String, Value>;

/// A string without its quotes, or any other value as JSON.
pub fn plain_text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// An invalid setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingProblem {
    /// The keys from the `settings` map to the value. Empty if the problem concerns the whole map.
    #[serde(default)]
    pub path: Vec<String>,
    pub message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

impl SettingProblem {
    /// A problem with the top-level setting `name`.
    pub fn new(name: &str, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { path: vec![name.to_owned()], message: message.into(), hint: Some(hint.into()) }
    }

    /// The problem that the setting `name` has an invalid `value`. `expected` describes the valid values.
    pub fn malformed(name: &str, value: &Value, expected: &str) -> Self {
        let value = quote(&plain_text(value));
        Self::new(name, format!("{value} is not a valid value for `{name}`"), format!("use {expected}"))
    }

    /// One problem for each key of `settings` that is not in `known`. `owner` reads like "provider `ssh`".
    pub fn unknown(owner: &str, settings: &BTreeMap<String, Value>, known: &[&str]) -> Vec<Self> {
        let unknown = settings.keys().filter(|name| !known.contains(&name.as_str()));
        let problem = |name: &String| {
            Self::new(name, format!("{owner} has no setting {}", quote(name)), suggestion(name, known))
        };
        unknown.map(problem).collect()
    }
}

/// A hint for the unknown name `name`: the closest of `known`, or the whole list.
pub fn suggestion(name: &str, known: &[&str]) -> String {
    did_you_mean(name, known.iter().copied()).unwrap_or_else(|| match known {
        [] => "remove it; there are no settings here".to_owned(),
        _ => format!("remove it, or use one of `{}`", known.join("`, `")),
    })
}

/// Checks an IPv4 range in CIDR notation. If `host` is true, the address part must be a host in the range;
/// otherwise it must be the network address.
pub fn check_range(name: &str, value: &Value, host: bool) -> Option<SettingProblem> {
    let expected = if host {
        "an IPv4 host address with its prefix length, such as `172.20.0.1/24`"
    } else {
        "an IPv4 range in CIDR notation, such as `172.20.0.0/16`"
    };
    let Some(range) = value.as_str().and_then(parse_cidr) else {
        return Some(SettingProblem::malformed(name, value, expected));
    };
    if let Some(message) = reserved(range) {
        return Some(SettingProblem::new(name, message, "use a private range (RFC 1918)"));
    }
    if host && [range.network(), range.broadcast()].contains(&range.addr()) {
        return Some(SettingProblem::malformed(name, value, expected));
    }
    (!host && range != range.trunc())
        .then(|| SettingProblem::malformed(name, value, &format!("the network address, `{}`", range.trunc())))
}

/// Checks the prefix length of a range. A value that is not a range passes, because it is reported elsewhere.
pub fn check_prefix(name: &str, value: &Value, allowed: RangeInclusive<u8>) -> Option<SettingProblem> {
    let prefix = value.as_str().and_then(parse_cidr)?.prefix_len();
    let expected = format!("a prefix length from /{} to /{}", allowed.start(), allowed.end());
    (!allowed.contains(&prefix)).then(|| SettingProblem::malformed(name, value, &expected))
}
