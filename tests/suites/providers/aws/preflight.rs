//! Preflight checks, and the documented IAM policy.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use castrum_provider::{MachineSpec, Provider as _, ResourceSpec};
use castrum_tests::moto::{Emulator, MotoCluster};
use serde_json::{Value, json};

use crate::support::{apply, minimal, set_site_setting};

/// Asserts that preflight, after `change` to each machine, reports exactly one failure for each of `reasons`.
async fn assert_reports(harness: &MotoCluster, reasons: &[&str], change: impl Fn(&mut MachineSpec)) {
    let mut machines = Vec::new();
    for spec in harness.desired().resources.values() {
        if let ResourceSpec::Machine(machine) = spec {
            machines.push(MachineSpec::clone(machine));
        }
    }
    machines.iter_mut().for_each(change);
    let failures = harness.cloud.preflight(&machines).await;
    let is_reported = |reason: &&str| failures.iter().any(|failure| failure.message.contains(reason));
    assert!(failures.len() == reasons.len() && reasons.iter().all(is_reported), "{reasons:?}: {failures:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preflight_reports_images_disks_quota_and_permissions() {
    let mut harness = MotoCluster::new(Emulator::start(), minimal(1)).await;
    // The master and the NAT gateway need one address each.
    harness.emulator.settings(json!({ "addresses": 2 })).await;
    assert_reports(&harness, &[], |_| {}).await;
    let image = "ami-0123456789abcdef0";
    assert_reports(&harness, &[image], |machine| machine.image = Some(image.to_owned())).await;
    assert_reports(&harness, &["data disks"], |machine| {
        machine.disks = machine.disks.iter().cycle().take(12).cloned().collect();
    })
    .await;
    assert_reports(&harness, &["amd64"], |machine| {
        machine.group_settings.insert("instanceType".to_owned(), json!("t4g.micro"));
    })
    .await;
    let forbidden = ["CreateVpc", "CreateSecurityGroup", "AllocateAddress", "CreateVolume", "RunInstances"];
    harness.emulator.settings(json!({ "forbidden": forbidden })).await;
    assert_reports(&harness, &forbidden, |_| {}).await;
    harness.emulator.clear_faults().await;
    set_site_setting(&mut harness, "gateways", json!("per-zone")).await;
    assert_reports(&harness, &["needs 3 more of the quota `EC2-VPC Elastic IPs`"], |_| {}).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preflight_checks_the_subnets_of_an_existing_network() {
    let mut harness = MotoCluster::new(Emulator::start(), minimal(1)).await;
    let existing = harness.emulator.test("existing-network", json!({ "cidr": "10.77.1.0/24" })).await;
    let network = &existing["settings"]["network"];
    set_site_setting(&mut harness, "network", network.clone()).await;
    assert_reports(&harness, &["0 subnets in the zone `eu-central-1b`"], |_| {}).await;
    set_site_setting(&mut harness, "zones", json!(["eu-central-1a"])).await;
    assert_reports(&harness, &[], |_| {}).await;
    for (setting, subnets, reason) in [
        ("subnets", json!(["subnet-0123"]), "subnet-0123 does not exist"),
        ("subnets", network["publicSubnets"].clone(), "no outbound access"),
        ("publicSubnets", network["subnets"].clone(), "no default route to an internet gateway"),
    ] {
        let mut wrong = network.clone();
        wrong[setting] = subnets;
        set_site_setting(&mut harness, "network", wrong).await;
        assert_reports(&harness, &[reason], |_| {}).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dry_runs_pass_the_policies_that_the_real_calls_pass() {
    let mut harness = MotoCluster::new(Emulator::start(), minimal(1)).await;
    let mut launch = vec![
        "MetadataOptions.HttpTokens=required",
        "BlockDeviceMapping.1.Ebs.Encrypted=true",
        "TagSpecification.*.ResourceType=volume",
        "TagSpecification.*.Key=team",
    ];
    harness
        .emulator
        .settings(json!({ "required": { "RunInstances": launch, "CreateVolume": ["VolumeType=gp3"] } }))
        .await;
    assert_reports(&harness, &["service control policy"], |_| {}).await;
    set_site_setting(&mut harness, "tags", json!({ "team": "shop" })).await;
    assert_reports(&harness, &[], |_| {}).await;

    for (code, reported) in
        [("PendingVerification", &["PendingVerification"][..]), ("VPCIdNotSpecified", &[])]
    {
        harness.emulator.faults(json!([{ "action": "RunInstances", "code": code, "status": 400 }])).await;
        assert_reports(&harness, reported, |_| {}).await;
    }

    apply(&harness).await;
    launch.extend(["NetworkInterface.1.SubnetId=subnet-*", "NetworkInterface.1.SecurityGroupId.1=sg-*"]);
    harness.emulator.settings(json!({ "required": { "RunInstances": launch } })).await;
    assert_reports(&harness, &[], |_| {}).await;
}

/// The source files in a directory tree without their unit tests, concatenated.
fn source(dir: &Path) -> String {
    let read = |path: &Path| fs::read_to_string(path).unwrap().split("#[cfg(test)]").take(1).collect();
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.map(|path| if path.is_dir() { source(&path) } else { read(&path) }).collect()
}

#[test]
fn documented_policy_allows_exactly_the_calls_in_the_code() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let code = source(&root.join("providers/aws/src")).replace(char::is_whitespace, "");
    let markers = [".classify(\"", ".tolerate(\"", "set_filters,\"", "set_filter,\""];
    let calls = markers.iter().flat_map(|marker| code.split(marker).skip(1));
    let mut calls: BTreeSet<_> = calls.filter_map(|rest| rest.split('"').next()).collect();
    assert!(calls.remove("GetCallerIdentity"), "this call needs no permission");

    let policy = fs::read(root.join("docs/providers/aws-policy.json")).unwrap();
    let policy: Value = serde_json::from_slice(&policy).unwrap();
    let actions =
        policy["Statement"].as_array().unwrap().iter().flat_map(|one| one["Action"].as_array().unwrap());
    let actions = actions.map(|action| action.as_str().unwrap().split_once(':').unwrap());
    assert_eq!(calls, actions.filter(|(service, _)| *service != "iam").map(|(_, name)| name).collect());
}
