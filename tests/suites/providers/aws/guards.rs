//! Safeguards against destructive mistakes: site identity, ownership, replacement checks and changed
//! settings.

use std::fs;

use castrum_config::stack::ChangeClass;
use castrum_model::names::Role;
use castrum_provider::{EnsureRequest, FailureClass, Provider as _};
use castrum_tests::moto::{Emulator, MotoCluster, provider, settings, write_wrapper};
use serde_json::json;

use crate::commands::ExampleProject;
use crate::replacement::{assert_apply_replaces, record_machine_changes};
use crate::support::{
    CLUSTER, ELB, IMAGE, NETWORK, apply, assert_nothing_to_do, assert_same, converged, create, elements,
    id_of, minimal, mutating_calls, request, set_site_setting,
};

const ZONE: (&str, &str) = ("AvailabilityZone", "eu-central-1a");
/// Parts of resources, by path and name.
type Part<'a> = (&'a str, &'a str);
const VOLUME: Part = ("here/volume/agents-1-1-eu-central-1a", "volume");
const ADDRESS: Part = ("here/address/masters-1", "address");
const NAT: Part = (NETWORK, "nat-gateway-eu-central-1a");
const SUBNET: Part = (NETWORK, "public-subnet-eu-central-1a");
const AGENT: &str = "here/machine/agents-1";

async fn original(emulator: &Emulator, (path, part): Part<'_>) -> String {
    emulator.labelled(path, part).await.remove(0)
}

async fn launch(emulator: &Emulator, subnet: &str) -> String {
    let fields = [
        ("ImageId", IMAGE),
        ("InstanceType", "t3.micro"),
        ("MinCount", "1"),
        ("MaxCount", "1"),
        ("SubnetId", subnet),
    ];
    create(emulator, "RunInstances", &fields, "instanceId").await
}

async fn tag(emulator: &Emulator, id: &str, key: &str, value: &str) {
    emulator
        .call("ec2", "CreateTags", &[("ResourceId.1", id), ("Tag.1.Key", key), ("Tag.1.Value", value)])
        .await;
}

/// Gives the AWS object `copy` all tags of a part.
async fn copy_tags(emulator: &Emulator, part: Part<'_>, copy: &str) {
    let original = original(emulator, part).await;
    let filter = [("Filter.1.Name", "resource-id"), ("Filter.1.Value.1", &original)];
    let tags = emulator.call("ec2", "DescribeTags", &filter).await;
    assert!(tags.contains("castrum-cluster"), "{tags}");
    for (key, value) in elements(&tags, "key").into_iter().zip(elements(&tags, "value")) {
        tag(emulator, copy, key, value).await;
    }
}

async fn restored_volume(emulator: &Emulator, part: Part<'_>) -> String {
    let source = original(emulator, part).await;
    let snapshot = create(emulator, "CreateSnapshot", &[("VolumeId", &source)], "snapshotId").await;
    let volume = create(emulator, "CreateVolume", &[("SnapshotId", &snapshot), ZONE], "volumeId").await;
    copy_tags(emulator, part, &volume).await;
    volume
}

/// Creates the copies that are hardest to tell from the originals, and returns their IDs.
async fn create_copies(emulator: &Emulator) -> Vec<String> {
    let vpc = create(emulator, "CreateVpc", &[("CidrBlock", "172.20.0.0/16")], "vpcId").await;
    let in_vpc = ("VpcId", vpc.as_str());
    let subnet =
        create(emulator, "CreateSubnet", &[in_vpc, ("CidrBlock", "172.20.1.0/24"), ZONE], "subnetId").await;
    let instance = launch(emulator, &subnet).await;
    copy_tags(emulator, (AGENT, "instance"), &instance).await;
    let mut ids = vec![instance, restored_volume(emulator, VOLUME).await];
    // These copies were taken before the creation of their originals was complete.
    for id in &ids {
        tag(emulator, id, "castrum-id", "pending").await;
    }
    ids.push(restored_volume(emulator, (AGENT, "root-disk")).await);
    let balancer = [("Type", "network"), ("Subnets.member.1", &subnet)];
    ids.push(copy_elb(emulator, "LoadBalancer", "LoadBalancerName", &balancer).await);
    let targets = [("Protocol", "TCP"), ("Port", "80"), in_vpc];
    ids.push(copy_elb(emulator, "TargetGroup", "TargetGroupName", &targets).await);
    ids
}

