//! Builds test clusters: a blueprint, a stack, and a lock file with everything pinned.

use std::collections::BTreeMap;

use castrum_config::blueprint::{
    Access, Alerts, Blueprint, Group, Limits, PreflightConfig, Site, StackConfig,
};
use castrum_config::stack::Stack;
use castrum_config::stacks;
use castrum_model::manifest::Blob;
use castrum_model::names::{Digest, ResourceKind, Role, SiteName};
use castrum_model::os::Architecture;
use castrum_model::resource::{Capabilities, Disk, Size};
use castrum_planner::desired::{Desired, resolve};
use castrum_planner::record::{ClusterRecord, LockedComponent};
use serde_json::{Value, json};

/// The declaration of a test cluster: all inputs that resolve to its desired state.
#[derive(Debug, Clone)]
pub struct Cluster {
    pub blueprint: Blueprint,
    pub stack: Stack,
    pub record: ClusterRecord,
}

/// The default site of every group.
pub const SITE: &str = "here";

/// The site setting that makes the simulator support all cloud resource kinds.
const CLOUD: &str = "cloud";

/// The name of the default site.
pub fn site() -> SiteName {
    SITE.parse().expect("a valid name")
}

impl Cluster {
    /// Creates a cluster without groups.
    pub fn new(stack: Stack) -> Self {
        let name = "demo".parse::<castrum_model::names::ClusterName>().expect("a valid name");
        let mut record = ClusterRecord::new("0123456789ab".parse().expect("a valid id"), name.clone());
        record.pins.agent = Some(blob("agent"));
        for (component, declared) in &stack.components {
            let bundle = declared.source.as_ref().map(|_| blob(component.as_str()));
            record
                .pins
                .components
                .insert(component.clone(), LockedComponent { bundle, ..LockedComponent::default() });
        }
        let sim = Site {
            provider: "sim".to_owned(),
            os: None,
            image: None,
            node_ranges: Vec::new(),
            bastion: None,
            settings: BTreeMap::new(),
        };
        let blueprint = Blueprint {
            default_os: castrum_model::os::RELEASE.to_owned(),
            software: BTreeMap::new(),
            repositories: BTreeMap::new(),
            repository_credentials: BTreeMap::new(),
            bundle: castrum_config::software::BundleConfig::default(),
            name,
            sites: BTreeMap::from([(site(), sim)]),
            groups: BTreeMap::new(),
            stack: StackConfig { name: stack.name.clone(), ..StackConfig::default() },
            checks: BTreeMap::new(),
            preflight: PreflightConfig::default(),
            limits: Limits::default(),
            certificate_lifetime: None,
            access: Access::default(),
            administrators: BTreeMap::new(),
            state: None,
            backup: None,
            alerts: Alerts::default(),
            https: None,
            maintenance: None,
            watch: castrum_config::watch::WatchPolicy::default(),
        };
        Self { blueprint, stack, record }
    }

    /// Adds a group.
    #[must_use]
    pub fn group(mut self, name: &str, role: Role, count: u32) -> Self {
        let group = Group {
            role,
            site: site(),
            count,
            autoscale: None,
            architecture: Architecture::Amd64,
            os: None,
            image: None,
            size: Size { cpus: 2, memory_mib: 2048, disk_gib: 20 },
            disks: Vec::new(),
            zones: Vec::new(),
            open_ports: Vec::new(),
            labels: BTreeMap::new(),
            taints: Vec::new(),
            schedulable: None,
            ingress: None,
            settings: BTreeMap::new(),
            host: castrum_config::host::HostConfig::default(),
            cloud_init: [].into(),
            hooks: None,
            machines: Vec::new(),
        };
        self.blueprint.groups.insert(name.parse().expect("a valid name"), group);
        self
    }

    /// Sets a component setting.
    #[must_use]
    pub fn set(mut self, component: &str, setting: &str, value: Value) -> Self {
        let settings = self.blueprint.stack.settings.entry(component.to_owned()).or_default();
        settings.insert(setting.to_owned(), value);
        self
    }

