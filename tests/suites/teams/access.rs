//! A kubeconfig is enough to push an image and to see why it does not run. RBAC decides, and removal revokes a token.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use super::{TIMEOUT, User};
use crate::kubernetes::http::{Response, curl, curl_from, kubeconfig_pem};
use crate::kubernetes::workloads::{SYSTEM_IMAGE, job};
use crate::world::{RunOutput, RunningProcess, Scenario, TestCluster, crane, poll_until, scenario, shell};

/// The exit codes of `castrum` for a missing permission, and for unhealthy software.
const NOT_PERMITTED: i32 = 11;
const UNHEALTHY: i32 = 25;
/// Addresses outside the cluster. The blueprint admits only the first.
const OFFICE: &str = "198.51.100.7";
const OUTSIDER: &str = "203.0.113.7";

pub const SCENARIOS: &[Scenario] = &[
    scenario("pushed image runs", &pushed_image_runs),
    scenario("crane and skopeo push", &crane_and_skopeo_push),
    scenario("registry confines tenants", &registry_confines_tenants),
    scenario("status explains a crash", &status_explains_a_crash),
    scenario("only admitted ranges connect", &only_admitted_ranges_connect),
    scenario("removal revokes a token", &removal_revokes_a_token),
];

/// `CI@builds` gets its roles from a group. They include namespaces with the names of reserved repositories.
pub fn configure(world: &TestCluster) {
    let roles = ["builds", "castrum", "bundled"].map(|name| json!({ "role": "edit", "namespace": name }));
    world.set("stack.settings.rbac.groups.builders.roles", json!(roles));
    world.set("stack.settings.rbac.users.CI@builds.groups", json!(["builders"]));
    world.set(
        "stack.settings.rbac.users.vera-builds.roles",
        json!([{ "role": "view", "namespace": "builds" }]),
    );
    world.set(
        "stack.settings.rbac.users.pusher.roles",
        json!([{ "role": "castrum:image-pusher", "custom": true, "namespace": "builds" }]),
    );
    world.set(
        "groups.masters.openPorts",
        json!([6443, 5443].map(|port| format!("{port}/tcp from {OFFICE}/32"))),
    );
}

/// A user with `image.tar`, and with crane and skopeo set up as the guide describes.
pub struct Builder<'a> {
    pub user: User<'a>,
    /// The address and the push port of a master.
    pub registry: String,
    token: String,
}

impl<'a> Builder<'a> {
    pub fn new(world: &'a TestCluster, name: &str) -> Self {
        let user = User::new(world, name);
        let home = user.home.path();
        shell(&format!("cd \"$1\"; mkdir certs; {}", include_str!("../kubernetes/image.sh")), &[home]);

        let kubeconfig = fs::read_to_string(user.kubeconfig()).expect("the kubeconfig");
        let ca = kubeconfig_pem(&kubeconfig, "certificate-authority");
        fs::write(home.join("certs/ca.crt"), ca).expect("the file is written");
        let token = user.kubectl("config view --raw --minify --output=jsonpath={..token}");
        fs::write(home.join("token"), &token).expect("the file is written");

        Self { user, registry: format!("{}:5443", world.address("masters-1")), token }
    }

    /// Runs a shell script in which `$REGISTRY` is the push port, and `crane` has logged in.
    pub fn run(&self, script: &str) -> RunOutput {
        let home = self.user.home.path();
        let login = "crane() { \"$CRANE\" \"$@\"; }; crane auth login $REGISTRY --username token --password-stdin <token";

        let mut command = Command::new("sh");
        command.args(["-euc", &format!("{login} >&2; {script}")]).current_dir(home);
        command.env("CRANE", crane()).env("REGISTRY", &self.registry).env("NO_PROXY", "*");
        command.env("DOCKER_CONFIG", home).env("REGISTRY_AUTH_FILE", home.join("config.json"));
        command.env("SSL_CERT_FILE", home.join("certs/ca.crt"));
        RunningProcess::start(command, home).wait(TIMEOUT)
    }

    #[track_caller]
    pub fn run_ok(&self, script: &str) -> String {
        let ran = self.run(script);
        assert_eq!(ran.code, 0, "`{script}` failed\n{}", ran.tail());
        ran.stdout.trim().to_owned()
    }

