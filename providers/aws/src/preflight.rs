//! Checks the account before anything is created: credentials, region, zones, IAM permissions and the Elastic
//! IP quota.

use std::collections::BTreeSet;

use aws_sdk_ec2::types::{
    AccountAttribute, ArchitectureType, IamInstanceProfileSpecification, InstanceType, InstanceTypeInfo,
    LocationType, VolumeType,
};
use castrum_provider::{Failure, FailureClass, MachineSpec};

use crate::failure::{SdkResult, invalid};
use crate::images::{resolve_image, root_volume_of};
use crate::list::{Scope, filter};
use crate::resources::machine::attachments::device;
use crate::resources::machine::launch::instance_type_for;
use crate::site::AwsProvider;

/// Error codes for missing IAM permissions.
const DENIED: &[&str] = &["UnauthorizedOperation", "AccessDenied*"];

/// Runs the account checks and checks that each of `machines` can be launched. Returns the failures.
pub(crate) async fn check(aws: &AwsProvider, machines: &[MachineSpec]) -> Vec<Failure> {
    let mut findings = match zones(aws).await {
        Ok(findings) => findings,
        // Without credentials or connectivity, every other check would repeat this error.
        Err(failure) => return vec![with_default_hint(failure)],
    };
    findings.extend(Box::pin(check_permissions(aws)).await);
    findings.extend(check_elastic_ip_quota(aws).await);
    let mut checked = BTreeSet::new();
    for machine in machines {
        let instance_type = instance_type_for(aws, machine).ok();
        if checked.insert((instance_type, &machine.zone, &machine.image, machine.disks.len())) {
            let finding = Box::pin(launchable(aws, machine)).await.err().map(with_default_hint);
            findings.extend(finding.filter(|finding| !findings.contains(finding)));
        }
    }
    findings
}

/// Checks that an instance can be launched for `machine`, as far as EC2 can tell in advance. Capacity cannot be checked.
async fn launchable(aws: &AwsProvider, machine: &MachineSpec) -> Result<(), Failure> {
    if machine.disks.len().checked_sub(1).is_some_and(|last| device(last).is_none()) {
        return Err(invalid(format!("{} has too many data disks", machine.node))
            .with_hint("declare at most 11 `disks`"));
    }
    let image = resolve_image(aws, machine.image.as_deref()).await?;
    root_volume_of(aws, &image).await?;
    let instance_type = InstanceType::from(instance_type_for(aws, machine)?.as_str());
    check_instance_type(aws, &instance_type, machine.zone.as_deref()).await?;
    let Some(name) = &aws.settings.instance_profile else { return Ok(()) };
    let call = aws.ec2.run_instances().image_id(image).instance_type(instance_type).min_count(1).max_count(1);
    let call = call.iam_instance_profile(IamInstanceProfileSpecification::builder().name(name).build());
    match call.dry_run(true).send().await.classify("RunInstances") {
        // Report only these errors. Others are expected, because the dry run names no subnet.
        Err(error) if error.has_code(&["InvalidParameterValue"]) || error.has_code(DENIED) => {
            Err(Failure::from(error)
                .with_hint("check that `instanceProfile` exists and that you may pass its role"))
        }
        _ => Ok(()),
    }
}

async fn check_instance_type(
    aws: &AwsProvider,
    name: &InstanceType,
    zone: Option<&str>,
) -> Result<(), Failure> {
    let unusable = |reason: &str| {
        invalid(format!("the instance type `{name}` {reason}"))
            .with_hint("change `instanceType` or `zones` in the blueprint")
    };
    let call = aws.ec2.describe_instance_types().instance_types(name.clone());
    let found = call.send().await.tolerate("DescribeInstanceTypes", &["InvalidInstanceType*"])?;
    let types = found.and_then(|found| found.instance_types).unwrap_or_default();
    let Some(processor) = types.first().and_then(InstanceTypeInfo::processor_info) else {
        return Err(unusable("does not exist in the region"));
    };
    if !processor.supported_architectures().contains(&ArchitectureType::X8664) {
        return Err(unusable("cannot run x86-64 images"));
    }
    let Some(zone) = zone else { return Ok(()) };
    let call = aws.ec2.describe_instance_type_offerings().location_type(LocationType::AvailabilityZone);
    let call = call.filters(filter("instance-type", name.as_str())).filters(filter("location", zone));
    let offerings = call.into_paginator().items().send().try_collect().await;
    if offerings.classify("DescribeInstanceTypeOfferings")?.is_empty() {
        return Err(unusable(&format!("is not offered in the zone `{zone}`")));
    }
    Ok(())
}

