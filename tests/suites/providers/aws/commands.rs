//! Runs the real CLI on the AWS example blueprint: validate, plan, killed and concurrent applies, status and
//! destroy. Emulated instances never boot, so `apply` ends with a boot failure.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use castrum_artifacts::Cache;
use castrum_tests::cloud::castrum;
use castrum_tests::moto::{Emulator, environment, write_wrapper};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{CLUSTER, assert_same, create};

/// The number of resources in the example blueprint.
const RESOURCES: usize = 13;
/// Exit code for machines that did not boot or join.
const BOOT_FAILED: i32 = 21;
/// For each killed `apply`, the number of API calls after which it is killed.
const KILL_AFTER_CALLS: [usize; 4] = [30, 90, 60, 40];

/// A project directory with the example blueprint and a provider executable that uses the emulator.
pub struct ExampleProject {
    pub emulator: Emulator,
    pub dir: TempDir,
}

impl ExampleProject {
    pub fn new() -> Self {
        let emulator = Emulator::start();
        let dir = tempfile::tempdir().unwrap();
        write_wrapper(&emulator, dir.path(), &[]);
        let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../blueprints/examples/aws.yaml");
        let text = std::fs::read_to_string(example).unwrap();
        let text = text.replace("203.0.113.7", "100.64.113.7");
        // The emulator has no stale reads, and its machines never boot, so both waits are shortened.
        let ours = text.replace("boot: 10m", "boot: 30s").replace("region:", "stale: 0\n      region:");
        assert_eq!(ours.matches("boot: 30s").count() + ours.matches("stale: 0").count(), 2, "{ours}");
        std::fs::write(dir.path().join("aws.yaml"), castrum_tests::cloud::with_example_stack(&ours)).unwrap();
        Self { emulator, dir }
    }

