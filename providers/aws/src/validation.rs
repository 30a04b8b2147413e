//! Validates a site's settings offline.

use castrum_kit::settings::CloudSettings;
use castrum_model::settings::SettingProblem;

use crate::controllers::CLUSTER_TAG_PREFIX;
use crate::labels::NAME;

/// The problems that the schema cannot express.
pub(crate) fn validate(settings: &CloudSettings, zones: &[String]) -> Vec<SettingProblem> {
    let mut problems = check_zones(settings.region.as_deref(), zones);
    if settings.network.as_ref().is_some_and(|network| network.public_subnets.is_empty() && !settings.private)
    {
        let text = "`network` has no `publicSubnets` for the masters, public agents and load balancers";
        let hint = "list one public subnet per zone, or set `private: true`";
        problems.push(SettingProblem::new("network", text, hint));
    }
    let is_reserved = |key: &str| {
        key == NAME || key.starts_with(CLUSTER_TAG_PREFIX) || key.to_ascii_lowercase().starts_with("aws:")
    };
    for key in settings.tags.keys().filter(|key| is_reserved(key)) {
        problems.push(SettingProblem::new("tags", format!("the tag `{key}` is reserved"), "rename the tag"));
    }
    problems
}

fn check_zones(region: Option<&str>, zones: &[String]) -> Vec<SettingProblem> {
    let hint = format!("use availability zones such as `{}a`", region.unwrap_or("eu-central-1"));
    if zones.is_empty() {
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
    zones.iter().filter(|zone| !is_valid(zone)).map(problem).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn invalid_settings(settings: Value, zones: &[&str]) -> Vec<String> {
        let zones: Vec<_> = zones.iter().map(ToString::to_string).collect();
        let problems = validate(&serde_json::from_value(settings).expect("settings"), &zones);
        problems.into_iter().map(|problem| problem.path.join(".")).collect()
    }

    #[test]
    fn problems_beyond_the_schema_are_reported() {
        let network = json!({ "id": "vpc-1", "subnets": ["subnet-1"] });
        let valid = json!({ "region": "us-gov-west-1", "network": network, "private": true });
        assert_eq!(invalid_settings(valid, &["us-gov-west-1a"]), [""; 0]);
        let settings = json!({ "network": network, "tags": { "Name": "a", "aws:b": "c", "team": "d" } });
        assert_eq!(invalid_settings(settings, &[]), ["zones", "network", "tags", "tags"]);
        let settings = json!({ "region": "eu-central-1" });
        assert_eq!(invalid_settings(settings, &["eu-central-1a", "us-east-1a"]), ["zones"]);
    }
}
