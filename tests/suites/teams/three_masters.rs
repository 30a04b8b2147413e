//! The same work after the cluster has grown to three masters, and while one of them is cut off.

use serde_json::json;

use super::access::Builder;
use super::logs::{await_match, items, start_pod};
use super::{TIMEOUT, User};
use crate::kubernetes::apply;
use crate::kubernetes::workloads::web_pod;
use crate::world::{Partition, Scenario, TestCluster, ok_if, poll_until, scenario};

const GROWTH: &[&str] = &["three masters"];

pub const SCENARIOS: &[Scenario] = &[
    scenario("three masters", &grow),
    scenario("every master answers", &every_master_serves_a_team).needs(GROWTH),
    scenario("lost master", &work_continues_without_a_master).needs(GROWTH),
];

const MASTERS: [&str; 3] = ["masters-1", "masters-2", "masters-3"];
const LOST: &str = MASTERS[2];

fn grow(world: &TestCluster) {
    world.set("groups.masters.count", json!(3));
    apply(world);
}

fn push_port(world: &TestCluster, master: &str) -> String {
    format!("{}:5443", world.address(master))
}

/// Starts a pod that writes one line, and waits until a search finds it.
fn write_line(world: &TestCluster, text: &str) -> String {
    let pod = start_pod(world, "shop", &format!("echo {text}"));
    await_match(world, &format!("--pod={pod}"));
    pod
}

fn await_metrics(user: &User<'_>) {
    let mut pod = web_pod("shop", "running", "");
    pod["spec"]["nodeSelector"] = json!({ "kubernetes.io/hostname": "agents-1" });
    user.apply(&pod);
    poll_until(TIMEOUT, "the pod's metrics", || user.try_kubectl("top pod running"));
}

fn every_master_serves_a_team(world: &TestCluster) {
    let mut alice = Builder::new(world, "alice");
    let pod = write_line(world, "written-once");

    // Each push moves the tag.
    for receiver in MASTERS {
        alice.registry = push_port(world, receiver);
        let pushed = alice.run_ok(&format!(
            "echo {receiver} >via; tar -cf via.tar via
             crane append --new_layer via.tar --new_tag $REGISTRY/shop/moved:1"
        ));
        for master in MASTERS {
            alice.registry = push_port(world, master);
            let digest = alice.run_ok("crane digest $REGISTRY/shop/moved:1");
            assert!(pushed.ends_with(&digest), "{master} has {digest} after the push of {pushed}");
        }
    }

    let deleted = alice.user.castrum(&["image", "delete", "shop/moved:1", "--yes"]);
    assert_eq!(deleted.code, 0, "{}", deleted.tail());
    for master in MASTERS {
        alice.registry = push_port(world, master);
        let ran = alice.run("crane manifest $REGISTRY/shop/moved:1");
        assert!(ran.code != 0 && ran.stderr.contains("_UNKNOWN"), "{master}\n{}", ran.tail());
    }

    for master in MASTERS {
        connect_to(&alice.user, master);
        await_metrics(&alice.user);
        assert_eq!(
            items(&alice.user.castrum(&["logs", "--pod", &pod, "--output=json"])).len(),
            1,
            "{master}"
        );
    }
}

/// The cluster has no virtual address, so a new kubeconfig names any of the masters.
fn connect_to(user: &User<'_>, master: &str) {
    let cluster = user.kubectl("config view --minify --output=jsonpath={.clusters[0].name}");
    user.kubectl(&format!(
        "config set-cluster {cluster} --server=https://{}:6443",
        user.world.address(master)
    ));
}

fn work_continues_without_a_master(world: &TestCluster) {
    let mut alice = Builder::new(world, "alice");
    let vera = User::new(world, "vera");
    for user in [&alice.user, &vera] {
        connect_to(user, MASTERS[0]);
        user.kubectl("get pods");
    }
    world.partition(LOST, Partition::Full);

    let reference = alice.push("image.tar", "shop/meanwhile:1");
    alice.assert_runs(&reference);
    await_metrics(&alice.user);
    let pod = write_line(world, "written-meanwhile");
    let searched = alice.user.castrum(&["logs", "--pod", &pod, "--output=json"]);
    assert!(items(&searched).len() == 1 && searched.stderr.contains(LOST), "{}", searched.tail());

    // `apply` would wait for the master, so the guide has another way to revoke a token.
    world.kubectl_line("delete serviceaccount vera --namespace=castrum-users");
    poll_until(TIMEOUT, "the token to be refused", || {
        vera.try_kubectl("auth whoami").err().ok_or_else(String::new)
    });

    world.cut_power(LOST);
    world.power_on(LOST);

    alice.registry = push_port(world, LOST);
    poll_until(TIMEOUT, "the image to reach the master", || {
        let digest = alice.run("crane digest $REGISTRY/shop/meanwhile:1");
        ok_if(digest.code == 0 && reference.ends_with(digest.stdout.trim()))
    });
    apply(world);
}
