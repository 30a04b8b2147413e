//! Compares what a plan needs with the subscription's images, identities, network, permissions and quotas.

use std::collections::BTreeMap;

use castrum_kit::failure::matches;
use castrum_kit::preflight::{Demand, NewMachine, Quota};
use castrum_model::names::ResourceKind;
use castrum_model::os::Architecture;
use castrum_provider::Failure;
use serde::de::IgnoredAny;

use crate::Azure;
use crate::arm::{AUTHORIZATION_API, COMPUTE_API, IDENTITY_API, NETWORK_API, QUOTA_HINT, ROLE_HINT};
use crate::model::{Network, NetworkObject, Permission, RoleDefinition, named};

const GROUP_ROLE: &str = include_str!("../roles/resource-group.json");
/// The addresses that Azure reserves in each subnet.
const RESERVED_ADDRESSES: u64 = 5;

/// The problems that a check found, or the failure that kept it from running.
type Findings = Result<Vec<Failure>, Failure>;

pub async fn check(azure: &Azure, demand: &Demand<'_>) -> Vec<Failure> {
    let findings = tokio::join!(
        machines(azure, demand),
        identities(azure, demand),
        existing_network(azure, demand),
        permissions(azure, demand),
        quotas(azure, demand),
    );
    <[Findings; 5]>::from(findings)
        .into_iter()
        .flat_map(|found| found.unwrap_or_else(|failure| vec![failure]))
        .collect()
}

/// Checks that each machine's image exists, and that its size supports the image, the disks and spot pricing.
async fn machines(azure: &Azure, demand: &Demand<'_>) -> Findings {
    let mut failures = Vec::new();

    let mut generations = BTreeMap::new();
    for id in demand.images() {
        let image = match azure.image(id).await {
            Ok(image) => image,
            Err(failure) => {
                failures.push(failure);
                continue;
            }
        };
        let unusable = |problem: &str| {
            Failure::invalid(format!("the image `{id}` {problem}"))
                .with_hint("change the site's `image` setting")
        };
        if image.plan.is_some() {
            failures.push(unusable("needs a purchase plan, which Castrum does not support"));
        }

        let architecture = match image.architecture.as_deref() {
            Some("Arm64") => Some(Architecture::Arm64),
            Some("x64") => Some(Architecture::Amd64),
            _ => None,
        };
        let mut specs = demand.users_of(id);
        if let Some(spec) = specs.find(|spec| architecture.is_some_and(|own| own != spec.architecture)) {
            failures.push(unusable(&format!("is not for {}", spec.architecture)));
        }

        generations.insert(id, image.hyper_v_generation);
    }

    let sizes = azure.sizes().await?;
    for NewMachine { spec, options, machine_type, .. } in &demand.machines {
        let Some(size) = sizes.iter().find(|size| size.name == machine_type.name) else { continue };
        let lacks =
            |name, value: &str| !size.capability(name).is_empty() && !size.capability(name).contains(value);
        let generation = spec.image.as_deref().and_then(|id| generations.get(id)).map_or("", String::as_str);
        let max_disks = size.capability("MaxDataDiskCount").parse().unwrap_or(usize::MAX);

        let problems = [
            (lacks("PremiumIO", "True"), "premium disks"),
            (lacks("HyperVGenerations", generation), "the image's Hyper-V generation"),
            (options.spot && lacks("LowPriorityCapable", "True"), "spot machines"),
            (!spec.disks.is_empty() && lacks("DiskControllerTypes", "SCSI"), "SCSI data disks"),
            (spec.disks.len() > max_disks, "this many data disks"),
        ];
        failures.extend(problems.into_iter().filter(|(applies, _)| *applies).map(|(_, feature)| {
            Failure::invalid(format!("the machine type `{}` does not support {feature}", size.name))
                .with_hint("set `instanceType` to a size that does")
        }));
    }
    Ok(failures)
}

async fn identities(azure: &Azure, demand: &Demand<'_>) -> Findings {
    let mut failures = Vec::new();
    for id in demand.identities() {
        let hint = "create it with `az identity create`, or correct `identity`";
        let missing =
            || Failure::invalid(format!("the managed identity `{id}` does not exist")).with_hint(hint);
        let found = azure.arm.get::<IgnoredAny>(id, IDENTITY_API).await;
        failures.extend(found.and_then(|found| found.ok_or_else(missing)).err());
    }
    Ok(failures)
}

