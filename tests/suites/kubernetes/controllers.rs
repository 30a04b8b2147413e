//! The controllers of `castrum-kube`: they repair drift, and `status` names the faults that they cannot repair.

use std::time::Duration;

use castrum_provider::PowerState;
use serde_json::{Value, json};

use super::http::curl;
use super::workloads::{self, SYSTEM_IMAGE};
use super::{NFT, apply, printed};
use crate::world::{
    SETTLE_TIMEOUT, Scenario, TestCluster, poll_until, run_scenarios, scenario, setup, teardown,
};

const AGENT: &str = "agents-1";
/// The name of the agent's Node differs from Castrum's name for it.
const AGENT_NODE: &str = "agents-1.example.org";
/// Twice the promised time, for a busy machine.
const REPAIR_TIMEOUT: Duration = Duration::from_mins(1);

const SCENARIOS: &[Scenario] = &[
    setup("apply", &apply),
    setup("deploy StatefulSet", &workloads::deploy_store),
    setup("write to volume", &workloads::write_to_volume),
    scenario("claims", &volumes_are_created_and_deleted_with_their_claims),
    scenario("least privilege", &credentials_reach_only_their_own_objects),
    scenario("kernel drift", &kernel_state_is_restored),
    scenario("kube-proxy modes", &each_proxy_mode_replaces_the_other_and_survives_a_flush),
    scenario("Node drift", &labels_and_taints_are_restored),
    scenario("deleted objects", &deleted_objects_are_restored),
    scenario("deleted files", &deleted_plugins_and_pause_image_are_restored),
    scenario("MTU", &pod_mtu_follows_the_node),
    scenario("no resolver", &cluster_dns_needs_no_resolver),
    scenario("forged packets", &pod_cannot_forge_its_address_or_vxlan),
    scenario("firewalls", &dropped_traffic_is_diagnosed),
    scenario("leftover CNI file", &leftover_cni_file_is_named),
    scenario("webhook for pods", &blocking_webhook_is_named),
    scenario("disk pressure", &disk_pressure_is_a_fault),
    scenario("full and cordoned node", &full_and_cordoned_node_is_healthy),
    scenario("reboot with a webhook", &cluster_boots_while_a_webhook_refuses_writes),
    scenario("changed objects", &objects_are_replaced_and_pruned),
    scenario("deleted Node", &deleted_node_registers_again_with_its_volume),
    scenario("lost volume", &pod_does_not_start_on_a_lost_volume),
    teardown("destroy", &TestCluster::destroy_ok),
];

#[test]
fn drift_is_repaired_and_faults_are_named() {
    let world = TestCluster::kubernetes("controllers", &[("masters", "master", 1), ("agents", "agent", 1)]);
    world.set("stack.settings.kubelet.nodeNameSuffix", json!(".example.org"));
    world.set("stack.settings.security.namespaces.default.level", json!("privileged"));
    world.set("stack.settings.rbac.users.alice.roles", json!([{ "role": "view", "namespace": "shop" }]));
    for unused in ["admin-router", "alertmanager", "log-server", "node-exporter", "prometheus"] {
        world.set(&format!("stack.settings.{unused}.enabled"), json!(false));
    }
    run_scenarios("controllers", &world, SCENARIOS);
}

fn await_healthy(world: &TestCluster) {
    world.await_healthy(SETTLE_TIMEOUT, &["masters-1", AGENT], |_| true);
}

/// Waits until `castrum status` prints all `texts`.
#[track_caller]
fn await_fault(world: &TestCluster, texts: &[&str]) {
    poll_until(SETTLE_TIMEOUT, &format!("`status` to report {texts:?}"), || {
        std::thread::sleep(Duration::from_secs(2));
        let ran = world.start(&["status", "-v"]).wait(SETTLE_TIMEOUT);
        let is_reported = texts.iter().all(|text| printed(&ran, text));
        if is_reported { Ok(()) } else { Err(ran.tail()) }
    });
}

