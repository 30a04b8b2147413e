//! One connection to a provider process. Sends numbered calls and matches the responses, which arrive in any
//! order.
//!
//! Every wait has a timeout: the handshake, each response, and the final log output of an exiting process.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use serde_json::Value;
use tokio::io::{AsyncBufRead, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

use crate::client::redact::Redactor;
use crate::protocol::framing::{LINE_LIMIT, LineError, next_line, write_lines};
use crate::protocol::{
    CONTRACT_VERSION, ClientMessage, Hello, HelloRejection, HelloResponse, Method, VERSION_HINT,
    describe_json_error, encode,
};
use crate::{Failure, FailureClass, Launcher, Progress, ProgressUpdate};

/// The pipes and the handle of a started provider process.
pub struct ProcessPipes {
    /// The provider's standard output.
    pub reader: Box<dyn AsyncRead + Send + Unpin>,
    /// The provider's standard input.
    pub writer: Box<dyn AsyncWrite + Send + Unpin>,
    pub handle: Box<dyn ProcessHandle>,
}

/// Controls the lifetime of a provider process.
#[async_trait]
pub trait ProcessHandle: Send {
    fn kill(&mut self);
    /// Waits briefly for the process to exit, kills it otherwise, and describes how it exited. The text is
    /// not redacted.
    async fn wait_for_exit(&mut self) -> String;
}

/// The provider's name for errors and logs, and the redactor that keeps user data out of them.
#[derive(Clone)]
pub struct LogContext {
    pub(crate) name: Arc<str>,
    pub(crate) redactor: Arc<Redactor>,
}

impl LogContext {
    pub(crate) fn new(launcher: &dyn Launcher) -> Self {
        Self { name: launcher.name().into(), redactor: Arc::default() }
    }

    pub(crate) fn failure(&self, class: FailureClass, text: &str) -> Failure {
        Failure::new(class, format!("provider `{}` {}", self.name, self.redactor.redact(text)))
    }

    pub(crate) fn invalid(&self, text: &str) -> Failure {
        self.failure(FailureClass::Invalid, text)
    }

    pub(crate) fn transient(&self, text: &str) -> Failure {
        self.failure(FailureClass::Transient, text)
    }

    fn protocol_violation(&self, text: &str) -> Failure {
        self.invalid(&format!("violated the protocol: {text}")).with_hint(
            "a provider must write only protocol messages to standard output, and logs to standard error",
        )
    }

    pub(crate) fn redact_failure(&self, mut failure: Failure) -> Failure {
        failure.message = self.redactor.redact(&failure.message);
        failure.hint = failure.hint.map(|hint| self.redactor.redact(&hint));
        failure
    }
}

/// An open connection to a provider process.
pub(crate) struct Connection {
    shared: Arc<Shared>,
    outbox: UnboundedSender<String>,
    next_id: AtomicU64,
    closed: watch::Receiver<bool>,
    tasks: [AbortHandle; 2],
}

struct Shared {
    context: LogContext,
    state: Mutex<State>,
    kill: Notify,
}

struct State {
    pending: BTreeMap<u64, Caller>,
    /// The reason why the connection closed, once it has.
    close_reason: Option<Failure>,
    last_message_at: Instant,
}

/// The recipients of a pending call's result and progress reports.
struct Caller {
    result: oneshot::Sender<Result<Value, Failure>>,
    progress: Progress,
}

/// Extra time after a call's deadline, so that the provider's own timeout error can arrive.
const GRACE: Duration = Duration::from_secs(2);

impl Drop for Connection {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

/// Reads the next message. Returns `None` at the end of the output, and an error for a protocol violation.
/// Cancel-safe, like [`next_line`].
async fn next_message(
    reader: &mut (impl AsyncBufRead + Unpin),
    buffer: &mut Vec<u8>,
) -> Result<Option<Value>, String> {
    let line = match next_line(reader, buffer, LINE_LIMIT).await {
        Ok(Some(line)) => line,
        Ok(None) | Err(LineError::Read(_)) => return Ok(None),
        Err(error) => return Err(error.to_string()),
    };
    serde_json::from_slice(&line).ok().filter(Value::is_object).map(Some).ok_or_else(|| {
        // The redactor shortens the text. It would not recognize a secret that was cut here.
        format!("expected a JSON object, found: {}", String::from_utf8_lossy(&line))
    })
}

/// Reads the provider's response to `hello`. Returns `None` if its output ends first.
async fn read_hello_response(
    reader: &mut (impl AsyncBufRead + Unpin),
    context: &LogContext,
) -> Result<Option<HelloResponse>, Failure> {
    let violation = |text: String| context.protocol_violation(&text);
    let malformed = |error: serde_json::Error| violation(describe_json_error(&error));
    while let Some(message) = next_message(reader, &mut Vec::new()).await.map_err(violation)? {
        if message["type"] == "hello" {
            return serde_json::from_value(message).map(Some).map_err(malformed);
        }
        if message["type"] == "reject" {
            let HelloRejection { failure } = serde_json::from_value(message).map_err(malformed)?;
            return Err(context.redact_failure(failure));
        }
    }
    Ok(None)
}

/// Delivers responses until the process exits, is killed or violates the protocol. Then fails all pending calls.
async fn read_lines(
    mut reader: BufReader<Box<dyn AsyncRead + Send + Unpin>>,
    mut handle: Box<dyn ProcessHandle>,
    shared: Arc<Shared>,
    closed: watch::Sender<bool>,
) {
    let mut line = Vec::new();
    let violation = loop {
        let read = tokio::select! {
            read = next_message(&mut reader, &mut line) => read,
            () = shared.kill.notified() => {
                handle.kill();
                break None;
            }
        };
        match read {
            Ok(Some(message)) => shared.handle_message(message),
            end => break end.err(),
        }
    };

    let failure = match violation {
        Some(text) => {
            handle.kill();
            shared.context.protocol_violation(&text)
        }
        None => shared.context.transient(&handle.wait_for_exit().await),
    };

    let pending = {
        let mut state = shared.state();
        state.close_reason = Some(failure.clone());
        std::mem::take(&mut state.pending)
    };
    closed.send_replace(true);
    for caller in pending.into_values() {
        let _ = caller.result.send(Err(failure.clone()));
    }

    // Reap the process, including one that was killed for a protocol violation.
    handle.wait_for_exit().await;
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn forward_progress(&self, id: u64, mut message: Value) {
        let progress = {
            let mut state = self.state();
            state.last_message_at = Instant::now();
            state.pending.get(&id).map(|caller| caller.progress.clone())
        };
        if let (Some(progress), Some(text)) = (progress, message["message"].as_str()) {
            let text = self.context.redactor.redact(text);
            // An unknown boot stage becomes `None`, so that the progress message is still forwarded.
            let stage = serde_json::from_value(message["stage"].take()).ok();
            progress.send(ProgressUpdate { stage, message: text });
        }
    }

    fn handle_message(&self, mut message: Value) {
        let context = &self.context;
        let provider = &*self.context.name;
        let (id, result) = match (message["id"].as_u64(), message["type"].as_str()) {
            (Some(id), Some("progress")) => return self.forward_progress(id, message),
            (Some(id), Some("response")) => (id, Ok(message["result"].take())),
            (Some(id), Some("failure")) => match serde_json::from_value(message["failure"].take()) {
                Ok(failure) => (id, Err(context.redact_failure(failure))),
                Err(error) => {
                    let text = format!("malformed error response ({})", describe_json_error(&error));
                    (id, Err(context.protocol_violation(&text)))
                }
            },
            _ => return tracing::debug!(provider, "ignoring a message of an unknown type"),
        };
        let mut state = self.state();
        state.last_message_at = Instant::now();
        if let Some(caller) = state.pending.remove(&id) {
            let _ = caller.result.send(result);
        } else {
            // A duplicate response, or a response to a cancelled call.
            tracing::debug!(provider, id, "ignoring a response that matches no pending call");
        }
    }
}

impl Connection {
    /// Starts a provider process, sends `hello` and waits up to `limit` for the response.
    pub(crate) async fn open(
        launcher: &dyn Launcher,
        hello: &Hello,
        context: &LogContext,
        limit: Duration,
    ) -> Result<(Arc<Self>, HelloResponse), Failure> {
        let ProcessPipes { reader, mut writer, mut handle } = launcher.launch(context).await?;
        let mut reader = BufReader::new(reader);

        let exchange = async {
            // Ignore write errors: reading the output shows whether the process has exited.
            let _ = writer.write_all(encode(&ClientMessage::Hello(hello)).as_bytes()).await;
            let _ = writer.flush().await;
            read_hello_response(&mut reader, context).await
        };
        let Ok(response) = timeout(limit, exchange).await else {
            handle.kill();
            let exit = handle.wait_for_exit().await;
            let text = format!("did not complete the handshake within {limit:?}; it {exit}");
            return Err(context.transient(&text));
        };
        let Some(response) = response? else {
            let exit = handle.wait_for_exit().await;
            return Err(context.transient(&format!("did not complete the handshake; it {exit}")));
        };

        if response.contract != CONTRACT_VERSION {
            let text = format!(
                "{} implements contract version {}, but this Castrum implements version {CONTRACT_VERSION}",
                response.version, response.contract
            );
            return Err(context.failure(FailureClass::Unsupported, &text).with_hint(VERSION_HINT));
        }

        let state = State { pending: BTreeMap::new(), close_reason: None, last_message_at: Instant::now() };
        let shared = Arc::new(Shared { context: context.clone(), state: state.into(), kill: Notify::new() });
        let (outbox, lines) = unbounded_channel();
        let (closed_sender, closed) = watch::channel(false);
        let reading = tokio::spawn(read_lines(reader, handle, Arc::clone(&shared), closed_sender));
        let writing = tokio::spawn(write_lines(writer, lines));
        let tasks = [reading.abort_handle(), writing.abort_handle()];
        Ok((Arc::new(Self { shared, outbox, next_id: AtomicU64::new(1), closed, tasks }), response))
    }

    pub(crate) fn is_open(&self) -> bool {
        self.shared.state().close_reason.is_none()
    }

    pub(crate) fn kill(&self) {
        self.shared.kill.notify_one();
    }

    /// Waits up to `limit` for the connection to close. Returns whether it closed.
    pub(crate) async fn wait_closed(&self, limit: Duration) -> bool {
        let mut closed = self.closed.clone();
        timeout(limit, closed.wait_for(|closed| *closed)).await.is_ok()
    }

    /// Sends `shutdown` and kills the process if it has not exited within `limit`.
    pub(crate) async fn shutdown(&self, limit: Duration) {
        let _ = self.outbox.send(encode(&ClientMessage::Shutdown));
        if !self.wait_closed(limit).await {
            self.kill();
        }
    }

    /// Sends a call and waits up to `deadline` plus `GRACE` for the response. Dropping the future cancels it.
    pub(crate) async fn call(&self, method: &Method, deadline: Duration) -> Result<Value, Failure> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let deadline_ms = u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX);
        let line = encode(&ClientMessage::Call { id, deadline_ms, method });
        let context = &self.shared.context;
        if line.len() > LINE_LIMIT {
            return Err(context.invalid("cannot be sent this request, which exceeds the message size limit"));
        }

        let (sender, mut receiver) = oneshot::channel();
        let sent = {
            let mut state = self.shared.state();
            if let Some(reason) = &state.close_reason {
                return Err(reason.clone());
            }
            state.pending.insert(id, Caller { result: sender, progress: Progress::current() });
            Instant::now()
        };
        let _pending_call = PendingCall { connection: self, id };
        let _ = self.outbox.send(line);

        match timeout(deadline + GRACE, &mut receiver).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(context.transient("closed the connection before responding")),
            Err(_) => {
                if self.shared.state().last_message_at <= sent {
                    // The process has sent nothing since the request, so assume that it hangs. The next call
                    // restarts it.
                    self.kill();
                }
                Err(context.transient(&format!("did not respond within {deadline:?}")))
            }
        }
    }
}

/// A call in flight. Dropping it before the response arrives sends `cancel` to the provider.
struct PendingCall<'a> {
    connection: &'a Connection,
    id: u64,
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        if self.connection.shared.state().pending.remove(&self.id).is_some() {
            let _ = self.connection.outbox.send(encode(&ClientMessage::Cancel { id: self.id }));
        }
    }
}
