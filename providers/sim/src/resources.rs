//! The resources of all simulated sites. Each has a provider ID, and is created once per idempotency key.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use castrum_model::names::{Digest, ResourceKind, ResourcePath, SiteName, Timestamp};
use castrum_model::network::Ipv4Net;
use castrum_model::resource::{ObservedMachine, ObservedResource, PowerState};
use castrum_provider::{EnsureRequest, resource_status};
use serde::{Deserialize, Serialize};

/// The resources of all sites of a world.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ResourceStore {
    /// The resources at each path. A list with more than one entry is a duplicate, which the audit reports.
    pub(crate) by_path: BTreeMap<ResourcePath, Vec<Resource>>,
    /// How many resources were ever created. Resource IDs are derived from it.
    pub(crate) created: u64,
    /// For each resource, how many others depend on it. Such a resource cannot be deleted.
    #[serde(default)]
    users: BTreeMap<ResourcePath, u32>,
    /// The address allocator of each site.
    sites: BTreeMap<SiteName, AddressAllocator>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct AddressAllocator {
    site: u32,
    next_host: u32,
    /// The first address of the site's `cidr`, if it has one.
    base: Option<Ipv4Addr>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Resource {
    pub(crate) id: String,
    key: String,
    spec: Digest,
    /// The resources that this one depends on.
    #[serde(default)]
    dependencies: Vec<ResourcePath>,
    pub(crate) ready_at: Timestamp,
    pub(crate) machine: Option<Machine>,
}

/// The state that is specific to machines.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Machine {
    address: IpAddr,
    pub(crate) power: PowerState,
    created_at: Timestamp,
}

/// The number of addresses in each site's part of 10.0.0.0/8, which is used if the site has no `cidr`.
const HOSTS: u32 = 1 << 20;

impl ResourceStore {
    pub(crate) fn add_site(&mut self, site: &SiteName, cidr: Option<Ipv4Net>) {
        let number = u32::try_from(self.sites.len()).unwrap_or(u32::MAX);
        let new = AddressAllocator { site: number % 16, next_host: 16, base: None };
        let allocator = self.sites.entry(site.clone()).or_insert(new);
        // The range is fixed once a machine has an address from it.
        if allocator.next_host == 16 {
            allocator.base = cidr.map(|cidr| cidr.network());
        }
    }

    pub(crate) fn find(&self, path: &ResourcePath) -> Option<&Resource> {
        self.by_path.get(path)?.first()
    }

    pub(crate) fn address_of(&self, path: &ResourcePath) -> Option<IpAddr> {
        Some(self.find(path)?.machine.as_ref()?.address)
    }

    pub(crate) fn find_mut(&mut self, path: &ResourcePath) -> Option<&mut Resource> {
        self.by_path.get_mut(path)?.first_mut()
    }

    /// Creates the resource and returns its ID; `None` if it already exists with this idempotency `key`.
    pub(crate) fn create(
        &mut self,
        request: &EnsureRequest,
        key: String,
        now: Timestamp,
        delay_ms: u64,
    ) -> Option<String> {
        let path = &request.path;
        let ready_at = now.plus(delay_ms);
        if self.by_path.get(path).into_iter().flatten().any(|resource| resource.key == key) {
            return None;
        }

        self.created += 1;
        let id = format!("{}-{:08x}", path.kind, self.created);
        let machine = (path.kind == ResourceKind::Machine).then(|| {
            let unknown_site = AddressAllocator { site: 0, next_host: 16, base: None };
            let allocator = self.sites.entry(path.site.clone()).or_insert(unknown_site);
            let base = allocator.base.map_or((10 << 24) + allocator.site * HOSTS, Ipv4Addr::to_bits);
            let address = Ipv4Addr::from_bits(base + allocator.next_host).into();
            allocator.next_host = (allocator.next_host + 1) % HOSTS;
            Machine { address, power: PowerState::On, created_at: now }
        });

        let spec = request.spec.digest();
        let dependencies = dependencies_of(request);
        self.add_references(&dependencies);
        let resource = Resource { id: id.clone(), key, spec, dependencies, ready_at, machine };
        self.by_path.entry(path.clone()).or_default().push(resource);
        Some(id)
    }

    /// Updates the spec of an existing resource. Returns whether it exists and its spec changed.
    pub(crate) fn update(&mut self, request: &EnsureRequest) -> bool {
        let spec = request.spec.digest();
        let dependencies = dependencies_of(request);
        let Some(resource) = self.find_mut(&request.path).filter(|old| old.spec != spec) else {
            return false;
        };
        resource.spec = spec;
        let before = std::mem::replace(&mut resource.dependencies, dependencies.clone());
        self.add_references(&dependencies);
        self.remove_references(&before);
        true
    }

