//! The demo's app and database move from existing hosts into a cloud, while the cluster runs.

use castrum_provider::NetworkSpec;
use castrum_tests::cloud::Cloud;
use castrum_tests::print_uncaptured;
use serde_json::{Value, json};

use super::harness::{BootedCloud, PEERED_RANGE};
use crate::kubernetes::http::curl;
use crate::kubernetes::{apply, await_ready_nodes, printed};
use crate::volumes::{assert_keeps_acknowledged_rows, disable_monitoring};
use crate::world::{
    ExistingHosts, SETTLE_TIMEOUT, TestCluster, poll_until, run_scenarios, scenario, setup, teardown,
};

const DEMO: &str = include_str!("../../../blueprints/examples/demo.yaml");
const GROUPS: [(&str, &str); 3] = [("masters", "master"), ("agents", "agent"), ("public", "public-agent")];

#[test]
fn gcp_move_from_existing_hosts_keeps_all_data() {
    let cloud = BootedCloud::start(Cloud::Gcp);
    let world = &cloud.world;
    let demo: Value = serde_saphyr::from_str(DEMO).expect("YAML");
    world.set("software", demo["software"].clone());
    world.set("sites.cloud.settings.cidr", json!("10.78.0.0/16"));
    world.set("rollout.minReady", json!("3s"));
    disable_monitoring(world);
    cloud.fill_cache();
    let in_cloud: Value =
        serde_json::from_slice(&std::fs::read(world.blueprint()).expect("a file")).expect("JSON");

    let network = NetworkSpec { nodes: 3, cidr: Some(PEERED_RANGE.to_owned()), ..NetworkSpec::default() };
    let hosts = ExistingHosts::create_in(&world.hosts_dir("rack"), network);
    world.set("sites", json!({ "rack": { "provider": "ssh" } }));
    for (number, (group, role)) in (1..).zip(GROUPS) {
        hosts.add_default_route(number);
        world.set(&format!("groups.{group}"), hosts.group(role, "rack", number));
    }

    run_scenarios(
        "site_move",
        world,
        &[
            setup("apply", &|world| app_runs_on_the_hosts(world, &hosts)),
            setup("move", &|world| move_keeps_acknowledged_rows(world, &hosts, &in_cloud)),
            scenario("app", &|world| app_remembers_the_first_visit(world, &cloud)),
            scenario("old hosts", &|_| old_hosts_run_nothing(&hosts)),
            scenario("firewall", &|_| firewall_forgets_the_old_site(&cloud)),
            scenario("second apply", &TestCluster::assert_converged),
            teardown("destroy", &TestCluster::destroy_ok),
        ],
    );
}

fn app_runs_on_the_hosts(world: &TestCluster, hosts: &ExistingHosts) {
    apply(world);
    assert!(visit(world, &hosts.address(3).to_string()).contains("visit 1."));
}

fn move_keeps_acknowledged_rows(world: &TestCluster, hosts: &ExistingHosts, in_cloud: &Value) {
    world.set("sites", in_cloud["sites"].clone());
    world.set("groups", in_cloud["groups"].clone());
    assert_keeps_acknowledged_rows(world, || {
        let moved = world.run_ok(&["apply", "--yes"]);
        print_uncaptured(format!("{}{}", moved.stderr, moved.stdout));
        assert!(printed(&moved, "move default/data-db-0") && printed(&moved, &hosts.address(3).to_string()));
    });

    await_ready_nodes(world, 3);
}

fn app_remembers_the_first_visit(world: &TestCluster, cloud: &BootedCloud) {
    assert!(visit(world, &cloud.balancer(80)).contains("visit 2."));
}

fn old_hosts_run_nothing(hosts: &ExistingHosts) {
    for number in 1..=3 {
        assert_eq!(hosts.exec(number, "pgrep -c 'castrum|kube|etcd|postgres' || true"), "0\n");
    }
}

fn firewall_forgets_the_old_site(cloud: &BootedCloud) {
    let network: Value = cloud.ask("network", json!({}));
    assert!(!network.to_string().contains("10.77.0."), "the firewall still admits the old site: {network}");
}

fn visit(world: &TestCluster, address: &str) -> String {
    poll_until(SETTLE_TIMEOUT, "the app", || {
        curl(world, &["--max-time", "5", &format!("http://{address}/")]).into_result()
    })
}
