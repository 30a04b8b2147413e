//! Each cloud's example blueprint runs Kubernetes behind the firewall and the load balancers that its provider created.
//!
//! Only `gcp` also goes through faults. `make test-providers` and `make test-openstack` repair a removed rule in each cloud.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

use castrum_tests::cloud::Cloud;
use serde_json::{Value, json};

use super::harness::{ADMIN_ADDRESS, BootedCloud, NON_ADMIN_ADDRESS};
use crate::e2e::recover::{UserSshKey, delete_local_state, recover};
use crate::kubernetes::http::curl;
use crate::kubernetes::workloads::{self, CHANGE_TIMEOUT};
use crate::kubernetes::{apply, await_ready_nodes, printed};
use crate::world::{SETTLE_TIMEOUT, Scenario, ok_if, poll_until, run_scenarios, scenario, setup, teardown};

#[test]
fn aws_example_serves_an_app() {
    run_example(&BootedCloud::start(Cloud::Aws), &[]);
}

#[test]
fn gcp_example_serves_an_app() {
    let cloud = BootedCloud::start(Cloud::Gcp);
    let key = UserSshKey::new();
    cloud.world.set("access.authorizedKeys", json!([key.public]));

    run_example(
        &cloud,
        &[
            scenario("without the HTTP rule", &|_| app_needs_rule(&cloud, "tcp", 80)),
            scenario("without the overlay rule", &|_| app_needs_rule(&cloud, "udp", 8472)),
            scenario("recover", &|_| recover_through_the_master(&cloud, &key)),
        ],
    );
}

#[test]
fn azure_example_serves_an_app() {
    run_example(&BootedCloud::start(Cloud::Azure), &[]);
}

#[test]
fn openstack_example_serves_an_app() {
    run_example(&BootedCloud::start(Cloud::OpenStack), &[]);
}

/// Boots the example and checks its network. `faults` run before the cluster is destroyed.
fn run_example(cloud: &BootedCloud, faults: &[Scenario]) {
    let before = cloud.inventory();

    run_scenarios(
        cloud.account.cloud.name(),
        &cloud.world,
        &[
            [
                setup("download", &|_| cloud.fill_cache()),
                setup("apply", &apply),
                setup("app", &|_| deploy_app(cloud)),
                scenario("Service and DNS", &|world| workloads::assert_service_answers(world, "client")),
                scenario("kubectl", &|_| kubectl_uses_the_balancer(cloud)),
                scenario("closed ports", &|_| other_ports_are_closed(cloud)),
                scenario("outbound", &|_| private_agent_reaches_the_internet(cloud)),
                scenario("Nodes", &|_| nodes_match_their_instances(cloud)),
            ]
            .as_slice(),
            faults,
            &[teardown("destroy", &|world| {
                world.destroy_ok();
                cloud.inventory().assert_eq(&before, "after `destroy`");
            })],
        ]
        .concat(),
    );
}

/// Deploys the example app, and waits until it answers through the load balancer.
pub(super) fn deploy_app(cloud: &BootedCloud) {
    workloads::deploy_app(&cloud.world);
    await_app(cloud);
}

pub(super) fn await_app(cloud: &BootedCloud) {
    let balancer = cloud.balancer(80);
    poll_until(SETTLE_TIMEOUT, "the app to answer", || call_app(cloud, &balancer));
}

fn call_app(cloud: &BootedCloud, balancer: &str) -> Result<(), String> {
    let url = format!("http://{balancer}/");
    let body =
        curl(&cloud.world, &["--interface", NON_ADMIN_ADDRESS, "--max-time", "5", &url]).into_result()?;
    if body.starts_with("hello from hello-") { Ok(()) } else { Err(body) }
}

fn kubectl_uses_the_balancer(cloud: &BootedCloud) {
    let written = cloud.world.run_ok(&["kubeconfig", "--out", "admin.yaml"]);
    assert!(printed(&written, &format!("https://{}", cloud.balancer(6443))), "{}", written.tail());

    let page = cloud
        .world
        .kubectl_line("--kubeconfig=admin.yaml exec deployment/hello -- busybox cat /www/index.html");
    assert!(page.starts_with("hello from hello-"), "{page}");
}

