//! Checks permissions, images, service accounts, the existing network and quotas.

use std::collections::BTreeMap;

use castrum_kit::preflight::{Demand, NewMachine, Quota};
use castrum_model::names::ResourceKind;
use castrum_provider::Failure;
use futures_util::FutureExt;
use futures_util::future::join_all;

use crate::cloud::{Gcp, Placement, architecture_of, series};
use crate::errors::{ApiError, QUOTA_HINT, ROLE_HINT, optional};
use crate::link;
use crate::machine::root_gib;
use crate::model::{self, Gib, Subnet};
use crate::types::Type;

const ROLE: &str = include_str!("../role.yaml");

pub async fn check(gcp: &Gcp, demand: &Demand<'_>) -> Vec<Failure> {
    let mut checks = vec![permissions(gcp).boxed(), existing_network(gcp).boxed()];
    checks.extend(demand.images().into_iter().map(|link| image(gcp, link, demand).boxed()));
    checks.extend(demand.identities().into_iter().map(|email| service_account(gcp, email).boxed()));
    let mut failures: Vec<_> = join_all(checks).await.into_iter().filter_map(Result::err).collect();
    failures.extend(demand.machines.iter().filter_map(|machine| disk_type(gcp, machine).err()));
    failures.extend(demand.machines.iter().filter_map(|machine| internal_ports(gcp, machine).err()));
    failures.extend(quotas(gcp, demand).await.unwrap_or_else(|failure| vec![failure]));
    failures
}

/// Fails with `error`, unless the whole API behind `testIamPermissions` is disabled or blocked. That only skips the check of
/// `subject` with a warning, because Castrum needs no API but Compute Engine.
fn skip_if_unavailable(subject: &str, error: ApiError) -> Result<(), Failure> {
    let unavailable = [
        "SERVICE_DISABLED",
        "accessNotConfigured",
        "ACCESS_TOKEN_SCOPE_INSUFFICIENT",
        "SECURITY_POLICY_VIOLATED",
    ];
    let message = format!("cannot check {subject}: {}", error.failure);
    if !unavailable.contains(&error.code.as_str()) {
        return Err(Failure { message, ..error.into() });
    }
    eprintln!("warning: {message}");
    Ok(())
}

/// The permissions of `role.yaml` that the site needs in its own project.
fn needed_permissions(gcp: &Gcp) -> Vec<&'static str> {
    // Images and subnets can be in other projects, or have policies of their own.
    let mut unneeded = vec!["images.", "subnetworks.use"];
    if let Some(existing) = gcp.existing_network() {
        unneeded.extend(["networks.create", "networks.delete", "subnetworks.create", "subnetworks.delete"]);
        unneeded.extend(["routers.create", "routers.delete", "routers.update"]);
        if link::project(&existing.network) != gcp.settings.project {
            unneeded.extend(["firewalls.", "networks.updatePolicy", "networks.use"]);
        }
    }
    let is_needed =
        |permission: &&str| !unneeded.iter().any(|start| permission["compute.".len()..].starts_with(start));
    ROLE.lines().filter_map(|line| line.strip_prefix("  - ")).filter(is_needed).collect()
}

async fn permissions(gcp: &Gcp) -> Result<(), Failure> {
    let project = &gcp.settings.project;
    let mut missing = needed_permissions(gcp);
    match gcp.api().await?.granted("cloudresourcemanager", &format!("projects/{project}"), &missing).await {
        Ok(granted) => missing.retain(|needed| !granted.iter().any(|permission| permission == needed)),
        Err(error) => return skip_if_unavailable(&format!("the permissions in `{project}`"), error),
    }
    if missing.is_empty() {
        return Ok(());
    }
    let message =
        format!("the credentials lack permissions in the project `{project}`: {}", missing.join(", "));
    Err(Failure::denied(message).with_hint(ROLE_HINT))
}

async fn service_account(gcp: &Gcp, email: &str) -> Result<(), Failure> {
    let account = format!("projects/-/serviceAccounts/{email}");
    match optional(gcp.api().await?.granted("iam", &account, &["iam.serviceAccounts.actAs"]).await) {
        Ok(None) => Err(Failure::invalid(format!("the service account `{email}` does not exist"))
            .with_hint("create it, or change `identity` in the blueprint")),
        Ok(Some(granted)) if granted.is_empty() => {
            Err(Failure::denied(format!("the credentials may not use the service account `{email}`"))
                .with_hint("grant them `roles/iam.serviceAccountUser` on the service account"))
        }
        Err(error) => skip_if_unavailable(&format!("the service account `{email}`"), error),
        Ok(Some(_)) => Ok(()),
    }
}

async fn existing_network(gcp: &Gcp) -> Result<(), Failure> {
    let Some(Placement { network, subnet }) = gcp.existing_network() else { return Ok(()) };
    let problem = match optional(gcp.api().await?.get::<Subnet>(Type::Subnet, &subnet).await)? {
        None => "does not exist".to_owned(),
        Some(found) if found.network.as_str() != network => format!("is not in the network `{network}`"),
        Some(found) => match found.purpose.as_deref().unwrap_or_default() {
            "" | "PRIVATE" | "PRIVATE_RFC_1918" => {
                return gcp.site.check_subnet(&subnet, found.ip_cidr_range.as_deref().unwrap_or_default());
            }
            purpose => format!("has the purpose {purpose}, so it cannot hold machines"),
        },
    };
    Err(Failure::invalid(format!("the subnet `{subnet}` {problem}"))
        .with_hint("check the site's `network` setting"))
}

