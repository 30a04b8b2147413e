//! Compares what a plan needs with what the account offers and allows, before anything is created.

use std::collections::BTreeSet;

use castrum_model::names::{ResourceKind, ResourcePath, Role};
use castrum_model::network::parse_cidr;
use castrum_provider::{Failure, MachineSpec};
use futures_util::future::try_join;

use crate::cloud::Cloud;
use crate::site::{MachineOptions, Site};
use crate::sizes::MachineType;

/// A machine that the plan creates.
#[derive(Debug)]
pub struct NewMachine<'a> {
    pub spec: &'a MachineSpec,
    pub options: MachineOptions<'a>,
    pub machine_type: MachineType,
    /// Whether the machine replaces an existing one, which is deleted first.
    pub is_replacement: bool,
}

/// What the plan needs from the account.
#[derive(Debug)]
pub struct Demand<'a> {
    pub machines: Vec<NewMachine<'a>>,
    site: &'a Site,
    existing: BTreeSet<ResourcePath>,
}

impl<'a> Demand<'a> {
    /// The machines that count against quotas. A replacement is assumed to fit where its predecessor did.
    pub fn additional(&self) -> impl Iterator<Item = &NewMachine<'a>> {
        self.machines.iter().filter(|machine| !machine.is_replacement)
    }

    /// The names of the resources of `kind` that the machines are attached to and that do not exist yet.
    pub fn missing(&self, kind: ResourceKind) -> BTreeSet<&'a str> {
        let needed = self.machines.iter().flat_map(|machine| machine.spec.attached.references());
        let missing = needed.filter(|(of, name)| *of == kind && !self.exists(kind, name));
        missing.map(|(_, name)| name).collect()
    }

    /// The number of new public addresses for machines, static or not, and for load balancers. Gateways need more.
    pub fn public_addresses(&self) -> usize {
        let own =
            self.additional().filter(|new| new.options.is_public && new.spec.attached.address.is_none());
        own.count() + self.static_addresses()
    }

    /// The number of new static public addresses, for machines and load balancers.
    pub fn static_addresses(&self) -> usize {
        let balancers =
            if self.site.settings.private { 0 } else { self.missing(ResourceKind::LoadBalancer).len() };
        self.missing(ResourceKind::Address).len() + balancers
    }

    /// The total size of the new data volumes, in GiB.
    pub fn volume_gib(&self) -> u64 {
        let disks =
            self.machines.iter().flat_map(|new| new.spec.attached.volumes.iter().zip(&new.spec.disks));
        disks
            .filter(|(name, _)| !self.exists(ResourceKind::Volume, name))
            .map(|(_, disk)| disk.size_gib)
            .sum()
    }

    /// The distinct images of the machines.
    pub fn images(&self) -> BTreeSet<&'a str> {
        self.machines.iter().filter_map(|machine| machine.spec.image.as_deref()).collect()
    }

    /// The machines that boot from `image`.
    pub fn users_of(&self, image: &str) -> impl Iterator<Item = &'a MachineSpec> {
        self.machines.iter().map(|new| new.spec).filter(move |spec| spec.image.as_deref() == Some(image))
    }

    /// The number of distinct zones of the site and the machines.
    pub fn zone_count(&self) -> usize {
        let machine_zones = self.machines.iter().filter_map(|new| new.spec.zone.as_ref());
        self.site.settings.zones.iter().chain(machine_zones).collect::<BTreeSet<_>>().len()
    }

    /// The distinct cloud identities of the machines.
    pub fn identities(&self) -> BTreeSet<&'a str> {
        self.machines.iter().filter_map(|machine| machine.options.identity).collect()
    }

    fn exists(&self, kind: ResourceKind, name: &str) -> bool {
        self.existing.contains(&self.site.path(kind, name))
    }
}

/// A limit of the account, with its current usage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quota {
    /// The cloud's name for the quota.
    pub name: String,
    pub limit: u64,
    pub used: u64,
}

impl Quota {
    /// The failure if `needed` more units exceed the limit. `hint` says where to request an increase.
    pub fn check(&self, needed: u64, hint: &str) -> Option<Failure> {
        let Self { name, limit, used } = self;
        (needed > limit.saturating_sub(*used)).then(|| {
            let text = format!(
                "the plan needs {needed} more of the quota `{name}`, but {used} of {limit} are in use"
            );
            Failure::exhausted(text).with_hint(hint)
        })
    }
}

/// Returns the distinct failures of all checks, each with a hint.
pub(crate) async fn check<C: Cloud>(cloud: &C, machines: &[MachineSpec]) -> Vec<Failure> {
    let mut distinct = Vec::new();
    for mut failure in check_admin(cloud.site()).into_iter().chain(failures(cloud, machines).await) {
        failure.hint.get_or_insert_with(|| {
            "check the site's settings, and that this host can reach the API".to_owned()
        });
        if !distinct.contains(&failure) {
            distinct.push(failure);
        }
    }
    distinct
}

