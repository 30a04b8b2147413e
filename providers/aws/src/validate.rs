//! Offline validation of a site's settings. It needs neither credentials nor network access.

use castrum_model::settings::{SettingProblem, check_prefix};
use castrum_provider::{Validation, ValidationRequest};
use serde_json::Value;

use crate::settings::{Settings, malformed};

/// Reports every unknown, malformed or missing setting.
pub(crate) fn validate(request: &ValidationRequest) -> Validation {
    let (_, mut problems) = Settings::parse(&request.settings);
    for (name, value) in &request.settings {
        if !problems.iter().any(|problem| problem.path.contains(name)) {
            problems.extend(check_format(name, value));
        }
    }
    problems.extend(check_zones(request));
    problems.sort_by(|one, other| one.path.cmp(&other.path));
    Validation { problems, default_pool: Some("10.0.0.0/8".to_owned()) }
}

fn check_format(name: &str, value: &Value) -> Option<SettingProblem> {
    let text = value.as_str().unwrap_or_default();
    let valid = match name {
        // EC2 allows a VPC of at most /16 and a subnet of at least /28. A /24 has room for sixteen subnets.
        "cidr" => return check_prefix(name, value, 16..=24),
        "region" => is_region(text),
        "endpoint" => {
            let host = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
            host.is_some_and(|host| has_only(host, ".-_:/[]"))
        }
        "instanceProfile" => has_only(text, "+=,.@_-"),
        "instanceType" => match value {
            Value::Object(by_role) => by_role.values().all(is_instance_type),
            other => is_instance_type(other),
        },
        "image" => {
            let owner = value["owner"].as_str().unwrap_or_default();
            let is_account = owner.len() == 12 && owner.bytes().all(|byte| byte.is_ascii_digit());
            let is_alias = matches!(owner, "self" | "amazon" | "aws-marketplace");
            (is_account || is_alias) && value["name"] != ""
        }
        _ => true,
    };
    (!valid).then(|| malformed(name, value))
}

fn check_zones(request: &ValidationRequest) -> Vec<SettingProblem> {
    let region = request.settings.get("region").and_then(Value::as_str).filter(|region| is_region(region));
    let hint = format!("use availability zones such as `{}a`", region.unwrap_or("eu-central-1"));
    if request.zones.is_empty() {
        return vec![SettingProblem::new("zones", "provider `aws` needs at least one zone in `zones`", hint)];
    }
    let is_valid = |zone: &str| match region {
        Some(region) => zone.strip_prefix(region).is_some_and(|rest| !rest.is_empty()),
        None => zone.split('-').count() >= 3,
    };
    let problem = |zone: &String| {
        let message = format!("`{zone}` is not an availability zone of {}", region.unwrap_or("any region"));
        SettingProblem::new("zones", message, hint.clone())
    };
    request.zones.iter().filter(|zone| !is_valid(zone)).map(problem).collect()
}

/// Whether `text` is non-empty and has only ASCII letters, digits and characters from `extra`.
fn has_only(text: &str, extra: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || extra.contains(c))
}

fn is_region(text: &str) -> bool {
    let Some((area, number)) = text.rsplit_once('-') else { return false };
    area.contains('-')
        && area.chars().all(|c| c.is_ascii_lowercase() || c == '-')
        && number.parse::<u8>().is_ok()
}

fn is_instance_type(value: &Value) -> bool {
    let parts = value.as_str().and_then(|text| text.split_once('.'));
    parts.is_some_and(|(family, size)| has_only(family, "-") && has_only(size, "-"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn invalid_settings(settings: Value, zones: &[&str]) -> Vec<String> {
        let settings = serde_json::from_value(settings).expect("an object");
        let request = ValidationRequest { settings, zones: zones.iter().map(ToString::to_string).collect() };
        validate(&request).problems.into_iter().map(|problem| problem.path.join(".")).collect()
    }

    #[test]
    fn valid_settings_pass() {
        let settings = json!({
            "admin": ["203.0.113.7/32"], "cidr": "10.1.0.0/16", "endpoint": "http://127.0.0.1:5000",
            "image": { "owner": "self", "name": "base-*" }, "instanceProfile": "nodes",
            "instanceType": { "master": "m7i-flex.large" }, "region": "us-gov-west-1", "spot": true,
        });
        assert_eq!(invalid_settings(settings, &["us-gov-west-1a"]), [""; 0]);
    }

    #[test]
    fn a_value_of_the_wrong_type_is_reported_with_what_is_expected() {
        for (name, value, shown, expected) in [
            ("instanceType", json!({ "boss": "x" }), r#"{"boss":"x"}"#, "`public-agent`"),
            ("stale", json!(-1), "-1", "0 or more"),
            ("spot", json!("yes"), "yes", "`true`"),
            ("admin", json!(7), "7", "a list of address ranges"),
        ] {
            let settings = [("admin".to_owned(), json!(["0.0.0.0/0"])), (name.to_owned(), value)];
            let zones = vec!["eu-central-1a".to_owned()];
            let problems =
                validate(&ValidationRequest { settings: settings.into_iter().collect(), zones }).problems;
            let [problem] = problems.as_slice() else { panic!("{problems:?}") };
            assert_eq!(problem.message, format!("`{shown}` is not a valid value for `{name}`"));
            assert!(problem.hint.as_ref().is_some_and(|hint| hint.contains(expected)), "{problem:?}");
        }
    }

    #[test]
    fn every_invalid_setting_is_reported() {
        let settings = json!({
            "bastion": "jump", "cidr": "10.0.0.0/8", "endpoint": "banana", "image": { "owner": "me", "name": "x" },
            "instanceProfile": "a b", "instanceType": "large", "region": "banana", "spot": "yes",
        });
        assert_eq!(
            invalid_settings(settings, &[]).join(" "),
            "admin bastion cidr endpoint image instanceProfile instanceType region spot zones"
        );
        let settings = json!({ "admin": ["0.0.0.0/0"], "region": "eu-central-1" });
        assert_eq!(invalid_settings(settings, &["eu-central-1a", "us-east-1a"]), ["zones"]);
    }
}
