//! A simulated cluster in a directory, for tests that run the passes of `watch` in their own process.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use castrum_config::document::VariableInputs;
use castrum_engine::ops::{self, ApplyOptions, Confirmation, Frontend, Notifier, Report};
use castrum_model::names::{NodeName, Timestamp};
use castrum_project::applied_inputs::StateLocation;
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_provider_sim::{Sim, World, runtime};
use castrum_reconcile::cancel::Cancel;
use serde_json::{Value, json};

pub const MINUTE_MS: u64 = 60_000;
pub const NODE_MILLICPUS: u64 = 2000;
/// The directory of the keyring's key. Only a new process can get another one.
const DIRECTORY_VARIABLE: &str = "CASTRUM_SIMULATION_DIR";

/// Approves everything, so only the engine's own policy limits `watch`.
pub struct Approver;

impl Notifier for Approver {
    fn note(&self, _: &str) {}
}

impl Frontend for Approver {
    fn report(&self, _: Report<'_>) {}

    fn confirm(&self, _: Confirmation<'_>) -> Result<(), Error> {
        Ok(())
    }

    fn cancellation(&self) -> Cancel {
        Cancel::new().1
    }
}

pub struct Pod {
    pub millicpus: u64,
    pub node: Option<NodeName>,
}

#[derive(Clone)]
pub struct Project {
    dir: PathBuf,
}

impl Project {
    /// Runs the current test again in a child process, which calls `test` with an empty project.
    pub fn isolated(test: impl FnOnce(Self)) {
        if let Some(dir) = std::env::var_os(DIRECTORY_VARIABLE) {
            return test(Self { dir: dir.into() });
        }

        let dir = tempfile::tempdir().expect("a directory");
        let thread = std::thread::current();
        let mut command = Command::new(std::env::current_exe().expect("this program"));
        command.args(["--include-ignored", "--nocapture", "--exact", thread.name().expect("a test's name")]);
        // The stack of a main thread, on which `castrum` runs its operations.
        command.env("RUST_MIN_STACK", (8 << 20).to_string());
        let output = command.env(DIRECTORY_VARIABLE, dir.path()).env("XDG_CONFIG_HOME", dir.path()).output();
        let output = output.expect("the test starts");

        let printed = String::from_utf8_lossy(&output.stdout);
        println!("{printed}");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        assert!(printed.contains(" 1 passed"), "the child process ran no test");
    }

    fn blueprint(&self) -> PathBuf {
        self.dir.join("cluster.yaml")
    }

    pub fn read(&self, file: &str) -> Vec<u8> {
        fs::read(self.dir.join(".castrum").join(file)).expect("the file exists")
    }

    pub fn write(&self, file: &str, text: &str) {
        fs::write(self.dir.join(".castrum").join(file), text).expect("the file is written");
    }

    fn context(&self) -> Context {
        Context::load(&self.blueprint(), &VariableInputs::default()).expect("a valid blueprint")
    }

    /// The inputs of the last `apply`, as `watch` loads them.
    pub fn applied_context(&self) -> Context {
        let location = StateLocation::of_blueprint(&self.blueprint(), &VariableInputs::default());
        location.and_then(|location| location.load()).expect("the inputs")
    }

    pub fn apply(&self, blueprint: &Value) {
        fs::write(self.blueprint(), format!("{blueprint:#}")).expect("the file is written");

        let context = self.context();
        let apply = Box::pin(ops::apply(&context, &Approver, ApplyOptions::default()));
        let result = runtime().expect("a runtime").block_on(apply).expect("a plan");
        assert_eq!(result.run.failure, None, "{:?}", result.run.outcome.plan.failures);
    }

    /// The node with the volume of the release `db`.
    pub fn database_node(&self) -> NodeName {
        let releases: Value = serde_json::from_slice(&self.read("releases.json")).expect("JSON");
        serde_json::from_value(releases["volumes"]["db"]["node"].clone()).expect("a node")
    }

    /// Loads the simulated machines, and saves them afterwards.
    pub fn with_world<T>(&self, work: impl AsyncFnOnce(&Arc<World>) -> T) -> T {
        let state: Value = serde_json::from_slice(&self.read("state.json")).expect("JSON");
        let world = World::new(serde_json::from_value(state["pins"]["cluster_id"].clone()).expect("an ID"));
        let settings = [("state".to_owned(), json!(self.dir.join(".castrum/world.json")))].into();
        runtime().expect("a runtime").block_on(async move {
            let _site =
                Sim::new(&world, "here".parse().expect("a name"), &settings).expect("the world is loaded");
            work(&world).await
        })
    }

    /// Returns the new time. The nodes run for the first minutes. The clock skips the rest, in which they would only repeat
    /// their checks.
    pub fn pass_time(&self, minutes: u64) -> Timestamp {
        let now = self.with_world(async |world| {
            let end = world.now().plus(minutes * MINUTE_MS);
            world.clock().sleep_until(end.min(world.now().plus(2 * MINUTE_MS))).await;
            world.audit();
            end
        });

        let file = String::from_utf8(self.read("world.json")).expect("UTF-8");
        let (header, nodes) = file.split_once('\n').expect("a line for each part");
        let mut header: Value = serde_json::from_str(header).expect("JSON");
        header["time"] = json!(now);
        self.write("world.json", &format!("{header}\n{nodes}"));
        now
    }

    /// Writes the objects that `watch` reads in place of the Kubernetes API.
    pub fn write_objects<'a>(&self, ready_nodes: impl IntoIterator<Item = &'a NodeName>, pods: &[Pod]) {
        let status = json!({
            "allocatable": { "cpu": format!("{NODE_MILLICPUS}m"), "memory": "2Gi", "pods": "110" },
            "conditions": [{ "type": "Ready", "status": "True" }],
        });
        let nodes = ready_nodes.into_iter().map(|node| {
            json!({ "metadata": { "name": node, "labels": { "castrum.internal/node": node } }, "status": status })
        });
        let pods = pods.iter().map(|pod| {
            let containers = json!([{ "resources": { "requests": { "cpu": format!("{}m", pod.millicpus) } } }]);
            json!({
                "metadata": { "name": "web", "namespace": "shop", "ownerReferences": [{ "kind": "ReplicaSet", "controller": true }] },
                "spec": { "nodeName": pod.node, "containers": containers },
                "status": { "conditions": [{ "type": "PodScheduled", "reason": "Unschedulable" }] },
            })
        });
        let objects = json!({ "nodes": nodes.collect::<Value>(), "pods": pods.collect::<Value>() });
        self.write("objects.json", &objects.to_string());
    }

    /// An orphan would have a step that deletes it.
    pub fn assert_converged(&self) {
        let context = self.context();
        let plan = Box::pin(ops::plan(&context, &Approver, ApplyOptions::default()));
        let plan = runtime().expect("a runtime").block_on(plan).expect("a plan");
        assert!(
            !plan.has_differences(),
            "{:?}",
            plan.forecast.steps().map(|step| &step.id).collect::<Vec<_>>()
        );
    }
}
