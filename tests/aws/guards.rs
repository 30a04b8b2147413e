//! Safeguards against destructive mistakes: site identity, ownership, replacement checks and changed
//! settings.

use std::fs;

use castrum_config::stack::ChangeClass;
use castrum_model::names::{ResourceKind, Role};
use castrum_model::resource::{MachineSpec, ResourceSpec};
use castrum_planner::plan::Progress;
use castrum_provider::{EnsureRequest, FailureClass, Provider as _};
use castrum_tests::cluster::{site, small};
use castrum_tests::moto::{Emulator, MotoCluster, provider, settings, write_wrapper};
use serde_json::{Value, json};

use crate::commands::ExampleProject;
use crate::lifecycle::{assert_nothing_to_do, assert_same, mutating_calls};
use crate::replacement::{assert_apply_replaces, record_machine_changes};

const CLUSTER: &str = "0123456789ab";
const IMAGE: &str = "ami-0c1e0a8e5d3f4b202";
const ZONE: (&str, &str) = ("AvailabilityZone", "eu-central-1a");
const ELB: &str = "elasticloadbalancing";
const VOLUME: &str = "here/volume/agents-1-1-eu-central-1a";

/// The text of each XML element with this name.
fn elements<'a>(xml: &'a str, name: &str) -> Vec<&'a str> {
    xml.split(&format!("<{name}>")).skip(1).filter_map(|rest| Some(rest.split_once('<')?.0)).collect()
}

async fn create(emulator: &Emulator, action: &str, fields: &[(&str, &str)], id: &str) -> String {
    elements(&emulator.call("ec2", action, fields).await, id)[0].to_owned()
}

async fn tag(emulator: &Emulator, id: &str, key: &str, value: &str) {
    emulator
        .call("ec2", "CreateTags", &[("ResourceId.1", id), ("Tag.1.Key", key), ("Tag.1.Value", value)])
        .await;
}

/// Gives the AWS object `copy` all tags of the object of the same type (ID prefix) that belongs to `path`.
async fn copy_tags(emulator: &Emulator, path: &str, copy: &str) {
    let prefix = copy.split_once('-').unwrap().0;
    let original = emulator.labelled(CLUSTER, path).await.into_iter().find(|id| id.starts_with(prefix));
    let original = original.unwrap_or_else(|| panic!("`{path}` has no {prefix}"));
    let filter = [("Filter.1.Name", "resource-id"), ("Filter.1.Value.1", &original)];
    let tags = emulator.call("ec2", "DescribeTags", &filter).await;
    assert!(tags.contains("castrum-cluster"), "{tags}");
    for (key, value) in elements(&tags, "key").into_iter().zip(elements(&tags, "value")) {
        tag(emulator, copy, key, value).await;
    }
}

async fn restored_volume(emulator: &Emulator, path: &str) -> String {
    let source =
        emulator.labelled(CLUSTER, path).await.into_iter().find(|id| id.starts_with("vol-")).unwrap();
    let snapshot = create(emulator, "CreateSnapshot", &[("VolumeId", &source)], "snapshotId").await;
    let volume = create(emulator, "CreateVolume", &[("SnapshotId", &snapshot), ZONE], "volumeId").await;
    copy_tags(emulator, path, &volume).await;
    volume
}