    /// Pushes with `castrum`, and returns the reference.
    #[track_caller]
    pub fn push(&self, archive: &str, image: &str) -> String {
        let ran = self.user.castrum(&["image", "push", archive, image]);
        assert_eq!(ran.code, 0, "{}", ran.tail());
        ran.stdout.trim().to_owned()
    }

    /// The `NAME:TAG` of each push that `castrum image list` shows.
    #[track_caller]
    fn images(&self) -> Vec<String> {
        let ran = self.user.castrum(&["image", "list", "--output=json"]);
        assert_eq!(ran.code, 0, "{}", ran.tail());

        let listed: Value = serde_json::from_str(&ran.stdout).expect("JSON");
        let name =
            |image: &Value| ["name", "tag"].map(|key| image[key].as_str().expect("a string")).join(":");
        listed["items"].as_array().expect("a list").iter().map(name).collect()
    }

    fn request(&self, method: &str, path: &str, more: &[&str]) -> Response {
        let ca = self.user.home.path().join("certs/ca.crt").display().to_string();
        let url = format!("https://{}/v2/{path}", self.registry);
        let args = ["--cacert", &ca, "--oauth2-bearer", &self.token, "--request", method, &url];
        curl(self.user.world, &[&args, more].concat())
    }

    /// Runs the image on the agent, in the namespace of the user's context.
    ///
    /// The scheduler could otherwise choose a master that was just cut off, because its Node is still `Ready`.
    #[track_caller]
    pub fn assert_runs(&self, image: &str) {
        let mut job = job("pushed", image, "busybox cat /origin");
        let pod = &mut job["spec"]["template"]["spec"];
        pod["containers"][0]["imagePullPolicy"] = json!("Always");
        pod["nodeSelector"] = json!({ "kubernetes.io/hostname": "agents-1" });
        self.user.kubectl("delete job/pushed --ignore-not-found --cascade=foreground");
        self.user.apply(&job);

        self.user.kubectl("wait job/pushed --for=condition=Complete --timeout=2m");
        assert_eq!(self.user.kubectl("logs job/pushed"), "from the pushed image\n");
        self.user.kubectl("delete job/pushed --cascade=foreground");
    }
}

fn pushed_image_runs(world: &TestCluster) {
    let ci = Builder::new(world, "CI@builds");
    let reference = ci.push("image.tar", "builds/web:1");
    ci.assert_runs(&reference);

    // An OCI archive keeps its digest. Its layer needs more than one request.
    ci.run_ok(
        "head -c 20M /dev/urandom >noise; tar -cf noise.tar noise
         crane append --base $REGISTRY/builds/web:1 --new_layer noise.tar --new_tag large --output large.tar
         skopeo copy --quiet docker-archive:large.tar oci-archive:oci.tar",
    );
    let digest = ci.run_ok("skopeo inspect --format '{{.Digest}}' oci-archive:oci.tar");
    assert_eq!(
        ci.push("oci.tar", "registry.castrum.internal/builds/web:1"),
        format!("registry.castrum.internal/builds/web:1@{digest}")
    );
    assert_eq!(ci.run_ok("crane digest $REGISTRY/builds/web:1"), digest);

    // An administrator's kubeconfig has a certificate, and covers names without a namespace.
    let admin = ci.user.home.path().join("admin.yaml").display().to_string();
    world.run_ok(&["kubeconfig", "--out", &admin]);
    let ran = ci.user.castrum(&["image", "push", "image.tar", "base:1", "--kubeconfig", &admin]);
    assert_eq!(ran.code, 0, "{}", ran.tail());

    let listed = world.run_ok(&["image", "list"]).stdout;
    assert!(listed.contains("builds/web:1") && listed.contains("superseded"), "{listed}");
    let own = ci.user.castrum(&["image", "list"]).stdout;
    assert!(own.contains("superseded") && !own.contains("base:1"), "{own}");
    assert_eq!(ci.user.castrum(&["image", "delete", "base:1", "--yes"]).code, NOT_PERMITTED);
    world.run_ok(&["image", "delete", "registry.castrum.internal/base:1", "--yes", "--kubeconfig", &admin]);

    assert_deletes_unless_used(&ci, &reference);
}

