//! Settings that a stack declares and a blueprint may override.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use castrum_model::network::reserved;
use castrum_model::settings::{SettingProblem, check_prefix, check_range};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::document::duration;

/// A stack setting that a blueprint may override.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Setting {
    /// A one-sentence description.
    pub description: String,
    /// The value when the blueprint does not set one.
    pub default: Value,
    /// The accepted values. Without a type or a `schema`, any value of the same JSON type as `default` is accepted.
    #[serde(default, rename = "type")]
    pub kind: Option<SettingType>,
    /// A JSON Schema (draft 2020-12) that describes the accepted values, instead of `type`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schema: Option<Value>,
    /// The smallest value of an `integer`.
    #[serde(default)]
    pub min: Option<i64>,
    /// The largest value of an `integer`.
    #[serde(default)]
    pub max: Option<i64>,
    /// The longest prefix (the smallest network) of a `cidr`.
    #[serde(default)]
    pub max_prefix: Option<u8>,
    /// Whether containers get their addresses from this `cidr`. It must then overlap neither another
    /// container range nor any node address.
    #[serde(default)]
    pub container_range: bool,
    /// The prefix length of the part of a container range that each node gets. It limits the number of nodes.
    #[serde(default)]
    pub node_prefix: Option<u8>,
}

/// The type of a stack setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum SettingType {
    /// A whole number, optionally bounded by `min` and `max`.
    Integer,
    /// A positive duration with units in descending order, such as `7d` or `1h30m`.
    Duration,
    /// An IPv4 network, such as `172.27.0.0/16`.
    Cidr,
    /// A list of IPv4 or IPv6 addresses of other hosts: no loopback, unspecified or multicast address.
    IpList,
    /// An IPv4 address that moves between the component's nodes, or `""` for none. It must be in the `cidr` of their
    /// sites, and must belong to neither a listed host nor a container range.
    VirtualIp,
    /// `true` or `false`.
    Boolean,
    /// Command-line flags for the `flags` helper: a map from a name without dashes in front to a scalar, or to a list
    /// of scalars that repeats the flag.
    Flags,
}

impl Setting {
    /// The declared type, or else the JSON type of the default.
    pub fn type_name(&self) -> String {
        match (serde_json::json!(self.kind), &self.default) {
            (Value::String(name), _) => name,
            (_, Value::Bool(_)) => "boolean".to_owned(),
            (_, Value::Number(_)) => "number".to_owned(),
            (_, Value::Array(_)) => "list".to_owned(),
            (_, Value::Object(_)) => "map".to_owned(),
            _ => "string".to_owned(),
        }
    }

    /// Errors in the declaration of the setting `name` in `stack.yaml`.
    pub(crate) fn declaration_errors(&self, name: &str) -> Vec<String> {
        let mut errors = Vec::new();
        if (self.min.is_some() || self.max.is_some()) && self.kind != Some(SettingType::Integer) {
            errors.push("`min` and `max` need `type: integer`".to_owned());
        }
        if self.schema.as_ref().is_some_and(|schema| self.kind.is_some() || !schema.is_object()) {
            errors.push("`schema` must be a map, and cannot be combined with `type`".to_owned());
        }
        if self.node_prefix.is_some_and(|prefix| prefix > 30 || !self.container_range) {
            errors.push("`nodePrefix` needs `containerRange`, and must be at most 30".to_owned());
        }

        let is_range = self.kind == Some(SettingType::Cidr);
        if (self.max_prefix.is_some() || self.container_range) && !is_range {
            errors.push("`maxPrefix` and `containerRange` need `type: cidr`".to_owned());
        }
        let default = self.check(name, &self.default);
        errors.extend(default.map(|problem| format!("the default is invalid: {}", problem.message)));
        errors.into_iter().map(|error| format!("setting `{name}`: {error}")).collect()
    }