    fn add_references(&mut self, dependencies: &[ResourcePath]) {
        for dependency in dependencies {
            *self.users.entry(dependency.clone()).or_default() += 1;
        }
    }

    fn remove_references(&mut self, dependencies: &[ResourcePath]) {
        for dependency in dependencies {
            let left = self.users.get(dependency).copied().unwrap_or_default().saturating_sub(1);
            if left == 0 {
                self.users.remove(dependency);
            } else {
                self.users.insert(dependency.clone(), left);
            }
        }
    }

    pub(crate) fn is_used(&self, path: &ResourcePath) -> bool {
        self.users.contains_key(path)
    }

    /// Deletes every resource with this path. Returns whether there was any.
    pub(crate) fn remove(&mut self, path: &ResourcePath) -> bool {
        let removed = self.by_path.remove(path);
        for resource in removed.iter().flatten() {
            self.remove_references(&resource.dependencies);
        }
        removed.is_some()
    }

    pub(crate) fn machines_in(&self, site: &SiteName) -> usize {
        let machine = |path: &&ResourcePath| path.site == *site && path.kind == ResourceKind::Machine;
        self.by_path.keys().filter(machine).count()
    }
}

pub(crate) fn dependencies_of(request: &EnsureRequest) -> Vec<ResourcePath> {
    let site = &request.path.site;
    let path = |(kind, name)| ResourcePath { site: site.clone(), kind, name: String::from(name) };
    request.spec.dependencies().into_iter().map(path).collect()
}

impl Resource {
    pub(crate) fn observe(&self, path: &ResourcePath, now: Timestamp) -> ObservedResource {
        let ready = self.ready_at <= now;
        let machine = self.machine.as_ref().map(|machine| ObservedMachine {
            address: ready.then_some(machine.address),
            public_address: None,
            power: machine.power,
            created_at: machine.created_at,
            incarnation: self.id.clone(),
            instance: None,
        });
        let problem = (!ready).then(|| "being created".to_owned());
        let status = resource_status(path.clone(), self.id.clone(), Some(self.spec.clone()), problem);
        let address = (path.kind == ResourceKind::LoadBalancer).then(|| format!("{}.example", self.id));
        ObservedResource { machine, address, ..status }
    }
}

/// The past states of each resource and when each began, for eventually consistent reads. `None` means that
/// the resource did not exist.
#[derive(Debug, Clone, Default)]
pub(crate) struct ResourceHistory {
    resources: BTreeMap<ResourcePath, Vec<(Timestamp, Option<Resource>)>>,
}

impl ResourceHistory {
    /// Records the current state of `path` as its initial state, unless it already has a history.
    pub(crate) fn record_initial(&mut self, resources: &ResourceStore, path: &ResourcePath) {
        let entry = self.resources.entry(path.clone());
        entry.or_insert_with(|| vec![(Timestamp(0), resources.find(path).cloned())]);
    }

    /// Records the state of `path` from `now` on.
    pub(crate) fn record(&mut self, resources: &ResourceStore, path: &ResourcePath, now: Timestamp) {
        let states = self.resources.entry(path.clone()).or_default();
        states.push((now, resources.find(path).cloned()));
    }

    /// Observes a site with each resource as it was `age` milliseconds ago. Resources without a history
    /// appear in their current state.
    pub(crate) fn observe_site(
        &self,
        resources: &ResourceStore,
        site: &SiteName,
        now: Timestamp,
        age: impl Fn(&ResourcePath) -> u64,
    ) -> BTreeMap<ResourcePath, ObservedResource> {
        let in_site = resources.by_path.iter().filter(|(path, _)| path.site == *site);
        let mut observed: BTreeMap<_, _> =
            in_site.filter_map(|(path, all)| Some((path.clone(), all.first()?.observe(path, now)))).collect();
        for (path, states) in self.resources.iter().filter(|(path, _)| path.site == *site) {
            let then = Timestamp(now.0.saturating_sub(age(path)));
            let state = states.iter().rfind(|(since, _)| *since <= then);
            match state.and_then(|(_, resource)| resource.as_ref()) {
                Some(resource) => observed.insert(path.clone(), resource.observe(path, then)),
                None => observed.remove(path),
            };
        }
        observed
    }
}
