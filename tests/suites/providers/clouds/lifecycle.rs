//! Creates, changes, repairs and destroys a cluster in an account that has other owners too.

use std::time::Duration;

use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_model::network::{Port, Protocol};
use castrum_model::resource::{INSTANCE_TYPE, MachineProperty};
use castrum_planner::plan::Progress;
use castrum_provider::{
    Change, EnsureRequest, HealthCheck, HttpCheck, PortHealthCheck, PowerState, Provider as _, ResourceSpec,
};
use castrum_tests::cloud::{Account, CallKind, Cloud, CloudCluster, Fault};
use serde_json::{Value, json};

use crate::support::{
    CLUSTER, Command, assert_nothing_to_do, group, large_type, single_master, site_settings, three_roles,
};

fn tags() -> Value {
    json!({ "team": "platform", "cost-center": "4711" })
}

pub async fn lifecycle_leaves_foreign_objects_alone(account: &Account) {
    let mut expected_at_end = account.inventory().await;
    let mut declared = three_roles();
    site_settings(&mut declared).insert("tags".to_owned(), tags());
    group(&mut declared, "edges").settings.insert(INSTANCE_TYPE.to_owned(), json!(large_type(account.cloud)));
    if account.cloud != Cloud::OpenStack {
        group(&mut declared, "agents").settings.insert("spot".to_owned(), json!(true));
    }
    let mut cluster = account.declare(declared).await;
    Command::Apply.run(&cluster).await;
    assert_created_as_declared(account, &cluster).await;

    let created = account.inventory().await;
    account.ask::<Value>("foreign", json!({ "cluster": CLUSTER })).await;
    let foreign = account.inventory().await.without(&created);
    assert!(!foreign.is_empty(), "the emulator created no foreign objects");
    expected_at_end.0.extend(foreign);
    assert_nothing_to_do(account, &cluster).await;

    let log = cluster.cloud.console().unwrap().read(&machine_path("masters-1")).await.unwrap();
    assert!(log.console.len() > 1, "{log:?}");

    assert_scales(account, &mut cluster).await;
    assert_disks_grow_in_place(account, &mut cluster).await;
    assert_power_is_switched(account, &cluster).await;
    assert_drift_is_repaired(account, &cluster).await;
    assert_nothing_to_do(account, &cluster).await;
    assert_blocked_destroy_names_the_blocker(account, &cluster).await;
    Command::Destroy.run(&cluster).await;
    account.inventory().await.assert_eq(&expected_at_end, "after `destroy`");
}

async fn assert_created_as_declared(account: &Account, cluster: &CloudCluster) {
    let instances = account.instances().await;
    let observed = cluster.cloud.observe().await.resources;
    assert_eq!(instances.keys().collect::<Vec<_>>(), ["agents-1", "edges-1", "masters-1"]);
    for (node, instance) in &instances {
        let machine = observed[&machine_path(node)].machine.as_ref().unwrap();
        assert_eq!(machine.address, instance.address.map(Into::into), "{node}");
        assert_eq!(machine.public_address, instance.public_address.map(Into::into), "{node}");
        assert_eq!(instance.public_address.is_some(), node != "agents-1", "the public address of {node}");
    }
    if cluster.cloud.capabilities().kinds.contains(&ResourceKind::LoadBalancer) {
        let balancers = observed.values().filter(|resource| resource.path.kind == ResourceKind::LoadBalancer);
        assert_eq!(balancers.filter(|balancer| balancer.address.is_some()).count(), 2, "{observed:#?}");
    }
    let inventory = account.inventory().await.0;
    let mentions = |text: &str| inventory.iter().filter(|line| line.to_lowercase().contains(text)).count();
    assert_eq!(mentions(&large_type(account.cloud).to_lowercase()), 1, "the type of edges-1: {inventory:#?}");
    assert!(account.cloud == Cloud::OpenStack || mentions("spot") > 0, "no spot machine: {inventory:#?}");
    let public: Vec<Value> = account.ask("public-addresses", json!({})).await;
    assert!(public.len() >= 2, "{public:?}");
    if let Some(untagged) = account.try_ask::<Vec<String>>("untagged", json!({ "tags": tags() })).await {
        assert_eq!(untagged, [""; 0], "these objects lack the user's tags");
    }
    if let Some(mut listed) = account.try_ask::<Vec<String>>("vendor-list", json!({})).await {
        listed.sort();
        assert_eq!(listed, ["agents-1", "edges-1", "masters-1"], "the list from the vendor's SDK");
    }
}