fn other_ports_are_closed(cloud: &BootedCloud) {
    let master = cloud.instance("masters-1");
    let private = master.address.expect("a private address");
    let public = master.public_address.expect("a public address");
    assert_eq!(cloud.instance("agents-1").public_address, None);

    let connect = |address: Ipv4Addr, port: u16| {
        let stream = TcpStream::connect_timeout(&(address, port).into(), Duration::from_secs(3));
        stream.map(drop).map_err(|error| error.kind())
    };
    assert_eq!(connect(public, 22), Ok(()));
    for (address, port) in [(private, 22), (public, 2379), (public, 10250)] {
        assert_eq!(connect(address, port), Err(ErrorKind::TimedOut), "{address}:{port}");
    }

    api_answers_only_administrators(cloud);

    let private = private.to_string();
    assert!(node_connects(cloud, "agents-1", &private, 6443));
    assert!(node_connects(cloud, "masters-1", &private, 2380));
    assert!(!node_connects(cloud, "agents-1", &private, 2380), "agents reach etcd");
}

pub(super) fn api_answers_only_administrators(cloud: &BootedCloud) {
    let public = cloud.instance("masters-1").public_address.expect("a public address");
    for server in [cloud.balancer(6443), format!("{public}:6443")] {
        let url = format!("https://{server}/readyz");
        let answers = |source: &str| {
            curl(&cloud.world, &["--insecure", "--connect-timeout", "5", "--interface", source, &url]).status
                != 0
        };
        assert!(answers(ADMIN_ADDRESS), "{server} is closed to administrators");
        assert!(!answers(NON_ADMIN_ADDRESS), "{server} is open to everyone");
    }
}

fn private_agent_reaches_the_internet(cloud: &BootedCloud) {
    let server = TcpListener::bind((NON_ADMIN_ADDRESS, 443)).expect("a free port");
    assert!(node_connects(cloud, "agents-1", NON_ADMIN_ADDRESS, 443));

    let (_, client) = server.accept().expect("a connection");
    assert_ne!(client.ip(), cloud.instance("agents-1").address.expect("a private address"));
}

fn node_connects(cloud: &BootedCloud, node: &str, address: &str, port: u16) -> bool {
    cloud.exec(node, &format!("timeout 5 bash -c '</dev/tcp/{address}/{port}'")).is_ok()
}

/// Every Node has the name and the provider ID by which the cloud's controllers would find its instance.
pub(super) fn nodes_match_their_instances(cloud: &BootedCloud) {
    let expected: BTreeMap<String, String> = cloud.ask("provider-ids", json!({}));
    await_ready_nodes(&cloud.world, expected.len());

    let template = r#"--output=jsonpath={range .items[*]}{.metadata.name} {.spec.providerID}{"\n"}{end}"#;
    let table = cloud.world.kubectl(&["get", "nodes", template]);
    let expected: Vec<_> = expected.iter().map(|(name, id)| format!("{name} {id}")).collect();
    assert_eq!(table.lines().collect::<Vec<_>>(), expected);
}

/// The app fails once the account has no rule for this port, and `apply` restores the rule.
fn app_needs_rule(cloud: &BootedCloud, protocol: &str, port: u16) {
    let balancer = cloud.balancer(80);
    cloud.ask::<Value>("close-port", json!({ "protocol": protocol, "port": port }));
    poll_until(CHANGE_TIMEOUT, "three calls in a row to fail", || {
        ok_if((0..3).all(|_| call_app(cloud, &balancer).is_err()))
    });

    apply(&cloud.world);
    poll_until(SETTLE_TIMEOUT, "the app to answer again", || call_app(cloud, &balancer));
}

fn recover_through_the_master(cloud: &BootedCloud, key: &UserSshKey) {
    delete_local_state(&cloud.world);
    let ran = recover(&cloud.world, key, &["--yes", "--accept-host-keys"]);
    assert_eq!(ran.code, 0, "`recover` failed\n{}", ran.tail());
    cloud.world.assert_converged();
}
