//! Sends the calls that the plan needs as dry runs. The functions that build the real calls also build these, because a
//! policy can depend on any parameter. Capacity cannot be checked.

use std::collections::BTreeSet;
use std::sync::Once;

use castrum_kit::preflight::{Demand, NewMachine};
use castrum_model::names::{ResourceKind, Role};
use castrum_provider::{Failure, FailureClass, NetworkSpec, VolumeSpec};

use crate::client::Aws;
use crate::failure::{ApiError, SdkResult};
use crate::resources::address::ADDRESS;
use crate::resources::firewall::Members;
use crate::resources::machine::attachments::group_ids;
use crate::resources::machine::launch;
use crate::resources::{address, firewall, network, volume};

/// The error code of a dry run that would have succeeded.
const ALLOWED: &[&str] = &["DryRunOperation"];
/// Until the VPC exists, EC2 checks a call against the region's default VPC and subnets, which many accounts have deleted.
const NO_DEFAULT_VPC: &[&str] = &["VPCIdNotSpecified", "MissingInput"];

pub(super) async fn check(aws: &Aws, demand: &Demand<'_>) -> Vec<Failure> {
    let mut failures = Box::pin(check_shared_resources(aws, demand)).await;
    let new_volumes = demand.missing(ResourceKind::Volume);
    let mut launches = BTreeSet::new();
    let mut volume_sizes = BTreeSet::new();
    for machine @ NewMachine { spec, options, machine_type, .. } in &demand.machines {
        let placement = (spec.role, &spec.zone);
        if launches.insert((
            placement,
            &spec.image,
            &machine_type.name,
            spec.size.disk_gib,
            options.identity,
            options.spot,
        )) {
            failures.extend(Box::pin(check_launch(aws, demand, machine)).await.err());
        }

        for (name, disk) in spec.attached.volumes.iter().zip(&spec.disks) {
            if new_volumes.contains(name.as_str()) && volume_sizes.insert(disk.size_gib) {
                let spec =
                    VolumeSpec { zone: spec.zone.clone().unwrap_or_default(), size_gib: disk.size_gib };
                let call = volume::create_call(aws, &aws.site.path(ResourceKind::Volume, name), &spec);
                failures.extend(call.dry_run(true).send().await.tolerate("CreateVolume", ALLOWED).err());
            }
        }
    }
    failures
}

async fn check_shared_resources(aws: &Aws, demand: &Demand<'_>) -> Vec<Failure> {
    let settings = &aws.site.settings;
    let first_new = |kind| demand.missing(kind).first().map(|name| aws.site.path(kind, name));
    let mut failures = Vec::new();
    if let Some(path) = first_new(ResourceKind::Network) {
        let spec = NetworkSpec { cidr: settings.cidr.clone(), ..NetworkSpec::default() };
        let call = network::build::create_call(aws, &path, &spec, "dry-run");
        failures.extend(call.dry_run(true).send().await.tolerate("CreateVpc", ALLOWED).err());
    }
    // A NAT gateway needs an address too.
    if let Some(path) = first_new(ResourceKind::Address).or_else(|| first_new(ResourceKind::Network)) {
        let call = address::create_call(aws, &path, ADDRESS);
        failures.extend(call.dry_run(true).send().await.tolerate("AllocateAddress", ALLOWED).err());
    }
    if let Some(path) = first_new(ResourceKind::Firewall) {
        let vpc = settings.network.as_ref().map(|network| network.id.clone());
        let call = firewall::create_call(aws, &path, &Members::Machines(Role::Master).part()).set_vpc_id(vpc);
        let response = call.dry_run(true).send().await.classify("CreateSecurityGroup");
        failures.extend(verdict(response, settings.network.is_some()).err());
    }
    failures
}

async fn check_launch(aws: &Aws, demand: &Demand<'_>, machine: &NewMachine<'_>) -> Result<(), Failure> {
    let NewMachine { spec, options, .. } = machine;
    let mut subnet = None;
    if demand.missing(ResourceKind::Network).is_empty() {
        let zone = spec.zone.as_deref().unwrap_or_default();
        subnet = if_created(aws.subnet_id(spec.attached.network.as_deref(), zone, options.is_public).await)?;
    }
    let mut groups = None;
    if let (Some(_), Some(firewall)) = (&subnet, &spec.attached.firewall) {
        groups = if_created(group_ids(aws, firewall, spec.role).await)?;
    }

    let names_vpc = subnet.is_some();
    let path = aws.site.path(ResourceKind::Machine, spec.node.as_str());
    let call = launch::create_call(aws, &path, spec, subnet, groups).await?;
    let Err(failure) = verdict(call.dry_run(true).send().await.classify("RunInstances"), names_vpc) else {
        return Ok(());
    };
    if ["iam:PassRole", "iamInstanceProfile"].iter().any(|text| failure.message.contains(text)) {
        return Err(failure.with_hint(
            "check that the instance profile in `identity` exists and that you may pass its role",
        ));
    }
    Err(failure)
}

/// The result of a dry run that needs a VPC. Warns if EC2 had none to check it against.
fn verdict<T>(response: Result<T, ApiError>, names_vpc: bool) -> Result<(), Failure> {
    static WARNING: Once = Once::new();
    match response {
        Err(error) if !names_vpc && error.has_code(NO_DEFAULT_VPC) => {
            WARNING.call_once(|| {
                eprintln!(
                    "warning: the region has no default VPC, so the permissions to create security groups and \
                     instances cannot be checked before the network exists"
                );
            });
            Ok(())
        }
        Err(error) if !error.has_code(ALLOWED) => Err(error.into()),
        _ => Ok(()),
    }
}

/// The IDs of objects, or `None` if the plan has yet to create them.
fn if_created<T>(id: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match id {
        Err(failure) if failure.class == FailureClass::NotReady => Ok(None),
        id => id.map(Some),
    }
}
