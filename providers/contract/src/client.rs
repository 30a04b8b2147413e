//! The client side of the provider protocol: a [`Provider`] that forwards calls to a child process.
//!
//! If the process exits, pending calls fail as transient. The next call restarts the process, at most once
//! per call.

pub(crate) mod connection;
pub(crate) mod executable;
pub(crate) mod redact;
pub(crate) mod validation;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use castrum_model::names::ResourcePath;
use castrum_model::os::Architecture;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::client::connection::{Connection, LogContext, ProcessPipes};
use crate::protocol::{Hello, Method, WireEnsureRequest, describe_json_error};
use crate::{
    BootDevice, BootLog, Capabilities, Console, EnsureRequest, EnsureResponse, Failure, ImageLookup,
    MachineSpec, Observation, PowerControl, PowerState, Provider, RemoveOutcome, ResourceSpec, now,
};

/// Starts a process that serves a provider.
#[async_trait]
pub trait Launcher: Send + Sync {
    fn name(&self) -> &str;
    /// Starts a new provider process and returns its pipes.
    async fn launch(&self, context: &LogContext) -> Result<ProcessPipes, Failure>;
}

/// Timeouts for calls to a provider process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallTimeouts {
    pub handshake: Duration,
    /// Timeout for observing, power control, console reads, image lookup and preflight.
    pub query: Duration,
    /// Timeout for creating, updating or removing a resource.
    pub mutation: Duration,
}

impl Default for CallTimeouts {
    fn default() -> Self {
        Self {
            handshake: Duration::from_secs(20),
            query: Duration::from_mins(2),
            mutation: Duration::from_mins(30),
        }
    }
}

/// How long a process may take to exit after a shutdown request.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// A provider that runs in a child process. Dropping this value kills the process and its helper processes.
pub struct ProcessProvider {
    launcher: Box<dyn Launcher>,
    hello: Hello,
    timeouts: CallTimeouts,
    context: LogContext,
    capabilities: Capabilities,
    version: String,
    process: Mutex<ProcessState>,
}

struct ProcessState {
    connection: Option<Arc<Connection>>,
    /// The last failed start. Callers that were already waiting share this error instead of starting the
    /// process again.
    last_start_failure: Option<(Instant, Failure)>,
}

impl ProcessProvider {
    /// Launches the provider process for one site of one cluster, and reads its capabilities.
    pub async fn start(
        launcher: impl Launcher + 'static,
        hello: Hello,
        timeouts: CallTimeouts,
    ) -> Result<Self, Failure> {
        let context = LogContext::new(&launcher);
        let (connection, response) =
            Connection::open(&launcher, &hello, &context, timeouts.handshake).await?;
        let capabilities = response.capabilities.to_capabilities(&context.name);
        let process = Mutex::new(ProcessState { connection: Some(connection), last_start_failure: None });
        let launcher = Box::new(launcher);
        let version = response.version;
        Ok(Self { launcher, hello, timeouts, context, capabilities, version, process })
    }

    pub fn version(&self) -> &str {
        &self.version
    }

    /// Whether the process has echoed user data in a failure, a note or its log. The echoed text was
    /// redacted.
    pub fn leaked_user_data(&self) -> bool {
        self.context.redactor.leaked()
    }

    /// Kills the process immediately. The next call starts a new one.
    pub async fn kill_process(&self) {
        let connection = self.process.lock().await.connection.clone();
        if let Some(connection) = connection {
            connection.kill();
            connection.wait_closed(SHUTDOWN_TIMEOUT).await;
        }
    }

    /// Asks the process to exit and kills it after a timeout. The next call starts a new one.
    pub async fn shutdown(&self) {
        let connection = self.process.lock().await.connection.take();
        if let Some(connection) = connection {
            connection.shutdown(SHUTDOWN_TIMEOUT).await;
        }
    }

    /// Returns the open connection. If the process has exited, tries once to start a new one.
    async fn connection(&self) -> Result<Arc<Connection>, Failure> {
        let requested_at = Instant::now();
        let mut process = self.process.lock().await;
        if let Some(connection) = process.connection.as_ref().filter(|connection| connection.is_open()) {
            return Ok(Arc::clone(connection));
        }
        if let Some((_, failure)) = process.last_start_failure.as_ref().filter(|(at, _)| *at >= requested_at)
        {
            tracing::debug!(provider = &*self.context.name, "reusing the error of a concurrent failed start");
            return Err(failure.clone());
        }
        let restarted = self.restart().await;
        match &restarted {
            Ok(connection) => process.connection = Some(Arc::clone(connection)),
            Err(failure) => process.last_start_failure = Some((Instant::now(), failure.clone())),
        }
        restarted
    }

    async fn restart(&self) -> Result<Arc<Connection>, Failure> {
        let (connection, response) =
            Connection::open(&*self.launcher, &self.hello, &self.context, self.timeouts.handshake).await?;
        if response.capabilities.to_capabilities(&self.context.name) == self.capabilities {
            return Ok(connection);
        }
        // Refuse the new process, because the current plan was computed for the old capabilities.
        Err(self.context.invalid("reported different capabilities after a restart"))
    }