fn machine_path(node: &str) -> ResourcePath {
    format!("here/machine/{node}").parse().unwrap()
}

/// The calls that a plan makes, except for further pages.
async fn calls_of_plan(account: &Account, cluster: &CloudCluster) -> Vec<String> {
    account.proxy.take_calls();
    cluster.plan().await;
    let reads = account.proxy.take_calls().into_iter().filter(|call| call.kind == CallKind::Read);
    let mut operations: Vec<_> = reads.map(|call| call.operation).collect();
    operations.sort();
    operations
}

async fn assert_scales(account: &Account, cluster: &mut CloudCluster) {
    let inventory = account.inventory().await;
    let instances = account.instances().await;
    let calls = calls_of_plan(account, cluster).await;
    for name in ["agents", "edges"] {
        group(&mut cluster.cluster, name).count = 2;
    }
    account.proxy.inject(|call| call.is_launch().then_some(Fault::HoldResponse));
    let overlap = async {
        let both = tokio::time::timeout(Duration::from_mins(1), account.proxy.wait_until_held(2)).await;
        account.proxy.stop_injecting();
        account.proxy.release().await;
        both
    };
    let ((), both) = tokio::join!(Command::Apply.run(cluster), overlap);
    assert!(both.is_ok(), "the second machine was not created before the first one was complete");
    assert_eq!(account.proxy.take_calls().iter().filter(|call| call.is_launch()).count(), 2);
    assert_eq!(calls_of_plan(account, cluster).await, calls, "more nodes should not need more calls");

    for name in ["agents", "edges"] {
        group(&mut cluster.cluster, name).count = 1;
    }
    Command::Apply.run(cluster).await;
    account.inventory().await.assert_eq(&inventory, "after scaling up and down");
    assert!(account.instances().await == instances, "scaling changed another instance");
}

async fn assert_disks_grow_in_place(account: &Account, cluster: &mut CloudCluster) {
    let instance = account.instances().await["agents-1"].id.clone();
    let root_disk_grows = !cluster.cloud.capabilities().immutable.contains(&MachineProperty::Disk);
    let agents = group(&mut cluster.cluster, "agents");
    agents.disks[0].size_gib = 17;
    let mut sizes = vec![17];
    if root_disk_grows {
        agents.size.disk_gib = 47;
        sizes.push(47);
    }
    let before = account.inventory().await;
    Command::Apply.run(cluster).await;
    let changed = account.inventory().await.without(&before);
    for size in sizes {
        let mut numbers = changed.iter().flat_map(|line| line.split(|letter: char| !letter.is_ascii_digit()));
        assert!(numbers.any(|number| number.parse() == Ok(size)), "no disk grew to {size} GiB: {changed:#?}");
    }
    assert_eq!(account.instances().await["agents-1"].id, instance, "agents-1 was replaced");
}

async fn assert_power_is_switched(account: &Account, cluster: &CloudCluster) {
    for state in [PowerState::Off, PowerState::On] {
        cluster.cloud.power().unwrap().set(&machine_path("agents-1"), state).await.unwrap();
        assert_eq!(account.instances().await["agents-1"].running, state == PowerState::On, "{state:?}");
    }
}

async fn assert_drift_is_repaired(account: &Account, cluster: &CloudCluster) {
    let expected = account.inventory().await;
    let drifts: [(_, &[_]); 3] = [
        ("rule", &["ensure here/firewall/nodes"]),
        ("target", &["ensure here/machine/edges-1", "ensure here/load-balancer/public"]),
        (
            "instance",
            &["ensure here/machine/agents-1", "force-remove agents-1", "remove here/leftover/agents-1"],
        ),
    ];
    for (what, repairs) in drifts {
        if account.try_ask::<Value>("drift", json!({ "cluster": CLUSTER, "what": what })).await.is_none() {
            continue;
        }
        assert!(account.inventory().await != expected, "the inventory does not show the drift `{what}`");
        let plan = cluster.plan().await;
        assert!(repairs.iter().any(|step| plan.contains_key(*step)), "the plan misses `{what}`: {plan:#?}");
        Command::Apply.run(cluster).await;
        account.inventory().await.assert_eq(&expected, &format!("after the repair of `{what}`"));
    }
}