    /// Checks `value` against the type. The engine checks a value with a `schema`, because it has the validator.
    pub(crate) fn check(&self, name: &str, value: &Value) -> Option<SettingProblem> {
        let require =
            |valid: bool, expected: &str| (!valid).then(|| SettingProblem::malformed(name, value, expected));
        let within =
            |range: RangeInclusive<i64>| value.as_i64().is_some_and(|number| range.contains(&number));

        let Some(kind) = self.kind else {
            let same_type = std::mem::discriminant(value) == std::mem::discriminant(&self.default);
            return require(same_type || self.schema.is_some(), &format!("a value like `{}`", self.default));
        };

        match kind {
            SettingType::Integer => {
                let bounds = match (self.min, self.max) {
                    (Some(min), Some(max)) => format!(" from {min} to {max}"),
                    (Some(min), None) => format!(" of at least {min}"),
                    (None, Some(max)) => format!(" of at most {max}"),
                    (None, None) => String::new(),
                };
                let range = self.min.unwrap_or(i64::MIN)..=self.max.unwrap_or(i64::MAX);
                require(within(range), &format!("a whole number{bounds}"))
            }
            SettingType::Boolean => require(value.is_boolean(), "`true` or `false`"),
            SettingType::Flags => require(
                value.as_object().is_some_and(|flags| flags.iter().all(|(name, value)| is_flag(name, value))),
                "a map such as `{ v: 2 }`, from flag names without `--` to scalars or lists of scalars",
            ),
            SettingType::Duration => require(
                value.as_str().and_then(duration).is_some(),
                "a duration such as `7d` or `1h30m`, with the units y, w, d, h, m, s or ms",
            ),
            SettingType::IpList => {
                let is_remote = |ip: IpAddr| !(ip.is_loopback() || ip.is_unspecified() || ip.is_multicast());
                let is_address =
                    |item: &Value| item.as_str().is_some_and(|text| text.parse().is_ok_and(is_remote));
                require(
                    value.as_array().is_some_and(|items| items.iter().all(is_address)),
                    "a list of IP addresses such as `[192.0.2.53]`, without loopback, unspecified or multicast addresses",
                )
            }
            SettingType::VirtualIp => {
                let is_usable = |ip: Ipv4Addr| reserved(ip.into()).is_none();
                require(
                    value.as_str().is_some_and(|text| text.is_empty() || text.parse().is_ok_and(is_usable)),
                    "an unused IPv4 address of the nodes' subnet, without a prefix length, such as `192.168.1.250`",
                )
            }
            SettingType::Cidr => check_range(name, value, false)
                .or_else(|| check_prefix(name, value, 1..=self.max_prefix.unwrap_or(30))),
        }
    }
}

fn is_flag(name: &str, value: &Value) -> bool {
    let is_scalar = |value: &Value| value.is_string() || value.is_number() || value.is_boolean();
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
        && value.as_array().map_or_else(|| is_scalar(value), |items| items.iter().all(is_scalar))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::stack::Stack;

    fn setting(yaml: &str) -> Setting {
        serde_saphyr::from_str(&format!("{{description: A test., {yaml}}}")).expect("a setting")
    }

    #[test]
    fn each_type_accepts_only_its_values() {
        let cases = [
            ("type: integer, min: 1, max: 9", json!([1, 9]), json!([0, 10, 1.5, "1"])),
            (
                "type: duration",
                json!(["7d", "1h30m", "1y2w", "5ms"]),
                json!(["", "7", 7, "0d", "30m1h", "1d1d", "1.5h", "d", "7d --flag", "forever"]),
            ),
            (
                "type: cidr, maxPrefix: 24",
                json!(["10.0.0.0/8", "192.168.1.0/24"]),
                json!([
                    "banana",
                    "10.0.0.0",
                    "10.0.0.1/8",
                    "10.0.0.0/25",
                    "010.0.0.0/8",
                    "0.0.0.0/0",
                    "fd00::/64"
                ]),
            ),
            (
                "type: ipList",
                json!([[], ["192.0.2.1", "2001:db8::1"]]),
                json!(["192.0.2.1", ["dns"], [1], ["127.0.0.1"], ["0.0.0.0"]]),
            ),
            (
                "type: virtualIp",
                json!(["", "192.168.1.250"]),
                json!(["api", "192.168.1.250/24", "127.0.0.1", "224.0.0.18", "fd00::1", 1]),
            ),
            ("type: boolean", json!([true, false]), json!(["true", 1])),
            (
                "type: flags",
                json!([{}, { "v": 2, "log.level": ["a", true] }]),
                json!([["--v=2"], { "--v": 2 }, { "a b": 1 }, { "v": null }, { "v": [[1]] }]),
            ),
            ("containerRange: false", json!([3]), json!(["3", null])),
        ];
        for (declaration, valid, invalid) in cases {
            let setting = setting(&format!("default: 1, {declaration}"));
            for value in valid.as_array().expect("a list") {
                assert_eq!(setting.check("x", value), None, "{declaration}: {value}");
            }
            for value in invalid.as_array().expect("a list") {
                assert!(setting.check("x", value).is_some(), "{declaration}: {value}");
            }
        }
    }

    #[test]
    fn inconsistent_declarations_are_errors() {
        for yaml in ["default: 0, type: duration", "default: a, min: 1", "default: a, containerRange: true"] {
            assert_eq!(setting(yaml).declaration_errors("x").len(), 1, "{yaml}");
        }
    }

    #[test]
    fn every_setting_of_a_bundled_stack_has_a_type() {
        for name in crate::stacks::NAMES {
            let stack = Stack::read(&crate::stacks::files(name).expect("a stack")).expect("valid");
            for (name, setting) in stack.components.values().flat_map(|component| &component.settings) {
                let is_typed = setting.kind.is_some() || setting.schema.is_some();
                assert!(is_typed, "add a `type` or a `schema` to the setting `{name}`");
            }
        }
    }
}