    fn command(&self, args: &str) -> Command {
        let path = format!("{}:{}", self.dir.path().display(), std::env::var("PATH").unwrap());
        let mut command = Command::new(castrum());
        command
            .args(args.split(' '))
            .current_dir(self.dir.path())
            .env("PATH", path)
            .env("HOME", self.dir.path())
            // Shares the artifact cache with the end-to-end tests, which need the same bundles.
            .env("XDG_CACHE_HOME", Cache::default_root().parent().unwrap())
            // Set the emulator's variables here too, because a provider next to the `castrum` binary takes
            // precedence over the wrapper script that sets them.
            .envs(environment(&self.emulator))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// Runs a command and asserts its exit code. Returns stdout, and stdout plus stderr.
    pub fn run(&self, code: i32, args: &str) -> (String, String) {
        check_output(code, args, &self.command(args).output().unwrap())
    }

    fn json(&self, args: &str) -> Value {
        serde_json::from_str(&self.run(0, args).0).unwrap()
    }

    /// Waits until the emulator receives the command's first API call.
    async fn first_call(&self, command: &mut Child) {
        while self.emulator.calls().await.is_empty() {
            assert_eq!(command.try_wait().unwrap(), None, "the command exited before its first API call");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Kills an `apply` with SIGKILL after `calls` API calls. Returns false if it exited first, which can
    /// happen on a busy machine if the previous run was killed late and left little to do.
    async fn apply_killed_after(&self, calls: usize) -> bool {
        self.emulator.clear_calls().await;
        let out = Stdio::null();
        let all = Stdio::inherit();
        let mut apply = self.command("apply aws.yaml --yes").stdout(out).stderr(all).spawn().unwrap();
        while self.emulator.calls().await.len() < calls && apply.try_wait().unwrap().is_none() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        apply.kill().unwrap();
        match apply.wait().unwrap().code() {
            None => true,
            Some(code) => {
                assert_eq!(
                    code, BOOT_FAILED,
                    "an `apply` that exits before {calls} API calls should report a boot failure"
                );
                false
            }
        }
    }

    /// The IDs of the cluster's tagged AWS objects, grouped by their `castrum-resource` and `castrum-part`
    /// tags.
    async fn parts(&self) -> BTreeMap<(String, String), BTreeSet<String>> {
        let account: Value = serde_json::from_str(&self.emulator.account().await).unwrap();
        let mut tags: BTreeMap<&str, BTreeMap<&str, &str>> = BTreeMap::new();
        for tag in account["DescribeTags"]["tagSet"].as_array().unwrap() {
            let [id, key, value] = ["resourceId", "key", "value"].map(|name| tag[name].as_str().unwrap());
            tags.entry(id).or_default().insert(key, value);
        }
        let mut parts: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
        for (id, tags) in tags.iter().filter(|(_, tags)| tags.contains_key("castrum-part")) {
            let part = ["castrum-resource", "castrum-part"].map(|key| tags[key].to_owned());
            parts.entry(part.into()).or_default().insert((*id).to_owned());
        }
        parts
    }
}

fn check_output(code: i32, args: &str, done: &Output) -> (String, String) {
    let out = String::from_utf8_lossy(&done.stdout).into_owned();
    let all = format!("{out}{}", String::from_utf8_lossy(&done.stderr));
    assert_eq!(done.status.code(), Some(code), "{args}: {all}");
    (out, all)
}

/// Runs two applies at once. The one that comes second to the lock must exit and name the first one's PID.
async fn assert_concurrent_apply_is_locked_out(project: &ExampleProject) {
    project.emulator.clear_calls().await;
    let mut first = project.command("apply aws.yaml --yes").spawn().unwrap();
    project.first_call(&mut first).await;
    let second = project.command("apply aws.yaml --yes").spawn().unwrap();

    // That call may have been a late one of a killed run, so either process can get the lock.
    let mut runs = [first, second].map(|child| (child.id(), child.wait_with_output().unwrap()));
    runs.sort_by_key(|(_, output)| output.status.code() == Some(12));
    let [(pid, first), (_, second)] = runs;

    let (_, second) = check_output(12, "apply", &second);
    assert!(second.contains(&pid.to_string()), "the error should name the PID of the first run: {second}");
    let (_, first) = check_output(BOOT_FAILED, "apply", &first);
    let first = first.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(first.contains("agents-1 is marked as failed"), "{first}");
    assert!(first.contains("did not connect within the boot timeout"), "{first}");
    assert!(first.contains("check that `sites.cloud.settings.admin`"), "{first}");
    assert!(first.contains("last console lines"), "{first}");
    assert!(first.contains("machines did not boot or join. Exit code 21"), "{first}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aws_example_survives_kills_without_duplicates_and_destroys_cleanly() {
    let project = ExampleProject::new();
    project.emulator.test("foreign", json!({ "cluster": CLUSTER })).await;
    let before = project.emulator.account().await;
    project.run(0, "validate aws.yaml");
    let (plan, _) = project.run(0, "plan aws.yaml");
    for expected in ["13 resources to create", "network in cloud: nodes", "masters-1..masters-3 in cloud"] {
        assert!(plan.contains(expected), "{expected}: {plan}");
    }
    assert_same(&project.emulator.account().await, &before);
    let mut kills = 0;
    for calls in KILL_AFTER_CALLS {
        kills += usize::from(project.apply_killed_after(calls).await);
    }
    assert!(kills >= 2, "only {kills} of {} applies were killed", KILL_AFTER_CALLS.len());
    assert_concurrent_apply_is_locked_out(&project).await;
    let resources = project.json("get resources -f aws.yaml -o json");
    let states: Vec<&str> =
        resources["items"].as_array().unwrap().iter().map(|item| item["state"].as_str().unwrap()).collect();
    assert_eq!(states, ["up to date"; RESOURCES], "{resources:#}");
    let parts = project.parts().await;
    let twice: Vec<_> = parts.iter().filter(|(_, ids)| ids.len() > 1).collect();
    assert!(twice.is_empty() && parts.len() > RESOURCES, "{twice:?} of {parts:#?}");
    let (again, _) = project.run(0, "plan aws.yaml");
    assert!(again.contains("0 resources to create, 0 to change, 0 to remove"), "{again}");
    // The emulated machines run no node agent.
    let status = project.run(22, "status -f aws.yaml").1;
    assert!(status.contains("masters-1") && status.contains("agents-1"), "{status}");

    let vpc = project.emulator.labelled("cloud/network/nodes", "vpc").await.remove(0);
    let fields = [("VpcId", vpc.as_str()), ("GroupName", "database"), ("GroupDescription", "theirs")];
    let group = create(&project.emulator, "CreateSecurityGroup", &fields, "groupId").await;
    let (_, blocked) = project.run(30, "destroy aws.yaml --yes");
    assert!(
        blocked.contains(&format!("still bills these resources:\n  cloud/network/nodes ({vpc})")),
        "{blocked}"
    );
    project.emulator.call("ec2", "DeleteSecurityGroup", &[("GroupId", &group)]).await;
    project.run(0, "destroy aws.yaml --yes");
    assert_same(&project.emulator.account().await, &before);
}