/// Copies the first load balancer or target group with its tags, under its name plus a suffix.
async fn copy_elb(emulator: &Emulator, kind: &str, name: &str, fields: &[(&str, &str)]) -> String {
    let listed = emulator.call(ELB, &format!("Describe{kind}s"), &[]).await;
    let arn = format!("{kind}Arn");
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_copies_with_the_cluster_tags_survive_apply_and_destroy() {
    let harness = converged(minimal(1)).await;
    let copies = create_copies(&harness.emulator).await;
    // A volume of another owner, such as a CSI driver, on one of the cluster's instances.
    let volume = create(&harness.emulator, "CreateVolume", &[("Size", "1"), ZONE], "volumeId").await;
    let agent = id_of(&harness, AGENT).await;
    let attachment = [("VolumeId", volume.as_str()), ("InstanceId", &agent), ("Device", "/dev/xvdaa")];
    harness.emulator.call("ec2", "AttachVolume", &attachment).await;
    assert_nothing_to_do(&harness).await;
    for (path, spec) in harness.desired().resources.iter() {
        let request = EnsureRequest { path: path.clone(), spec: spec.clone(), user_data: None };
        harness.cloud.ensure(&request).await.unwrap();
    }
    assert_eq!(mutating_calls(&harness.emulator.calls().await), [].into());
    let (outcome, _) = harness.destroy().await;
    assert!(outcome.observed.resources.is_empty(), "{:#?}", outcome.plan);
    let account = harness.emulator.account().await;
    for id in copies.into_iter().chain([volume]) {
        let is_listed = |line: &str| line.contains(&format!("\"{id}\"")) && !line.contains("\"resourceId\"");
        assert!(account.lines().any(is_listed), "{id} was deleted");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_volume_is_deleted_only_if_its_creation_never_completed() {
    let harness = MotoCluster::new(Emulator::start(), minimal(1)).await;
    let request = request(&harness, VOLUME.0);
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
        assert_eq!(harness.emulator.labelled(VOLUME.0, VOLUME.1).await.len(), if incomplete { 1 } else { 2 });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_gateways_and_route_tables_are_in_the_plan_before_they_are_deleted() {
    let harness = converged(minimal(1)).await;
    let emulator = &harness.emulator;
    let vpc = original(emulator, (NETWORK, "vpc")).await;
    let subnet = original(emulator, SUBNET).await;
    let address = create(emulator, "AllocateAddress", &[("Domain", "vpc")], "allocationId").await;
    let in_vpc = [("VpcId", vpc.as_str())];
    let nat = [("SubnetId", subnet.as_str()), ("AllocationId", &address)];
    for (part, action, fields, id) in [
        ((NETWORK, "internet-gateway"), "CreateInternetGateway", &[][..], "internetGatewayId"),
        ((NETWORK, "private-route-table-eu-central-1a"), "CreateRouteTable", &in_vpc[..], "routeTableId"),
        ((NETWORK, "nat-address-eu-central-1a"), "AllocateAddress", &[][..], "allocationId"),
        (NAT, "CreateNatGateway", &nat[..], "natGatewayId"),
    ] {
        let duplicate = create(emulator, action, fields, id).await;
        copy_tags(emulator, part, &duplicate).await;
        tag(emulator, &duplicate, "castrum-id", "pending").await;
        let plan = harness.plan().await;
        let is_announced =
            |reason: &String| reason.contains(&duplicate) && reason.contains("will be deleted");
        assert!(plan.values().any(is_announced), "{duplicate}: {plan:#?}");
        emulator.clear_calls().await;
        apply(&harness).await;
        // A single call, and nothing left to do afterwards: the duplicate was deleted and the original is
        // intact.
        let deletion = action.replace("Create", "Delete").replace("Allocate", "Release");
        assert_eq!(mutating_calls(&emulator.calls().await), [(deletion, 1)].into());
        assert_nothing_to_do(&harness).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_address_in_use_is_released_unless_another_owner_has_it() {
    let harness = converged(minimal(1)).await;
    let emulator = &harness.emulator;
    let request = request(&harness, ADDRESS.0);
    let kept = original(emulator, ADDRESS).await;
    let duplicate = create(emulator, "AllocateAddress", &[], "allocationId").await;
    copy_tags(emulator, ADDRESS, &duplicate).await;
    tag(emulator, &duplicate, "castrum-id", &duplicate).await;
    let foreign = launch(emulator, &original(emulator, SUBNET).await).await;
    let fields = [("AllocationId", duplicate.as_str()), ("InstanceId", &foreign)];
    let association = create(emulator, "AssociateAddress", &fields, "associationId").await;
    let failure = harness.cloud.ensure(&request).await.unwrap_err();
    assert!(failure.class == FailureClass::NotOwned && failure.message.contains(&foreign), "{failure}");

    emulator.call("ec2", "DisassociateAddress", &[("AssociationId", &association)]).await;
    let agent = id_of(&harness, AGENT).await;
    emulator.call("ec2", "AssociateAddress", &[fields[0], ("InstanceId", &agent)]).await;
    apply(&harness).await;
    assert_eq!(emulator.labelled(ADDRESS.0, ADDRESS.1).await, [kept]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_security_group_is_named_and_only_an_unused_nat_gateway_is_deleted() {
    let harness = MotoCluster::new(Emulator::start(), minimal(1)).await;
    let emulator = &harness.emulator;
    let requests = [NETWORK, "here/firewall/nodes"].map(|path| request(&harness, path));
    let vpc = harness.cloud.ensure(&requests[0]).await.unwrap().resource.id;
    let ours = harness.cloud.ensure(&requests[1]).await.unwrap().resource.id;
    let fields = [("VpcId", vpc.as_str()), ("GroupName", "database"), ("GroupDescription", "theirs")];
    let theirs = create(emulator, "CreateSecurityGroup", &fields, "groupId").await;
    let rule = [
        ("GroupId", theirs.as_str()),
        ("IpPermissions.1.IpProtocol", "-1"),
        ("IpPermissions.1.Groups.1.GroupId", &ours),
    ];
    emulator.call("ec2", "AuthorizeSecurityGroupIngress", &rule).await;
    let subnet = emulator.labelled(NETWORK, "private-subnet-eu-central-1a").await.remove(0);
    let interface =
        create(emulator, "CreateNetworkInterface", &[("SubnetId", &subnet)], "networkInterfaceId").await;
    emulator.clear_calls().await;
    for request in &requests {
        let failure = harness.cloud.remove(&request.path).await.unwrap_err();
        assert!(failure.class == FailureClass::NotOwned && failure.message.contains(&theirs), "{failure}");
    }
    assert_eq!(mutating_calls(&emulator.calls().await), [].into());

    emulator.call("ec2", "DeleteNetworkInterface", &[("NetworkInterfaceId", &interface)]).await;
    emulator.clear_calls().await;
    assert_eq!(harness.cloud.remove(&requests[0].path).await.unwrap_err().class, FailureClass::NotOwned);
    let calls: Vec<_> = mutating_calls(&emulator.calls().await).into_keys().collect();
    assert_eq!(calls, ["DeleteNatGateway", "ReleaseAddress"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn size_change_keeps_the_instance_if_an_instance_type_is_set() {
    let mut harness = MotoCluster::new(Emulator::start(), minimal(1)).await;
    set_site_setting(&mut harness, "instanceType", json!({ "agent": "t3.large" })).await;
    apply(&harness).await;
    assert_eq!(record_machine_changes(&harness).await, []);
    harness.cluster.blueprint.groups.get_mut("agents").unwrap().size.cpus = 16;
    assert_eq!(record_machine_changes(&harness).await, [(ChangeClass::Live, vec!["agents-1".to_owned()])]);
    harness.emulator.clear_calls().await;
    apply(&harness).await;
    assert_eq!(mutating_calls(&harness.emulator.calls().await), [("CreateTags".to_owned(), 1)].into());
    assert_nothing_to_do(&harness).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn site_identity_contains_the_aws_account_and_region() {
    let emulator = Emulator::start();
    let dir = tempfile::tempdir().unwrap();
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
    let lock = json!({ "format_version": 3, "cluster_id": CLUSTER, "cluster_name": "demo", "sites": { "cloud": site } });
    let path = project.dir.path().join("aws.castrum.lock");
    let before = project.emulator.account().await;
    fs::write(&path, lock.to_string()).unwrap();
    let (_, output) = project.run(24, "destroy aws.yaml --yes");
    assert!(output.contains("210987654321") && output.contains("123456789012"), "{output}");
    assert_eq!(fs::read_to_string(path).unwrap(), lock.to_string());
    assert_same(&project.emulator.account().await, &before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changing_a_launch_setting_replaces_only_the_affected_machines() {
    let mut harness = converged(minimal(1)).await;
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
    set_site_setting(&mut harness, "identity", "nodes".into()).await;
    assert_eq!(record_machine_changes(&harness).await.len(), Role::ALL.len());
}
