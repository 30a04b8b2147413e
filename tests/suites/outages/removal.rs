//! Uses the stolen credentials of an agent before and after its removal.

use std::time::UNIX_EPOCH;

use castrum_model::network::AGENT_PORT;
use serde_json::json;

use super::{MASTERS, await_healthy};
use crate::kubernetes::http::{Response, curl_from};
use crate::world::{Scenario, TestCluster, scenario};

pub(super) const SCENARIOS: &[Scenario] = &[scenario("removed-agent", &removed_agent_loses_its_rights)];

const AGENT: &str = "agents-2";
const KUBELET_FILE: &str = "stolen-kubelet.pem";
const IDENTITY_FILE: &str = "stolen-identity.pem";

/// Removes the agent when it is dropped.
struct ExtraAgent<'a>(&'a TestCluster);

impl Drop for ExtraAgent<'_> {
    fn drop(&mut self) {
        self.0.set("groups.agents.count", json!(1));
        let ran = self.0.apply();
        assert!(ran.code == 0 || std::thread::panicking(), "the removal failed\n{}", ran.tail());
    }
}

fn removed_agent_loses_its_rights(world: &TestCluster) {
    let agent = ExtraAgent(world);
    world.set("groups.agents.count", json!(2));
    world.apply_ok();

    world.write(KUBELET_FILE, &world.exec(AGENT, "cat /opt/castrum/active/kubelet/secrets/client.pem"));
    world.write(IDENTITY_FILE, &world.exec(AGENT, "cd /var/lib/castrum/pki && cat node.crt node.key"));
    for master in MASTERS {
        // The API server finds the existing Node only after it has admitted the request.
        assert_status(master, &register(world, master), 409);
        assert_node_agent_answers(world, master, 200);
    }

    drop(agent);
    for master in MASTERS {
        let response = register(world, master);
        assert_status(master, &response, 403);
        assert!(response.body.contains("castrum-node-registration"), "{master}: {response:?}");
        assert_node_agent_answers(world, master, 403);
    }

    await_healthy(world);
}

/// A dry run, so that a failure leaves no Node behind.
fn register(world: &TestCluster, master: &str) -> Response {
    let metadata = json!({ "name": AGENT, "labels": { "castrum.internal/node": AGENT } });
    let node = json!({ "apiVersion": "v1", "kind": "Node", "metadata": metadata });
    let url = format!("https://{}:6443/api/v1/nodes?dryRun=All", world.address(master));
    send(world, KUBELET_FILE, &["--json", &node.to_string(), &url])
}

#[track_caller]
fn assert_node_agent_answers(world: &TestCluster, master: &str, status: u16) {
    let api = format!("https://{}:{AGENT_PORT}/v1", world.address(master));
    assert_status(master, &send(world, IDENTITY_FILE, &[&format!("{api}/nodes")]), status);

    let now = UNIX_EPOCH.elapsed().expect("a time after 1970").as_secs() * 1000;
    let renewal = json!({ "at": now, "component": "kubelet", "certificates": {} }).to_string();
    let response = send(world, IDENTITY_FILE, &["--json", &renewal, &format!("{api}/certificates")]);
    assert_status(master, &response, status);
}

/// Sends from inside the cluster's network, so that no firewall answers in place of the master.
fn send(world: &TestCluster, credential: &str, args: &[&str]) -> Response {
    curl_from(world, "agents-1", &[["--insecure", "--cert", credential].as_slice(), args].concat())
}

#[track_caller]
fn assert_status(master: &str, response: &Response, status: u16) {
    assert_eq!(response.status, status, "{master}: {response:?}");
}
