//! Tests the choice of upstream versions on simulated nodes, which need only a mirror's version and checksum files.

mod program;

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

use castrum_config::stack::{Stack, release_of};
use castrum_config::stacks;
use castrum_model::names::Digest;
use castrum_model::os::Architecture;
use serde_json::{Value, json};

const INVALID: i32 = 10;
const PREFLIGHT: i32 = 11;
const REFUSED: i32 = 24;
const USAGE: i32 = 64;

struct Project {
    dir: tempfile::TempDir,
    stack: Stack,
}

impl Project {
    /// The mirror has Kubernetes 1.37.1, and the default version of every other project.
    fn new() -> Self {
        let stack = Stack::read(&stacks::files("kubernetes").expect("built in")).expect("valid");
        let project = Self { dir: tempfile::tempdir().expect("a directory"), stack };
        for (name, upstream) in &project.stack.upstream.projects {
            project.publish(name, upstream.version.as_deref().unwrap_or("1.37.1"));
        }
        project
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::create_dir_all(self.path(name).parent().expect("a parent")).expect("a directory");
        fs::write(self.path(name), text).expect("written");
    }

    fn publish(&self, name: &str, version: &str) {
        let files = self.stack.components.values().flat_map(|component| &component.upstream);
        for path in files
            .filter(|file| file.project == name)
            .map(|file| file.for_architecture(Architecture::Amd64).path_in(version))
        {
            let checksums = self.stack.upstream.projects[name]
                .checksums
                .replace("{version}", version)
                .replace("{path}", &path);
            self.write(&format!("mirror/{name}/{checksums}"), Digest::of(path.as_bytes()).as_str());
        }
        let (minor, _) = version.rsplit_once('.').expect("a patch release");
        self.write(&format!("mirror/{name}/stable-{minor}.txt"), &format!("v{version}"));
    }

    fn select(&self, mut stack: Value) {
        for name in self.stack.upstream.projects.keys() {
            stack["mirrors"][name] = json!(format!("file://{}/{name}", self.path("mirror").display()));
        }
        self.declare(&stack, 1);
    }

    /// Writes a blueprint with exactly this `stack`.
    fn declare(&self, stack: &Value, masters: u32) {
        let blueprint = json!({
            "apiVersion": "castrum/v1",
            "name": "small",
            "sites": { "here": { "provider": "sim" } },
            "groups": { "masters": { "role": "master", "count": masters, "schedulable": true } },
            "stack": stack,
        });
        self.write("cluster.yaml", &format!("{blueprint:#}"));
    }

    /// Asserts the exit code, and a part of the output.
    #[track_caller]
    fn expect(&self, command: &str, code: i32, text: &str) {
        assert_output(program::castrum(self.dir.path(), &command.split(' ').collect::<Vec<_>>()), code, text);
    }

    /// Like `expect`, in a network namespace without any address, and with `mirror` in `CASTRUM_UPSTREAM_MIRROR`.
    #[track_caller]
    fn expect_offline(&self, mirror: &str, command: &str, code: i32, text: &str) -> String {
        let mut isolated = Command::new("unshare");
        isolated.args(["--map-root-user", "--net", env!("CARGO_BIN_EXE_castrum")]).args(command.split(' '));
        isolated.current_dir(&self.dir).env_clear().env("HOME", self.dir.path()).env("PATH", "/usr/bin:/bin");
        isolated.env("CASTRUM_UPSTREAM_MIRROR", mirror);
        assert_output(isolated.output().expect("`unshare` runs"), code, text)
    }

    /// Writes a blueprint for a real machine, which does not answer.
    fn declare_server(&self, stack: &Value) {
        let machines = json!([{ "address": "127.0.0.1", "port": 1 }]);
        let blueprint = json!({
            "apiVersion": "castrum/v1",
            "name": "small",
            "sites": { "here": { "provider": "ssh" } },
            "groups": { "masters": { "role": "master", "schedulable": true, "machines": machines } },
            "stack": stack,
        });
        self.write("cluster.yaml", &format!("{blueprint:#}"));
    }

    fn lock_file(&self) -> String {
        fs::read_to_string(self.path("castrum.lock")).expect("a lock file")
    }
}