/// `builds/web:1` has two pushes, of which `earlier` is the reference of the first.
fn assert_deletes_unless_used(ci: &Builder<'_>, earlier: &str) {
    let delete = |flags: &[&str]| ci.user.castrum(&[&["image", "delete", "builds/web:1"], flags].concat());
    let (_, digest) = earlier.split_once('@').expect("a digest");
    let is_stored =
        |version: &str| ci.run(&format!("crane manifest $REGISTRY/builds/web{version}")).code == 0;
    let stored = || [is_stored(&format!("@{digest}")), is_stored(":1")];

    assert_ne!(delete(&[]).code, 0, "the deletion needs no approval");
    ci.user.kubectl("create deployment user --replicas=0 --image=registry.castrum.internal/builds/web:1");
    let refused = delete(&["--yes"]);
    assert!(refused.code != 0 && refused.stderr.contains("/user uses"), "{}", refused.tail());
    assert_eq!(stored(), [true, true]);

    assert_eq!(delete(&["--superseded", "--yes"]).code, 0);
    assert_eq!(stored(), [false, true]);

    ci.user.kubectl("delete deployment/user --cascade=foreground");
    assert_eq!(delete(&["--yes"]).code, 0);
    assert_eq!(stored(), [false, false]);
}

fn crane_and_skopeo_push(world: &TestCluster) {
    let ci = Builder::new(world, "CI@builds");
    ci.run_ok("crane push image.tar $REGISTRY/builds/crane:1");
    ci.assert_runs("registry.castrum.internal/builds/crane:1");
    assert_eq!(ci.run_ok("crane ls $REGISTRY/builds/crane"), "1");

    ci.run_ok("crane index append --manifest $REGISTRY/builds/crane:1 --tag $REGISTRY/builds/index:1");
    ci.assert_runs("registry.castrum.internal/builds/index:1");

    ci.run_ok(
        "unset SSL_CERT_FILE
         skopeo login --cert-dir certs --username token --password-stdin $REGISTRY <token
         skopeo copy --dest-cert-dir certs docker-archive:image.tar docker://$REGISTRY/builds/skopeo:1",
    );
    let refused = ci.run("skopeo delete --cert-dir certs docker://$REGISTRY/builds/skopeo:1");
    assert!(refused.code != 0 && refused.stderr.contains("castrum image delete"), "{}", refused.tail());
    ci.assert_runs("registry.castrum.internal/builds/skopeo:1");
}