    /// Edits the rollout limits and timeouts of the blueprint.
    #[must_use]
    pub fn limits(mut self, change: impl FnOnce(&mut Limits)) -> Self {
        change(&mut self.blueprint.limits);
        self
    }

    /// Switches to a two-zone site with all cloud resource kinds, and a data disk per private agent node.
    #[must_use]
    pub fn cloud(mut self) -> Self {
        let settings = [(CLOUD, Value::Bool(true)), ("zones", json!(["a", "b"]))];
        let site = self.blueprint.sites.get_mut(&site()).expect("the only site");
        site.settings.extend(settings.map(|(key, value)| (key.to_owned(), value)));
        for group in self.blueprint.groups.values_mut().filter(|group| group.role == Role::Agent) {
            group.disks = vec![Disk { size_gib: 10, mount: "/data".to_owned() }];
        }
        self.blueprint.access.authorized_keys = vec!["ssh-ed25519 AAAA operator".to_owned()];
        self
    }

    /// Whether the site supports all cloud resource kinds.
    pub fn is_cloud(&self) -> bool {
        self.blueprint.sites[&site()].settings.contains_key(CLOUD)
    }

    /// Resolves the desired state. The site supports networks and machines, or all resource kinds after
    /// `cloud`.
    pub fn desired(&self) -> Desired {
        self.desired_with(&self.record)
    }

    /// Resolves the desired state with another lock file.
    pub fn desired_with(&self, record: &ClusterRecord) -> Desired {
        resolve(&self.blueprint, &self.stack, record, &self.capabilities(|_| {}))
            .expect("the cluster can be resolved")
    }

    /// The simulator's capabilities for each site, after `change`.
    pub fn capabilities(&self, change: impl FnOnce(&mut Capabilities)) -> BTreeMap<SiteName, Capabilities> {
        let simple = |kind: &ResourceKind| matches!(kind, ResourceKind::Network | ResourceKind::Machine);
        let supported =
            |kind: &ResourceKind| simple(kind) || (self.is_cloud() && *kind != ResourceKind::Image);
        let mut capabilities = Capabilities {
            provider: "sim".to_owned(),
            kinds: ResourceKind::ALL.iter().copied().filter(supported).collect(),
            architectures: Architecture::ALL.into(),
            user_data: true,
            power: true,
            zones: self.blueprint.sites.get(&site()).map_or_default(|site| site.common_settings().zones),
            ..Capabilities::default()
        };
        change(&mut capabilities);
        self.blueprint.sites.keys().map(|site| (site.clone(), capabilities.clone())).collect()
    }
}

/// A cluster of the built-in stack with this `pod-network.backend`, and without groups.
pub fn kubernetes(backend: &str) -> Cluster {
    let mut config = StackConfig::default();
    config.settings.insert("pod-network".to_owned(), [("backend".to_owned(), json!(backend))].into());

    let stack = Stack::read(&stacks::files("kubernetes").expect("a built-in stack")).expect("a valid stack");
    Cluster::new(stack.without_disabled(&config)).set("pod-network", "backend", json!(backend))
}

/// A fake 1 MB artifact whose digest is derived from `name`.
pub fn blob(name: &str) -> Blob {
    Blob { digest: Digest::of(name.as_bytes()), size: 1_000_000 }
}

/// Three masters, `agents` private agents and one public agent, on the test stack.
pub fn small(agents: u32) -> Cluster {
    Cluster::new(crate::stack::stack())
        .group("masters", Role::Master, 3)
        .group("agents", Role::Agent, agents)
        .group("edges", Role::PublicAgent, 1)
}

/// `count` masters, two private agents and one public agent, on the test stack.
pub fn with_masters(count: u32) -> Cluster {
    let mut cluster = small(2);
    cluster.blueprint.groups.get_mut("masters").expect("a group").count = count;
    cluster
}