/// Returns the output without its line breaks.
#[track_caller]
fn assert_output(ran: Output, code: i32, text: &str) -> String {
    let output = String::from_utf8([ran.stdout, ran.stderr].concat()).expect("UTF-8");
    let unwrapped = output.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(ran.status.code() == Some(code) && unwrapped.contains(text), "{}: {output}", ran.status);
    unwrapped
}

#[test]
fn simulation_gets_the_default_from_upstream_without_a_network() {
    let project = Project::new();
    project.declare(&json!({}), 1);
    project.expect_offline("", "apply --yes", 0, "");
    project.expect_offline("", "upgrade --yes", 0, "already the newest");

    for release in ["kubernetes@v1.37.", "containerd/v2@v2.3.", "etcd/v3@v3.6.", "coredns@v1.15."] {
        project.expect("sbom", 0, release);
    }
}

#[test]
fn unreachable_upstream_names_the_mirrors_and_the_packaged_version() {
    let project = Project::new();
    project.declare_server(&json!({}));
    let error =
        project.expect_offline("http://127.0.0.1:1", "apply --yes", PREFLIGHT, "`stack.mirrors.kubernetes`");
    assert!(error.contains("set `stack.version` to the older, packaged 1.34.3"), "{error}");
    assert!(!project.path("castrum.lock").exists());

    project.declare_server(&json!({ "version": "1.34.3" }));
    project.expect_offline("http://127.0.0.1:1", "plan", 0, "");
}

#[test]
fn variable_names_a_mirror_for_the_projects_that_the_blueprint_leaves_out() {
    let project = Project::new();
    let mirror = format!("file://{}/", project.path("mirror").display());
    project.declare_server(&json!({}));
    project.expect_offline(&mirror, "plan", 0, "");

    project.declare_server(&json!({ "mirrors": { "etcd": "file:///nowhere" } }));
    project.expect_offline(&mirror, "plan", PREFLIGHT, "failed to look up etcd");

    let error =
        project.expect_offline("https://ci:hunter2@127.0.0.1", "plan", USAGE, "CASTRUM_UPSTREAM_MIRROR");
    assert!(!error.contains("hunter2"), "{error}");
}

#[test]
fn packaged_cluster_without_a_version_keeps_its_pins() {
    let project = Project::new();
    project.declare(&json!({ "version": "1.34.3" }), 1);
    project.expect("apply --yes", 0, "");
    let before = project.lock_file();

    // Any request to upstream would fail.
    fs::remove_dir_all(project.path("mirror")).expect("removed");
    project.select(json!({}));
    project.expect("plan --detailed-exitcode", 0, "");
    project.expect("upgrade prometheus --yes", 0, "already the newest");
    project.expect("upgrade --yes", PREFLIGHT, "packaged 1.34.3");

    project.declare(&json!({}), 3);
    for command in ["apply --yes", "destroy --yes", "apply --yes"] {
        project.expect(command, 0, "");
    }
    assert_eq!(project.lock_file(), before);

    let mut blueprint: Value =
        serde_json::from_slice(&fs::read(project.path("cluster.yaml")).unwrap()).unwrap();
    blueprint["groups"]["arm"] = json!({ "role": "agent", "count": 1, "architecture": "arm64" });
    project.write("cluster.yaml", &format!("{blueprint:#}"));
    project.expect("validate", INVALID, "such as \"1.35\"");
    fs::remove_file(project.path("castrum.lock")).unwrap();
    project.expect("plan", INVALID, "exists only for amd64");
}

#[test]
fn upgrade_takes_a_cluster_without_a_version_to_the_default_one_commit_at_a_time() {
    let project = Project::new();
    project.declare(&json!({ "version": "1.34.3" }), 1);
    project.expect("apply --yes", 0, "");
    project.declare(&json!({}), 1);

    let before = project.lock_file();
    project.expect("upgrade --yes", 0, "1.35.0 emulates 1.34.3");
    project.expect("rollback --yes", 0, "");
    project.expect("plan --detailed-exitcode", 0, "");
    assert_eq!(project.lock_file(), before);

    for version in ["1.35.0", "1.36.0", "1.37.0"] {
        project.expect("upgrade --yes", 0, &format!("{version} emulates"));
        project.expect("upgrade --yes", 0, "already the newest");
        project.expect("apply --commit --yes", 0, "");
    }
    project.expect("upgrade --yes", 0, "already the newest");
    project.expect("sbom", 0, "etcd/v3@v3.6.");
}

