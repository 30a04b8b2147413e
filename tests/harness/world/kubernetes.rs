//! Creates Kubernetes clusters, and runs kubectl on them.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use castrum_artifacts::{Cache, conda_program};
use castrum_config::blueprint::StackConfig;
use castrum_config::stack::Stack;
use castrum_config::stacks;
use castrum_software::helm;
use serde_json::{Value, json};

use super::{RunOutput, RunningProcess, TestCluster, block_on, poll_until, project, test_version};

/// Timeout for a command that may change every node, one after another.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(40);
/// Timeout for the cluster to act on an API object.
pub const SETTLE_TIMEOUT: Duration = Duration::from_mins(8);

/// The path of the stack's build of crane, which is downloaded on first use.
pub fn crane() -> PathBuf {
    let cache = Cache::open(Cache::default_root()).expect("the cache");
    let stack = Stack::read(&stacks::files("kubernetes").expect("a built-in stack")).expect("a valid stack");
    let package = stack.conda_package(&stack.version, "crane").expect("the stack has crane");
    block_on(conda_program(&cache, None, package, "bin/crane")).expect("crane")
}

impl TestCluster {
    /// Creates a project directory for the default stack. The blueprint is JSON, so that `set` can edit it.
    pub fn kubernetes(name: &str, groups: &[(&str, &str, u32)]) -> Self {
        let mut blueprint = json!({
            "apiVersion": "castrum/v1",
            "name": format!("e2e-{name}"),
            "sites": { "here": { "provider": "local" } },
            "rollout": { "minReady": "3s" },
            "timeouts": { "boot": "10m", "ready": "8m", "heartbeat": "2m" },
        });
        for (group, role, count) in groups {
            blueprint["groups"][group] = json!({ "role": role, "count": count });
        }
        if let Some(version) = test_version() {
            blueprint["stack"]["version"] = json!(version);
        }
        // The absolute path of a stack directory, so that an edit of the stack needs no new build.
        if let Ok(stack) = std::env::var("CASTRUM_TEST_STACK") {
            blueprint["stack"]["name"] = json!(stack);
        }
        let (dir, slot) = project(name);
        Self::with(dir, slot, groups, &format!("{blueprint:#}"))
    }

    /// Sets a field of a JSON blueprint, such as `groups.agents.count`.
    pub fn set(&self, path: &str, value: Value) {
        self.update(path, |field| *field = value);
    }

    /// Removes a field of a JSON blueprint, such as `software.db`.
    pub fn remove(&self, path: &str) {
        let (parent, key) = path.rsplit_once('.').expect("a nested field");
        self.update(parent, |parent| drop(parent.as_object_mut().expect("a map").remove(key)));
    }

    fn update(&self, path: &str, change: impl FnOnce(&mut Value)) {
        let text = fs::read_to_string(self.blueprint()).expect("a blueprint");
        let mut blueprint: Value = serde_json::from_str(&text).expect("the blueprint is JSON");
        change(path.split('.').fold(&mut blueprint, |parent, key| &mut parent[key]));
        fs::write(self.blueprint(), format!("{blueprint:#}")).expect("the file is written");
    }

    /// Runs `castrum`, which must succeed.
    #[track_caller]
    pub fn run_ok(&self, args: &[&str]) -> RunOutput {
        let ran = self.start(args).wait(COMMAND_TIMEOUT);
        assert_eq!(ran.code, 0, "`castrum {}` failed\n{}", args.join(" "), ran.tail());
        ran
    }

    /// Runs kubectl as an administrator. Returns its standard output, or the end of its output if it fails.
    pub fn try_kubectl(&self, args: &[&str]) -> Result<String, String> {
        let ran = self.start(&[&["kubectl", "--"], args].concat()).wait(COMMAND_TIMEOUT);
        if ran.code == 0 { Ok(ran.stdout) } else { Err(ran.tail()) }
    }

    /// Runs kubectl, which must succeed, and returns its standard output.
    #[track_caller]
    pub fn kubectl(&self, args: &[&str]) -> String {
        self.run_ok(&[&["kubectl", "--"], args].concat()).stdout
    }

    /// Like `try_kubectl`, for arguments without spaces.
    pub fn try_kubectl_line(&self, line: &str) -> Result<String, String> {
        self.try_kubectl(&line.split_whitespace().collect::<Vec<_>>())
    }

    /// Like `kubectl`, for arguments without spaces.
    #[track_caller]
    pub fn kubectl_line(&self, line: &str) -> String {
        self.kubectl(&line.split_whitespace().collect::<Vec<_>>())
    }

    /// Runs Helm as a user would, without Castrum. It must succeed. The arguments in `line` have no spaces.
    #[track_caller]
    pub fn helm(&self, kubeconfig: &str, line: &str) -> String {
        let cache = Cache::open(Cache::default_root()).expect("the cache");
        let mut command =
            Command::new(block_on(helm::program(&cache, &StackConfig::default())).expect("Helm"));
        command.args(line.split_whitespace()).args(["--kubeconfig", kubeconfig]);
        command.env("NO_PROXY", "*").current_dir(self.dir());

        let ran = RunningProcess::start(command, self.dir()).wait(COMMAND_TIMEOUT);
        assert_eq!(ran.code, 0, "`helm {line}` failed\n{}", ran.tail());
        ran.stdout
    }

    /// Repeats a kubectl command until it succeeds with an output that satisfies `accept`. Returns that output.
    #[track_caller]
    pub fn await_kubectl(&self, args: &[&str], accept: impl Fn(&str) -> bool) -> String {
        poll_until(SETTLE_TIMEOUT, &format!("the expected output of `kubectl {}`", args.join(" ")), || {
            self.try_kubectl(args).and_then(|output| if accept(&output) { Ok(output) } else { Err(output) })
        })
    }

    /// Waits until a `jsonpath` template, such as `{.status.phase}`, prints `expected` for `object`.
    #[track_caller]
    pub fn await_field(&self, object: &str, template: &str, expected: &str) {
        let output = format!("--output=jsonpath={template}");
        self.await_kubectl(&["get", object, &output], |printed| printed == expected);
    }

    /// Creates or updates an API object.
    #[track_caller]
    pub fn apply_object(&self, object: &Value) {
        fs::write(self.dir().join("object.json"), object.to_string()).expect("the file is written");
        self.kubectl(&["apply", "--validate=false", "--filename=object.json"]);
    }
}
