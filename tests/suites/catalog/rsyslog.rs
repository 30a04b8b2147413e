//! rsyslog, with `logger` as the client.

use serde_json::json;

use super::{back_up_and_verify, cluster_ip, install, kill_pod};
use crate::world::{SETTLE_TIMEOUT, TestCluster, poll_until};

pub(super) fn rsyslog(world: &TestCluster) {
    // The client runs on a node.
    install(world, json!({ "logs": { "chart": "castrum/rsyslog", "values": { "allowFrom": ["*"] } } }));
    let address = cluster_ip(world, "logs");
    let search =
        |args: &[&str]| world.try_kubectl(&[&["exec", "logs-0", "--", "/config/search"], args].concat());

    for (app, protocol) in [("shop", "tcp"), ("billing", "udp")] {
        let line = format!("order sent over {protocol}");
        // The Service's rules may reach the node after the pod is ready, so each attempt sends the line again.
        poll_until(SETTLE_TIMEOUT, &format!("`{line}` to be found"), || {
            let logger =
                format!("logger --server {address} --port 514 --{protocol} --tag {app} {line} 2>&1 || true");
            let sent = world.exec("agents-1", &logger);
            search(&["order", app]).and_then(|found| if found.contains(&line) { Ok(()) } else { Err(sent) })
        });
    }

    kill_pod(world, "logs-0");
    let all = search(&["over (tcp|udp)"]).expect("a search of all apps");
    assert!(all.contains("shop notice order") && all.contains("billing notice order"), "{all}");
    let shop = search(&["order", "shop"]).expect("a search of one app");
    assert!(!shop.contains("billing"), "{shop}");

    back_up_and_verify(world, "logs");
}
