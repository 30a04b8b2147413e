//! The server side of the provider protocol: serves a [`Provider`] on standard input and output.
//!
//! The server builds the provider from the `hello` message, or rejects the message and exits. It then runs
//! calls concurrently, each until it completes, times out or is cancelled. On `shutdown` or at the end of the
//! input, it drops the running calls and then the provider, which stops its helper processes, and exits.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize as _, Serialize};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

use crate::protocol::framing::{LINE_LIMIT, LineError, next_line, write_lines};
use crate::protocol::{
    CONTRACT_VERSION, Hello, HelloResponse, Method, ServerMessage, VERSION_HINT, WireCapabilities,
    WireValidationRequest, describe_json_error, encode,
};
use crate::{Failure, Progress, ProgressUpdate, Provider, Validation, ValidationRequest};

/// The name, version and settings validator of a provider executable.
#[derive(Debug, Clone, Copy)]
pub struct ProviderMetadata {
    /// The provider's name, as in `castrum-provider-NAME`.
    pub name: &'static str,
    pub version: &'static str,
    /// Checks a site's settings without credentials or network access.
    pub validate: fn(&ValidationRequest) -> Validation,
}

/// Why serving ended early.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// Reading the input failed, or a line exceeded the length limit.
    #[error("failed to read the input")]
    Read(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("the input does not start with a valid `hello` message: {0}")]
    InvalidHello(String),
    #[error("the provider rejected the `hello` message")]
    Refused(#[source] Failure),
}

impl From<LineError> for ServeError {
    fn from(error: LineError) -> Self {
        Self::Read(Box::new(error))
    }
}

/// How long to wait for queued responses to be written before exiting.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for cancelled tasks to end. A task that is inside a blocking call cannot be cancelled.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(500);