/// Creates a tagged copy of every kind of resource in another VPC, and returns the IDs.
async fn copy_everything(emulator: &Emulator) -> Vec<String> {
    let vpc = create(emulator, "CreateVpc", &[("CidrBlock", "172.20.0.0/16")], "vpcId").await;
    let in_vpc = ("VpcId", vpc.as_str());
    let subnet =
        create(emulator, "CreateSubnet", &[in_vpc, ("CidrBlock", "172.20.1.0/24"), ZONE], "subnetId").await;
    let in_subnet = ("SubnetId", subnet.as_str());
    let address = create(emulator, "AllocateAddress", &[("Domain", "vpc")], "allocationId").await;
    let name = format!("castrum-{CLUSTER}-here-nodes");
    let group = [in_vpc, ("GroupName", &name), ("GroupDescription", "copy")];
    let instance =
        [("ImageId", IMAGE), ("InstanceType", "t3.micro"), ("MinCount", "1"), ("MaxCount", "1"), in_subnet];
    let public = "here/subnet/public-eu-central-1a";
    let mut ids = Vec::new();
    for (path, action, fields, id) in [
        ("here/network/nodes", "CreateInternetGateway", &[][..], "internetGatewayId"),
        ("here/network/nodes", "CreateRouteTable", &[in_vpc], "routeTableId"),
        (public, "CreateNatGateway", &[in_subnet, ("AllocationId", &address)], "natGatewayId"),
        ("here/address/masters-1", "AllocateAddress", &[("Domain", "vpc")], "allocationId"),
        ("here/firewall/nodes", "CreateSecurityGroup", &group, "groupId"),
        ("here/key/access", "CreateKeyPair", &[("KeyName", "copy")], "keyPairId"),
        (VOLUME, "CreateVolume", &[("Size", "10"), ZONE], "volumeId"),
        ("here/machine/agents-1", "RunInstances", &instance, "instanceId"),
    ] {
        let copy = create(emulator, action, fields, id).await;
        copy_tags(emulator, path, &copy).await;
        ids.push(copy);
    }
    // Tag the interface by hand: the emulator leaves the original untagged.
    let interface = create(emulator, "CreateNetworkInterface", &[in_subnet], "networkInterfaceId").await;
    tag(emulator, &interface, "castrum-cluster", CLUSTER).await;
    tag(emulator, &interface, "castrum-resource", "here/machine/agents-1").await;
    ids.push(interface);
    // Pass the tags at creation, because the emulator cannot tag a placement group later.
    let placement = [
        ("GroupName", "copy"),
        ("TagSpecification.1.Tag.1.Key", "castrum-cluster"),
        ("TagSpecification.1.Tag.1.Value", CLUSTER),
        ("TagSpecification.1.Tag.2.Key", "castrum-resource"),
        ("TagSpecification.1.Tag.2.Value", "here/placement/masters"),
    ];
    ids.push(create(emulator, "CreatePlacementGroup", &placement, "groupId").await);
    copy_tags(emulator, "here/network/nodes", &vpc).await;
    copy_tags(emulator, public, &subnet).await;
    ids.push(restored_volume(emulator, VOLUME).await);
    ids.push(restored_volume(emulator, "here/machine/agents-1").await);
    // A copy that was taken before the original's creation was complete.
    let early = restored_volume(emulator, VOLUME).await;
    tag(emulator, &early, "castrum-id", "pending").await;
    let balancer = [("Type", "network"), ("Subnets.member.1", &subnet)];
    ids.push(copy_elb(emulator, "LoadBalancer", "LoadBalancerName", &balancer).await);
    ids.push(
        copy_elb(emulator, "TargetGroup", "TargetGroupName", &[("Protocol", "TCP"), ("Port", "80"), in_vpc])
            .await,
    );
    ids.extend([early, vpc, subnet]);
    ids
}

/// Copies the first load balancer or target group with its tags, under its name plus a suffix.
async fn copy_elb(emulator: &Emulator, kind: &str, name: &str, fields: &[(&str, &str)]) -> String {
    let (listed, arn) = (emulator.call(ELB, &format!("Describe{kind}s"), &[]).await, format!("{kind}Arn"));
    let name = format!("{}-2", elements(&listed, name)[0]);
    let created = emulator.call(ELB, &format!("Create{kind}"), &[fields, &[("Name", &name)]].concat()).await;
    let copy = elements(&created, &arn)[0];
    let tags =
        emulator.call(ELB, "DescribeTags", &[("ResourceArns.member.1", elements(&listed, &arn)[0])]).await;
    assert!(tags.contains("castrum-cluster"), "{tags}");
    for (key, value) in elements(&tags, "Key").into_iter().zip(elements(&tags, "Value")) {
        let fields =
            [("ResourceArns.member.1", copy), ("Tags.member.1.Key", key), ("Tags.member.1.Value", value)];
        emulator.call(ELB, "AddTags", &fields).await;
    }
    copy.to_owned()
}

async fn converged_cluster() -> MotoCluster {
    let harness = MotoCluster::new(Emulator::start(), small(1)).await;
    assert_eq!(harness.apply().await.0.progress, Some(Progress::Converged));
    harness
}

