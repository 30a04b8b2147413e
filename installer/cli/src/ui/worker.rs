//! Runs operations for the HTTP server.
//!
//! Each one gets a thread and a runtime of its own: its future may not be `Send`, a simulated cluster needs virtual
//! time, and ending the runtime closes its connections to the cluster.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use castrum_config::blueprint::Blueprint;
use castrum_config::document::VariableInputs;
use castrum_engine::ops::{
    self, Confirmation, Frontend, KubeconfigChoice, Notifier, PlanFinding, Report, UserAccess,
};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass};
use castrum_project::variables::reread_variables;
use castrum_reconcile::cancel::Cancel;
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};

use crate::commands::shared::run_on;
use crate::view::findings::finding_lines;

/// The most operations that run at once: one for each feed, and a few single requests.
const MAX_OPERATIONS: usize = 15;
/// As much as the main thread has, on which the other commands run.
const STACK_BYTES: usize = 8 << 20;

pub fn server_runtime() -> io::Result<Runtime> {
    Builder::new_current_thread()
        .max_blocking_threads(MAX_OPERATIONS)
        .thread_stack_size(STACK_BYTES)
        .enable_all()
        .build()
}

#[derive(Clone)]
pub struct Worker {
    pub blueprint: Arc<Path>,
    inputs: Arc<VariableInputs>,
}

impl Worker {
    pub fn new(blueprint: &Path, inputs: &VariableInputs) -> Self {
        Self { blueprint: blueprint.into(), inputs: Arc::new(inputs.clone()) }
    }

    /// Loads the current blueprint and variable files, and runs `operation`. Returns an [`outcome`] with the operation's `notes`.
    pub async fn run<F>(&self, operation: F) -> Value
    where
        F: AsyncFnOnce(&Context, &Viewer) -> Result<Value, Error> + Send + 'static,
    {
        self.run_on(ops::runtime_for_loaded, operation).await
    }

    /// Like [`Self::run`], for downloads, which would time out at once in the virtual time of a simulated cluster.
    pub async fn run_in_real_time<F>(&self, operation: F) -> Value
    where
        F: AsyncFnOnce(&Context, &Viewer) -> Result<Value, Error> + Send + 'static,
    {
        self.run_on(|_| ops::runtime_for_provider(None), operation).await
    }

    async fn run_on<F>(&self, runtime: fn(&Blueprint) -> Result<Runtime, Error>, operation: F) -> Value
    where
        F: AsyncFnOnce(&Context, &Viewer) -> Result<Value, Error> + Send + 'static,
    {
        let Self { blueprint, inputs } = self.clone();
        on_thread(move |viewer| {
            let context = Context::load(&blueprint, &reread_variables(&inputs)?)?.observer();
            run_on(runtime(&context.blueprint)?, operation(&context, viewer))
        })
        .await
    }
}

/// Like [`Worker::run`], with a kubeconfig. Reads it each time, so that a renewed one takes effect.
pub async fn run_as_user<F>(choice: KubeconfigChoice, operation: F) -> Value
where
    F: AsyncFnOnce(UserAccess, &Viewer) -> Result<Value, Error> + Send + 'static,
{
    on_thread(move |viewer| {
        let run = async { operation(UserAccess::open(&choice).await?, viewer).await };
        run_on(ops::runtime_for_provider(None)?, run)
    })
    .await
}

async fn on_thread(operation: impl FnOnce(&Viewer) -> Result<Value, Error> + Send + 'static) -> Value {
    let thread = tokio::task::spawn_blocking(move || {
        let viewer = Viewer::default();
        let mut outcome = outcome(operation(&viewer));
        outcome["notes"] = viewer.notes.into_inner().unwrap_or_else(PoisonError::into_inner).into();
        outcome
    });
    thread.await.unwrap_or_else(|panic| outcome(Err(Error::from_error(ErrorClass::Other, &panic))))
}

/// An object with either `data` or `error`.
pub fn outcome(result: Result<Value, Error>) -> Value {
    match result {
        Ok(data) => Value::from_iter([("data", data)]),
        Err(error) => json!({ "error": error_json(&error) }),
    }
}

pub fn error_json(error: &Error) -> Value {
    let findings = error.findings.as_ref().map(|findings| findings.render());
    json!({ "message": error.message, "causes": error.causes, "hints": error.hints, "findings": findings })
}

/// A frontend that collects notes and approves nothing.
#[derive(Default)]
pub struct Viewer {
    notes: Mutex<Vec<String>>,
}

impl Notifier for Viewer {
    fn note(&self, text: &str) {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner).extend(text.lines().map(str::to_owned));
    }

    fn show(&self, findings: &[PlanFinding]) {
        self.note(&finding_lines(findings));
    }
}

impl Frontend for Viewer {
    fn report(&self, _: Report<'_>) {}

    fn confirm(&self, _: Confirmation<'_>) -> Result<(), Error> {
        Err(Error::refused("the dashboard does not change the cluster"))
    }

    fn cancellation(&self) -> Cancel {
        Cancel::new().1
    }
}
