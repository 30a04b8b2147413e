//! Compares the plan's demand with the project's roles, images, network and quotas.

use castrum_kit::json::parse;
use castrum_kit::preflight::{Demand, Quota};
use castrum_kit::sizes::MachineType;
use castrum_model::names::{ResourceKind, Role};
use castrum_provider::{Failure, MachineSpec};
use futures_util::future::join5;
use http::Method;
use serde::de::DeserializeOwned;

use crate::account::{OpenStack, RootDisk};
use crate::error::{QUOTA_HINT, ROLE_HINT};
use crate::model::{ComputeLimits, Image, LimitsResponse, QuotaDetails, Usage, VolumeLimits};
use crate::session::Service;

/// The failed checks, or the failure that prevented them.
type Findings = Result<Vec<Failure>, Failure>;

/// The failure if `needed` more units exceed a quota. A limit of -1 means no limit.
fn exceeds(name: &str, limit: i64, used: i64, needed: u64) -> Option<Failure> {
    Quota { name: name.to_owned(), limit: limit.try_into().ok()?, used: used.try_into().ok()? }
        .check(needed, QUOTA_HINT)
}

impl OpenStack {
    pub async fn check(&self, demand: &Demand<'_>) -> Vec<Failure> {
        let checks = join5(
            self.check_access(demand),
            self.check_root_disks(demand),
            self.check_compute_quotas(demand),
            self.check_network_quotas(demand),
            self.check_volume_quotas(demand),
        );
        let findings: [Findings; 5] = Box::pin(checks).await.into();
        findings.into_iter().flat_map(|findings| findings.unwrap_or_else(|failure| vec![failure])).collect()
    }

    /// The services have no call that evaluates a policy, so this recognizes only read-only credentials.
    async fn check_access(&self, demand: &Demand<'_>) -> Findings {
        let mut failures = Vec::new();
        if self.session.login().await?.roles == ["reader"] {
            let failure = Failure::denied("the credentials have only the `reader` role");
            failures.push(failure.with_hint(ROLE_HINT));
        }
        if self.site.settings.network.is_some() {
            let subnet = self.existing_subnet().await;
            failures.extend(subnet.and_then(|subnet| self.site.check_subnet(&subnet.id, &subnet.cidr)).err());
        }
        if !demand.missing(ResourceKind::LoadBalancer).is_empty() {
            failures.extend(self.octavia_provider().await.err());
        }
        Ok(failures)
    }

    /// Fails if the machine boots from a local disk that is smaller than its `size.disk`.
    pub async fn require_root_disk(&self, spec: &MachineSpec, flavor: &MachineType) -> Result<(), Failure> {
        let listed = self.flavors().await?.iter().find(|listed| listed.id == flavor.reference);
        let offered = listed.map_or(0, |listed| listed.disk);
        let needed = spec.size.disk_gib;
        if self.settings.root_disk == RootDisk::Volume || offered >= needed {
            return Ok(());
        }
        Err(Failure::invalid(format!(
            "the flavor `{}` has a root disk of {offered} GiB, but `size.disk` is {needed} GiB",
            flavor.name
        ))
        .with_hint("reduce `size.disk`, choose another `instanceType`, or set `rootDisk: volume`"))
    }

    async fn check_root_disks(&self, demand: &Demand<'_>) -> Findings {
        let mut failures = Vec::new();
        for new in &demand.machines {
            failures.extend(self.require_root_disk(new.spec, &new.machine_type).await.err());
        }

        for id in demand.images() {
            let image: Option<Image> = match self.session.get(Service::Glance, &format!("images/{id}")).await
            {
                Ok(image) => image,
                Err(failure) => {
                    failures.push(failure);
                    continue;
                }
            };
            let Some(image) = image.filter(|image| image.status == "active") else {
                let failure = Failure::invalid(format!("the image `{id}` does not exist or is not active"));
                failures.push(failure.with_hint("run `castrum upgrade --images` to select a current image"));
                continue;
            };

            let needed = image.virtual_size.unwrap_or_default().div_ceil(1 << 30).max(image.min_disk);
            if demand.users_of(id).any(|spec| spec.size.disk_gib < needed) {
                let failure =
                    Failure::invalid(format!("the image `{id}` needs a root disk of at least {needed} GiB"));
                failures.push(failure.with_hint("increase `size.disk`"));
            }
        }
        Ok(failures)
    }

    async fn limits<T: DeserializeOwned>(&self, service: Service) -> Result<T, Failure> {
        let response = self.session.call(service, Method::GET, "limits", None).await?;
        Ok(parse::<LimitsResponse<T>>(&response)?.limits.absolute)
    }

    async fn check_compute_quotas(&self, demand: &Demand<'_>) -> Findings {
        let limits: ComputeLimits = self.limits(Service::Nova).await?;
        let total = |of: fn(&MachineType) -> u64| demand.additional().map(|new| of(&new.machine_type)).sum();
        let failures = [
            exceeds("instances", limits.max_total_instances, limits.total_instances_used, total(|_| 1)),
            exceeds(
                "cores",
                limits.max_total_cores,
                limits.total_cores_used,
                total(|flavor| flavor.cpus.into()),
            ),
            exceeds("ram", limits.max_total_ram, limits.total_ram_used, total(|flavor| flavor.memory_mib)),
        ];
        Ok(failures.into_iter().flatten().collect())
    }

    async fn check_network_quotas(&self, demand: &Demand<'_>) -> Findings {
        let path = format!("quotas/{}/details", self.session.login().await?.project);
        // The extension `quota_details` is optional.
        let Some(QuotaDetails { quota }) = self.session.get(Service::Neutron, &path).await? else {
            return Ok(Vec::new());
        };

        let [networks, firewalls, balancers] =
            [ResourceKind::Network, ResourceKind::Firewall, ResourceKind::LoadBalancer]
                .map(|kind| demand.missing(kind).len());
        let needs = [
            ("network", Some(quota.network), networks),
            ("subnet", Some(quota.subnet), networks),
            ("router", quota.router, networks),
            ("security_group", quota.security_group, firewalls * (Role::ALL.len() + 1)),
            ("port", Some(quota.port), demand.additional().count() + balancers + networks),
            ("floatingip", quota.floatingip, demand.public_addresses()),
        ];

        let failures = needs.into_iter().filter_map(|(name, usage, needed)| {
            let Usage { limit, used } = usage?;
            exceeds(name, limit, used, needed as u64)
        });
        Ok(failures.collect())
    }

    async fn check_volume_quotas(&self, demand: &Demand<'_>) -> Findings {
        let roots = || demand.additional().filter(|_| self.settings.root_disk == RootDisk::Volume);
        let count = (roots().count() + demand.missing(ResourceKind::Volume).len()) as u64;
        if count == 0 {
            return Ok(Vec::new());
        }
        if !self.session.login().await?.offers(Service::Cinder) {
            return Err(Failure::invalid(
                "the plan needs volumes, but the catalog has no block storage service (Cinder)",
            )
            .with_hint("set `rootDisk: local`, and remove the groups' `disks`"));
        }
        let limits: VolumeLimits = self.limits(Service::Cinder).await?;
        let gib = roots().map(|new| new.spec.size.disk_gib).sum::<u64>() + demand.volume_gib();
        let failures = [
            exceeds("volumes", limits.max_total_volumes, limits.total_volumes_used, count),
            exceeds("gigabytes", limits.max_total_volume_gigabytes, limits.total_gigabytes_used, gib),
        ];
        Ok(failures.into_iter().flatten().collect())
    }
}
