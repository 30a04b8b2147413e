//! A web server on every node, which serves a canary text in plain HTTP, and a large file.

use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::kubernetes::workloads::SYSTEM_IMAGE;
use crate::world::{SETTLE_TIMEOUT, TestCluster, ok_if, poll_fast_until, poll_until, shell};

pub const CANARY: &str = "a-secret-that-only-pods-may-see";

pub fn start_servers(world: &TestCluster) {
    let script = format!(
        "cd /tmp; busybox yes {CANARY} | busybox head -n 20000 >large; echo {CANARY} >small; echo serving
         exec busybox httpd -f -p 8080"
    );
    let container = json!({
        "name": "web",
        "image": SYSTEM_IMAGE,
        "command": ["busybox", "sh", "-c", script],
        "volumeMounts": [{ "name": "files", "mountPath": "/tmp" }],
    });
    let labels = json!({ "app": "canary" });
    world.apply_object(&json!({
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": { "name": "canary" },
        "spec": {
            "selector": { "matchLabels": labels },
            "template": {
                "metadata": { "labels": labels },
                "spec": {
                    "tolerations": [{ "operator": "Exists", "effect": "NoSchedule" }],
                    "terminationGracePeriodSeconds": 1,
                    "containers": [container],
                    "volumes": [{ "name": "files", "emptyDir": {} }],
                },
            },
        },
    }));
    world.kubectl_line("rollout status daemonset/canary --timeout=5m");
}

/// The server on one node.
pub struct Server {
    pub node: String,
    pub pod: String,
    pub address: String,
}

pub fn servers(world: &TestCluster) -> Vec<Server> {
    let template =
        r#"--output=jsonpath={range .items[*]}{.spec.nodeName} {.metadata.name} {.status.podIP}{"\n"}{end}"#;
    let listing = world.await_kubectl(&["get", "pods", "--selector=app=canary", template], |listing| {
        listing.lines().all(|line| line.split_whitespace().count() == 3)
    });

    let servers = listing.lines().map(|line| {
        let [node, pod, address] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        Server { node: node.to_owned(), pod: pod.to_owned(), address: address.to_owned() }
    });
    servers.collect()
}

pub fn server_on(world: &TestCluster, node: &str) -> Server {
    // A cloud puts a prefix before the name.
    servers(world).into_iter().find(|server| server.node.ends_with(node)).expect("the node has a server")
}

impl Server {
    /// Runs a shell script in the pod.
    pub fn exec(&self, world: &TestCluster, script: &str) -> Result<String, String> {
        world.try_kubectl(&["exec", &self.pod, "--", "busybox", "sh", "-c", script])
    }

    /// A command that runs a script of this directory in the pod's network, with this machine's Python.
    pub fn python(&self, script: &str) -> Command {
        let find_process = format!(
            "for pid in $(pgrep --full '^busybox httpd'); do
                 if nsenter --target $pid --net hostname -I | grep -qwF {}; then echo $pid; break; fi
             done",
            self.address
        );
        let mut command = Command::new("nsenter");
        command.args(["--target", shell(&find_process, &[]).trim(), "--net", "python3"]);
        command.arg(format!("{}/suites/wireguard/{script}", env!("CARGO_MANIFEST_DIR")));
        command
    }

    /// Downloads the large file from each of `others`.
    pub fn download(&self, world: &TestCluster, others: &[&Self]) -> Result<(), String> {
        let lines = others.iter().map(|other| {
            let download =
                format!("busybox timeout 10 busybox wget -qO- http://{}:8080/large", other.address);
            format!(
                "{download} | busybox cmp - /tmp/large || {{ echo no file from {}; exit 1; }}\n",
                other.node
            )
        });
        self.exec(world, &lines.collect::<String>()).map(drop)
    }
}

pub fn all_pods_reach_each_other(world: &TestCluster) {
    poll_until(Duration::from_mins(2), "downloads between all pods", || {
        let servers = servers(world);
        let all: Vec<_> = servers.iter().collect();
        servers
            .iter()
            .try_for_each(|one| one.download(world, &all).map_err(|error| format!("{}: {error}", one.node)))
    });
}

/// Returns how long after `fault` the first download from `target` succeeds. `exec` runs a command in a node's network, without the API.
pub fn time_to_recover(
    target: &Server,
    exec: impl Fn(&str) -> Result<String, String>,
    fault: impl FnOnce(),
) -> Duration {
    let download = format!("curl --noproxy '*' -fsS --max-time 1 http://{}:8080/small", target.address);
    let attempt = || exec(&download).and_then(|text| ok_if(text.contains(CANARY)));
    poll_until(SETTLE_TIMEOUT, "traffic before the fault", attempt);

    fault();
    let began = Instant::now();
    poll_fast_until(SETTLE_TIMEOUT, "traffic after the fault", attempt);
    began.elapsed()
}
