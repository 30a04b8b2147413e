//! Installs a cluster and its software from a bundle, without a network and with empty caches.

use std::fs::{self, OpenOptions};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::process::Command;
use std::time::Duration;

use castrum_artifacts::Cache;
use castrum_config::blueprint::StackConfig;
use castrum_software::helm;
use serde_json::{Value, json};

use super::printed;
use crate::world::{
    APPLY_TIMEOUT, RunningProcess, Scenario, TestCluster, block_on, crane, ok_if, poll_until, run_scenarios,
    scenario, setup, teardown,
};

const CREATE: [&str; 6] = ["bundle", "create", "--key", "key", "--out", "bundle.tar"];
const APPLY: [&str; 4] = ["apply", "--yes", "--bundle", "bundle.tar"];
const START_TIMEOUT: Duration = Duration::from_mins(1);
const REFUSED: i32 = 24;

/// Pushes the image `team/web` for two platforms and the chart `charts/web`, and creates the keys `key` and `other`.
const PUBLISH: &str = r#"
"$CRANE" push image.tar "$REGISTRY/team/web:amd64"
"$CRANE" mutate --set-platform linux/arm64 --tag "$REGISTRY/team/web:arm64" "$REGISTRY/team/web:amd64"
"$CRANE" index append --tag "$REGISTRY/team/web:1" --manifest "$REGISTRY/team/web:arm64" --manifest "$REGISTRY/team/web:amd64"
"$CRANE" digest "$REGISTRY/team/web:1" >digest
"$HELM" package web
"$HELM" push --plain-http web-1.0.0.tgz "oci://$REGISTRY/charts"
for key in key other; do ssh-keygen -q -t ed25519 -N '' -f $key; done
"#;

#[test]
fn bundle_installs_everything_without_a_network() {
    const SCENARIOS: &[Scenario] = &[
        scenario("changed byte", &changed_byte_is_refused),
        scenario("unknown signer", &unknown_signer_is_refused),
        scenario("missing parts", &bundle_must_cover_the_blueprint),
        setup("apply", &pods_run),
        scenario("second apply", &|world| {
            world.run_ok(&["plan", "--detailed-exitcode", "--bundle", "bundle.tar"]);
            world.run_ok(&APPLY);
            assert_eq!(
                world.journal().last_steps(),
                Vec::<String>::new(),
                "a second apply changed something"
            );
        }),
        teardown("destroy", &TestCluster::destroy_ok),
    ];
    let mut world = TestCluster::kubernetes("bundle", &[("masters", "master", 1)]);
    world.set("groups.masters.schedulable", json!(true));
    create_bundle(&world);
    for (variable, name) in [("XDG_CACHE_HOME", "cache"), ("CASTRUM_IMAGE_CACHE", "node-images")] {
        world.environment.insert(variable.to_owned(), world.dir().join(name).display().to_string());
    }
    world.upstream = None;
    world.isolate_network();
    run_scenarios("bundle", &world, SCENARIOS);
}

fn create_bundle(world: &TestCluster) {
    let (_process, registry) = start_registry(world);
    let pinned = format!("{registry}/team/web@{}", read(world, "digest"));
    let values = json!({ "byTag": format!("{registry}/team/web:1"), "byDigest": pinned });
    let web = json!({ "chart": format!("oci://{registry}/charts/web"), "values": values, "timeout": "8m" });
    world.set("software", json!({ "cache": { "chart": "castrum/valkey", "timeout": "8m" }, "web": web }));
    world.write("overlay/kustomization.yaml", "configMapGenerator: [{name: theme, literals: [colour=red]}]");
    world.set("software.overlay", json!({ "manifests": "./overlay" }));

    assert_refused(world, &CREATE, "is not in the blueprint's `bundle.signers`");
    trust(world, "key.pub");
    assert_refused(world, &CREATE, &format!("registry-mirror: {{bundledRegistries: [\"{registry}\"]}}"));
    // A mirror that is not reachable offline must neither conflict with the masters nor come before them.
    let mirrors = json!({ registry.as_str(): ["http://192.0.2.1"], "example.org": ["http://192.0.2.1"] });
    world.set(
        "stack.settings.registry-mirror",
        json!({ "bundledRegistries": [registry], "mirrors": mirrors }),
    );
    world.run_ok(&CREATE);
    assert!(!world.dir().join("castrum.lock").exists(), "`bundle create` wrote a lock file");

    let listing = world.run_ok(&["bundle", "inspect", "bundle.tar", "--output", "json"]).stdout;
    let listing: Value = serde_json::from_str(&listing).expect("JSON");
    assert!(read(world, "key.pub").starts_with(listing["signer"].as_str().expect("a signer")));
    assert!(listing["index"]["images"][&pinned].is_object(), "{listing:#}");
}