async fn existing_network(azure: &Azure, demand: &Demand<'_>) -> Findings {
    let Some(existing) = &azure.site.settings.network else { return Ok(Vec::new()) };
    let id = &existing.id;
    let name = existing.subnets.first().map_or("", String::as_str);
    let wrong = |problem: &str| {
        Failure::invalid(format!("the virtual network `{id}` {problem}"))
            .with_hint("correct the site's `network` setting")
    };

    let network: NetworkObject<Network> =
        azure.arm.get(id, NETWORK_API).await?.ok_or_else(|| wrong("does not exist"))?;
    let is_in_subscription = id.to_lowercase().starts_with(&azure.subscription_id().to_lowercase());
    if !is_in_subscription || !network.location.eq_ignore_ascii_case(&azure.settings.region) {
        return Err(wrong("is not in the site's subscription and region"));
    }
    let subnet =
        named(&network.properties.subnets, name).ok_or_else(|| wrong(&format!("has no subnet `{name}`")))?;

    let mut failures: Vec<_> =
        subnet.ranges().iter().filter_map(|range| azure.site.check_subnet(name, range).err()).collect();

    let has_egress = subnet.default_outbound_access != Some(false)
        || subnet.nat_gateway.is_some()
        || subnet.route_table.is_some();
    if !has_egress && demand.machines.iter().any(|machine| !machine.options.is_public) {
        let text = format!("the subnet `{name}` gives machines without a public address no outbound access");
        failures
            .push(Failure::invalid(text).with_hint("attach a NAT gateway or a route table to the subnet"));
    }

    let size = |range: &String| 1u64.checked_shl(32u32.checked_sub(range.split_once('/')?.1.parse().ok()?)?);
    let sizes = subnet.ranges().into_iter().filter_map(size);
    let addresses = Quota {
        name: format!("addresses of subnet {name}"),
        limit: sizes.map(|size| size.saturating_sub(RESERVED_ADDRESSES)).sum(),
        used: subnet.ip_configurations.len() as u64,
    };
    failures
        .extend(addresses.check(demand.additional().count() as u64, "use a larger subnet or fewer machines"));
    Ok(failures)
}

/// Checks the actions of the resource group role. Azure cannot list deny assignments or policies in this way.
async fn permissions(azure: &Azure, demand: &Demand<'_>) -> Findings {
    if demand.machines.is_empty() {
        return Ok(Vec::new());
    }

    let path = format!("{}/providers/Microsoft.Authorization/permissions", azure.group_id());
    let granted: Vec<Permission> = azure.arm.list(&path, AUTHORIZATION_API).await?;
    let covers = |patterns: &[String], action: &str| {
        patterns.iter().any(|pattern| matches(&pattern.to_lowercase(), &action.to_lowercase()))
    };
    let is_granted = |action: &str| {
        granted.iter().any(|role| covers(&role.actions, action) && !covers(&role.not_actions, action))
    };

    // Existing networks, identities and images may be in other resource groups.
    let is_needed = |action: &str| match action.split('/').nth(1) {
        Some("virtualNetworks" | "natGateways") => azure.site.settings.network.is_none(),
        Some("userAssignedIdentities" | "images" | "galleries") => false,
        _ => true,
    };
    let role: RoleDefinition = serde_json::from_str(GROUP_ROLE).expect("the role is valid JSON");
    let missing: Vec<_> =
        role.actions.into_iter().filter(|action| is_needed(action) && !is_granted(action)).collect();
    if missing.is_empty() {
        return Ok(Vec::new());
    }

    let group = &azure.settings.resource_group;
    let missing = missing.join(", ");
    let text = format!("the credentials lack these permissions on the resource group `{group}`: {missing}");
    Ok(vec![Failure::denied(text).with_hint(ROLE_HINT)])
}

async fn quotas(azure: &Azure, demand: &Demand<'_>) -> Findings {
    let mut needed: BTreeMap<String, u64> = BTreeMap::new();
    let mut add = |quota: &str, amount: u64| *needed.entry(quota.to_lowercase()).or_default() += amount;

    for NewMachine { options, machine_type, .. } in demand.additional() {
        add("virtualMachines", 1);
        if options.spot {
            add("lowPriorityCores", machine_type.cpus.into());
        } else {
            add("cores", machine_type.cpus.into());
            add(&machine_type.reference, machine_type.cpus.into());
        }
    }

    let networks = demand.missing(ResourceKind::Network);
    let balancers = demand.missing(ResourceKind::LoadBalancer);
    let has_gateway = demand.machines.iter().any(|machine| !machine.options.is_public);
    let gateways = if has_gateway { networks.len() } else { 0 };
    let addresses = (demand.public_addresses() + gateways) as u64;
    add("PublicIPAddresses", addresses);
    // Azure has reported this quota under both names.
    add("StandardSkuPublicIpAddresses", addresses);
    add("IPv4StandardSkuPublicIpAddresses", addresses);
    add("VirtualNetworks", networks.len() as u64);
    add("StandardSkuLoadBalancers", balancers.len() as u64);

    needed.retain(|_, amount| *amount > 0);
    if needed.is_empty() {
        return Ok(Vec::new());
    }

    let mut failures = Vec::new();
    for (namespace, version) in [("Microsoft.Compute", COMPUTE_API), ("Microsoft.Network", NETWORK_API)] {
        match azure.quotas(namespace, version).await {
            Ok(quotas) => failures.extend(
                needed.iter().filter_map(|(name, amount)| quotas.get(name)?.check(*amount, QUOTA_HINT)),
            ),
            Err(failure) => failures.push(failure),
        }
    }
    Ok(failures)
}
