//! Teams work without the administrator's keys. Each module adds its part of the blueprint, and its scenarios.
//!
//! `alice` may edit the namespace `shop`, and `vera` may view it. `mallory` administers `rival`, and attacks `shop`.

mod access;
mod administrators;
mod basics;
mod dashboard;
mod first_app;
mod ingress;
mod logs;
mod metrics;
mod preview;
mod three_masters;

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};

use crate::kubernetes::apply;
use crate::world::{RunOutput, RunningProcess, TestCluster, run_scenarios, setup, teardown};

/// Timeout for a command, or for the cluster to act on an API object.
const TIMEOUT: Duration = Duration::from_mins(3);
const GROUPS: &[(&str, &str, u32)] = &[("masters", "master", 1), ("agents", "agent", 1)];

#[test]
fn teams_work_without_the_keyring() {
    let world = TestCluster::kubernetes("teams", GROUPS);
    world.set("groups.masters.schedulable", json!(true));
    world.set("groups.masters.ingress", json!(true));
    for (user, role, namespace) in
        [("alice", "edit", "shop"), ("vera", "view", "shop"), ("mallory", "admin", "rival")]
    {
        let roles = json!([{ "role": role, "namespace": namespace }]);
        world.set(&format!("stack.settings.rbac.users.{user}.roles"), roles);
    }

    access::configure(&world);
    ingress::configure(&world);
    logs::configure(&world);
    preview::configure(&world);

    let scenarios = [
        &[setup("apply", &apply)],
        access::SCENARIOS,
        metrics::SCENARIOS,
        ingress::SCENARIOS,
        logs::SCENARIOS,
        basics::SCENARIOS,
        dashboard::SCENARIOS,
        first_app::SCENARIOS,
        preview::SCENARIOS,
        three_masters::SCENARIOS,
        administrators::SCENARIOS,
        &[teardown("destroy", &TestCluster::destroy_ok)],
    ];
    run_scenarios("teams", &world, &scenarios.concat());
}

/// A user of the blueprint, with a directory that holds only their kubeconfig.
struct User<'a> {
    world: &'a TestCluster,
    home: tempfile::TempDir,
}

impl<'a> User<'a> {
    /// The administrator issues a new kubeconfig for the user.
    fn new(world: &'a TestCluster, name: &str) -> Self {
        // Outside the project, so that no command finds the blueprint.
        let user = Self { world, home: tempfile::tempdir().expect("a directory") };
        world.run_ok(&["kubeconfig", "--user", name, "--out", &user.kubeconfig()]);
        user
    }

    /// The absolute path of the kubeconfig.
    fn kubeconfig(&self) -> String {
        self.home.path().join("kubeconfig").display().to_string()
    }

    /// Starts `castrum` in the user's directory, without the blueprint and the keyring.
    fn start(&self, args: &[&str]) -> RunningProcess {
        let home = self.home.path();
        let mut command = self.world.castrum_in(home);
        command.args(args).env("XDG_CONFIG_HOME", home).env("KUBECONFIG", self.kubeconfig());
        RunningProcess::start(command, home)
    }

    fn castrum(&self, args: &[&str]) -> RunOutput {
        self.start(args).wait(TIMEOUT)
    }

    /// Runs kubectl as this user. The arguments in `line` have no spaces.
    fn try_kubectl(&self, line: &str) -> Result<String, String> {
        self.world.try_kubectl_line(&format!("--kubeconfig={} {line}", self.kubeconfig()))
    }

    /// Like `try_kubectl`, for a command that must succeed.
    #[track_caller]
    fn kubectl(&self, line: &str) -> String {
        self.try_kubectl(line).unwrap_or_else(|error| panic!("`kubectl {line}` failed\n{error}"))
    }

    /// Creates or updates an API object as this user.
    fn try_apply(&self, object: &Value) -> Result<String, String> {
        let path = self.home.path().join("object.json");
        fs::write(&path, object.to_string()).expect("the file is written");
        self.try_kubectl(&format!("apply --validate=false --filename={}", path.display()))
    }

    /// Like `try_apply`, for an object that the API must accept.
    #[track_caller]
    fn apply(&self, object: &Value) {
        self.try_apply(object).unwrap_or_else(|error| panic!("the API refused {object}\n{error}"));
    }
}
