//! The settings of a simulated site: seed, latencies, API limits, faults and component behavior.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ComponentName, NodeName};
use castrum_model::network::{Ipv4Net, parse_cidr};
use castrum_model::resource::{MachineProperty, MachineWarnings};
use castrum_model::settings::{SettingProblem, check_prefix};
use castrum_provider::{SettingsSchema, Validation, ValidationRequest};
use serde_json::Value;

pub use crate::rate_limit::{CallClass, RateLimit};
use read::Reader;

mod read;
mod schema;

/// The range from which a latency is drawn, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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

/// One simulated site, as its settings describe it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Settings {
    /// The seed of all random values.
    pub seed: u64,
    /// Whether the site builds machine images as resources.
    pub image: bool,
    /// The newest provider image that machines boot from; `None` if the site offers no images.
    pub newest_image: Option<String>,
    /// The cloud account that the site's observations report as their `identity`, if any.
    pub account: Option<String>,
    /// The instance type of new machines. Changing it replaces them.
    pub instance_type: Option<String>,
    /// The properties that cannot be changed on an existing machine.
    pub fixed: BTreeSet<MachineProperty>,
    /// Whether the site supports cloud resources such as load balancers, firewalls and addresses, which must exist
    /// before their dependents.
    pub cloud: bool,
    /// The zones of a cloud site, sorted.
    pub zones: Vec<String>,
    /// Whether the site reports boot stages, has consoles, and can select boot devices.
    pub console: bool,
    /// The warnings that a plan shows for creating, updating or removing each node's machine.
    pub warnings: BTreeMap<NodeName, MachineWarnings>,
    /// The file in which the world is saved between processes; `None` keeps it in memory only.
    pub state: Option<String>,
    /// The range that machine addresses start in. `None`: a part of 10.0.0.0/8.
    pub cidr: Option<Ipv4Net>,
    pub latency: Latencies,
    /// The token bucket that rate-limits all API calls; `None` for no limit.
    pub bucket: Option<RateLimit>,
    /// Additional token buckets, each of which rate-limits one class of API calls.
    pub buckets: BTreeMap<CallClass, RateLimit>,
    /// The machine quota; `None` for no limit.
    pub machines: Option<u64>,
    pub faults: Faults,
    pub components: BTreeMap<ComponentName, ComponentBehavior>,
    /// The behavior of components that are not in `components`, and the default timings of those that are.
    pub component: ComponentBehavior,
}

/// The latency of each simulated operation, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Latencies {
    pub observe: Range,
    pub image: Range,
    pub network: Range,
    /// Creating or changing a machine.
    pub machine: Range,
    /// Deleting any resource.
    pub remove: Range,
    pub power: Range,
    /// From power-on until the machine accepts logins and reads its user data.
    pub boot: Range,
    /// Installing the node agent over SSH.
    pub enroll: Range,
    /// Joining with the token from the user data.
    pub join: Range,
    /// Uploading one blob to a node's artifact store.
    pub upload: Range,
    /// Publishing manifests to the masters.
    pub publish: Range,
    /// Delivering a manifest from the masters to its node.
    pub deliver: Range,
    /// Delivering a node's status to the masters.
    pub report: Range,
}

/// The faults to inject into a site.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Faults {
    /// The probability that a call fails before it takes effect.
    pub before: f64,
    /// The probability that a call takes effect but its response is lost.
    pub after: f64,
    /// The probability that an observation of the site fails.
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
    /// Images that no longer exist: no machine can be created from them.
    pub missing_images: BTreeSet<String>,
    /// Nodes whose machines never boot.
    pub never_boots: BTreeSet<NodeName>,
    /// Nodes on which every update of the node agent fails.
    pub bad_agents: BTreeSet<NodeName>,
    /// Nodes that hang this many milliseconds after their machine is created. The provider still reports them
    /// as running.
    pub freezes: BTreeMap<NodeName, u64>,
}

/// The simulated timing and faults of one component. Times are in milliseconds.
#[derive(Debug, Clone, PartialEq)]
pub struct ComponentBehavior {
    /// The time to fetch the component's bundle.
    pub fetch: Range,
    /// The time to start the component's systemd unit.
    pub start: Range,
    /// The time from the component's start until its checks first return a result.
    pub check: Range,
    /// The time to change the component's members or set a node's availability.
    pub join: Range,
    /// The number of the component's tasks on each node.
    pub tasks: u32,
    /// The time that each task takes to end once the node is drained.
    pub end: Range,
    /// How many starts of the component fail on each node before one succeeds.
    pub failing_starts: u32,
    /// Nodes on which the component's health checks never pass.
    pub broken_on: BTreeSet<NodeName>,
    /// Nodes on which the component's upgrade gates (checks that only block upgrades) never pass.
    pub alarmed_on: BTreeSet<NodeName>,
    /// Strings that make the component unhealthy if one of its config files or its systemd unit contains them.
    pub breaks_with: BTreeSet<String>,
    /// Nodes on which restoring the component's data fails.
    pub unrestorable_on: BTreeSet<NodeName>,
    /// Nodes on which a drain is blocked, so that no task ends.
    pub undrainable_on: BTreeSet<NodeName>,
}

impl Default for Latencies {
    fn default() -> Self {
        Self::from_fn(|_, default| default)
    }
}