#[test]
fn init_and_the_examples_name_the_packaged_version_only_for_local() {
    let project = Project::new();
    let named = format!("\n  version: {}\n", project.stack.packaged_version());
    for provider in ["local", "sim", "ssh", "aws"] {
        let written = program::castrum(project.dir.path(), &["init", "--provider", provider, "--file", "-"]);
        let text = String::from_utf8(written.stdout).expect("UTF-8");
        assert!(written.status.success() && text.contains(&named) == (provider == "local"), "{text}");
    }

    assert!(include_str!("../../../blueprints/examples/demo.yaml").contains(&named));
    assert!(include_str!("../../../blueprints/examples/local.yaml").contains(&named));
}

#[test]
fn only_upgrade_follows_new_patch_releases() {
    let project = Project::new();
    project.select(json!({ "version": "1.37" }));
    project.expect("apply --yes", 0, "");
    project.publish("kubernetes", "1.37.2");
    project.expect("apply --yes", 0, "");
    project.expect("sbom", 0, "kubernetes@v1.37.1");
    project.expect("upgrade --yes", 0, "1.37.1 -> 1.37.2");
    project.expect("sbom", 0, "pkg:golang/k8s.io/kubernetes@v1.37.2");

    // A mirror that lags causes no downgrade.
    project.publish("kubernetes", "1.37.1");
    project.expect("upgrade --yes", 0, "already the newest");

    fs::remove_dir_all(project.path("mirror")).expect("removed");
    project.expect("apply --yes", 0, "");
    project.expect("sbom", 0, "kubernetes@v1.37.2");
    project.expect("rollback --yes", 0, "");
    project.expect("sbom", 0, "kubernetes@v1.37.1");
}

#[test]
fn upgrade_finds_patch_releases_of_every_project_that_the_blueprint_does_not_fix() {
    let project = Project::new();
    project.publish("traefik", "3.7.1");
    project.select(json!({ "version": "1.37", "componentVersions": { "traefik": "3.7.1" } }));
    project.expect("apply --yes", 0, "");

    let mut newest = Vec::new();
    // Only the CLI runs crane, so the lock file does not pin it.
    for (name, upstream) in project.stack.upstream.projects.iter().filter(|(name, _)| *name != "crane") {
        let Some(mut release) = upstream.version.as_deref().and_then(release_of) else { continue };
        // One number is skipped.
        for step in [1, 2] {
            release.patch += step;
            project.publish(name, &release.to_string());
        }
        newest.extend((name != "traefik").then(|| release.to_string()));
    }
    project.publish("traefik", "3.7.2");

    project.expect("plan --detailed-exitcode", 0, "");
    for version in &newest {
        project.expect("upgrade --check --detailed-exitcode", 2, version);
    }
    project.expect("upgrade --yes", 0, "");
    project.expect("upgrade --check --detailed-exitcode", 0, "");
    project.expect("plan --detailed-exitcode", 0, "");
    assert!(!fs::read_to_string(project.path("castrum.lock")).unwrap().contains("3.7.2"));
}

#[test]
fn etcd_reaches_its_next_minor_version_through_the_required_patch_release() {
    let project = Project::new();
    project.publish("etcd", "3.5.24");
    project.publish("etcd", "3.5.32");
    project.publish("kubernetes", "1.35.0");
    project.select(json!({ "version": "1.34", "componentVersions": { "etcd": "3.5.24" } }));
    project.expect("apply --yes", 0, "");
    project.select(json!({ "componentVersions": { "etcd": "3.6.18" } }));
    project.expect("apply --yes", REFUSED, "must start from 3.5.32");

    project.select(json!({ "version": "1.35" }));
    project.expect("apply --yes --commit", 0, "takes etcd from 3.5.32 towards 3.6");
    project.expect("plan --detailed-exitcode", 0, "");
    project.expect("sbom", 0, "etcd/v3@v3.6.");
}

