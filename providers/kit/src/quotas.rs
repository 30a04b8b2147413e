//! Counts a site's firewall and load balancers against the quotas that its cloud publishes, without credentials.
//!
//! Exceeding a quota is an error if its value is certain: the cloud never raises it, or the site's `quotas` setting states
//! it. Exceeding the default of any other quota is a warning, because the account may have a higher one.

mod published;

use castrum_model::settings::SettingProblem;
use castrum_provider::{LoadBalancerSpec, SiteLayout, TrafficSource};
use serde_json::{Map, Value, json};

pub(crate) use published::of_cloud;

use crate::settings::CloudSettings;

/// How to need fewer firewall rules.
pub const FEWER_RULES: &str =
    "list fewer and wider ranges in `admin` and in other sites' `nodeRanges`, or fewer `openPorts`";
/// How to need fewer ports on a load balancer.
pub const FEWER_PORTS: &str =
    "list fewer `openPorts` that are open to any address, or set `loadBalancers: false`";

/// A quota that a blueprint alone can exceed.
#[derive(Debug)]
pub struct PublishedQuota {
    /// The cloud's name for the quota.
    pub name: &'static str,
    /// The value in a new account.
    pub default: usize,
    /// The key in the site's `quotas` setting; `None` if the cloud never raises the quota.
    pub setting: Option<&'static str>,
    /// Counts each object of the site to which the quota applies.
    pub count: fn(&CloudSettings, &SiteLayout) -> Vec<Usage>,
    /// The change of the blueprint that lowers the count.
    pub hint: &'static str,
}

/// How much of a quota one object needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Usage {
    /// The object, such as `the load balancer of the masters`.
    pub subject: String,
    pub count: usize,
}

impl Usage {
    /// The usage of each of the site's load balancers.
    pub fn of_balancers(layout: &SiteLayout, count: impl Fn(&LoadBalancerSpec) -> usize) -> Vec<Self> {
        let usage = |spec: &LoadBalancerSpec| Self {
            subject: format!("the load balancer of the {}s", spec.role),
            count: count(spec),
        };
        layout.load_balancers.iter().map(usage).collect()
    }
}

/// The quotas that a site exceeds.
#[derive(Debug, Default)]
pub(crate) struct Exceeded {
    pub(crate) errors: Vec<SettingProblem>,
    pub(crate) warnings: Vec<SettingProblem>,
}

pub(crate) fn check(quotas: &[PublishedQuota], settings: &CloudSettings, layout: &SiteLayout) -> Exceeded {
    let mut layout = layout.clone();
    if settings.load_balancers == Some(false) {
        layout.load_balancers.clear();
        layout.firewall.rules.retain(|rule| rule.from != TrafficSource::LoadBalancer);
    }

    let mut exceeded = Exceeded::default();
    for &PublishedQuota { name, default, setting, count, hint: change } in quotas {
        let stated = setting.and_then(|key| settings.quotas.get(key)).copied();
        let limit = stated.unwrap_or(default);
        let (list, qualifier) = match (setting, stated) {
            (None, _) => (&mut exceeded.errors, "and cannot be raised"),
            (Some(_), Some(_)) => (&mut exceeded.errors, "according to `quotas`"),
            (Some(_), None) => (&mut exceeded.warnings, "by default"),
        };
        let hint = match setting {
            Some(key) => format!("{change}; or have the quota raised, and set `quotas.{key}` to its value"),
            None => change.to_owned(),
        };

        for Usage { subject, count } in count(settings, &layout) {
            if count > limit {
                let message =
                    format!("{subject} needs {count} of the quota `{name}`, which is {limit} {qualifier}");
                list.push(SettingProblem { path: Vec::new(), message, hint: Some(hint.clone()) });
            }
        }
    }
    exceeded
}

/// The schema of the `quotas` setting; `null` if none of the quotas can be raised.
pub(crate) fn schema(quotas: &[PublishedQuota]) -> Value {
    let property = |quota: &PublishedQuota| {
        let description =
            format!("The account's value of `{}`. A new account has {}.", quota.name, quota.default);
        Some((
            quota.setting?.to_owned(),
            json!({ "type": "integer", "minimum": 1, "description": description }),
        ))
    };
    let properties: Map<_, _> = quotas.iter().filter_map(property).collect();
    if properties.is_empty() {
        return Value::Null;
    }
    json!({
        "type": "object",
        "description": "The account's quotas. Castrum refuses a blueprint that exceeds one of them.",
        "additionalProperties": false,
        "properties": properties,
    })
}

#[cfg(test)]
mod tests;