impl Latencies {
    /// The same latency for every operation.
    pub fn all(range: Range) -> Self {
        Self::from_fn(|_, _| range)
    }

    /// Calls `latency` with each operation's key in the `latency` setting and its default.
    fn from_fn(mut latency: impl FnMut(&'static str, Range) -> Range) -> Self {
        Self {
            observe: latency("observe", Range::between(100, 300)),
            image: latency("image", Range::between(40_000, 80_000)),
            network: latency("network", Range::between(500, 1_500)),
            machine: latency("machine", Range::between(2_000, 5_000)),
            remove: latency("remove", Range::between(500, 2_000)),
            power: latency("power", Range::between(500, 1_000)),
            boot: latency("boot", Range::between(8_000, 15_000)),
            enroll: latency("enroll", Range::between(1_000, 2_000)),
            join: latency("join", Range::between(500, 1_000)),
            upload: latency("upload", Range::between(300, 900)),
            publish: latency("publish", Range::between(20, 60)),
            deliver: latency("deliver", Range::between(5, 30)),
            report: latency("report", Range::between(5, 30)),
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
    pub fn read(settings: &BTreeMap<String, Value>) -> Self {
        read_all(Reader(&serde_json::json!(settings)))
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
    let settings = Settings::read(&request.settings);
    if request.settings.contains_key("zones") && !settings.cloud {
        let message = "`zones` has no effect on a simulated site that is not a cloud";
        problems.push(SettingProblem::new("zones", message, "remove it, or add `cloud: true`"));
    }
    let schema = SettingsSchema { site: Some(schema::site()), ..SettingsSchema::default() };
    let ranges = cidr.and_then(serde_json::Value::as_str).map(str::to_owned).into_iter().collect();
    Validation {
        schema,
        problems,
        ranges,
        fixed_os: !settings.image && settings.newest_image.is_none(),
        firewalls: settings.cloud,
        creates_network: true,
        ..Validation::default()
    }
}

fn read_all(top: Reader<'_>) -> Settings {
    let component = read_component(top.nested("component"), &ComponentBehavior::default());
    let class_bucket = |(class, key)| Some((class, read_bucket(top.nested("buckets").nested(key))?));
    let latency =
        |key, default| top.range("latency").or_else(|| top.nested("latency").range(key)).unwrap_or(default);

    Settings {
        components: top.named("components", |reader| Some(read_component(reader, &component))),
        component,
        seed: top.integer("seed").unwrap_or(0),
        image: top.flag("image"),
        newest_image: top.text("newestImage"),
        account: top.text("account"),
        instance_type: top.text("instanceType"),
        fixed: top.list("fixed"),
        cloud: top.flag("cloud"),
        zones: top.list("zones").into_iter().collect(),
        console: top.flag("console"),
        warnings: top.named("warnings", |node| {
            Some(MachineWarnings {
                create: node.text("create"),
                remove: node.text("remove"),
                refusal: node.text("refusal"),
            })
        }),
        state: top.text("state"),
        cidr: top.text("cidr").as_deref().and_then(parse_cidr),
        latency: Latencies::from_fn(latency),
        bucket: read_bucket(top.nested("bucket")),
        buckets: CallClass::ALL.into_iter().filter_map(class_bucket).collect(),
        machines: top.integer("machines"),
        faults: read_faults(top.nested("faults")),
    }
}

fn read_bucket(reader: Reader<'_>) -> Option<RateLimit> {
    Some(RateLimit {
        capacity: reader.integer("capacity")?,
        refill_per_second: reader.number("refillPerSecond")?,
    })
}

fn read_faults(reader: Reader<'_>) -> Faults {
    Faults {
        freezes: reader.named("freezes", |freeze| freeze.integer("after")),
        before: reader.number("before").unwrap_or(0.0),
        after: reader.number("after").unwrap_or(0.0),
        unobserved: reader.number("unobserved").unwrap_or(0.0),
        denied: reader.list("denied"),
        stale: reader.integer("stale").unwrap_or(0),
        hangs: reader.list("hangs"),
        dead: reader.list("dead"),
        foreign: reader.list("foreign"),
        held: reader.list("held"),
        lingers: reader.list("lingers"),
        missing_images: reader.list("missingImages"),
        never_boots: reader.list("neverBoots"),
        bad_agents: reader.list("badAgents"),
    }
}

fn read_component(reader: Reader<'_>, defaults: &ComponentBehavior) -> ComponentBehavior {
    ComponentBehavior {
        failing_starts: reader.integer("failingStarts").unwrap_or(defaults.failing_starts),
        tasks: reader.integer("tasks").unwrap_or(defaults.tasks),
        fetch: reader.range("fetch").unwrap_or(defaults.fetch),
        start: reader.range("start").unwrap_or(defaults.start),
        check: reader.range("check").unwrap_or(defaults.check),
        join: reader.range("join").unwrap_or(defaults.join),
        end: reader.range("end").unwrap_or(defaults.end),
        broken_on: reader.list("brokenOn"),
        alarmed_on: reader.list("alarmedOn"),
        breaks_with: reader.list("breaksWith"),
        unrestorable_on: reader.list("unrestorableOn"),
        undrainable_on: reader.list("undrainableOn"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Settings {
        Settings::read(&serde_json::from_str(text).expect("JSON"))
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
        assert_eq!(settings.faults.freezes.values().copied().collect::<Vec<_>>(), [9000]);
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