/// Waits until a shell command on the agent prints `expected`.
#[track_caller]
fn await_output(world: &TestCluster, command: &str, expected: &str) {
    poll_until(REPAIR_TIMEOUT, &format!("`{command}` to print\n{expected}"), || {
        let output = world.exec(AGENT, &format!("{{ {command}; }} 2>&1 || true"));
        if output == expected { Ok(()) } else { Err(output) }
    });
}

fn await_event(world: &TestCluster, object: &str, text: &str) {
    world.await_kubectl(&["events", "--for", object], |events| events.contains(text));
}

fn store_volume(world: &TestCluster) -> String {
    world.kubectl(&["get", "pvc/data-store-0", "--output=jsonpath={.spec.volumeName}"])
}

fn volumes_are_created_and_deleted_with_their_claims(world: &TestCluster) {
    let create_claim = |name: &str, mode: &str| {
        world.apply_object(&json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": { "name": name, "labels": { "test": "claims" } },
            "spec": { "accessModes": [mode], "resources": { "requests": { "storage": "1Gi" } } },
        }));
    };
    let job_with_claims = |name: &str, claims: &[&str]| {
        let mut job =
            workloads::job(name, SYSTEM_IMAGE, "for volume in /data/*; do echo x >$volume/file; done");
        let pod = &mut job["spec"]["template"]["spec"];
        pod["volumes"] = claims
            .iter()
            .map(|claim| json!({ "name": claim, "persistentVolumeClaim": { "claimName": claim } }))
            .collect();
        pod["containers"][0]["volumeMounts"] = claims
            .iter()
            .map(|claim| json!({ "name": claim, "mountPath": format!("/data/{claim}") }))
            .collect();
        job
    };

    let claims = ["a", "b", "c", "d", "e"];
    for (claim, mode) in claims.iter().zip(["ReadWriteOnce", "ReadWriteOncePod"].iter().cycle()) {
        create_claim(claim, mode);
    }
    workloads::run_job(world, &job_with_claims("many", &claims));
    let count_files = "find /var/lib/castrum/volume-data/pvc-* -name file | wc -l";
    assert_eq!(world.exec(AGENT, count_files), "6\n");

    create_claim("shared", "ReadWriteMany");
    world.apply_object(&job_with_claims("shared", &["shared"]));
    await_event(world, "pvc/shared", "use the access mode ReadWriteOnce");

    world.kubectl(&["delete", "job/many", "job/shared"]);
    world.kubectl(&["delete", "pvc", "--selector=test=claims"]);
    world.await_kubectl(&["get", "pv", "--output=name"], |names| names.lines().count() == 1);
    world
        .await_kubectl(&["get", "node", AGENT_NODE, "--show-labels"], |row| row.matches("pvc-").count() == 1);
    await_output(world, count_files, "1\n");
    assert_eq!(world.exec(AGENT, "find /var/lib/castrum/volume-data/trashed-* -name file | wc -l"), "5\n");
}

fn credentials_reach_only_their_own_objects(world: &TestCluster) {
    let volume = store_volume(world);
    let volumes = |node: &str| format!("--as=castrum:local-volumes:{node} --as-group=castrum:local-volumes");
    let own = volumes(AGENT);
    let kubelet =
        format!("--as=system:node:{AGENT_NODE} --as-group=system:nodes --as-group=castrum:node:{AGENT}");
    let probe = format!(
        "--as=castrum:pod-probe:{AGENT_NODE} --as-group=castrum:pod-probe --namespace=castrum-system"
    );
    let reclaim = r#"--patch={"spec":{"persistentVolumeReclaimPolicy":"Retain"}}"#;

    for (command, refusal) in [
        (format!("delete pv {volume} {own}"), "only a released volume"),
        (format!("patch pv {volume} {reclaim} {own}"), "may only set the annotation"),
        (
            format!("annotate pv {volume} --overwrite castrum.internal/stage=new {own}"),
            "may only set the annotation",
        ),
        (
            format!("label pv {volume} --overwrite castrum.internal/node=other {}", volumes("other")),
            "only its own volumes",
        ),
        (
            format!("label node {AGENT_NODE} --overwrite castrum.internal/node=masters-1 {kubelet}"),
            "own node",
        ),
        (
            format!("annotate node {AGENT_NODE} castrum.internal/metadata- {kubelet}"),
            "may not set the annotation",
        ),
        (format!("label node {AGENT_NODE} castrum.internal/node-"), "cannot change"),
        (format!("delete pods --all {probe}"), "of its own node"),
        (format!("run intruder --image={SYSTEM_IMAGE} {probe}"), "cannot create"),
    ] {
        let args: Vec<_> = command.split(' ').chain(["--dry-run=server"]).collect();
        let error = world.try_kubectl(&args).expect_err(&command);
        assert!(error.contains(refusal), "{command}: {error}");
    }
}