fn registry_confines_tenants(world: &TestCluster) {
    let [ci, viewer, mallory] = ["CI@builds", "vera-builds", "mallory"].map(|name| Builder::new(world, name));
    ci.run_ok("echo secret >secret; tar -cf secret.tar secret");
    ci.run_ok("crane append --new_layer secret.tar --new_tag $REGISTRY/builds/private:1");
    let manifest = ci.run_ok("crane manifest $REGISTRY/builds/private:1");
    let parsed: Value = serde_json::from_str(&manifest).expect("a manifest");
    let layer = parsed["layers"][0]["digest"].as_str().expect("a digest");

    mallory.push("image.tar", "rival/own:1");
    let forbidden = [
        (&mallory, "builds/private:1"),
        (&mallory, "rival:1"),
        (&viewer, "builds/private:1"),
        (&ci, "castrum/app:1"),
        (&ci, "bundled/docker.io/library/nginx:1"),
    ];
    for (builder, image) in forbidden {
        let ran = builder.user.castrum(&["image", "push", "image.tar", image]);
        assert_eq!(ran.code, NOT_PERMITTED, "{image}\n{}", ran.tail());
        let ran = builder.run(&format!("crane push image.tar $REGISTRY/{image}"));
        assert!(ran.code != 0 && ran.stderr.contains("DENIED"), "{image}\n{}", ran.tail());
    }

    for path in [format!("blobs/{layer}").as_str(), "manifests/1", "tags/list"] {
        let statuses = [&ci, &viewer, &mallory]
            .map(|each| each.request("GET", &format!("builds/private/{path}"), &[]).status);
        assert_eq!(statuses, [200, 403, 403], "{path}");
    }

    // Neither a mount nor a manifest brings another repository's layer into her own.
    let mount =
        mallory.request("POST", &format!("rival/own/blobs/uploads/?mount={layer}&from=builds/private"), &[]);
    assert_eq!(mount.status, 202, "{mount:?}");
    let stolen = mallory.request("PUT", "rival/own/manifests/stolen", &["--data-binary", &manifest]);
    assert!(stolen.body.contains("MANIFEST_BLOB_UNKNOWN"), "{stolen:?}");
    assert_eq!(mallory.request("GET", &format!("rival/own/blobs/{layer}"), &[]).status, 404);
    let escape = mallory.request("GET", "rival/../builds/private/tags/list", &["--path-as-is"]);
    assert_eq!(escape.status, 400, "{escape:?}");
    assert_eq!(mallory.request("GET", "_catalog", &[]).status, 404);

    // Even the owner can forge neither the record of a push, nor the size that other masters would copy.
    let put = |tag: &str, manifest: &str| {
        ci.request("PUT", &format!("builds/private/manifests/{tag}"), &["--data-binary", manifest]).status
    };
    let mut inflated = parsed.clone();
    inflated["layers"][0]["size"] = json!(1_u64 << 50);
    assert_eq!(
        [put("2", &manifest), put("_9999999999999_1", &manifest), put("3", &inflated.to_string())],
        [201, 400, 400]
    );
    assert_eq!(put("4", r#"{"schemaVersion": 2, "manifests": []}"#), 400);

    // Only the owner sees and deletes the image. The role for pushes is not enough to delete.
    let pusher = Builder::new(world, "pusher");
    pusher.push("image.tar", "builds/pushed:1");
    let owned = ci.images();
    assert!(owned.contains(&"builds/private:1".to_owned()), "{owned:?}");
    assert!(owned.iter().all(|image| image.starts_with("builds/")), "{owned:?}");
    assert_eq!(mallory.images(), ["rival/own:1"]);
    assert_eq!(viewer.images().len(), 0);
    assert!(viewer.user.castrum(&["image", "list"]).stdout.contains("`view` does not"));

    for (builder, image) in forbidden.into_iter().chain([(&pusher, "builds/private:1")]) {
        let ran = builder.user.castrum(&["image", "delete", image, "--force", "--yes"]);
        assert_eq!(ran.code, NOT_PERMITTED, "{image}\n{}", ran.tail());
        let ran = builder.run(&format!("crane delete $REGISTRY/{image}"));
        assert!(ran.code != 0 && ran.stderr.contains("DENIED"), "{image}\n{}", ran.tail());
    }
    assert_eq!(ci.images(), owned);

    let status =
        |method: &str, tag: &str| ci.request(method, &format!("builds/private/manifests/{tag}"), &[]).status;
    ci.run_ok("crane delete $REGISTRY/builds/private:1");
    assert_eq!([status("GET", "1"), status("DELETE", "1"), status("GET", "2")], [404, 404, 200]);
    assert_eq!(put("1", &manifest), 201);
    assert_eq!(ci.images(), owned);
}

fn status_explains_a_crash(world: &TestCluster) {
    let [ci, viewer, mallory] = ["CI@builds", "vera-builds", "mallory"].map(|name| User::new(world, name));
    let labels = json!({ "app": "broken" });
    let command = json!(["/bin/sh", "-c", "echo no database; exit 3"]);
    let pod = json!({ "containers": [{ "name": "web", "image": SYSTEM_IMAGE, "command": command }] });
    ci.apply(&json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": { "name": "broken" },
        "spec": { "selector": { "matchLabels": labels }, "template": { "metadata": { "labels": labels }, "spec": pod } },
    }));
    ci.kubectl("delete service/broken ingress/broken ingress/refused --ignore-not-found");
    ci.kubectl("create service clusterip broken --tcp=80");
    ci.kubectl("create ingress broken --rule=broken.builds.test/*=broken:80");
    ci.kubectl(
        "create ingress refused --rule=refused.builds.test/*=broken:80
         --annotation=traefik.ingress.kubernetes.io/router.middlewares=builds-absent@kubernetescrd",
    );

    poll_until(TIMEOUT, "the cause of the crash", || {
        let ran = viewer.castrum(&["status"]);
        let causes = ["exited with code 3", "no database", "has no ready pod", "Middleware"];
        let is_explained = ran.code == UNHEALTHY && causes.iter().all(|cause| ran.stdout.contains(cause));
        if is_explained { Ok(()) } else { Err(ran.tail()) }
    });

    let status: Value = serde_json::from_str(&ci.castrum(&["status", "-o", "json"]).stdout).expect("JSON");
    assert_eq!(status["namespaces"], json!(["builds", "bundled", "castrum"]));
    assert_eq!(status["workloads"][0]["name"], "broken");
    assert_eq!(status["nodes"], Value::Null);

    let own = mallory.castrum(&["status"]);
    assert!(own.stdout.contains("namespace rival") && !own.stdout.contains("builds"), "{}", own.tail());
    assert_eq!(mallory.castrum(&["status", "--namespace", "builds"]).code, NOT_PERMITTED);

    // The platform's own objects must not make the whole cluster look broken.
    let admin = ci.home.path().join("admin.yaml").display().to_string();
    world.run_ok(&["kubeconfig", "--out", &admin]);
    let platform = world.run_ok(&["status", "--kubeconfig", &admin, "--namespace", "castrum-system"]);
    assert!(platform.stdout.contains("agents-1"), "{}", platform.tail());

    ci.kubectl("delete deployment/broken service/broken ingress/broken ingress/refused --cascade=foreground");
    let healthy = viewer.castrum(&["status"]);
    assert_eq!(healthy.code, 0, "{}", healthy.tail());
}

