//! The settings of a simulated site: seed, latencies, API limits, faults and component behavior.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ComponentName, NodeName};
use castrum_model::resource::{MachineProperty, MachineWarnings};
use castrum_model::settings::{SettingProblem, check_prefix};
use castrum_provider::settings::{parse, schema};
use castrum_provider::{Failure, SettingsSchema, Validation, ValidationRequest};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

pub use crate::rate_limit::{CallClass, RateLimit};

/// The pattern of node and component names.
const NAME: &str = "^[a-z]([a-z0-9-]*[a-z0-9])?$";
/// The keys that an entry of `components` inherits from `component`.
const INHERITED: [&str; 7] = ["check", "end", "failingStarts", "fetch", "join", "start", "tasks"];

/// The range from which a latency is drawn, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(from = "RangeSetting", into = "[u64; 2]")]
pub struct Range {
    pub low: u64,
    /// The maximum, inclusive.
    pub high: u64,
}

impl Range {
    pub const fn exactly(millis: u64) -> Self {
        Self { low: millis, high: millis }
    }

    pub const fn between(low: u64, high: u64) -> Self {
        Self { low, high }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(untagged)]
enum RangeSetting {
    Exactly(u64),
    Between([u64; 2]),
}

impl From<RangeSetting> for Range {
    fn from(setting: RangeSetting) -> Self {
        match setting {
            RangeSetting::Exactly(millis) => Self::exactly(millis),
            RangeSetting::Between([one, other]) => Self::between(one.min(other), one.max(other)),
        }
    }
}

impl From<Range> for [u64; 2] {
    fn from(range: Range) -> Self {
        [range.low, range.high]
    }
}

/// The timing, limits and faults of a simulated site.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Settings {
    /// The seed of all random values.
    pub seed: u64,
    /// The address ranges of the operators. Simulated nodes accept no connections.
    pub admin: Vec<String>,
    /// Whether the site builds machine images as resources.
    pub image: bool,
    /// The newest provider image that machines boot from. By default, the site offers no images.
    pub newest_image: Option<String>,
    /// The cloud account that the site's observations report as their `identity`, if any.
    pub account: Option<String>,
    /// The instance type of new machines. Changing it replaces them.
    pub instance_type: Option<String>,
    /// The properties that cannot be changed on an existing machine.
    #[schemars(extend("items" = { "enum": MachineProperty::ALL }))]
    pub fixed: BTreeSet<MachineProperty>,
    /// Whether the site supports cloud resources such as load balancers, firewalls and addresses, which must exist
    /// before their dependents.
    pub cloud: bool,
    /// The site's zones. Needs `cloud`.
    pub zones: Vec<String>,
    /// Whether the site reports boot stages, has consoles, and can select boot devices.
    pub console: bool,
    /// The warnings that a plan shows for creating, updating or removing each node's machine.
    #[schemars(extend("propertyNames" = { "pattern": NAME }))]
    pub warnings: BTreeMap<NodeName, MachineWarnings>,
    /// The file in which the world is saved between commands. By default, it is only in memory.
    pub state: Option<String>,
    /// The IPv4 range of machine addresses, from /8 to /24. Defaults to a part of 10.0.0.0/8.
    pub cidr: Option<String>,
    /// The duration of every operation, or a map of durations by operation. Milliseconds, or `[min, max]`.
    #[serde(deserialize_with = "latencies")]
    #[schemars(with = "LatencySetting")]
    pub latency: Latencies,
    /// The token bucket that rate-limits all API calls.
    pub bucket: Option<RateLimit>,
    /// Additional token buckets, each of which rate-limits one class of API calls.
    pub buckets: BTreeMap<CallClass, RateLimit>,
    /// The machine quota.
    pub machines: Option<u64>,
    /// The faults to inject.
    pub faults: Faults,
    /// The behavior of single components, by name.
    #[schemars(extend("propertyNames" = { "pattern": NAME }))]
    pub components: BTreeMap<ComponentName, ComponentBehavior>,
    /// The behavior of components that are not in `components`, and the default timings of those that are.
    pub component: ComponentBehavior,
}

