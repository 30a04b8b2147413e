//! Validates the settings of a cloud site, and counts its layout against the cloud's quotas.

use castrum_model::settings::{SettingProblem, check_prefix};
use castrum_provider::settings::{parse, schema};
use castrum_provider::{Validation, ValidationRequest};
use serde_json::Value;

use crate::cloud::Cloud;
use crate::quotas;
use crate::settings::{CloudSettings, admin_range, schemas};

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
    if let Ok(parsed) = parse::<CloudSettings>("the site", &settings) {
        let reserved = parsed.tags.keys().filter(|key| key.to_ascii_lowercase().starts_with("castrum-"));
        let problem = |key| format!("the tag `{key}` begins with `castrum-`, which is reserved");
        problems.extend(reserved.map(|key| SettingProblem::new("tags", problem(key), "rename the tag")));
        problems.extend(C::validate(&parsed, &request.zones));
    }

    let exceeded = match (&request.layout, parse("the site", &request.settings)) {
        (Some(layout), Ok(parsed)) => quotas::check(C::quotas(), &parsed, layout),
        _ => quotas::Exceeded::default(),
    };
    problems.extend(exceeded.errors);

    let mut own_schema = schema::<C::Settings>();
    own_schema["properties"]["quotas"] = quotas::schema(C::quotas());

    Validation {
        schema: schemas(own_schema, C::SCHEMA_PATCH),
        problems,
        quota_warnings: exceeded.warnings,
        ranges: cidr.and_then(Value::as_str).map(str::to_owned).into_iter().collect(),
        firewalls: true,
        creates_network,
        default_pool: creates_network.then(|| "10.0.0.0/8".to_owned()),
        ..Validation::default()
    }
}