async fn failures<C: Cloud>(cloud: &C, machines: &[MachineSpec]) -> Vec<Failure> {
    let site = cloud.site();
    // Without credentials or connectivity, every other check would repeat this error.
    let offered = match try_join(cloud.identity(), cloud.zones()).await {
        Ok((_, offered)) => offered,
        Err(failure) => return vec![failure],
    };

    let zones = site.settings.zones.iter().chain(machines.iter().filter_map(|machine| machine.zone.as_ref()));
    let hint = if offered.is_empty() {
        "remove `zones`, because the region has none".to_owned()
    } else {
        format!("choose `zones` from {}", offered.join(", "))
    };
    let unknown = zones.filter(|zone| !offered.contains(zone));
    let mut failures: Vec<_> = unknown
        .map(|zone| Failure::invalid(format!("zone `{zone}` does not exist in the region")).with_hint(&hint))
        .collect();

    let mut demand = Demand { machines: Vec::new(), site, existing: BTreeSet::new() };
    if !machines.is_empty() {
        for (_, listing) in cloud.observe().await {
            match listing {
                Ok(found) => demand.existing.extend(found.into_iter().map(|resource| resource.path)),
                Err(failure) => failures.push(failure),
            }
        }
    }

    for spec in machines.iter().filter(|spec| spec.zone.as_ref().is_none_or(|zone| offered.contains(zone))) {
        let is_replacement = demand.exists(ResourceKind::Machine, spec.node.as_str());
        match site.machine_type(cloud, spec).await {
            Ok(machine_type) => {
                let options = site.options(spec);
                demand.machines.push(NewMachine { spec, options, machine_type, is_replacement });
            }
            Err(failure) => failures.push(failure),
        }
    }

    failures.extend(check_admin_route::<C>(&demand));
    failures.extend(check_addresses::<C>(&demand));
    failures.extend(machines.iter().filter_map(check_disk_sizes::<C>));
    failures.extend(cloud.preflight(&demand).await);
    failures
}

/// The failure if `admin` has a range that is reserved for documentation (RFC 5737), as the examples do.
fn check_admin(site: &Site) -> Option<Failure> {
    let range = site.settings.admin.iter().find(|range| range.addr().is_documentation())?;
    Some(
        Failure::invalid(format!(
            "`admin` has the placeholder {range}, a range that is reserved for documentation"
        ))
        .with_hint("replace it with the public address from which you run Castrum, followed by `/32`"),
    )
}

/// The failure if no address in `admin` can reach the masters: a network that does not exist yet has no private routes.
fn check_admin_route<C: Cloud>(demand: &Demand<'_>) -> Option<Failure> {
    let admin = &demand.site.settings.admin;
    let is_internet_only = C::IS_PUBLIC_CLOUD
        && !demand.missing(ResourceKind::Network).is_empty()
        && demand.machines.iter().any(|new| new.spec.role == Role::Master && new.options.is_public);
    let is_private = !admin.is_empty()
        && admin.iter().all(|range| range.addr().is_private() && range.broadcast().is_private());
    (is_internet_only && is_private).then(|| {
        Failure::invalid(
            "`admin` has only private ranges, but Castrum reaches the new masters over the internet",
        )
        .with_hint("add the public address from which you run Castrum, followed by `/32`")
    })
}

/// The failure if the site's `cidr` has too few addresses for its existing and new machines.
fn check_addresses<C: Cloud>(demand: &Demand<'_>) -> Option<Failure> {
    let additional = demand.additional().count();
    if additional == 0 {
        return None;
    }

    let range = parse_cidr(demand.site.settings.cidr.as_ref()?)?;
    let capacity = C::capacity(range, demand.zone_count());
    let existing = demand.existing.iter().filter(|path| path.kind == ResourceKind::Machine).count();
    let needed = existing + additional;
    (needed > capacity).then(|| {
        let message =
            format!("the range {range} has room for at most {capacity} machines, but the site has {needed}");
        Failure::invalid(message).with_hint("use fewer machines, or a larger `cidr` in a new site")
    })
}

fn check_disk_sizes<C: Cloud>(machine: &MachineSpec) -> Option<Failure> {
    let largest = machine.disks.iter().map(|disk| disk.size_gib).fold(machine.size.disk_gib, u64::max);
    (largest > C::MAX_DISK_GIB).then(|| {
        Failure::invalid(format!(
            "a disk of {largest} GiB exceeds the cloud's limit of {} GiB",
            C::MAX_DISK_GIB
        ))
        .with_hint("use several smaller `disks`")
    })
}