fn kernel_state_is_restored(world: &TestCluster) {
    let mut server =
        workloads::job("host-port", SYSTEM_IMAGE, "exec catatonit -- busybox httpd -f -p 8080 -h /etc");
    server["spec"]["template"]["spec"]["containers"][0]["ports"] =
        json!([{ "containerPort": 8080, "hostPort": 8088 }]);
    world.apply_object(&server);
    let url = format!("http://{}:8088/hostname", world.address(AGENT));
    let await_host_port =
        || poll_until(REPAIR_TIMEOUT, "the hostPort to answer", || curl(world, &[&url]).into_result());
    await_host_port();

    let state = format!(
        "{NFT} list table ip castrum; {NFT} list chain ip kube-proxy services 2>/dev/null | grep -c '@service-ips'
         ip -4 -brief address show lo; ip -4 -brief address show castrum-vxlan; ip route show dev castrum-vxlan
         ip neighbour show dev castrum-vxlan nud permanent; bridge fdb show dev castrum-vxlan
         cat /sys/class/net/castrum-vxlan/mtu /proc/sys/net/ipv4/ip_forward /etc/cni/net.d/* /var/lib/castrum/volumes/*/data/file"
    );
    let before = world.exec(AGENT, &state);

    let deletions = format!(
        "{NFT} flush ruleset; ip link delete castrum-vxlan; ip address delete 169.254.20.10/32 dev lo
         ip address flush dev lo label lo:castrum
         echo 0 >/proc/sys/net/ipv4/ip_forward; rm /etc/cni/net.d/*; umount /var/lib/castrum/volumes/*"
    );
    let edits = format!(
        "{NFT} flush chain ip castrum postrouting; ip link set castrum-vxlan mtu 1300; ip route flush dev castrum-vxlan
         ip route add 192.0.2.0/24 dev castrum-vxlan; bridge fdb add 02:ca:00:00:00:01 dev castrum-vxlan dst 192.0.2.1
         ip neighbour add 192.0.2.1 lladdr 02:ca:00:00:00:01 dev castrum-vxlan"
    );
    for damage in [deletions, edits] {
        world.exec(AGENT, &format!("set -e; {damage}"));
        await_output(world, &state, &before);
        await_host_port();
    }

    let pod = world.kubectl(&["get", "pods", "--selector=job-name=host-port", "--output=jsonpath={..podIP}"]);
    world.exec(
        AGENT,
        &format!(
            "ip route delete {pod}; {NFT} flush table ip nat; echo 0 >/proc/sys/net/ipv4/conf/eth0/forwarding"
        ),
    );
    await_host_port();
    world.kubectl(&["delete", "job/host-port"]);
}

fn each_proxy_mode_replaces_the_other_and_survives_a_flush(world: &TestCluster) {
    let jumps = format!("{NFT} list ruleset 2>/dev/null | grep -oE 'jump (services|KUBE-SVC)' | sort -u");
    let api = world.kubectl_line("get service/kubernetes --output=jsonpath={.spec.clusterIP}");
    let dns = world.kubectl_line("get -n kube-system service/kube-dns --output=jsonpath={.spec.clusterIP}");
    let connect = format!("timeout 3 bash -c ': </dev/tcp/{api}/443 </dev/tcp/{dns}/53'; echo $?");

    for (mode, table, jump) in
        [("iptables", "nat", "jump KUBE-SVC\n"), ("auto", "kube-proxy", "jump services\n")]
    {
        world.set("stack.settings.kube-proxy.mode", json!(mode));
        world.apply_ok();
        await_output(world, &jumps, jump);

        world.exec(AGENT, &format!("{NFT} flush table ip {table}"));
        await_output(world, &connect, "0\n");
    }
}

fn labels_and_taints_are_restored(world: &TestCluster) {
    let master = "masters-1.example.org";
    world.kubectl(&["label", "node", master, "own=kept", "castrum.internal/group-"]);
    world.kubectl(&["taint", "node", master, "node-role.kubernetes.io/control-plane-"]);
    let fields = r"{.metadata.labels.own} {.metadata.labels.castrum\.internal/group} {.spec.taints[*].key}";
    world.await_field(
        &format!("node/{master}"),
        fields,
        "kept masters node-role.kubernetes.io/control-plane",
    );
}

fn deleted_objects_are_restored(world: &TestCluster) {
    // Without the last object, this test's own credential has no rights.
    let objects =
        ["storageclass/local", "clusterrolebinding/castrum:drain", "clusterrolebinding/castrum:admins"];
    world.kubectl(&[&["delete", "--wait=false"][..], &objects].concat());
    for object in objects {
        poll_until(REPAIR_TIMEOUT, object, || world.try_kubectl(&["get", object]));
    }
}

fn deleted_plugins_and_pause_image_are_restored(world: &TestCluster) {
    let images = "/opt/castrum/active/containerd/store/usr/bin/ctr --namespace k8s.io images";
    world.exec(AGENT, &format!("rm -r /opt/cni/bin && {images} delete {SYSTEM_IMAGE}"));
    await_output(world, &format!("{images} list --quiet | grep -cxF {SYSTEM_IMAGE}"), "1\n");
    workloads::run_job(world, &workloads::job("restored", SYSTEM_IMAGE, "true"));
}

fn pod_mtu_follows_the_node(world: &TestCluster) {
    let uplink = world.exec(AGENT, &format!("ip -json route get {}", world.address("masters-1")));
    let uplink: Value = serde_json::from_str(&uplink).expect("JSON");
    for (node, pod) in [(1400, 1350), (1500, 1450)] {
        for name in world.nodes() {
            world.exec(name, &format!("ip link set {} mtu {node}", uplink[0]["dev"]));
        }
        await_output(world, &format!("grep -cw {pod} /etc/cni/net.d/10-castrum.conflist"), "1\n");
        let script = format!("busybox grep -x {pod} /sys/class/net/eth0/mtu");
        workloads::run_job(world, &workloads::job(&format!("mtu-{pod}"), SYSTEM_IMAGE, &script));
    }
}

fn cluster_dns_needs_no_resolver(world: &TestCluster) {
    world.exec(AGENT, "cp /etc/resolv.conf /root; : >/etc/resolv.conf; systemctl restart castrum-coredns");
    let script = "until busybox nslookup kubernetes.default.svc.cluster.local; do busybox sleep 1; done";
    workloads::run_job(world, &workloads::job("no-resolver", SYSTEM_IMAGE, script));
    world.exec(AGENT, "cp /root/resolv.conf /etc; systemctl restart castrum-coredns");
}

fn pod_cannot_forge_its_address_or_vxlan(world: &TestCluster) {
    // The set collects the UDP ports of the packets that the node has forwarded from pods.
    let table = "table ip seen { set ports { type inet_service; flags dynamic; }; chain out { \
        type filter hook postrouting priority 0; iifname \"veth*\" udp sport 4000 add @ports { udp dport }; }; }";
    world.exec(
        AGENT,
        &format!(
            "{NFT} '{table}'; sysctl --pattern rp_filter --all --names | sed 's/$/=0/' | sysctl --load=-"
        ),
    );

    let address = world.kubectl(&["get", "pod/store-0", "--output=jsonpath={.status.podIP}"]);
    let forged = format!("{}.250", address.rsplit_once('.').expect("an address").0);
    let master = world.address("masters-1");
    let send = format!(
        "from socket import *
for source, port in ('{forged}', 4001), ('{address}', 8472), ('{address}', 4002):
    with socket(AF_INET, SOCK_DGRAM) as udp:
        udp.setsockopt(SOL_IP, IP_TRANSPARENT, 1); udp.bind((source, 4000)); udp.sendto(b'x', ('{master}', port))"
    );
    let in_pod = format!(
        "for pod in /run/netns/*; do
           if nsenter --net=$pod ip address | grep -q 'inet {address}/'; then nsenter --net=$pod python3 -c \"{send}\"; fi
         done"
    );
    world.exec(AGENT, &in_pod);

    await_output(
        world,
        &format!("{NFT} list set ip seen ports | grep -o 'elements.*'"),
        "elements = { 4002 }\n",
    );
    world.exec(AGENT, &format!("{NFT} delete table ip seen"));
}

fn dropped_traffic_is_diagnosed(world: &TestCluster) {
    for (chain, cause) in [
        (
            "hook forward priority 0; policy drop;",
            "the chain `rules` of the table `inet site` has the policy drop",
        ),
        ("hook input priority 0; udp dport 8472 drop;", "allow UDP port 8472"),
        ("hook output priority 0; udp dport 8472 meta length > 1300 drop;", "but full-size packets do not"),
        (
            "hook forward priority 0; tcp dport 10250 drop;",
            "a pod cannot reach masters-1.example.org, although its node can",
        ),
    ] {
        world.exec(AGENT, &format!("{NFT} 'table inet site {{ chain rules {{ type filter {chain} }}; }}'"));
        await_fault(world, &[cause]);
        world.exec(AGENT, &format!("{NFT} delete table inet site"));
    }
    await_healthy(world);
}

fn leftover_cni_file_is_named(world: &TestCluster) {
    let file = "/etc/cni/net.d/10-calico.conflist";
    let calico =
        json!({ "cniVersion": "0.3.1", "name": "k8s-pod-network", "plugins": [{ "type": "calico" }] });
    world.exec(AGENT, &format!("echo '{calico}' >{file}"));
    await_fault(world, &[file, "failed to find plugin"]);
    world.exec(AGENT, &format!("rm {file}"));
    await_healthy(world);
}

fn blocking_webhook_is_named(world: &TestCluster) {
    workloads::add_failing_webhook(world, &["pods"]);
    world.kubectl(&["delete", "pods", "--all", "--namespace=castrum-system"]);
    await_fault(world, &["the API does not admit new pods", "FailedCreate", workloads::WEBHOOK]);
    workloads::remove_failing_webhook(world);
    await_healthy(world);
}

/// Runs `test` while the agent's kubelet has the additional `config`, without a rollout.
fn with_kubelet_config(world: &TestCluster, mut config: Value, test: impl FnOnce()) {
    config["apiVersion"] = json!("kubelet.config.k8s.io/v1beta1");
    config["kind"] = json!("KubeletConfiguration");
    let drop_ins = "/run/systemd/system/castrum-kubelet.service.d";
    let restart = "systemctl daemon-reload && systemctl restart castrum-kubelet";

    let unit = "[Service]\nExecStartPre=cp /run/30-test.conf /run/castrum-kubelet";
    world.exec(AGENT, &format!("echo '{config}' >/run/30-test.conf; mkdir {drop_ins}; echo '{unit}' >{drop_ins}/test.conf; {restart}"));
    test();
    world.exec(AGENT, &format!("rm -r {drop_ins}; {restart}"));
    await_healthy(world);
}

/// A `local` node shares this machine's disk, so the test raises the threshold instead of filling the disk.
fn disk_pressure_is_a_fault(world: &TestCluster) {
    with_kubelet_config(world, json!({ "evictionHard": { "nodefs.available": "99.9%" } }), || {
        await_fault(world, &["DiskPressure"]);
    });
    workloads::assert_volume_has_data(world);
}

fn full_and_cordoned_node_is_healthy(world: &TestCluster) {
    with_kubelet_config(world, json!({ "maxPods": 1 }), || {
        let reasons =
            ["get", "pods", "--namespace=castrum-system", "--output=jsonpath={..conditions[*].reason}"];
        world.await_kubectl(&reasons, |reasons| reasons.contains("Unschedulable"));
        workloads::assert_volume_has_data(world);
        world.run_ok(&["node", "cordon", AGENT]);
        world.await_field(&format!("node/{AGENT_NODE}"), "{.spec.unschedulable}", "true");

        // A restarted probe has no grace period.
        world.exec(AGENT, "systemctl restart castrum-pod-probe");
        await_output(world, "cat /run/castrum-pod-probe/status", "ok");
        world.run_ok(&["node", "uncordon", AGENT]);
    });
}

fn cluster_boots_while_a_webhook_refuses_writes(world: &TestCluster) {
    let resources =
        ["ingresses", "services", "namespaces", "daemonsets", "clusterroles", "clusterrolebindings", "nodes"];
    workloads::add_failing_webhook(world, &resources);
    let nodes = ["masters-1", AGENT];
    for node in nodes {
        world.cut_power(node);
    }
    world.set_power(&nodes, PowerState::On);

    workloads::assert_volume_has_data(world);
    apply(world);
    let log = world.exec("masters-1", "journalctl --boot --unit castrum-addons --unit castrum-rbac");
    assert!(log.contains("status: ok") && !log.contains("Apply ") && !log.contains("Revert "), "{log}");
    workloads::remove_failing_webhook(world);
}

fn objects_are_replaced_and_pruned(world: &TestCluster) {
    let bindings = ["get", "rolebindings", "--namespace=shop", "--output=name"];
    assert!(world.kubectl(&bindings).contains("alice"));

    world.set("stack.settings.rbac.users", json!({}));
    world.set("stack.settings.local-volumes.reclaimPolicy", json!("Retain"));
    apply(world);
    assert_eq!(world.kubectl(&bindings), "");
    world.await_field("namespace/shop", "{.status.phase}", "Active");
    world.await_field("storageclass/local", "{.reclaimPolicy}", "Retain");
}

fn deleted_node_registers_again_with_its_volume(world: &TestCluster) {
    // The Node can be back before `status` sees that it is missing.
    poll_until(SETTLE_TIMEOUT, "`status` to report the missing Node", || {
        world.kubectl(&["delete", "node", AGENT_NODE, "--ignore-not-found"]);
        std::thread::sleep(Duration::from_secs(2));
        let ran = world.start(&["status", "-v"]).wait(SETTLE_TIMEOUT);
        if printed(&ran, "the Node does not exist") { Ok(()) } else { Err(ran.tail()) }
    });
    await_healthy(world);
    workloads::assert_volume_has_data(world);
}

fn pod_does_not_start_on_a_lost_volume(world: &TestCluster) {
    let volume = store_volume(world);
    world.exec(
        AGENT,
        &format!("cd /var/lib/castrum && mv volume-data/{volume} lost && umount volumes/{volume}"),
    );
    world.kubectl(&["delete", "pod/store-0"]);
    await_event(world, "pod/store-0", &format!("{volume}/data\" does not exist"));

    world.exec(AGENT, &format!("cd /var/lib/castrum && mv lost volume-data/{volume}"));
    workloads::assert_volume_has_data(world);
}