/// The latency of each simulated operation, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Latencies {
    /// Listing the resources. Milliseconds, or `[min, max]`.
    pub observe: Range,
    /// Building an image. Milliseconds, or `[min, max]`.
    pub image: Range,
    /// Creating or changing any resource other than an image or a machine. Milliseconds, or `[min, max]`.
    pub network: Range,
    /// Creating or changing a machine. Milliseconds, or `[min, max]`.
    pub machine: Range,
    /// Deleting any resource. Milliseconds, or `[min, max]`.
    pub remove: Range,
    /// Changing a machine's power state. Milliseconds, or `[min, max]`.
    pub power: Range,
    /// From power-on until the machine accepts logins and reads its user data. Milliseconds, or `[min, max]`.
    pub boot: Range,
    /// Installing the node agent over SSH. Milliseconds, or `[min, max]`.
    pub enroll: Range,
    /// Joining with the token from the user data. Milliseconds, or `[min, max]`.
    pub join: Range,
    /// Uploading one blob to a node's artifact store. Milliseconds, or `[min, max]`.
    pub upload: Range,
    /// Publishing manifests to the masters. Milliseconds, or `[min, max]`.
    pub publish: Range,
    /// Delivering a manifest from the masters to its node. Milliseconds, or `[min, max]`.
    pub deliver: Range,
    /// Delivering a node's status to the masters. Milliseconds, or `[min, max]`.
    pub report: Range,
}

// The first two forms repeat `RangeSetting`, because `castrum explain` shows only one level of alternatives.
#[derive(Deserialize, JsonSchema)]
#[serde(untagged)]
enum LatencySetting {
    Exactly(u64),
    Between([u64; 2]),
    ByOperation(Box<Latencies>),
}

fn latencies<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Latencies, D::Error> {
    Ok(match LatencySetting::deserialize(deserializer)? {
        LatencySetting::Exactly(millis) => Latencies::all(Range::exactly(millis)),
        LatencySetting::Between(bounds) => Latencies::all(RangeSetting::Between(bounds).into()),
        LatencySetting::ByOperation(latencies) => *latencies,
    })
}

/// The faults to inject into a site.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Faults {
    /// The probability that a call fails before it takes effect.
    #[schemars(range(min = 0, max = 1))]
    pub before: f64,
    /// The probability that a call takes effect but its response is lost.
    #[schemars(range(min = 0, max = 1))]
    pub after: f64,
    /// The probability that an observation of the site fails.
    #[schemars(range(min = 0, max = 1))]
    pub unobserved: f64,
    /// Names of resources whose calls fail with a permission error.
    pub denied: BTreeSet<String>,
    /// The maximum age of observed data in milliseconds. The age is drawn separately for each resource.
    pub stale: u64,
    /// Names of resources whose calls hang forever without effect. The name `observe` makes observations
    /// hang.
    pub hangs: BTreeSet<String>,
    /// Names of resources whose calls always fail with a transient error. `observe` and `preflight` name those calls.
    pub dead: BTreeSet<String>,
    /// Names of resources whose calls fail because this cluster does not own them.
    pub foreign: BTreeSet<String>,
    /// Names of resources that are permanently in use, so that they cannot be deleted.
    pub held: BTreeSet<String>,
    /// Names of resources that stay visible after they are deleted.
    pub lingers: BTreeSet<String>,
    /// Names of machines that can be deleted but not stopped, like spot instances on AWS.
    pub unstoppable: BTreeSet<String>,
    /// Images that no longer exist: no machine can be created from them.
    pub missing_images: BTreeSet<String>,
    /// Nodes whose machines never boot.
    #[schemars(inner(pattern(NAME)))]
    pub never_boots: BTreeSet<NodeName>,
    /// Nodes on which every update of the node agent fails.
    #[schemars(inner(pattern(NAME)))]
    pub bad_agents: BTreeSet<NodeName>,
    /// Nodes that hang while the provider still reports their machines as running, by name.
    #[schemars(extend("propertyNames" = { "pattern": NAME }))]
    pub freezes: BTreeMap<NodeName, Freeze>,
}

/// When a node hangs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct Freeze {
    /// Milliseconds after the machine's creation.
    pub after: u64,
}

