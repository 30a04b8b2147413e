//! What must be true of the account before anything is made: credentials, the region and its zones, rights, and room for
//! addresses.

use std::collections::BTreeSet;

use aws_sdk_ec2::types::{
    AccountAttribute, AccountAttributeName, ArchitectureType, IamInstanceProfileSpecification, InstanceType,
    InstanceTypeInfo, LocationType, VolumeType,
};
use castrum_provider::{Failure, FailureClass, MachineSpec};

use crate::failure::{Fault, fault, invalid};
use crate::images::{image_of, root_of};
use crate::list::{Scope, filter};
use crate::resources::machine::attachments::device;
use crate::resources::machine::launch::type_of;
use crate::site::Place;

/// What a call answers that would have been allowed.
const ALLOWED: &[&str] = &["DryRunOperation"];
/// What is said where something is not to be had for want of rights.
const REFUSED: &[&str] = &["UnauthorizedOperation", "AccessDenied*"];

/// Everything that is missing.
pub(crate) async fn check(place: &Place, machines: &[MachineSpec]) -> Vec<Failure> {
    let mut findings = match zones(place).await {
        Ok(findings) => findings,
        // Without credentials or a service all else would say the same again.
        Err(failure) => return vec![hinted(failure)],
    };
    findings.extend(Box::pin(rights(place)).await);
    findings.extend(addresses(place).await);
    let mut checked = BTreeSet::new();
    for machine in machines {
        if checked.insert((type_of(place, machine).ok(), &machine.zone, &machine.image, machine.disks.len()))
        {
            let finding = Box::pin(launchable(place, machine)).await.err().map(hinted);
            findings.extend(finding.filter(|finding| !findings.contains(finding)));
        }
    }
    findings
}

/// Checks that an instance can be launched for `machine`, as far as EC2 can tell in advance. Capacity cannot be checked.
async fn launchable(place: &Place, machine: &MachineSpec) -> Result<(), Failure> {
    if machine.disks.len().checked_sub(1).is_some_and(|last| device(last).is_none()) {
        return Err(invalid(format!("{} has too many data disks", machine.node))
            .with_hint("declare at most 11 `disks`"));
    }
    let image = image_of(place, machine.image.as_deref()).await?;
    root_of(place, &image).await?;
    let instance_type = InstanceType::from(type_of(place, machine)?.as_str());
    check_instance_type(place, &instance_type, machine.zone.as_deref()).await?;
    let Some(name) = &place.settings.instance_profile else { return Ok(()) };
    let call =
        place.ec2.run_instances().image_id(image).instance_type(instance_type).min_count(1).max_count(1);
    let call = call.iam_instance_profile(IamInstanceProfileSpecification::builder().name(name).build());
    match call.dry_run(true).send().await.map_err(fault("RunInstances")) {
        // Other errors are expected, because the dry run names no subnet.
        Err(fault) if fault.is(&["InvalidParameterValue"]) || fault.is(REFUSED) => Err(Failure::from(fault)
            .with_hint("check that `instanceProfile` exists and that you may pass its role")),
        _ => Ok(()),
    }
}

async fn check_instance_type(place: &Place, name: &InstanceType, zone: Option<&str>) -> Result<(), Failure> {
    let unusable = |reason: &str| {
        invalid(format!("the instance type `{name}` {reason}"))
            .with_hint("change `instanceType` or `zones` in the blueprint")
    };
    let call = place.ec2.describe_instance_types().instance_types(name.clone());
    let types = match call.send().await.map_err(fault("DescribeInstanceTypes")) {
        Err(fault) if fault.is(&["InvalidInstanceType*"]) => Vec::new(),
        found => found?.instance_types.unwrap_or_default(),
    };
    let Some(processor) = types.first().and_then(InstanceTypeInfo::processor_info) else {
        return Err(unusable("does not exist in the region"));
    };
    if !processor.supported_architectures().contains(&ArchitectureType::X8664) {
        return Err(unusable("cannot run x86-64 images"));
    }
    let Some(zone) = zone else { return Ok(()) };
    let call = place.ec2.describe_instance_type_offerings().location_type(LocationType::AvailabilityZone);
    let call = call.filters(filter("instance-type", name.as_str())).filters(filter("location", zone));
    let offerings: Result<Vec<_>, _> = call.into_paginator().items().send().collect().await;
    if offerings.map_err(fault("DescribeInstanceTypeOfferings"))?.is_empty() {
        return Err(unusable(&format!("is not offered in the zone `{zone}`")));
    }
    Ok(())
}