fn with_default_hint(mut failure: Failure) -> Failure {
    let default = "check that the region is correct and reachable from this host";
    failure.hint.get_or_insert_with(|| default.to_owned());
    failure
}

async fn zones(aws: &AwsProvider) -> Result<Vec<Failure>, Failure> {
    let found = aws.ec2.describe_availability_zones().send().await.classify("DescribeAvailabilityZones")?;
    let existing: BTreeSet<&str> =
        found.availability_zones().iter().filter_map(|zone| zone.zone_name()).collect();
    let missing = aws.settings.zones.iter().filter(|zone| !existing.contains(zone.as_str()));
    let hint = format!("choose the site's `zones` from {}", Vec::from_iter(existing.clone()).join(", "));
    let failure = |zone| invalid(format!("zone `{zone}` does not exist in the region")).with_hint(&hint);
    Ok(missing.map(failure).collect())
}

/// Checks IAM permissions with dry runs of the main create calls.
async fn check_permissions(aws: &AwsProvider) -> Vec<Failure> {
    let (ec2, zone) = (&aws.ec2, aws.settings.zones.first().cloned().unwrap_or_default());
    let instance = ec2.run_instances().image_id("ami-00000000000000000").instance_type(InstanceType::T3Micro);
    let group = ec2.create_security_group().group_name("castrum-check").description("castrum-check");
    let (vpc, group, address, volume, instance) = tokio::join!(
        ec2.create_vpc().cidr_block("10.0.0.0/16").dry_run(true).send(),
        group.dry_run(true).send(),
        ec2.allocate_address().dry_run(true).send(),
        ec2.create_volume().availability_zone(zone).size(1).volume_type(VolumeType::Gp3).dry_run(true).send(),
        instance.min_count(1).max_count(1).dry_run(true).send(),
    );
    let errors = [
        vpc.classify("CreateVpc").err(),
        group.classify("CreateSecurityGroup").err(),
        address.classify("AllocateAddress").err(),
        volume.classify("CreateVolume").err(),
        instance.classify("RunInstances").err(),
    ];
    // A dry run always returns an error, even if it is allowed. Report only permission errors.
    let denied = errors.into_iter().flatten().filter(|error| error.has_code(DENIED));
    denied.map(|error| with_default_hint(error.into())).collect()
}

/// Checks that the Elastic IP quota allows another address, if the cluster has none yet.
async fn check_elastic_ip_quota(aws: &AwsProvider) -> Option<Failure> {
    let call = aws.ec2.describe_account_attributes().attribute_names("vpc-max-elastic-ips".into());
    // Skip the check if the quota cannot be read. Allocating the address reports the error later.
    let limit = call.send().await.ok()?;
    let mut values = limit.account_attributes().iter().flat_map(AccountAttribute::attribute_values);
    let limit: usize = values.find_map(|value| value.attribute_value()?.parse().ok())?;
    let taken = aws.ec2.describe_addresses().send().await.ok()?.addresses().len();
    let ours = aws.addresses(Scope::All).await.ok()?.len();
    (taken >= limit && ours == 0).then(|| {
        let text = format!("all {limit} Elastic IP addresses of the account are in use");
        Failure::new(FailureClass::Exhausted, text).with_hint(
            "release an address, or request an increase of the quota `EC2-VPC Elastic IPs` (L-0263D0A3)",
        )
    })
}
