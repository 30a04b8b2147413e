//! Nodes that restart, lose their power or have stuck processes.

use std::fs;
use std::time::Duration;

use serde_json::json;

use super::client::Client;
use super::output::assert_status_snapshot;
use super::{Undo, address_holder, await_healthy};
use crate::kubernetes::workloads::SYSTEM_IMAGE;
use crate::world::{Partition, Scenario, TestCluster, ok_if, poll_until, scenario};

const AGENT: &str = "agents-1";
const PUBLIC: &str = "public-1";
const TIMEOUT: Duration = Duration::from_mins(4);
const READY: &str = "{.status.conditions[?(@.type=='Ready')].status}";

pub(super) const SCENARIOS: &[Scenario] = &[
    scenario("planned restarts", &planned_restarts_of_a_master_drop_no_request),
    scenario("preStop", &reboot_runs_hooks_and_leaves_no_stopped_pod),
    scenario("out of service", &only_a_node_that_is_off_is_out_of_service),
    scenario("self-repair", &nodes_repair_their_processes),
];

/// Returns when the node's kubelet is Ready in a new boot.
fn reboot(world: &TestCluster, node: &str) {
    let boot_id = ["get", "node", node, "--output=jsonpath={.status.nodeInfo.bootID}"];
    let before = world.kubectl(&boot_id);

    world.exec(node, "systemd-run --no-block systemctl reboot");
    world.await_kubectl(&boot_id, |current| current != before);
    world.await_field(&format!("node/{node}"), READY, "True");
}

fn planned_restarts_of_a_master_drop_no_request(world: &TestCluster) {
    let client = Client::start(world);
    client.await_write();

    for component in ["keepalived", "etcd", "kube-apiserver"] {
        let holder = address_holder(world);
        world.exec(holder, &format!("systemctl restart castrum-{component}"));
        client.await_write();
        assert_ne!(address_holder(world), holder, "the restart of {component} did not move the address");
        await_healthy(world);
    }
    reboot(world, address_holder(world));
    await_healthy(world);

    let traffic = client.stop();
    assert!(traffic.api.failures.is_empty(), "{:#?}", traffic.api.failures);
    traffic.assert_no_write_lost(world);
}

fn reboot_runs_hooks_and_leaves_no_stopped_pod(world: &TestCluster) {
    // The hook takes longer than the 5 s that logind allows by default.
    let hook = ["/bin/sh", "-c", "busybox sleep 8; echo finished >/host/hook"];
    let container = json!({
        "name": "main",
        "image": SYSTEM_IMAGE,
        "securityContext": { "runAsUser": 0 },
        "lifecycle": { "preStop": { "exec": { "command": hook } } },
        "volumeMounts": [{ "name": "host", "mountPath": "/host" }],
    });
    let volume =
        json!({ "name": "host", "hostPath": { "path": "/root/pre-stop", "type": "DirectoryOrCreate" } });
    world.apply_object(&json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": "pre-stop", "namespace": "kube-system" },
        "spec": { "nodeName": AGENT, "containers": [container], "volumes": [volume] },
    }));
    let _undo = Undo(|| drop(world.kubectl_line("delete --namespace=kube-system pod/pre-stop --wait=false")));
    world.kubectl_line("wait --namespace=kube-system pod/pre-stop --for=condition=Ready --timeout=90s");

    reboot(world, AGENT);

    assert_eq!(world.exec(AGENT, "cat /root/pre-stop/hook").trim(), "finished");
    await_only_ready_replicas(world);
    await_healthy(world);
}

fn await_only_ready_replicas(world: &TestCluster) {
    let output = "--output=jsonpath={.items[*].status.containerStatuses[*].ready}";
    world.await_kubectl(&["get", "pods", "--selector=app=hello", output], |ready| ready == "true true");
}