/// The simulated timing and faults of one component. Times are in milliseconds.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ComponentBehavior {
    /// The time to fetch the component's bundle. Milliseconds, or `[min, max]`.
    pub fetch: Range,
    /// The time to start the component's systemd unit. Milliseconds, or `[min, max]`.
    pub start: Range,
    /// The time from the component's start until its checks first return a result. Milliseconds, or `[min, max]`.
    pub check: Range,
    /// The time to change the component's members or set a node's availability. Milliseconds, or `[min, max]`.
    pub join: Range,
    /// The number of the component's tasks on each node.
    pub tasks: u32,
    /// The time that each task takes to end once the node is drained. Milliseconds, or `[min, max]`.
    pub end: Range,
    /// How many starts of the component fail on each node before one succeeds.
    pub failing_starts: u32,
    /// Nodes on which the component's health checks never pass.
    #[schemars(inner(pattern(NAME)))]
    pub broken_on: BTreeSet<NodeName>,
    /// Nodes on which the component's upgrade gates (checks that only block upgrades) never pass.
    #[schemars(inner(pattern(NAME)))]
    pub alarmed_on: BTreeSet<NodeName>,
    /// Strings that make the component unhealthy if one is in its config files or its systemd unit, or is its bundle's digest.
    pub breaks_with: BTreeSet<String>,
    /// Whether the component fails on every master unless it works on a majority. Drains and hooks then fail too.
    pub needs_majority: bool,
    /// Nodes on which restoring the component's data fails.
    #[schemars(inner(pattern(NAME)))]
    pub unrestorable_on: BTreeSet<NodeName>,
    /// Nodes on which a drain is blocked, so that no task ends.
    #[schemars(inner(pattern(NAME)))]
    pub undrainable_on: BTreeSet<NodeName>,
}

impl Default for Latencies {
    fn default() -> Self {
        Self::from_fn(|default| default)
    }
}

impl Latencies {
    /// The same latency for every operation.
    pub fn all(range: Range) -> Self {
        Self::from_fn(|_| range)
    }

    /// Calls `latency` with each operation's default.
    fn from_fn(latency: impl Fn(Range) -> Range) -> Self {
        Self {
            observe: latency(Range::between(100, 300)),
            image: latency(Range::between(40_000, 80_000)),
            network: latency(Range::between(500, 1_500)),
            machine: latency(Range::between(2_000, 5_000)),
            remove: latency(Range::between(500, 2_000)),
            power: latency(Range::between(500, 1_000)),
            boot: latency(Range::between(8_000, 15_000)),
            enroll: latency(Range::between(1_000, 2_000)),
            join: latency(Range::between(500, 1_000)),
            upload: latency(Range::between(300, 900)),
            publish: latency(Range::between(20, 60)),
            deliver: latency(Range::between(5, 30)),
            report: latency(Range::between(5, 30)),
        }
    }
}

impl Default for ComponentBehavior {
    fn default() -> Self {
        Self {
            fetch: Range::between(200, 800),
            start: Range::between(300, 1_500),
            check: Range::between(200, 1_000),
            join: Range::between(300, 900),
            tasks: 2,
            end: Range::between(500, 4_000),
            failing_starts: 0,
            broken_on: BTreeSet::new(),
            alarmed_on: BTreeSet::new(),
            breaks_with: BTreeSet::new(),
            needs_majority: false,
            unrestorable_on: BTreeSet::new(),
            undrainable_on: BTreeSet::new(),
        }
    }
}

impl ComponentBehavior {
    /// A component whose operations take no time.
    pub fn instant() -> Self {
        let none = Range::exactly(0);
        Self { fetch: none, start: none, check: none, join: none, end: none, ..Self::default() }
    }
}

impl Settings {
    /// Reads a site's settings, which must match the schema that [`validate`] returns.
    pub fn read(settings: &BTreeMap<String, Value>) -> Result<Self, Failure> {
        let mut values = settings.clone();
        if let Some(Value::Object(common)) = settings.get("component")
            && let Some(Value::Object(components)) = values.get_mut("components")
        {
            for component in components.values_mut().filter_map(Value::as_object_mut) {
                for (key, value) in INHERITED.into_iter().filter_map(|key| common.get_key_value(key)) {
                    component.entry(key).or_insert_with(|| value.clone());
                }
            }
        }

        let mut settings: Self = parse("the site", &values)?;
        settings.zones.sort();
        settings.zones.dedup();
        Ok(settings)
    }

    /// A site where nothing takes time and nothing fails.
    pub fn instant() -> Self {
        let none = Range::exactly(0);
        Self { latency: Latencies::all(none), component: ComponentBehavior::instant(), ..Self::default() }
    }

    pub(crate) fn latency(&self, class: CallClass) -> Range {
        match class {
            CallClass::Observe => self.latency.observe,
            CallClass::Image => self.latency.image,
            CallClass::Network => self.latency.network,
            CallClass::Machine => self.latency.machine,
            CallClass::Remove => self.latency.remove,
            CallClass::Power => self.latency.power,
        }
    }

