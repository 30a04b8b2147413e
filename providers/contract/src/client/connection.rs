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
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

use crate::client::redact::Redactor;
use crate::protocol::framing::{LINE_LIMIT, LineError, next_line, write_lines};
use crate::protocol::{
    self, CONTRACT_VERSION, Hello, HelloRejection, HelloResponse, Method, describe_json_error,
};
use crate::{Failure, FailureClass};

/// The pipes and the handle of a started provider process.
pub struct ProcessPipes {
    /// The provider's standard output.
    pub reader: Box<dyn AsyncRead + Send + Unpin>,
    /// The provider's standard input.
    pub writer: Box<dyn AsyncWrite + Send + Unpin>,
    /// The handle that stops the process.
    pub handle: Box<dyn ProcessHandle>,
}

/// Controls the lifetime of a provider process.
#[async_trait]
pub trait ProcessHandle: Send {
    /// Kills the process immediately.
    fn kill(&mut self);
    /// Waits briefly for the process to exit, kills it otherwise, and describes how it exited. The text is
    /// not redacted.
    async fn wait_for_exit(&mut self) -> String;
}

/// A connection to a provider that has completed the handshake.
pub(crate) struct Handshake {
    pub(crate) connection: Connection,
    pub(crate) hello_response: HelloResponse,
}

/// The provider's name for errors and logs, and the redactor that keeps user data out of them.
#[derive(Clone)]
pub struct LogContext {
    pub(crate) name: Arc<str>,
    pub(crate) redactor: Arc<Redactor>,
}