/// Serves one provider on standard input and output until the input ends. A provider's `main` needs to call
/// nothing else.
pub fn run<P, F>(info: ProviderMetadata, build: impl FnOnce(Hello) -> F) -> ExitCode
where
    P: Provider + 'static,
    F: Future<Output = Result<P, Failure>>,
{
    let runtime = match tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("failed to start the async runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    let served = runtime.block_on(serve(info, build, tokio::io::stdin(), tokio::io::stdout()));
    // This drops the provider's background tasks, which may own helper processes.
    runtime.shutdown_timeout(CANCEL_TIMEOUT);
    match served {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Serves the provider that `build` creates from the `hello` message, until `shutdown` or the end of the
/// input.
pub async fn serve<P, F>(
    info: ProviderMetadata,
    build: impl FnOnce(Hello) -> F,
    reader: impl AsyncRead + Unpin,
    writer: impl AsyncWrite + Unpin + Send + 'static,
) -> Result<(), ServeError>
where
    P: Provider + 'static,
    F: Future<Output = Result<P, Failure>>,
{
    let (outbox, lines) = unbounded_channel();
    let writing = tokio::spawn(write_lines(writer, lines));
    let result = handshake_and_serve(info, build, BufReader::new(reader), outbox).await;
    // Do not block on a client that has stopped reading.
    let _ = timeout(FLUSH_TIMEOUT, writing).await;
    result
}

async fn handshake_and_serve<P, F>(
    info: ProviderMetadata,
    build: impl FnOnce(Hello) -> F,
    mut reader: BufReader<impl AsyncRead + Unpin>,
    outbox: UnboundedSender<String>,
) -> Result<(), ServeError>
where
    P: Provider + 'static,
    F: Future<Output = Result<P, Failure>>,
{
    let Some(first) = next_line(&mut reader, &mut Vec::new(), LINE_LIMIT).await? else { return Ok(()) };
    let (hello, to_validate) = read_hello(&first)?;

    let built = if hello.contract != CONTRACT_VERSION {
        Err(version_mismatch(info, hello.contract))
    } else if let Some(request) = to_validate {
        let validation = (info.validate)(&request.into_request(hello.settings));
        let _ = outbox.send(encode(&ServerMessage::Validated(Box::new(validation))));
        return Ok(());
    } else {
        build(hello).await
    };
    let provider = match built {
        Ok(provider) => provider,
        Err(failure) => {
            let _ = outbox.send(encode(&ServerMessage::Reject { failure: &failure }));
            return Err(ServeError::Refused(failure));
        }
    };

    let _ = outbox.send(encode(&ServerMessage::Hello(Box::new(HelloResponse {
        contract: CONTRACT_VERSION,
        provider: info.name.to_owned(),
        version: info.version.to_owned(),
        capabilities: WireCapabilities::from_capabilities(&provider.capabilities()),
    }))));

    let mut dispatcher =
        Dispatcher { provider: Arc::new(provider), outbox, running: JoinSet::new(), calls: BTreeMap::new() };
    let mut line = Vec::new();
    let ended = loop {
        tokio::select! {
            read = next_line(&mut reader, &mut line, LINE_LIMIT) => match read {
                Ok(Some(line)) if dispatcher.handle_line(&line) => {}
                other => break other.map(drop),
            },
            Some(done) = dispatcher.running.join_next() => dispatcher.finish_call(done),
        }
    };

    // Running calls share the provider, so it is only dropped with the dispatcher if they have ended.
    let _ = timeout(CANCEL_TIMEOUT, dispatcher.running.shutdown()).await;
    Ok(ended?)
}

/// Parses the `hello` message, and its field `validate` if the message asks for validation only.
fn read_hello(line: &[u8]) -> Result<(Hello, Option<WireValidationRequest>), ServeError> {
    let value: Value = serde_json::from_slice(line)
        .map_err(|error| ServeError::InvalidHello(describe_json_error(&error)))?;
    if value["type"] != "hello" {
        return Err(ServeError::InvalidHello("the first message has another type".to_owned()));
    }
    // Another contract version may have a different `hello` format, so report the version.
    let version = value["contract"].as_u64().map(|version| format!("contract version {version}, "));
    let malformed = |error: serde_json::Error| {
        ServeError::InvalidHello(version.clone().unwrap_or_default() + &describe_json_error(&error))
    };
    let to_validate = value.get("validate").map(WireValidationRequest::deserialize).transpose();
    Ok((Hello::deserialize(&value).map_err(malformed)?, to_validate.map_err(malformed)?))
}

fn version_mismatch(info: ProviderMetadata, version: u32) -> Failure {
    let text = format!(
        "provider `{}` {} implements contract version {CONTRACT_VERSION}, but the client requested version {version}",
        info.name, info.version
    );
    Failure::unsupported(text).with_hint(VERSION_HINT)
}

type CallResult = (u64, Result<Value, Failure>);

/// Runs calls concurrently and sends their responses.
struct Dispatcher<P> {
    provider: Arc<P>,
    outbox: UnboundedSender<String>,
    running: JoinSet<CallResult>,
    calls: BTreeMap<u64, AbortHandle>,
}

impl<P: Provider + 'static> Dispatcher<P> {
    /// Handles one input line. Returns `false` on `shutdown`.
    fn handle_line(&mut self, line: &[u8]) -> bool {
        let message: Value = match serde_json::from_slice(line) {
            Ok(message) => message,
            Err(error) => {
                tracing::warn!("ignoring a line that is not valid JSON: {}", describe_json_error(&error));
                return true;
            }
        };
        let id = message["id"].as_u64();
        match (message["type"].as_str(), id) {
            (Some("shutdown"), _) => return false,
            (Some("call"), Some(id)) => self.call(id, message),
            (Some("cancel"), Some(id)) => {
                if let Some(call) = self.calls.remove(&id) {
                    call.abort();
                }
            }
            (message_type, _) => tracing::warn!("ignoring a message of unknown type {message_type:?}"),
        }
        true
    }

    fn call(&mut self, id: u64, message: Value) {
        if self.calls.contains_key(&id) {
            return self.respond(id, &Err(Failure::invalid(format!("call id {id} is already in use"))));
        }

        let deadline = message["deadline_ms"].as_u64().map_or(Duration::MAX, Duration::from_millis);
        let Ok(method) = serde_json::from_value::<Method>(message) else {
            // Omit the serde error, which may quote user data.
            return self.respond(id, &Err(Failure::invalid("failed to parse the call")));
        };

        let provider = Arc::clone(&self.provider);
        // The sender is weak, so that a reporter that outlives its call does not delay the exit.
        let outbox = self.outbox.downgrade();
        let report = move |update: ProgressUpdate| {
            if let Some(outbox) = outbox.upgrade() {
                let _ = outbox.send(encode(&ServerMessage::Progress { id, update: &update }));
            }
        };

        let work = async move {
            let done = timeout(deadline, Progress::scope(report, perform(&*provider, method))).await;
            let late = || Failure::transient("the call exceeded its deadline");
            (id, done.unwrap_or_else(|_| Err(late())))
        };
        self.calls.insert(id, self.running.spawn(work));
    }

    fn finish_call(&mut self, done: Result<CallResult, tokio::task::JoinError>) {
        let (id, result) = match done {
            Ok(finished) => finished,
            Err(error) if error.is_cancelled() => return,
            Err(error) => match self.calls.iter().find(|(_, call)| call.id() == error.id()) {
                Some((id, _)) => (*id, Err(Failure::invalid("the provider panicked, which is a bug"))),
                None => return,
            },
        };
        self.calls.remove(&id);
        self.respond(id, &result);
    }

    fn respond(&self, id: u64, result: &Result<Value, Failure>) {
        let mut line = encode(&match result {
            Ok(result) => ServerMessage::Response { id, result },
            Err(failure) => ServerMessage::Failure { id, failure },
        });
        if line.len() > LINE_LIMIT {
            let failure = Failure::invalid(format!("the response is longer than {LINE_LIMIT} bytes"));
            line = encode(&ServerMessage::Failure { id, failure: &failure });
        }
        // Ignore a failed send: the client has exited, so the input ends too and the server stops.
        let _ = self.outbox.send(line);
    }
}

async fn perform(provider: &impl Provider, method: Method) -> Result<Value, Failure> {
    let power = || {
        provider.power().ok_or_else(|| Failure::unsupported("this provider does not support power control"))
    };
    let images = || {
        provider.images().ok_or_else(|| Failure::unsupported("this provider does not support image lookup"))
    };
    let console =
        || provider.console().ok_or_else(|| Failure::unsupported("this provider cannot read a console"));

    match method {
        Method::Observe => value(provider.observe().await),
        Method::Ensure { request } => {
            let text = "the resource has properties that this version of the provider does not support";
            let outdated = || Failure::unsupported(text).with_hint("upgrade the provider");
            value(provider.ensure(&request.into_request().ok_or_else(outdated)?).await?)
        }
        Method::Remove { path } => value(provider.remove(&path).await?),
        Method::PowerState { machine } => value(power()?.state(&machine).await?),
        Method::PowerSet { machine, power: desired } => value(power()?.set(&machine, desired).await?),
        Method::PowerKill { machine } => value(power()?.kill(&machine).await?),
        Method::SetBootDevice { machine, device } => value(power()?.set_boot_device(&machine, device).await?),
        Method::Console { machine } => value(console()?.read(&machine).await?),
        Method::Preflight { machines } => value(provider.preflight(&machines).await),
        Method::Billing { resources } => value(provider.billing(&resources).await?),
        Method::FindImage { release, architecture } => value(images()?.find(&release, architecture).await?),
        Method::Unknown => Err(Failure::unsupported("unknown method")),
    }
}

fn value(response: impl Serialize) -> Result<Value, Failure> {
    serde_json::to_value(response)
        .map_err(|error| Failure::invalid(format!("failed to serialize the response: {error}")))
}
