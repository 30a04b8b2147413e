//! The commands that the administrator runs after each attack of a tenant or a node.

use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::json;

use super::forgery::{
    ISSUE_KUBECONFIG, assert_no_harm, create_victim, forged_secret, try_as_tenant, undecodable,
    without_castrum_label,
};
use super::{apply, assert_printed, printed};
use crate::e2e::watch::await_output;
use crate::world::{RunningProcess, SETTLE_TIMEOUT, TestCluster, ok_if, poll_until};

/// Adds the release that the commands repair, upgrade and roll back. Returns the server of its repository.
pub fn declare_shop(world: &TestCluster) -> RunningProcess {
    publish(world, "1.0.0");
    let address =
        TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr()).expect("a free port");
    world.set("repositories.acme", json!(format!("http://{address}")));
    world.set("software.shop", json!({ "chart": "acme/shop", "namespace": "tenant" }));

    let mut command = Command::new("python3");
    command.args(["-m", "http.server", "--bind=127.0.0.1", &address.port().to_string()]);
    command.current_dir(world.dir().join("repository")).stdin(Stdio::null());
    let server = RunningProcess::start(command, world.dir());
    poll_until(SETTLE_TIMEOUT, "the repository", || ok_if(TcpStream::connect(address).is_ok()));
    server
}

fn publish(world: &TestCluster, version: &str) {
    let object = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: {{ .Release.Name }}\ndata:\n  version: {{ .Chart.Version }}\n";
    world.write("shop/Chart.yaml", &format!("{{apiVersion: v2, name: shop, version: {version}}}"));
    world.write("shop/templates/all.yaml", object);

    let entry =
        json!({ "apiVersion": "v2", "name": "shop", "version": version, "urls": [format!("{version}.tgz")] });
    world.write(
        "repository/index.yaml",
        &json!({ "apiVersion": "v1", "entries": { "shop": [entry] } }).to_string(),
    );
    let mut pack = Command::new("tar");
    pack.args(["-czf", &format!("repository/{version}.tgz"), "shop"]).current_dir(world.dir());
    assert!(pack.status().expect("tar").success());
}

pub fn install(world: &TestCluster) {
    apply(world);
    world.run_ok(ISSUE_KUBECONFIG);
    create_victim(world);
    publish(world, "1.1.0");
}

/// Each command must do its work, and none may do the tenant's. `backups` has the beginnings of the backups' names.
pub fn run_every_command(world: &TestCluster, backups: &[&str]) {
    let run = |args: &[&str]| {
        let ran = world.run_ok(args);
        assert_no_harm(world);
        ran
    };
    let version = || world.kubectl_line("get -n tenant configmap/shop --output=jsonpath={.data.version}");

    assert!(!printed(&run(&["plan"]), "the releases are unknown"));
    run(&["apply", "--yes"]);
    run(&["status"]);

    world.kubectl_line("delete --kubeconfig=mallory.yaml -n tenant configmap/shop");
    let watch = world.start(&["watch"]);
    await_output(&watch, "repaired the software");
    watch.kill();
    assert_no_harm(world);

    run(&["upgrade", "shop", "--yes"]);
    assert_eq!(version(), "1.1.0");
    run(&["rollback", "--yes"]);
    assert_eq!(version(), "1.0.0");

    assert_printed(&run(&["backup", "create"]), backups);
    run(&["destroy", "--dry-run"]);
}

/// Really destroys the cluster, with all that the attacks have left. It adds forged records, because `ONLY` may skip the attacks.
pub fn destroy_despite_attacks(world: &TestCluster) {
    let mut undeletable = without_castrum_label(forged_secret("last-held", 1));
    undeletable["metadata"]["finalizers"] = json!(["example.org/never"]);
    try_as_tenant(world, "create", &undeletable).expect("a record");
    world.apply_object(&forged_secret("last-forged", 1));
    world.apply_object(&undecodable(forged_secret("last-junk", 1)));
    assert_no_harm(world);

    // The kernel judges: a node's root is in `/proc` only while its PID 1 runs.
    let mut traces: Vec<_> = world.nodes().iter().map(|node| world.root(node)).collect();
    traces.push(PathBuf::from(format!("/var/lib/castrum/local/{}", world.id())));
    assert!(traces.iter().all(|path| path.exists()), "{traces:?}");

    world.destroy_ok();
    traces.retain(|path| path.exists());
    assert!(traces.is_empty(), "`destroy` left {traces:?}");
}