impl LogContext {
    pub(crate) fn failure(&self, class: FailureClass, text: &str) -> Failure {
        Failure::new(class, format!("provider `{}` {}", self.name, self.redactor.redact(text)))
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
    pending: BTreeMap<u64, oneshot::Sender<Result<Value, Failure>>>,
    /// The reason why the connection closed, once it has.
    close_reason: Option<Failure>,
    last_response_at: Instant,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Extra time after a call's deadline, so that the provider's own timeout error can arrive.
const GRACE: Duration = Duration::from_secs(2);

impl Drop for Connection {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

/// Sends `hello` and waits up to `limit` for the provider's response.
pub(crate) async fn handshake(
    mut pipes: ProcessPipes,
    hello: &Hello,
    context: LogContext,
    limit: Duration,
) -> Result<Handshake, Failure> {
    let mut reader = BufReader::new(pipes.reader);
    let exchange = async {
        // Ignore write errors: reading the output shows whether the process has exited.
        let _ = pipes.writer.write_all(protocol::hello(hello).as_bytes()).await;
        let _ = pipes.writer.flush().await;
        read_handshake_reply(&mut reader).await
    };
    let hello_response = match timeout(limit, exchange).await {
        Err(_) => {
            pipes.handle.kill();
            let text = format!(
                "did not complete the handshake within {limit:?}; it {}",
                pipes.handle.wait_for_exit().await
            );
            return Err(context.failure(FailureClass::Transient, &text));
        }
        Ok(HandshakeReply::Accepted(hello_response)) if hello_response.contract != CONTRACT_VERSION => {
            let text = format!(
                "{} implements contract version {}, but this Castrum implements version {CONTRACT_VERSION}",
                hello_response.version, hello_response.contract
            );
            let hint = "use provider and Castrum releases with the same contract version";
            return Err(context.failure(FailureClass::Unsupported, &text).with_hint(hint));
        }
        Ok(HandshakeReply::Accepted(hello_response)) => hello_response,
        Ok(HandshakeReply::Refused(refusal)) => return Err(context.redact_failure(refusal.failure)),
        Ok(HandshakeReply::Malformed(text)) => return Err(context.protocol_violation(&text)),
        Ok(HandshakeReply::Eof) => {
            let text = format!("did not complete the handshake; it {}", pipes.handle.wait_for_exit().await);
            return Err(context.failure(FailureClass::Transient, &text));
        }
    };
    let (outbox, lines) = unbounded_channel();
    let shared = Arc::new(Shared {
        context,
        state: Mutex::new(State {
            pending: BTreeMap::new(),
            close_reason: None,
            last_response_at: Instant::now(),
        }),
        kill: Notify::new(),
    });
    let (closed_sender, closed) = watch::channel(false);
    let reading = tokio::spawn(read_lines(reader, pipes.handle, Arc::clone(&shared), closed_sender));
    let writing = tokio::spawn(write_lines(pipes.writer, lines));
    let tasks = [reading.abort_handle(), writing.abort_handle()];
    Ok(Handshake {
        connection: Connection { shared, outbox, next_id: AtomicU64::new(1), closed, tasks },
        hello_response,
    })
}

enum HandshakeReply {
    Accepted(HelloResponse),
    Refused(HelloRejection),
    Malformed(String),
    Eof,
}

async fn read_handshake_reply(reader: &mut (impl tokio::io::AsyncBufRead + Unpin)) -> HandshakeReply {
    let mut line = Vec::new();
    loop {
        let line = match next_line(reader, &mut line, LINE_LIMIT).await {
            Ok(Some(line)) => line,
            Ok(None) | Err(LineError::Read(_)) => return HandshakeReply::Eof,
            Err(error) => return HandshakeReply::Malformed(error.to_string()),
        };
        let Some(message) = parse(&line) else { return HandshakeReply::Malformed(describe_malformed(&line)) };
        let read = match message["type"].as_str() {
            Some("hello") => serde_json::from_value(message).map(HandshakeReply::Accepted),
            Some("reject") => serde_json::from_value(message).map(HandshakeReply::Refused),
            _ => continue,
        };
        return read.unwrap_or_else(|error| HandshakeReply::Malformed(describe_json_error(&error)));
    }
}

/// Parses a line. Only a JSON object is a valid message.
fn parse(line: &[u8]) -> Option<Value> {
    serde_json::from_slice(line).ok().filter(Value::is_object)
}

fn describe_malformed(line: &[u8]) -> String {
    let text = String::from_utf8_lossy(line);
    format!("expected a JSON object, found: {}", text.chars().take(80).collect::<String>())
}

impl LogContext {
    fn protocol_violation(&self, text: &str) -> Failure {
        self.failure(FailureClass::Invalid, &format!("violated the protocol: {text}")).with_hint(
            "a provider must write only protocol messages to standard output, and logs to standard error",
        )
    }
}

async fn read_lines(
    mut reader: BufReader<Box<dyn AsyncRead + Send + Unpin>>,
    mut handle: Box<dyn ProcessHandle>,
    shared: Arc<Shared>,
    closed: watch::Sender<bool>,
) {
    let mut line = Vec::new();
    let violation = loop {
        let read = tokio::select! {
            read = next_line(&mut reader, &mut line, LINE_LIMIT) => read,
            () = shared.kill.notified() => {
                handle.kill();
                break None;
            }
        };
        match read {
            Ok(Some(line)) => match parse(&line) {
                Some(message) => shared.handle_message(message),
                None => break Some(describe_malformed(&line)),
            },
            Ok(None) | Err(LineError::Read(_)) => break None,
            Err(error) => break Some(error.to_string()),
        }
    };
    let failure = match violation {
        Some(text) => {
            handle.kill();
            shared.context.protocol_violation(&text)
        }
        None => shared.context.failure(FailureClass::Transient, &handle.wait_for_exit().await),
    };
    let pending = {
        let mut state = shared.state();
        state.close_reason = Some(failure.clone());
        std::mem::take(&mut state.pending)
    };
    closed.send_replace(true);
    for sender in pending.into_values() {
        let _ = sender.send(Err(failure.clone()));
    }
    // Reap the process, including one that was killed for a protocol violation.
    handle.wait_for_exit().await;
}

impl Shared {
    fn handle_message(&self, mut message: Value) {
        let id = message["id"].as_u64();
        let message_type = message["type"].as_str().unwrap_or_default().to_owned();
        let result = match (message_type.as_str(), id) {
            ("response", Some(_)) => Ok(message["result"].take()),
            ("failure", Some(_)) => Err(match serde_json::from_value(message["failure"].take()) {
                Ok(failure) => self.context.redact_failure(failure),
                Err(error) => self.context.protocol_violation(&format!(
                    "malformed error response ({})",
                    describe_json_error(&error)
                )),
            }),
            _ => {
                tracing::debug!(provider = &*self.context.name, "ignoring a message of an unknown type");
                return;
            }
        };
        let mut state = self.state();
        state.last_response_at = Instant::now();
        let awaited = id.and_then(|id| state.pending.remove(&id));
        drop(state);
        if let Some(awaited) = awaited {
            let _ = awaited.send(result);
        } else {
            // A duplicate response, or a response to a cancelled call.
            tracing::debug!(
                provider = &*self.context.name,
                id,
                "ignoring a response that matches no pending call"
            );
        }
    }
}

impl Connection {
    /// The reason why the connection closed, or `None` while it is open.
    pub(crate) fn close_reason(&self) -> Option<Failure> {
        self.shared.state().close_reason.clone()
    }

    /// Kills the provider process immediately.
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
        let _ = self.outbox.send(protocol::shutdown());
        if !self.wait_closed(limit).await {
            self.kill();
        }
    }

    /// Sends a call and waits for the response until the deadline. Dropping the future cancels the call.
    pub(crate) async fn call(&self, method: &Method, deadline: Duration) -> Result<Value, Failure> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let deadline_ms = u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX);
        let line = protocol::call(id, deadline_ms, method);
        if line.len() > LINE_LIMIT {
            return Err(self.shared.context.failure(
                FailureClass::Invalid,
                "cannot be sent this request, which exceeds the message size limit",
            ));
        }
        let (sender, mut receiver) = oneshot::channel();
        let sent = {
            let mut state = self.shared.state();
            if let Some(reason) = &state.close_reason {
                return Err(reason.clone());
            }
            state.pending.insert(id, sender);
            Instant::now()
        };
        let _pending_call = PendingCall { connection: self, id };
        let _ = self.outbox.send(line);
        match timeout(deadline + GRACE, &mut receiver).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(self
                .shared
                .context
                .failure(FailureClass::Transient, "closed the connection before responding")),
            Err(_) => {
                if self.shared.state().last_response_at <= sent {
                    // The process has sent nothing since the request, so assume that it hangs. The next call
                    // restarts it.
                    self.kill();
                }
                Err(self
                    .shared
                    .context
                    .failure(FailureClass::Transient, &format!("did not respond within {deadline:?}")))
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
            let _ = self.connection.outbox.send(protocol::cancel(self.id));
        }
    }
}
