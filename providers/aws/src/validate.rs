//! Offline validation of a site's settings. It needs neither credentials nor network access.

use castrum_model::settings::{SettingProblem, check_prefix};
use castrum_provider::{SettingsSchema, Validation, ValidationRequest};
use serde_json::Value;

use crate::settings::admin_ranges;

const SITE_SCHEMA: &str = include_str!("site.schema.json");

/// Returns the schema of the site's settings, and the problems that the schema cannot express.
pub(crate) fn validate(request: &ValidationRequest) -> Validation {
    let mut problems = check_zones(request);
    problems.extend(admin_ranges(&request.settings).err());
    let cidr = request.settings.get("cidr");
    // EC2 allows a VPC of at most /16 and a subnet of at least /28. A /24 has room for sixteen subnets.
    problems.extend(cidr.and_then(|cidr| check_prefix("cidr", cidr, 16..=24)));
    let site: Value = serde_json::from_str(SITE_SCHEMA).expect("the embedded schema is valid JSON");
    Validation {
        schema: SettingsSchema { site: Some(site), ..SettingsSchema::default() },
        problems,
        ranges: cidr.and_then(Value::as_str).map(str::to_owned).into_iter().collect(),
        creates_network: true,
        default_pool: Some("10.0.0.0/8".to_owned()),
        ..Validation::default()
    }
}

fn check_zones(request: &ValidationRequest) -> Vec<SettingProblem> {
    let region = request.settings.get("region").and_then(Value::as_str);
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn invalid_settings(settings: Value, zones: &[&str]) -> Vec<String> {
        let settings = serde_json::from_value(settings).expect("an object");
        let request = ValidationRequest {
            settings,
            zones: zones.iter().map(ToString::to_string).collect(),
            ..ValidationRequest::default()
        };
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
    fn problems_beyond_the_schema_are_reported() {
        let settings = json!({ "admin": ["203.0.113.7"], "cidr": "10.0.0.0/8" });
        assert_eq!(invalid_settings(settings, &[]), ["zones", "admin", "cidr"]);
        let settings = json!({ "admin": ["0.0.0.0/0"], "region": "eu-central-1" });
        assert_eq!(invalid_settings(settings, &["eu-central-1a", "us-east-1a"]), ["zones"]);
    }
}