async fn set_site_setting(harness: &mut MotoCluster, name: &str, value: Value) {
    harness.cluster.blueprint.sites.get_mut(&site()).unwrap().settings.insert(name.to_owned(), value);
    harness.restart().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_copies_with_the_cluster_tags_survive_apply_and_destroy() {
    let harness = converged_cluster().await;
    let copies = copy_everything(&harness.emulator).await;
    assert_nothing_to_do(&harness).await;
    for (path, spec) in harness.desired().resources.iter() {
        let request = EnsureRequest { path: path.clone(), spec: spec.clone(), user_data: None };
        harness.cloud.ensure(&request).await.unwrap();
    }
    assert_eq!(mutating_calls(&harness.emulator.calls().await), [].into());
    let (outcome, _) = harness.destroy().await;
    assert!(outcome.observed.resources.is_empty(), "{:#?}", outcome.plan);
    let account = harness.emulator.account().await;
    for id in copies {
        let is_listed = |line: &str| line.contains(&format!("\"{id}\"")) && !line.contains("\"resourceId\"");
        assert!(account.lines().any(is_listed), "{id} was deleted");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_volume_is_deleted_only_if_its_creation_never_completed() {
    let harness = MotoCluster::new(Emulator::start(), small(1)).await;
    let path = VOLUME.parse().unwrap();
    let request = EnsureRequest { spec: harness.desired().resources[&path].clone(), path, user_data: None };
    let original = harness.cloud.ensure(&request).await.unwrap().resource.id;
    for incomplete in [true, false] {
        let duplicate = create(&harness.emulator, "CreateVolume", &[("Size", "10"), ZONE], "volumeId").await;
        copy_tags(&harness.emulator, VOLUME, &duplicate).await;
        tag(&harness.emulator, &duplicate, "castrum-id", if incomplete { "pending" } else { &duplicate })
            .await;
        let note = harness.cloud.observe().await.resources[&request.path].note.clone().unwrap();
        assert_eq!(note.contains(&format!("{duplicate}, which will be deleted")), incomplete, "{note}");
        let ensured = harness
            .cloud
            .ensure(&request)
            .await
            .map(|ensured| ensured.resource.id)
            .map_err(|failure| failure.class);
        assert_eq!(ensured, if incomplete { Ok(original.clone()) } else { Err(FailureClass::NotOwned) });
        assert_eq!(harness.emulator.labelled(CLUSTER, VOLUME).await.len(), if incomplete { 1 } else { 2 });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_gateways_and_route_tables_are_in_the_plan_before_they_are_deleted() {
    const NETWORK: &str = "here/network/nodes";
    const PUBLIC: &str = "here/subnet/public-eu-central-1a";
    const PRIVATE: &str = "here/subnet/private-eu-central-1a";
    let harness = converged_cluster().await;
    let emulator = &harness.emulator;
    let original = async |path: &str, prefix: &str| {
        emulator.labelled(CLUSTER, path).await.into_iter().find(|id| id.starts_with(prefix)).unwrap()
    };
    let (vpc, subnet) = (original(NETWORK, "vpc-").await, original(PUBLIC, "subnet-").await);
    let address = create(emulator, "AllocateAddress", &[("Domain", "vpc")], "allocationId").await;
    let (in_vpc, nat) =
        ([("VpcId", vpc.as_str())], [("SubnetId", subnet.as_str()), ("AllocationId", &address)]);
    for (path, action, fields, id) in [
        (NETWORK, "CreateInternetGateway", &[][..], "internetGatewayId"),
        (NETWORK, "CreateRouteTable", &in_vpc[..], "routeTableId"),
        (PRIVATE, "CreateRouteTable", &in_vpc[..], "routeTableId"),
        (PUBLIC, "CreateNatGateway", &nat[..], "natGatewayId"),
    ] {
        let duplicate = create(emulator, action, fields, id).await;
        copy_tags(emulator, path, &duplicate).await;
        tag(emulator, &duplicate, "castrum-id", "pending").await;
        let plan = harness.plan().await;
        let is_announced =
            |reason: &String| reason.contains(&duplicate) && reason.contains("will be deleted");
        assert!(plan.values().any(is_announced), "{duplicate}: {plan:#?}");
        emulator.clear_calls().await;
        assert_eq!(harness.apply().await.0.progress, Some(Progress::Converged));
        // A single call, and nothing left to do afterwards: the duplicate was deleted and the original is
        // intact.
        assert_eq!(mutating_calls(&emulator.calls().await), [(action.replace("Create", "Delete"), 1)].into());
        assert_nothing_to_do(&harness).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn size_change_keeps_the_instance_if_an_instance_type_is_set() {
    let mut harness = MotoCluster::new(Emulator::start(), small(1)).await;
    set_site_setting(&mut harness, "instanceType", json!({ "agent": "t3.large" })).await;
    assert_eq!(harness.apply().await.0.progress, Some(Progress::Converged));
    assert_eq!(record_machine_changes(&harness).await, []);
    harness.cluster.blueprint.groups.get_mut("agents").unwrap().size.cpus = 16;
    assert_eq!(record_machine_changes(&harness).await, [(ChangeClass::Live, vec!["agents-1".to_owned()])]);
    harness.emulator.clear_calls().await;
    assert_eq!(harness.apply().await.0.progress, Some(Progress::Converged));
    assert_eq!(mutating_calls(&harness.emulator.calls().await), [("CreateTags".to_owned(), 1)].into());
    assert_nothing_to_do(&harness).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn site_identity_contains_the_aws_account_and_region() {
    let (emulator, dir) = (Emulator::start(), tempfile::tempdir().unwrap());
    let role = [("RoleArn", "arn:aws:iam::210987654321:role/admin"), ("RoleSessionName", "test")];
    let assumed = emulator.call("sts", "AssumeRole", &role).await;
    let other_account = ("AWS_ACCESS_KEY_ID", elements(&assumed, "AccessKeyId")[0]);
    let mut settings = settings();
    settings.remove("region");
    for (variable, identity) in [
        (("AWS_REGION", "eu-central-1"), "account 123456789012, region eu-central-1"),
        (("AWS_REGION", "us-west-2"), "account 123456789012, region us-west-2"),
        (other_account, "account 210987654321, region eu-central-1"),
    ] {
        let program = write_wrapper(&emulator, dir.path(), &[variable]);
        let cloud = provider(&program, &CLUSTER.parse().unwrap(), &settings).await.unwrap();
        assert_eq!(cloud.observe().await.identity.as_deref(), Some(identity));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn destroy_refuses_another_account_and_keeps_the_lock_file() {
    let project = ExampleProject::new();
    let site = json!({ "provider": "aws", "identity": "account 210987654321, region eu-central-1" });
    let pins = json!({ "cluster_id": CLUSTER, "cluster_name": "demo", "sites": { "cloud": site } });
    let lock = json!({ "format_version": 2, "pins": pins });
    let (path, before) = (project.dir.path().join("aws.castrum.lock"), project.emulator.account().await);
    fs::write(&path, lock.to_string()).unwrap();
    let (_, output) = project.run(24, "destroy aws.yaml --yes");
    assert!(output.contains("210987654321") && output.contains("123456789012"), "{output}");
    assert_eq!(fs::read_to_string(path).unwrap(), lock.to_string());
    assert_same(&project.emulator.account().await, &before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preflight_reports_machines_that_cannot_be_launched() {
    let mut harness = MotoCluster::new(Emulator::start(), small(1)).await;
    let desired = harness.desired();
    let mut specs = desired.resources.iter().filter(|(path, _)| path.kind == ResourceKind::Machine);
    let Some((_, ResourceSpec::Machine(machine))) = specs.next() else { panic!("no machine") };
    let good = (**machine).clone();
    assert_eq!(harness.cloud.preflight(std::slice::from_ref(&good)).await, []);
    for (instance_type, machine, reason) in [
        (
            "t3.micro",
            MachineSpec { image: Some("ami-0123456789abcdef0".to_owned()), ..good.clone() },
            "image `ami-0123456789abcdef0` does not exist",
        ),
        ("t3.micro", MachineSpec { zone: Some("eu-central-1x".to_owned()), ..good.clone() }, "not offered"),
        ("t3.micro", MachineSpec { disks: vec![good.disks[0].clone(); 12], ..good.clone() }, "data disks"),
        ("t3.banana", good.clone(), "`t3.banana` does not exist"),
        ("t4g.micro", good.clone(), "x86-64"),
    ] {
        set_site_setting(&mut harness, "instanceType", instance_type.into()).await;
        let findings = harness.cloud.preflight(&[machine.clone(), machine]).await;
        assert!(findings.len() == 1 && findings[0].message.contains(reason), "{reason}: {findings:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changing_a_launch_setting_replaces_only_the_affected_machines() {
    let mut harness = converged_cluster().await;
    assert_eq!(record_machine_changes(&harness).await, []);
    set_site_setting(&mut harness, "instanceType", json!({ "agent": "t3.large" })).await;
    assert_eq!(
        record_machine_changes(&harness).await,
        [(ChangeClass::Recreate, vec!["agents-1".to_owned()])]
    );
    assert_apply_replaces(&harness, &["agents-1"]).await;
    assert_eq!(harness.emulator.account().await.matches("\"instanceType\": \"t3.large\"").count(), 1);
    set_site_setting(&mut harness, "spot", true.into()).await;
    let agents = ["agents-1", "edges-1"].map(|node| (ChangeClass::Recreate, vec![node.to_owned()]));
    assert_eq!(record_machine_changes(&harness).await, agents);
    set_site_setting(&mut harness, "instanceProfile", "nodes".into()).await;
    assert_eq!(record_machine_changes(&harness).await.len(), Role::ALL.len());
}