#[test]
fn minor_upgrade_can_be_undone_until_it_is_committed() {
    let project = Project::new();
    project.publish("kubernetes", "1.36.2");
    for [old, new] in [["1.33.4", "1.34.3"], ["1.36.2", "1.37.1"]] {
        let select = |version| project.select(json!({ "version": version }));
        select(old);
        project.expect("apply --yes", 0, "");
        let before = project.lock_file();

        select(new);
        project.expect("apply --yes", 0, &format!("{old} (emulated by {new})"));
        project.expect("plan --detailed-exitcode", 0, "castrum apply --commit");
        project.expect("rollback --yes", 0, "set `stack.version` back");
        project.expect("keys rotate --yes", REFUSED, "pending change of the minor version");
        assert_eq!(project.lock_file(), before);

        project.expect("upgrade --yes", 0, "castrum apply --commit");
        select(old);
        project.expect("apply --yes", 0, "");
        assert_eq!(project.lock_file(), before);

        select(new);
        project.expect("apply --yes --commit", 0, "irreversible change to `kube-apiserver`");
        project.expect("plan --detailed-exitcode", 0, "");
        assert!(!project.lock_file().contains(old));
        project.expect("rollback --yes", REFUSED, "");
        select(old);
        project.expect("apply --yes", REFUSED, "downgrade is not supported");
        project.expect("destroy --yes", 0, "");
    }
}

#[test]
fn missing_and_unsupported_versions_fail_before_anything_is_written() {
    let project = Project::new();
    project.write("mirror/kubernetes/stable-1.36.txt", "<html>Log in</html>");
    for (stack, code, text) in [
        (json!({ "version": "1.99" }), PREFLIGHT, "name an existing release in `stack.version`"),
        (json!({ "version": "1.37.9" }), PREFLIGHT, "failed to look up kubernetes 1.37.9"),
        (json!({ "version": "1.36" }), PREFLIGHT, "does not contain a patch release of 1.36"),
        (json!({ "componentVersions": { "runc": "1.9.9" } }), PREFLIGHT, "`stack.componentVersions.runc`"),
        (
            json!({ "version": "1.37", "componentVersions": { "containerd": "2.1.9" } }),
            REFUSED,
            "that is >=2.3",
        ),
    ] {
        project.select(stack);
        project.expect("plan", code, text);
        project.expect("apply --yes", code, text);
        assert!(!project.path("castrum.lock").exists());
    }
}

#[test]
fn arm64_agents_need_an_upstream_release_and_keep_their_architecture() {
    let project = Project::new();
    let select = |version: &str, architecture: &str| {
        project.select(json!({ "version": version }));
        let mut blueprint: Value =
            serde_json::from_slice(&fs::read(project.path("cluster.yaml")).unwrap()).unwrap();
        blueprint["groups"]["arm"] = json!({ "role": "agent", "count": 1, "architecture": architecture });
        project.write("cluster.yaml", &format!("{blueprint:#}"));
    };
    select("1.34", "arm64");
    project.expect("validate", INVALID, "set `stack.version` to an upstream release");

    select("1.37", "arm64");
    project.expect("apply --yes", 0, "");
    project.expect("plan --detailed-exitcode", 0, "");
    select("1.37", "amd64");
    project.expect("apply --yes", INVALID, "set `groups.arm.architecture` to arm64");
}

#[test]
fn cluster_keeps_the_default_os_that_it_was_created_with() {
    let project = Project::new();
    project.select(json!({}));
    project.expect("apply --yes", 0, "");
    project.expect("destroy --yes", 0, "");
    let lock = fs::read_to_string(project.path("castrum.lock")).unwrap();
    project.write("castrum.lock", &lock.replace("default_os: debian-13\n", ""));
    project.expect("apply --yes", 0, "");

    fs::remove_file(project.path("castrum.lock")).unwrap();
    project.expect("plan --detailed-exitcode", 0, "");
    project.expect("apply --yes", 0, "");
    assert!(fs::read_to_string(project.path("castrum.lock")).unwrap().contains("default_os: debian-12"));
}