/// The agent stands in for a router behind which both addresses lie.
fn only_admitted_ranges_connect(world: &TestCluster) {
    let [master, agent] = ["masters-1", "agents-1"].map(|node| world.address(node));
    let connected = [OFFICE, OUTSIDER].map(|source| {
        world.exec("agents-1", &format!("ip address replace {source}/32 dev lo"));
        world.exec("masters-1", &format!("ip route replace {source} via {agent}"));
        let connects = [6443, 5443, 7443, 8443].map(|port| {
            let url = format!("https://{master}:{port}/");
            !curl_from(world, "agents-1", &["--insecure", "--interface", source, &url])
                .body
                .contains("Failed to connect")
        });

        world.exec("masters-1", &format!("ip route delete {source}"));
        world.exec("agents-1", &format!("ip address delete {source}/32 dev lo"));
        connects
    });
    assert_eq!(connected, [[true, true, false, false], [false; 4]]);
}

fn removal_revokes_a_token(world: &TestCluster) {
    let declare = || {
        world.set("stack.settings.rbac.users.leaver.groups", json!(["builders"]));
        world.run_ok(&["apply", "--yes"]);
        Builder::new(world, "leaver")
    };
    // The API server remembers a valid token for 10 seconds.
    let await_refusal = |builder: &Builder| {
        poll_until(TIMEOUT, "the token to be refused", || {
            builder.user.try_kubectl("auth whoami").err().ok_or_else(String::new)
        });
        assert_eq!(builder.request("GET", "", &[]).status, 401);
        assert_eq!(builder.user.castrum(&["status"]).code, NOT_PERMITTED);
    };

    let first = declare();
    first.push("image.tar", "builds/leaver:1");
    let issued = world.run_ok(&["kubeconfig", "--user", "leaver", "--output", "json"]).stdout;
    let issued: Value = serde_json::from_str(&issued).expect("JSON");
    let expires: jiff::Timestamp = issued["expires"].as_str().expect("a time").parse().expect("a time");
    assert!(expires.duration_since(jiff::Timestamp::now()).as_hours() > 89 * 24, "{expires}");

    world.remove("stack.settings.rbac.users.leaver");
    world.run_ok(&["apply", "--yes"]);
    await_refusal(&first);

    let second = declare();
    second.push("image.tar", "builds/leaver:2");
    await_refusal(&first);
}