async fn assert_blocked_destroy_names_the_blocker(account: &Account, cluster: &CloudCluster) {
    let Some(blocker) = account.try_ask::<Value>("block", json!({ "cluster": CLUSTER })).await else {
        return;
    };
    let (outcome, failures) = Command::Destroy.attempt(cluster).await;
    assert_eq!(outcome.progress, Some(Progress::Partial), "{failures}");
    let name = blocker["name"].as_str().unwrap();
    assert!(failures.contains(name), "the error does not name `{name}`\n{failures}");
    account.ask::<Value>("unblock", json!({})).await;
}

pub async fn health_check_changes_in_place(account: &Account) {
    let tcp = |number| Port { number, protocol: Protocol::Tcp };
    let mut declared = single_master();
    group(&mut declared, "masters").open_ports = vec![tcp(8443).into()];
    let mut cluster = account.declare(declared).await;
    Command::Apply.run(&cluster).await;

    // The existing port gets an HTTPS check on another port, and a new port gets an HTTP check.
    let path: ResourcePath = "here/load-balancer/masters".parse().unwrap();
    group(&mut cluster.cluster, "masters").open_ports.push(tcp(9080).into());
    let firewall: ResourcePath = "here/firewall/nodes".parse().unwrap();
    let spec = cluster.desired().resources[&firewall].clone();
    cluster.cloud.ensure(&EnsureRequest { path: firewall, spec, user_data: None }).await.unwrap();
    let mut spec = cluster.desired().resources[&path].clone();
    let ResourceSpec::LoadBalancer(balancer) = &mut spec else { panic!("not a load balancer") };
    for (number, port, path, tls) in [(8443, 18443, "/readyz", true), (9080, 9080, "/healthz", false)] {
        let http = Some(HttpCheck { path: path.to_owned(), tls });
        balancer.health_checks.push(PortHealthCheck { port: tcp(number), check: HealthCheck { port, http } });
    }
    let request = EnsureRequest { path, spec, user_data: None };
    for expected in [Change::Changed, Change::Unchanged] {
        assert_eq!(cluster.cloud.ensure(&request).await.unwrap().change, expected);
    }
    let inventory = account.inventory().await.0.join("\n");
    assert!(["18443", "/readyz", "/healthz"].iter().all(|text| inventory.contains(text)), "{inventory}");
    assert!(cluster.cloud.observe().await.resources[&machine_path("masters-1")].ready);

    // The blueprint has only TCP checks.
    Command::Apply.run(&cluster).await;
    assert!(!account.inventory().await.0.concat().contains("18443"));
    assert_nothing_to_do(account, &cluster).await;
}

pub async fn load_balancers_are_optional(account: &Account) {
    let mut declared = single_master();
    group(&mut declared, "masters").open_ports = vec![Port { number: 8443, protocol: Protocol::Tcp }.into()];
    let mut cluster = account.declare(declared).await;

    let mut first_instance = None;
    for enabled in [false, true, false] {
        site_settings(&mut cluster.cluster).insert("loadBalancers".to_owned(), json!(enabled));
        cluster.restart().await;
        Command::Apply.run(&cluster).await;

        let resources = cluster.cloud.observe().await.resources;
        assert_eq!(resources.keys().any(|path| path.kind == ResourceKind::LoadBalancer), enabled);
        let instance = account.instances().await["masters-1"].id.clone();
        assert_eq!(*first_instance.get_or_insert(instance.clone()), instance, "the master was replaced");
        assert_nothing_to_do(account, &cluster).await;
    }
}

pub async fn private_cluster_leaves_an_existing_network_unchanged(account: &Account) {
    let mut declared = three_roles();
    *site_settings(&mut declared) = account.private_site_in_existing_network("10.77.1.0/24").await;
    account.ask::<Value>("foreign", json!({ "cluster": CLUSTER })).await;
    let before = account.inventory().await;
    let public_before: Vec<Value> = account.ask("public-addresses", json!({})).await;

    let cluster = account.declare(declared).await;
    Command::Apply.run(&cluster).await;
    assert_eq!(before.without(&account.inventory().await), [""; 0], "these objects were changed");
    assert_eq!(account.ask::<Vec<Value>>("public-addresses", json!({})).await, public_before);
    let instances = account.instances().await;
    for node in ["agents-1", "edges-1", "masters-1"] {
        assert_eq!(instances[node].address.unwrap().octets()[..3], [10, 77, 1], "the address of {node}");
    }
    assert_nothing_to_do(account, &cluster).await;

    Command::Destroy.run(&cluster).await;
    account.inventory().await.assert_eq(&before, "after `destroy`");
}
