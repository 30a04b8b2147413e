//! The resources of all simulated sites. Each has a provider ID and a label, and is created once per idempotency key.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use castrum_model::names::{Digest, ResourceKind, ResourcePath, SiteName, Timestamp};
use castrum_model::network::Ipv4Net;
use castrum_model::resource::{ObservedMachine, ObservedResource, PowerState};
use serde::{Deserialize, Serialize};

/// The resources of all sites of a world.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ResourceStore {
    /// Resources by path. Idempotency keys should prevent more than one resource per path.
    pub(crate) by_path: BTreeMap<ResourcePath, Vec<Resource>>,
    /// How many resources were ever created. Resource IDs are derived from it.
    pub(crate) created: u64,
    /// The number of dependents of each resource.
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

/// One resource.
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

/// A request to create a resource.
pub(crate) struct CreateRequest<'a> {
    pub(crate) path: &'a ResourcePath,
    pub(crate) key: String,
    pub(crate) spec: Digest,
    pub(crate) dependencies: Vec<ResourcePath>,
    pub(crate) ready_at: Timestamp,
    pub(crate) now: Timestamp,
}

/// Each site has 2^20 addresses of 10.0.0.0/8.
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

    /// The address of a machine.
    pub(crate) fn address_of(&self, path: &ResourcePath) -> Option<IpAddr> {
        Some(self.find(path)?.machine.as_ref()?.address)
    }

    pub(crate) fn find_mut(&mut self, path: &ResourcePath) -> Option<&mut Resource> {
        self.by_path.get_mut(path)?.first_mut()
    }

    /// Creates the resource, unless one with the same idempotency key exists. Returns whether it was created.
    pub(crate) fn create(&mut self, create: CreateRequest<'_>) -> bool {
        let existing = self.by_path.entry(create.path.clone()).or_default();
        if existing.iter().any(|resource| resource.key == create.key) {
            return false;
        }
        self.created += 1;
        let id = format!("{}-{:08x}", create.path.kind, self.created);
        let machine = (create.path.kind == ResourceKind::Machine).then(|| {
            let allocator = self.sites.entry(create.path.site.clone()).or_insert(AddressAllocator {
                site: 0,
                next_host: 16,
                base: None,
            });
            let base = allocator.base.map_or((10 << 24) + allocator.site * HOSTS, Ipv4Addr::to_bits);
            let host = base + allocator.next_host;
            allocator.next_host = (allocator.next_host + 1) % HOSTS;
            let address = IpAddr::V4(Ipv4Addr::from_bits(host));
            Machine { address, power: PowerState::On, created_at: create.now }
        });
        let CreateRequest { key, spec, dependencies, ready_at, .. } = create;
        self.add_references(&dependencies);
        let resource = Resource { id, key, spec, dependencies, ready_at, machine };
        self.by_path.entry(create.path.clone()).or_default().push(resource);
        true
    }

    /// Updates the resource's spec. Returns whether the spec changed.
    pub(crate) fn change(
        &mut self,
        path: &ResourcePath,
        spec: &Digest,
        dependencies: &[ResourcePath],
    ) -> bool {
        let Some(resource) = self.find_mut(path) else { return false };
        let differs = resource.spec != *spec;
        if differs {
            resource.spec.clone_from(spec);
            let before = std::mem::replace(&mut resource.dependencies, dependencies.to_vec());
            self.add_references(dependencies);
            self.remove_references(&before);
        }
        differs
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

    /// Whether anything uses the resource.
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

    pub(crate) fn observe_site(
        &self,
        site: &SiteName,
        now: Timestamp,
    ) -> BTreeMap<ResourcePath, ObservedResource> {
        let in_site = self.by_path.iter().filter(|(path, _)| path.site == *site);
        in_site.filter_map(|(path, all)| Some((path.clone(), all.first()?.observe(path, now)))).collect()
    }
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
        });
        ObservedResource {
            path: path.clone(),
            id: self.id.clone(),
            spec: Some(self.spec.clone()),
            ready,
            note: (!ready).then(|| "being created".to_owned()),
            machine,
        }
    }
}