    async fn call<T: DeserializeOwned>(&self, method: Method, deadline: Duration) -> Result<T, Failure> {
        let connection = self.connection().await?;
        let response = connection.call(&method, deadline).await?;
        serde_json::from_value(response).map_err(|error| {
            let name = method.name();
            let error = describe_json_error(&error);
            self.context.invalid(&format!("returned an invalid response to `{name}` ({error})"))
        })
    }

    async fn try_observe(&self) -> Result<Observation, Failure> {
        let mut observation: Observation = self.call(Method::Observe, self.timeouts.query).await?;
        for (path, resource) in &mut observation.resources {
            if *path != resource.path || path.site != self.hello.site {
                let text = format!("listed resource `{}` under the key `{path}`", resource.path);
                return Err(self.context.invalid(&text));
            }
            resource.note = resource.note.take().map(|note| self.context.redactor.redact(&note));
        }
        for unobserved in &mut observation.unobserved {
            unobserved.site = self.hello.site.clone();
            unobserved.reason = self.context.redactor.redact(&unobserved.reason);
        }
        Ok(observation)
    }
}

#[async_trait]
impl Provider for ProcessProvider {
    fn capabilities(&self) -> Capabilities {
        self.capabilities.clone()
    }

    async fn observe(&self) -> Observation {
        let taken_at = now();
        match self.try_observe().await {
            Ok(observation) => Observation { taken_at, ..observation },
            Err(failure) => Observation::failed(&self.hello.site, failure.message, taken_at),
        }
    }

    async fn ensure(&self, request: &EnsureRequest) -> Result<EnsureResponse, Failure> {
        if let Some(user_data) = &request.user_data {
            self.context.redactor.register(user_data);
        }
        let wire = Box::new(WireEnsureRequest::new(request, &self.hello.cluster));
        let mut ensured: EnsureResponse =
            self.call(Method::Ensure { request: wire }, self.timeouts.mutation).await?;
        if ensured.resource.path != request.path {
            let returned = &ensured.resource.path;
            let requested = &request.path;
            let text = format!("returned resource `{returned}` when asked to ensure `{requested}`");
            return Err(self.context.invalid(&text));
        }
        ensured.resource.note = ensured.resource.note.take().map(|note| self.context.redactor.redact(&note));
        Ok(ensured)
    }

    async fn remove(&self, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
        self.call(Method::Remove { path: path.clone() }, self.timeouts.mutation).await
    }

    fn power(&self) -> Option<&dyn PowerControl> {
        self.capabilities.power.then_some(self)
    }

    fn console(&self) -> Option<&dyn Console> {
        self.capabilities.console.then_some(self)
    }

    fn images(&self) -> Option<&dyn ImageLookup> {
        self.capabilities.image_names.then_some(self)
    }

    async fn preflight(&self, machines: &[MachineSpec]) -> Vec<Failure> {
        let method = Method::Preflight { machines: machines.to_vec() };
        match self.call::<Vec<Failure>>(method, self.timeouts.query).await {
            Ok(found) => found.into_iter().map(|failure| self.context.redact_failure(failure)).collect(),
            Err(failure) => vec![failure],
        }
    }

    async fn billing(&self, resources: &[ResourceSpec]) -> Result<Vec<Vec<String>>, Failure> {
        self.call(Method::Billing { resources: resources.to_vec() }, self.timeouts.query).await
    }
}

#[async_trait]
impl ImageLookup for ProcessProvider {
    async fn find(&self, release: &str, architecture: Architecture) -> Result<String, Failure> {
        self.call(Method::FindImage { release: release.to_owned(), architecture }, self.timeouts.query).await
    }
}

#[async_trait]
impl PowerControl for ProcessProvider {
    async fn state(&self, machine: &ResourcePath) -> Result<PowerState, Failure> {
        self.call(Method::PowerState { machine: machine.clone() }, self.timeouts.query).await
    }

    async fn set(&self, machine: &ResourcePath, desired: PowerState) -> Result<(), Failure> {
        self.call(Method::PowerSet { machine: machine.clone(), power: desired }, self.timeouts.query).await
    }

    async fn kill(&self, machine: &ResourcePath) -> Result<(), Failure> {
        self.call(Method::PowerKill { machine: machine.clone() }, self.timeouts.query).await
    }

    async fn set_boot_device(&self, machine: &ResourcePath, device: BootDevice) -> Result<(), Failure> {
        self.call(Method::SetBootDevice { machine: machine.clone(), device }, self.timeouts.query).await
    }
}

#[async_trait]
impl Console for ProcessProvider {
    async fn read(&self, machine: &ResourcePath) -> Result<BootLog, Failure> {
        let log: BootLog =
            self.call(Method::Console { machine: machine.clone() }, self.timeouts.query).await?;
        let console = log.console.iter().map(|line| self.context.redactor.redact(line)).collect();
        Ok(BootLog { console, ..log })
    }
}