    pub(crate) fn behavior(&self, component: &ComponentName) -> &ComponentBehavior {
        self.components.get(component).unwrap_or(&self.component)
    }

    /// Whether any health check may fail.
    pub(crate) fn breaks_checks(&self) -> bool {
        let mut behaviors = self.components.values().chain([&self.component]);
        behaviors.any(|behavior| !behavior.broken_on.is_empty() || !behavior.breaks_with.is_empty())
    }
}

/// Returns the schema of a `sim` site's settings, and the problems that the schema cannot express.
pub fn validate(request: &ValidationRequest) -> Validation {
    let cidr = request.settings.get("cidr");
    let mut problems: Vec<_> = cidr.and_then(|cidr| check_prefix("cidr", cidr, 8..=24)).into_iter().collect();

    // The schema reports the settings that cannot be parsed.
    let settings = Settings::read(&request.settings).ok();
    if request.settings.contains_key("zones") && settings.as_ref().is_some_and(|site| !site.cloud) {
        let message = "`zones` has no effect on a simulated site that is not a cloud";
        problems.push(SettingProblem::new("zones", message, "remove it, or add `cloud: true`"));
    }

    let schema = SettingsSchema { site: Some(schema::<Settings>()), ..SettingsSchema::default() };
    let ranges = cidr.and_then(serde_json::Value::as_str).map(str::to_owned).into_iter().collect();
    Validation {
        schema,
        problems,
        ranges,
        fixed_os: settings.as_ref().is_some_and(|site| !site.image && site.newest_image.is_none()),
        firewalls: settings.is_some_and(|site| site.cloud),
        creates_network: true,
        ..Validation::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Settings {
        Settings::read(&serde_json::from_str(text).expect("JSON")).expect("valid settings")
    }

    #[test]
    fn every_setting_is_parsed() {
        let settings = read(
            r#"{"seed": 7, "image": true, "state": "world.json", "machines": 5, "cidr": "10.9.0.0/16",
                "latency": {"machine": [100, 200], "boot": 50},
                "bucket": {"capacity": 20, "refillPerSecond": 2.5},
                "buckets": {"machine": {"capacity": 5, "refillPerSecond": 2}},
                "faults": {"stale": 60000, "hangs": ["a"], "dead": ["b"], "foreign": ["e"], "held": ["c"], "lingers": ["d"],
                           "before": 0.1, "after": 0.2, "denied": ["agents-9"], "neverBoots": ["agents-1"],
                           "freezes": {"agents-2": {"after": 9000}}},
                "component": {"start": 5},
                "components": {"etcd": {"check": [1, 2], "failingStarts": 2, "tasks": 3, "end": 9, "brokenOn": ["masters-2"], "alarmedOn": ["masters-1", "masters-3"],
                               "breaksWith": ["level = 9"], "unrestorableOn": ["masters-2"]}}}"#,
        );
        assert_eq!((settings.seed, settings.image, settings.machines), (7, true, Some(5)));
        assert_eq!(settings.latency.machine, Range::between(100, 200));
        assert_eq!(settings.latency.boot, Range::exactly(50));
        assert_eq!(settings.bucket, Some(RateLimit { capacity: 20, refill_per_second: 2.5 }));
        let machine = RateLimit { capacity: 5, refill_per_second: 2.0 };
        assert_eq!(settings.buckets, [(CallClass::Machine, machine)].into());
        let Faults { stale, hangs, dead, foreign, held, lingers, .. } = &settings.faults;
        assert_eq!((*stale, [hangs, dead, foreign, held, lingers].map(BTreeSet::len)), (60_000, [1; 5]));
        assert_eq!(settings.faults.freezes.values().copied().collect::<Vec<_>>(), [Freeze { after: 9000 }]);
        let etcd = settings.behavior(&"etcd".parse().expect("a name"));
        assert_eq!(
            (etcd.start, etcd.check, etcd.failing_starts),
            (Range::exactly(5), Range::between(1, 2), 2)
        );
        let ComponentBehavior { broken_on, alarmed_on, breaks_with, unrestorable_on, .. } = etcd;
        assert_eq!(
            [broken_on.len(), alarmed_on.len(), breaks_with.len(), unrestorable_on.len()],
            [1, 2, 1, 1]
        );
        assert_eq!((etcd.tasks, etcd.end), (3, Range::exactly(9)));
        assert_eq!(read(r#"{"latency": 0}"#).latency, Latencies::all(Range::exactly(0)));
        assert_eq!(read("{}"), Settings::default());
    }
}