fn hinted(mut failure: Failure) -> Failure {
    failure.hint.get_or_insert_with(|| "see whether the region is right, and reached from here".to_owned());
    failure
}

async fn zones(place: &Place) -> Result<Vec<Failure>, Failure> {
    let found =
        place.ec2.describe_availability_zones().send().await.map_err(fault("DescribeAvailabilityZones"))?;
    let there: BTreeSet<&str> =
        found.availability_zones().iter().filter_map(|zone| zone.zone_name()).collect();
    let missing = place.settings.zones.iter().filter(|zone| !there.contains(zone.as_str()));
    Ok(missing
        .map(|zone| {
            let all: Vec<&str> = there.iter().copied().collect();
            let text = format!("there is no zone `{zone}` in the region");
            invalid(text).with_hint(format!("set `zones` of the site to some of {}", all.join(", ")))
        })
        .collect())
}

/// Calls that make things, tried without effect.
async fn rights(place: &Place) -> Vec<Failure> {
    let ec2 = &place.ec2;
    let image = "ami-00000000000000000";
    let (vpc, group, address, volume, run) = tokio::join!(
        async {
            ec2.create_vpc()
                .cidr_block("10.0.0.0/16")
                .dry_run(true)
                .send()
                .await
                .map_err(fault("CreateVpc"))
                .err()
        },
        async {
            let call = ec2.create_security_group().group_name("castrum-check").description("castrum-check");
            call.dry_run(true).send().await.map_err(fault("CreateSecurityGroup")).err()
        },
        async { ec2.allocate_address().dry_run(true).send().await.map_err(fault("AllocateAddress")).err() },
        async {
            let zone = place.settings.zones.first().cloned().unwrap_or_default();
            let call = ec2.create_volume().availability_zone(zone).size(1).volume_type(VolumeType::Gp3);
            call.dry_run(true).send().await.map_err(fault("CreateVolume")).err()
        },
        async {
            let call = ec2.run_instances().image_id(image).instance_type(InstanceType::T3Micro);
            let call = call.min_count(1).max_count(1).dry_run(true);
            call.send().await.map_err(fault("RunInstances")).err()
        },
    );
    [vpc, group, address, volume, run].into_iter().flatten().filter_map(lacking).collect()
}

/// A call that was not allowed; other refusals say that it was looked at.
fn lacking(fault: Fault) -> Option<Failure> {
    (!fault.is(ALLOWED) && fault.is(REFUSED)).then(|| hinted(fault.into()))
}

/// Whether there is room for another address, where this cluster has none yet.
async fn addresses(place: &Place) -> Option<Failure> {
    let call = place
        .ec2
        .describe_account_attributes()
        .attribute_names(AccountAttributeName::from("vpc-max-elastic-ips"));
    // Who may not ask is told when an address is refused.
    let limit = call.send().await.ok()?;
    let mut values = limit.account_attributes().iter().flat_map(AccountAttribute::attribute_values);
    let limit: usize = values.find_map(|value| value.attribute_value()?.parse().ok())?;
    let taken = place.ec2.describe_addresses().send().await.ok()?.addresses().len();
    let ours = place.addresses(Scope::All).await.ok()?.len();
    (taken >= limit && ours == 0).then(|| {
        let text = format!("all {limit} elastic addresses of the account are taken");
        Failure::new(FailureClass::Exhausted, text)
            .with_hint("release some, or ask for more of the quota `EC2-VPC Elastic IPs` (L-0263D0A3)")
    })
}
