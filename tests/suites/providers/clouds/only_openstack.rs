//! The settings and the situations that only the `openstack` provider has.

use std::collections::BTreeMap;

use castrum_model::names::ResourceKind;
use castrum_provider::{Provider as _, ResourceSpec};
use castrum_tests::cloud::{Account, Cloud, CloudCluster, write_wrapper};
use serde_json::{Value, json};

use crate::access::{HttpsProxy, preflight_with};
use crate::support::{Command, assert_nothing_to_do, group, single_master, site_settings, three_roles};

async fn count(account: &Account, text: &str) -> usize {
    account.inventory().await.0.iter().filter(|line| line.contains(text)).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cloud_without_octavia_and_cinder_works_with_local_disks_and_a_password() {
    let account = Account::start(Cloud::OpenStack).await;
    account.ask::<Value>("hide-services", json!({ "types": ["load-balancer", "block-storage"] })).await;
    let mut environment = account.environment.clone();
    environment.extend(account.ask::<BTreeMap<String, String>>("variables", json!({})).await);
    let dir = tempfile::tempdir().unwrap();
    let program = write_wrapper(account.cloud, dir.path(), &environment);

    let mut declared = three_roles();
    group(&mut declared, "agents").disks.clear();
    let settings = json!({
        "admin": ["100.64.113.0/24"], "externalNetwork": "public", "image": "Debian 13", "rootDisk": "local",
        "configDrive": true,
    });
    *site_settings(&mut declared) = serde_json::from_value(settings).unwrap();
    let cluster = CloudCluster::new(account.cloud, program, declared).await;
    assert!(!cluster.cloud.capabilities().kinds.contains(&ResourceKind::LoadBalancer));

    let desired = cluster.desired();
    let ResourceSpec::Machine(machine) = &desired.resources[&"here/machine/agents-1".parse().unwrap()] else {
        panic!("agents-1 is not a machine");
    };
    let mut oversized = (**machine).clone();
    oversized.size.disk_gib = 500;
    let failures = cluster.cloud.preflight(&[oversized]).await;
    assert!(failures.iter().any(|failure| failure.message.contains("`size.disk` is 500")), "{failures:#?}");

    Command::Apply.run(&cluster).await;
    assert!(account.instances().await["edges-1"].public_address.is_some());
    assert_eq!((count(&account, "volumes").await, count(&account, "loadbalancers").await), (0, 0));
    assert_eq!(count(&account, "config drive").await, 3);
    account.ask::<Value>("expire-tokens", json!({})).await;
    assert_nothing_to_do(&account, &cluster).await;
    Command::Destroy.run(&cluster).await;
    assert_eq!(account.inventory().await.0, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dns_servers_and_load_balancers_follow_the_settings() {
    let account = Account::start(Cloud::OpenStack).await;
    let mut declared = single_master();
    group(&mut declared, "masters").open_ports = group(&mut three_roles(), "masters").open_ports.clone();
    let mut cluster = account.declare(declared).await;
    account.ask::<Value>("octavia-providers", json!({ "names": ["ovn"] })).await;
    let desired = cluster.desired();
    let ResourceSpec::Machine(master) = &desired.resources[&"here/machine/masters-1".parse().unwrap()] else {
        panic!("masters-1 is not a machine");
    };
    let failures = cluster.cloud.preflight(std::slice::from_ref(master)).await;
    assert!(matches!(&failures[..], [failure] if failure.message.contains("`ovn`")), "{failures:#?}");

    account.ask::<Value>("octavia-providers", json!({ "names": ["ovn", "testbed"] })).await;
    Command::Apply.run(&cluster).await;
    assert_eq!(count(&account, "loadbalancers").await, 1);
    assert_eq!(count(&account, "14400000").await, 1, "the listener should have a long idle timeout");
    let instances = account.instances().await;

    let changes = [("dnsServers", json!(["192.0.2.53"])), ("loadBalancers", json!(false))];
    site_settings(&mut cluster.cluster).extend(changes.map(|(name, value)| (name.to_owned(), value)));
    cluster.restart().await;
    Command::Apply.run(&cluster).await;
    assert_eq!((count(&account, "192.0.2.53").await, count(&account, "loadbalancers").await), (1, 0));
    assert!(account.instances().await == instances, "the master was replaced");
    assert_nothing_to_do(&account, &cluster).await;
}

/// Starts an account whose provider logs in with `OS_*` variables.
async fn account_with_variables() -> Account {
    let mut account = Account::start(Cloud::OpenStack).await;
    let variables: BTreeMap<String, String> = account.ask("variables", json!({})).await;
    account.environment.extend(variables);
    account.settings.remove("cloud");
    account
}

#[tokio::test]
async fn rejected_token_is_reported_as_an_expired_session() {
    let account = account_with_variables().await;
    let failure =
        preflight_with(&account, &[("OS_AUTH_TYPE", "v3token"), ("OS_TOKEN", "hunter2")]).await.remove(0);
    assert!(
        failure.message.contains("session has expired") && !failure.message.contains("hunter2"),
        "{failure}"
    );
    assert!(failure.hint.unwrap().contains("openstack token issue"));
}

#[tokio::test]
async fn proxy_with_a_private_ca_is_used() {
    let account = account_with_variables().await;
    let url = account.environment["OS_AUTH_URL"].replace("http:", "https:");
    HttpsProxy::start(&account).await.assert_is_used(&account, &[("OS_AUTH_URL", &url)]).await;
}