/// Starts a registry on the loopback interface with an image and a chart. Returns its process and address.
fn start_registry(world: &TestCluster) -> (RunningProcess, String) {
    let cache = Cache::open(Cache::default_root()).expect("the cache");
    let crane = crane();
    let helm = block_on(helm::program(&cache, &StackConfig::default())).expect("Helm");
    let address =
        TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a free port").to_string();
    let mut serve = Command::new(&crane);
    serve.args(["registry", "serve", "--address", &address]);
    let process = RunningProcess::start(serve, world.dir());
    poll_until(START_TIMEOUT, "the registry to listen", || ok_if(TcpStream::connect(&address).is_ok()));

    let chart = world.dir().join("web");
    fs::create_dir_all(chart.join("templates")).expect("a directory");
    fs::write(chart.join("Chart.yaml"), "{apiVersion: v2, name: web, version: 1.0.0}")
        .expect("the file is written");
    let container = |name: &str, image: &str| json!({ "name": name, "image": image, "imagePullPolicy": "Always", "command": ["busybox", "sleep", "3600"] });
    let containers = [container("tag", "{{ .Values.byTag }}"), container("digest", "{{ .Values.byDigest }}")];
    let spec = json!({ "containers": containers, "terminationGracePeriodSeconds": 0 });
    let pod = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "web" }, "spec": spec });
    fs::write(chart.join("templates/pod.yaml"), format!("{pod:#}")).expect("the file is written");
    for script in [include_str!("../kubernetes/image.sh"), PUBLISH] {
        let mut shell = Command::new("sh");
        shell
            .args(["-euc", script])
            .current_dir(world.dir())
            .env("CRANE", &crane)
            .env("HELM", &helm)
            .env("REGISTRY", &address);
        let ran = RunningProcess::start(shell, world.dir()).wait(START_TIMEOUT);
        assert_eq!(ran.code, 0, "{}", ran.tail());
    }
    (process, address)
}

fn changed_byte_is_refused(world: &TestCluster) {
    let file =
        OpenOptions::new().read(true).write(true).open(world.dir().join("bundle.tar")).expect("the bundle");
    let middle = file.metadata().expect("its size").len() / 2;
    let mut byte = [0];
    file.read_exact_at(&mut byte, middle).expect("a byte");
    file.write_all_at(&[byte[0] ^ 1], middle).expect("the byte is changed");
    assert_refused(world, &APPLY, "is not an intact bundle");
    assert_refused(world, &["bundle", "inspect", "bundle.tar"], "is not an intact bundle");
    let cached = fs::read_dir(world.dir().join("cache/castrum/blobs")).into_iter().flatten();
    assert_eq!(cached.count(), 0, "blobs of a refused bundle were cached");
    file.write_all_at(&byte, middle).expect("the byte is restored");
}

fn unknown_signer_is_refused(world: &TestCluster) {
    trust(world, "other.pub");
    assert_refused(world, &APPLY, "is not in the blueprint's `bundle.signers`");
    trust(world, "key.pub");
}

fn bundle_must_cover_the_blueprint(world: &TestCluster) {
    let blueprint = read(world, "cluster.yaml");
    for (from, to, expected) in [
        ("/team/web:1", "/team/web:2", "does not hold the image"),
        ("/charts/web", "/charts/other", "does not hold the chart of `software.web`"),
        ("castrum/valkey", "castrum/postgresql", "does not hold the package image"),
    ] {
        world.edit(from, to);
        assert_refused(world, &APPLY, expected);
        fs::write(world.blueprint(), &blueprint).expect("the file is written");
    }
    assert!(!world.dir().join("castrum.lock").exists(), "a refused `apply` wrote a lock file");
}

fn pods_run(world: &TestCluster) {
    world.run_ok(&APPLY);
    assert!(fs::read_dir(world.dir().join("node-images")).is_ok_and(|mut entries| entries.next().is_some()));
    for container in ["tag", "digest"] {
        let origin =
            world.kubectl(&["exec", "web", "--container", container, "--", "busybox", "cat", "/origin"]);
        assert_eq!(origin.trim(), "from the pushed image");
    }
    world.await_field("statefulset/cache", "{.status.readyReplicas}", "1");
}

fn trust(world: &TestCluster, public_key: &str) {
    world.set("bundle.signers", json!([read(world, public_key)]));
}

fn read(world: &TestCluster, file: &str) -> String {
    fs::read_to_string(world.dir().join(file)).expect("the file exists").trim().to_owned()
}

#[track_caller]
fn assert_refused(world: &TestCluster, args: &[&str], expected: &str) {
    let ran = world.start(args).wait(APPLY_TIMEOUT);
    assert!(ran.code == REFUSED && printed(&ran, expected), "expected `{expected}`\n{}", ran.tail());
}
