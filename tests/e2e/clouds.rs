//! Joins each cloud provider to the platform. A real node stands in for each instance in the emulator, with the address
//! that the emulator assigned and the user data that the provider sent. `make test-clouds-boot` runs these tests.
//!
//! The site is private, in an existing network that has the range of the nodes' bridge, so the CLI reaches the nodes at
//! the addresses that the provider reports. The nodes have no firewall, load balancer or data disk.

use std::collections::BTreeSet;

use castrum_provider::NetworkSpec;
use castrum_tests::cloud::{Account, Cloud, Instance};
use serde_json::json;

use crate::recover::{UserSshKey, delete_local_state, recover};
use crate::world::{APPLY_TIMEOUT, ExistingHosts, TestCluster, ok_if, poll_until};

#[test]
#[ignore = "run by `make test-clouds-boot`"]
fn aws_machines_boot() {
    assert_machines_boot(Cloud::Aws, "10.78.1.0/24");
}

#[test]
#[ignore = "run by `make test-clouds-boot`"]
fn gcp_machines_boot() {
    assert_machines_boot(Cloud::Gcp, "10.78.2.0/24");
}

#[test]
#[ignore = "run by `make test-clouds-boot`"]
fn azure_machines_boot() {
    assert_machines_boot(Cloud::Azure, "10.78.3.0/24");
}

#[test]
#[ignore = "run by `make test-clouds-boot`"]
fn openstack_machines_boot() {
    assert_machines_boot(Cloud::OpenStack, "10.78.4.0/24");
}

fn assert_machines_boot(cloud: Cloud, cidr: &str) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let account = runtime.block_on(Account::start(cloud));
    let settings = runtime.block_on(account.private_site_in_existing_network(cidr));
    let before = runtime.block_on(account.inventory());
    let key = UserSshKey::new();
    let blueprint = json!({
        "apiVersion": "castrum/v1",
        "name": "e2e-cloud",
        "sites": { "cloud": { "provider": cloud.name(), "settings": settings } },
        "groups": {
            "masters": { "role": "master", "count": 1 },
            "agents": { "role": "agent", "count": 1 },
            "public": { "role": "public-agent", "count": 1 },
        },
        "stack": { "name": "./stack" },
        "access": { "authorizedKeys": [key.public] },
    });
    let mut world = TestCluster::with_blueprint(cloud.name(), &format!("{blueprint:#}"));
    world.environment.clone_from(&account.environment);
    if cloud == Cloud::OpenStack {
        // These route the API calls through the test's proxy, but would also keep the CLI from its packages and its cache.
        world.environment.retain(|name, _| !["HOME", "HTTP_PROXY", "NO_PROXY"].contains(&name.as_str()));
    }
    let network = NetworkSpec { nodes: 3, cidr: Some(cidr.to_owned()), ..NetworkSpec::default() };
    let hosts = ExistingHosts::prepare(world.dir(), network);

    let (mut apply, mut launched) = (world.start(&["apply", "--yes"]), BTreeSet::new());
    poll_until(APPLY_TIMEOUT, "three instances", || {
        for instance in runtime.block_on(account.instances()).into_values() {
            if let Instance { node, running: true, address: Some(address), user_data: Some(text), .. } =
                instance
                && launched.insert(node.clone())
            {
                hosts.launch(&node, address, text);
            }
        }
        ok_if(launched.len() == 3 || apply.has_ended())
    });
    // `apply` succeeds only when every node is healthy.
    let ran = apply.wait(APPLY_TIMEOUT);
    assert_eq!(ran.code, 0, "`apply` failed\n{}", ran.tail());
    assert_eq!(Vec::from_iter(launched), ["agents-1", "masters-1", "public-1"]);

    delete_local_state(&world);
    let ran = recover(&world, &key, &["--yes", "--accept-host-keys"]);
    assert_eq!(ran.code, 0, "`recover` failed\n{}", ran.tail());
    world.assert_converged();

    world.destroy_ok();
    runtime.block_on(account.inventory()).assert_eq(&before, "after `destroy`");
}