fn only_a_node_that_is_off_is_out_of_service(world: &TestCluster) {
    let taints = |node: &str| world.kubectl(&["get", "node", node, "--output=jsonpath={.spec.taints}"]);
    let pods = || world.kubectl_line("get pods --selector=app=hello --output=name");
    let old_pods = pods();

    let undo = Undo(|| {
        world.power_on(AGENT);
        world.heal_partitions();
    });
    // With this, the Node stays NotReady after `watch` has started its machine.
    let hold = world.root(AGENT).join("etc/systemd/system/castrum-kubelet.service.d");
    fs::create_dir_all(&hold).expect("the directory is created");
    fs::write(hold.join("hold.conf"), "[Service]\nExecStartPre=test ! -e /root/hold\n").expect("a drop-in");
    world.exec(AGENT, "touch /root/hold");
    let release = Undo(|| {
        world.power_on(AGENT);
        world.exec(AGENT, "rm -r /root/hold /etc/systemd/system/castrum-kubelet.service.d");
    });

    world.cut_power(AGENT);
    world.await_field(&format!("node/{AGENT}"), READY, "Unknown");
    assert_status_snapshot(world, "out-of-service", "its machine is powered off");

    world.partition(PUBLIC, Partition::Full);
    world.await_field(&format!("node/{PUBLIC}"), READY, "Unknown");

    let watch = world.start(&["watch", "--interval", "5s"]);
    poll_until(TIMEOUT, "the taint", || ok_if(taints(AGENT).contains("out-of-service")));
    poll_until(TIMEOUT, "Kubernetes to delete the pods without their kubelet", || {
        ok_if(pods().lines().all(|pod| !old_pods.contains(pod)))
    });
    assert!(!taints(PUBLIC).contains("out-of-service"), "an unreachable node was tainted");
    watch.interrupt();
    watch.wait(TIMEOUT);

    drop(release);
    drop(undo);
    poll_until(TIMEOUT, "the masters to remove the taint", || {
        ok_if(!taints(AGENT).contains("out-of-service"))
    });
    await_only_ready_replicas(world);
    await_healthy(world);
}

fn nodes_repair_their_processes(world: &TestCluster) {
    let invocation = |node: &str, name: &str| {
        world.exec(node, &format!("systemctl show --property=InvocationID castrum-{name}"))
    };
    let old_agent = invocation(PUBLIC, "agent");
    let old_dns = invocation(AGENT, "coredns");
    let proxy_state =
        "grep State /proc/$(systemctl show --property=MainPID --value castrum-api-proxy)/status";
    let is_proxy_stopped = || world.exec("masters-1", proxy_state).contains("stopped");

    let undo = Undo(|| {
        world.exec(AGENT, "sed -i /127.0.0.99/d /etc/resolv.conf; systemctl restart castrum-coredns");
        world.exec("masters-1", "systemctl kill --signal=CONT castrum-api-proxy");
        world.exec(PUBLIC, "systemctl kill --signal=CONT castrum-agent");
    });
    world.exec(AGENT, "echo nameserver 127.0.0.99 >>/etc/resolv.conf");
    world.exec(PUBLIC, "systemctl kill --signal=STOP castrum-agent");
    // The proxy's check only connects, which succeeds while the proxy is stopped.
    world.exec("masters-1", "systemctl kill --signal=STOP castrum-api-proxy");
    poll_until(TIMEOUT, "the proxy to stop", || ok_if(is_proxy_stopped()));

    poll_until(TIMEOUT, "a new CoreDNS", || ok_if(invocation(AGENT, "coredns") != old_dns));
    poll_until(TIMEOUT, "a new node agent", || ok_if(invocation(PUBLIC, "agent") != old_agent));
    poll_until(TIMEOUT, "the proxy to continue", || ok_if(!is_proxy_stopped()));
    await_healthy(world);
    assert!(world.exec(AGENT, "cat /run/castrum-coredns/resolv.conf").contains("127.0.0.99"));

    drop(undo);
    await_healthy(world);
}
