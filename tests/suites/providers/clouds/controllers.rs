//! Castrum's part in running a cloud's controller manager and CSI driver. The emulator acts in their place.

use castrum_model::network::{Port, Protocol};
use castrum_provider::Provider as _;
use castrum_tests::cloud::{Account, CloudCluster};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::support::{CLUSTER, Command, assert_nothing_to_do, group, three_roles};

/// All that the controllers add to a node.
const ADDITIONS: [&str; 3] = ["disk", "membership", "rule"];

/// A node as the controllers see it.
#[derive(Deserialize)]
struct FoundNode {
    /// The id of its instance.
    id: String,
    /// Those of [`ADDITIONS`] that are in effect.
    additions: Vec<String>,
}

/// Lets the controllers act on a node, of which they know only what the provider reports.
async fn controllers(account: &Account, cluster: &CloudCluster, action: &str, node: &str) -> FoundNode {
    let observed = cluster.cloud.observe().await.resources;
    let machine = observed[&format!("here/machine/{node}").parse().unwrap()].machine.as_ref().unwrap();
    let variables = cluster.cloud.capabilities().variables;
    account
        .ask("controllers", json!({ "action": action, "variables": variables, "node": machine.instance }))
        .await
}

pub async fn controllers_find_nodes_and_keep_their_additions(account: &Account) {
    let mut cluster = account.declare(three_roles()).await;
    Command::Apply.run(&cluster).await;
    group(&mut cluster.cluster, "agents").count = 2;
    Command::Apply.run(&cluster).await;
    for (node, instance) in account.instances().await {
        assert_eq!(controllers(account, &cluster, "find", &node).await.id, instance.id, "{node}");
    }

    assert_eq!(controllers(account, &cluster, "add", "agents-2").await.additions, ADDITIONS);
    assert_nothing_to_do(account, &cluster).await;

    // Manual changes make `apply` write the objects that hold the additions.
    let expected = account.inventory().await;
    account.ask::<Value>("drift", json!({ "cluster": CLUSTER, "what": "rule" })).await;
    controllers(account, &cluster, "tamper", "agents-2").await;
    let observed = cluster.cloud.observe().await.resources;
    for path in ["here/firewall/nodes", "here/machine/agents-2"] {
        assert!(!observed[&path.parse().unwrap()].ready, "the change to {path} was not detected");
    }
    Command::Apply.run(&cluster).await;
    account.inventory().await.assert_eq(&expected, "after the repair");

    group(&mut cluster.cluster, "agents").open_ports =
        vec![Port { number: 9000, protocol: Protocol::Tcp }.into()];
    Command::Apply.run(&cluster).await;
    assert_eq!(controllers(account, &cluster, "find", "agents-2").await.additions, ADDITIONS);

    group(&mut cluster.cluster, "agents").count = 1;
    Command::Apply.run(&cluster).await;
    assert!(!account.instances().await.contains_key("agents-2"));
    let inventory = account.inventory().await.0;
    assert!(inventory.iter().any(|line| line.contains("pvc-data")), "the disk is gone: {inventory:#?}");
}