async fn image(gcp: &Gcp, link: &str, demand: &Demand<'_>) -> Result<(), Failure> {
    let image = gcp.image(link).await?;
    let unusable = |problem: &str| {
        Failure::invalid(format!("the image `{link}` {problem}"))
            .with_hint("change the site's `image` setting if it has one, then run `castrum upgrade --images`")
    };
    if image.deprecated.is_some_and(|status| matches!(status.state.as_str(), "OBSOLETE" | "DELETED")) {
        return Err(unusable("is obsolete"));
    }
    if let Some(spec) =
        demand.users_of(link).find(|spec| spec.architecture != architecture_of(image.architecture.as_deref()))
    {
        return Err(unusable(&format!("is not for {}", spec.architecture)));
    }
    let Gib(size) = image.disk_size_gb;
    match demand.users_of(link).find(|spec| root_gib(spec) < size) {
        Some(spec) => {
            Err(Failure::invalid(format!("the image `{link}` does not fit the root disk of {}", spec.node))
                .with_hint(format!("set the group's `size.disk` to at least {size}GiB")))
        }
        None => Ok(()),
    }
}

/// Each port has a forwarding rule, and at most ten of those can share an internal address.
fn internal_ports(gcp: &Gcp, NewMachine { spec, .. }: &NewMachine<'_>) -> Result<(), Failure> {
    let ports = spec.open_ports.len();
    match &spec.attached.balancer {
        Some(name) if gcp.site.settings.private && ports > 10 => Err(Failure::invalid(format!(
            "the internal load balancer `{name}` needs {ports} ports, but can forward at most ten"
        ))
        .with_hint("list fewer `openPorts`")),
        _ => Ok(()),
    }
}

/// See <https://cloud.google.com/compute/docs/disks/persistent-disks#machine-series-support>.
fn disk_type(gcp: &Gcp, machine: &NewMachine<'_>) -> Result<(), Failure> {
    let name = &machine.machine_type.name;
    let disk_type = &gcp.settings.disk_type;
    let generation = series(name).chars().find_map(|c| c.to_digit(10)).unwrap_or_default();
    let is_supported = if disk_type.starts_with("pd-") { generation <= 3 } else { generation >= 3 };
    if is_supported {
        return Ok(());
    }
    Err(Failure::invalid(format!("the machine type `{name}` does not support disks of type `{disk_type}`"))
        .with_hint("change `diskType` or `instanceType`; from the fourth generation on, machines need `hyperdisk-balanced`"))
}

/// See <https://cloud.google.com/compute/resource-usage>. A quota that the API does not report is not checked.
async fn quotas(gcp: &Gcp, demand: &Demand<'_>) -> Result<Vec<Failure>, Failure> {
    if demand.machines.is_empty() {
        return Ok(Vec::new());
    }

    let regional = read_quotas(gcp.region().await?.quotas);
    let global = read_quotas(gcp.api().await?.project(&gcp.settings.project).await?.quotas);

    // Spot machines use the standard quotas until the project is granted one for them.
    let has_spot_quota = regional.iter().any(|quota| quota.name == "PREEMPTIBLE_CPUS" && quota.limit > 0);
    let disk_metric = match gcp.settings.disk_type.as_str() {
        "pd-standard" => "DISKS_TOTAL_GB",
        "hyperdisk-balanced" => "HDB_TOTAL_GB",
        _ => "SSD_TOTAL_GB",
    };

    let mut needed = BTreeMap::<String, u64>::new();
    let mut need = |metric: &str, amount: u64| *needed.entry(metric.to_owned()).or_default() += amount;
    for machine in demand.additional() {
        let cpu_metric = match series(&machine.machine_type.name) {
            _ if machine.options.spot && has_spot_quota => "PREEMPTIBLE_CPUS".to_owned(),
            "e2" | "n1" | "f1" | "g1" => "CPUS".to_owned(),
            series => format!("{}_CPUS", series.to_uppercase()),
        };
        need(&cpu_metric, machine.machine_type.cpus.into());
        need("CPUS_ALL_REGIONS", machine.machine_type.cpus.into());
        need("INSTANCES", 1);
        need(disk_metric, root_gib(machine.spec));
    }
    need(disk_metric, demand.volume_gib());

    need("STATIC_ADDRESSES", demand.static_addresses() as u64);
    need("IN_USE_ADDRESSES", demand.public_addresses() as u64);
    for metric in ["NETWORKS", "SUBNETWORKS", "ROUTERS"] {
        need(metric, demand.missing(ResourceKind::Network).len() as u64);
    }

    // The project's address quotas have the same names as the region's, but count global addresses.
    let applicable = regional.iter().chain(global.iter().filter(|quota| !quota.name.ends_with("_ADDRESSES")));
    Ok(applicable.filter_map(|quota| quota.check(*needed.get(&quota.name)?, QUOTA_HINT)).collect())
}

fn read_quotas(quotas: Vec<model::Quota>) -> Vec<Quota> {
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the API gives whole numbers as doubles"
    )]
    let whole = |number: f64| number as u64;
    let limited = quotas.into_iter().filter(|quota| quota.limit >= 0.0);
    limited
        .map(|quota| Quota { name: quota.metric, limit: whole(quota.limit), used: whole(quota.usage) })
        .collect()
}
