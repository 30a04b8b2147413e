//! An object in `seaweedfs` survives the loss of a node. The node stays off, so this step must be the last.

use std::process::Command;

use castrum_tests::moto;
use serde_json::json;

use super::{back_up_and_verify, backups, install, restore, secret_value, shell};
use crate::kubernetes::http::{curl, curl_from};
use crate::world::{SETTLE_TIMEOUT, TestCluster, poll_until};

const CLIENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/catalog/s3.py");

pub(super) fn seaweedfs(world: &TestCluster) {
    // The three pods need three nodes.
    world.set("groups.masters.schedulable", json!(true));
    install(
        world,
        json!({ "s3": { "chart": "castrum/seaweedfs", "timeout": "10m", "values": { "host": "*", "allowFrom": ["*"] } } }),
    );

    let endpoint = format!("http://{}", world.address("public-1"));
    let variables = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION"]
        .map(|name| (name, secret_value(world, "s3", name)));
    let python = moto::python();
    let s3 = |action: &str, key: &str| {
        poll_until(SETTLE_TIMEOUT, &format!("S3 to {action} `{key}`"), || {
            let mut client = Command::new(&python);
            let output = client.args([CLIENT, &endpoint, action, key]).envs(variables.clone()).output();
            let output = output.expect("Python starts");
            if output.status.success() {
                Ok(())
            } else {
                Err(String::from_utf8_lossy(&output.stderr).into_owned())
            }
        });
    };

    s3("put", "before");
    assert_eq!(curl(world, &[&format!("{endpoint}/photos/before")]).status, 403);
    assert_internal_ports_need_a_certificate(world);

    for ordinal in 0..3 {
        let unflushed = "lsattr /data/volumes >/tmp/attributes; ! grep -v '^[^ ]*S' /tmp/attributes";
        shell(world, &format!("pod/s3-node-{ordinal}"), unflushed).expect("only synchronous files");
    }

    back_up_and_verify(world, "s3");
    let stored = backups(world, &["list"]);
    let of_pods = stored
        .iter()
        .filter(|backup| backup["name"].as_str().is_some_and(|name| name.contains("data-s3-node-")));
    let instants: Vec<_> = of_pods.map(|backup| backup["taken_at"].as_u64().expect("a time")).collect();
    assert_eq!(instants, [instants[0]; 3]);

    restore(world, "s3", "s3-node-0");
    world.await_field("statefulset/s3-node", "{.status.readyReplicas}", "3");
    s3("get", "before");

    world.cut_power(&agent_with_a_copy(world));
    s3("get", "before");
    s3("put", "after");
    s3("get", "after");
}

fn assert_internal_ports_need_a_certificate(world: &TestCluster) {
    let address = world.kubectl(&["get", "pod/s3-node-0", "--output=jsonpath={.status.podIP}"]);
    for (server, port) in [("master", 9333), ("volume server", 8080), ("filer", 8888)] {
        let status = |scheme| {
            curl_from(world, "agents-1", &["--insecure", &format!("{scheme}://{address}:{port}/")]).status
        };
        // Go answers plain HTTP on a TLS port with 400, which shows that the port can be reached.
        assert_eq!([status("http"), status("https")], [400, 0], "the {server}");
    }
}

/// Two of the three nodes have a copy of the bucket's data, so at least one of them is an agent.
fn agent_with_a_copy(world: &TestCluster) -> String {
    let node_with_a_copy = |ordinal| {
        let pod = format!("pod/s3-node-{ordinal}");
        let files = shell(world, &pod, "find /data/volumes -name 'photos_*.dat' -size +1024k")
            .expect("a list of files");
        (!files.is_empty()).then(|| world.kubectl(&["get", &pod, "--output=jsonpath={.spec.nodeName}"]))
    };
    (0..3)
        .filter_map(node_with_a_copy)
        .find(|node| node.starts_with("agents-"))
        .expect("an agent with a copy")
}
