//! Joins or leaves a component's own cluster, such as a Swarm. Outputs from peers (join tokens) are redacted
//! in errors.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use castrum_model::call::Call;
use castrum_model::manifest::{Assertion, ComponentManifest, MembershipManifest};
use castrum_model::names::Role;
use castrum_model::network::Port;
use castrum_model::status::Verdict;
use rustls::ClientConfig;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::availability::run_availability_script;
use super::call::{self, CallError, accepted};
use crate::api::Context;
use crate::checks::assertion::{confirm_false, evaluate};
use crate::error::chain;
use crate::host::systemd::{Systemd, SystemdError};
use crate::http::HttpError;
use crate::identity::Tls;
use crate::paths::Paths;
use crate::preflight::ports::{is_listened_on, listening_component};

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of one join or leave call. A join may first have to fetch state from other members.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a component gets to complete an interrupted join on its own.
const PARTIAL_JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a component gets to release its ports after leaving.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_RESPONSE_BYTES: usize = 1 << 20;
const PLACEHOLDER_PREFIX: &str = "${output:";

/// Why joining or leaving a component's cluster failed.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("the component `{0}` does not form a cluster that a node could join")]
    NoMembership(String),
    #[error("the output `{0}` is required, but the manifest names no peer that provides it")]
    NoOutputSource(String),
    #[error("failed to read the output `{output}` from `{peer}`")]
    Output { peer: String, output: String, source: HttpError },
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("the join calls succeeded, but the node is still not a member: {0}")]
    NotJoined(String),
    #[error("the leave calls succeeded, but the component does not confirm that the node left: {0}")]
    StillMember(String),
    #[error("the leave calls succeeded, but a process still listens on port {0}")]
    PortStillOpen(u16),
    #[error("failed to restart the component that still holds a membership port")]
    Restart(#[source] SystemdError),
}

/// Joins the component's cluster, unless the node is already a member.
pub(crate) async fn join(
    context: &Context,
    tls: &Tls,
    component: &ComponentManifest,
) -> Result<(), JoinError> {
    let membership = component.membership.as_ref();
    let membership = membership.ok_or_else(|| JoinError::NoMembership(component.name.to_string()))?;
    if is_member(tls, &membership.member).await.is_ok() {
        return Ok(());
    }
    let outputs = fetch_outputs(context, component, membership).await?;
    for call in &membership.calls {
        if let Err(error) = send_call(tls, call, &outputs).await {
            recover_partial_join(context, tls, membership, error).await?;
        }
    }
    wait_until_joined(tls, component).await?;
    // Remove entries of earlier machines with this node's name. For a master, the CLI does that.
    let stale = component.availability.as_ref().and_then(|scripts| scripts.stale_members.as_ref());
    if let Some(stale) = stale.filter(|_| context.identity.role != Role::Master) {
        let removal = async {
            let id = run_availability_script(&stale.identify, &[]).await.map_err(|error| chain(&error))?;
            context
                .cluster
                .request_stale_member_removal(&component.name, &id)
                .await
                .map_err(|error| chain(&error))
        };
        // The members that a replaced machine left behind are harmless, so a failure is only logged.
        if let Err(error) = removal.await {
            tracing::warn!(component = %component.name, error, "failed to remove stale members with this node's name");
        }
    }
    Ok(())
}

/// Repeats `attempt` until it succeeds. Returns the first error that occurs after `time_limit` has passed.
async fn retry<E, F: Future<Output = Result<(), E>>>(
    time_limit: Duration,
    attempt: impl Fn() -> F,
) -> Result<(), E> {
    let until = Instant::now() + time_limit;
    loop {
        let result = attempt().await;
        if result.is_ok() || Instant::now() > until {
            return result;
        }
        sleep(POLL_INTERVAL).await;
    }
}

pub(crate) async fn wait_until_joined(tls: &Tls, component: &ComponentManifest) -> Result<(), JoinError> {
    let Some(membership) = &component.membership else { return Ok(()) };
    retry(CONFIRM_TIMEOUT, || is_member(tls, &membership.member)).await.map_err(JoinError::NotJoined)
}

/// Handles a failed join call. On a non-master, a 503 may mean that an earlier join is stuck halfway.
/// Succeeds if that join completes within [`PARTIAL_JOIN_TIMEOUT`]; otherwise leaves, so that the next
/// attempt starts clean, and fails. Any other `error` is returned unchanged.
async fn recover_partial_join(
    context: &Context,
    tls: &Tls,
    membership: &MembershipManifest,
    error: JoinError,
) -> Result<(), JoinError> {
    let partial = matches!(error, JoinError::Call(CallError::Refused { status: 503, .. }));
    // A master never leaves: it may already be a voter, and would lose its vote permanently.
    let is_master = context.identity.role == Role::Master;
    if !partial || is_master || membership.outputs_from.is_none() || membership.leave.is_empty() {
        return Err(error);
    }
    if retry(PARTIAL_JOIN_TIMEOUT, || is_member(tls, &membership.member)).await.is_ok() {
        return Ok(());
    }
    tracing::warn!(error = chain(&error), "the node is partially joined; leaving in order to join again");
    for call in &membership.leave {
        send_call(tls, call, &OutputValues::new()).await?;
    }
    Err(error)
}

/// Leaves the component's outdated cluster, after a new one was bootstrapped. A component that still listens
/// on a membership port afterwards is restarted, because the next join needs that port.
pub(crate) async fn leave(
    paths: &Paths,
    systemd: &Systemd,
    tls: &Tls,
    component: &ComponentManifest,
) -> Result<(), JoinError> {
    let Some(membership) = &component.membership else { return Ok(()) };
    for call in &membership.leave {
        send_call(tls, call, &OutputValues::new()).await?;
    }
    // Do not wait for a component without leave calls: it leaves together with its dependency.
    if !membership.leave.is_empty() {
        wait_until_left(Some(&tls.components), &membership.member).await?;
    }
    let Some(port) = port_still_open(paths, &membership.ports).await else { return Ok(()) };
    let component = listening_component(paths, port).ok_or(JoinError::PortStillOpen(port.number))?;
    tracing::warn!(%component, port = port.number, "restarting a component that left its cluster but still holds a port");
    systemd.restart(&component).await.map_err(JoinError::Restart)
}

/// Waits up to [`CONFIRM_TIMEOUT`] for the component to report that this node is not a member. The response
/// to the leave call is not reliable.
async fn wait_until_left(tls: Option<&Arc<ClientConfig>>, member: &Assertion) -> Result<(), JoinError> {
    retry(CONFIRM_TIMEOUT, || confirm_false(tls, member, QUERY_TIMEOUT)).await.map_err(JoinError::StillMember)
}

/// Waits for `ports` to close. Returns one that is still open after the timeout, or `None` if all closed.
async fn port_still_open(paths: &Paths, ports: &BTreeSet<Port>) -> Option<Port> {
    let all_closed =
        || async { ports.iter().find(|port| is_listened_on(paths, **port)).copied().map_or(Ok(()), Err) };
    retry(PORT_RELEASE_TIMEOUT, all_closed).await.err()
}

async fn is_member(tls: &Tls, member: &Assertion) -> Result<(), String> {
    let result = evaluate(Some(&tls.components), member, QUERY_TIMEOUT).await;
    if result.verdict == Verdict::Ok { Ok(()) } else { Err(result.summary) }
}

type OutputValues = BTreeMap<String, Value>;

async fn fetch_outputs(
    context: &Context,
    component: &ComponentManifest,
    membership: &MembershipManifest,
) -> Result<OutputValues, JoinError> {
    let mut needed = BTreeSet::new();
    for body in membership.calls.iter().filter_map(|call| call.body.as_ref()) {
        collect_output_names(body, &mut needed);
    }
    let mut outputs = OutputValues::new();
    for name in needed {
        let peer = membership.outputs_from.as_ref().ok_or_else(|| JoinError::NoOutputSource(name.clone()))?;
        let value = context.fetch_output(peer, &component.name, &name).await;
        let value = value.map_err(|source| JoinError::Output {
            peer: peer.name.to_string(),
            output: name.clone(),
            source,
        })?;
        outputs.insert(name, value);
    }
    Ok(outputs)
}

async fn send_call(tls: &Tls, call: &Call, outputs: &OutputValues) -> Result<(), JoinError> {
    let call =
        Call { body: call.body.as_ref().map(|body| substitute_outputs(body, outputs)), ..call.clone() };
    let redact = |message| redact_outputs(message, outputs);
    call::send(Some(&tls.components), &call, CALL_TIMEOUT, MAX_RESPONSE_BYTES, redact).await?;
    Ok(())
}

/// Returns a JSON string without its quotes, and any other value as JSON.
fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn redact_outputs(message: String, outputs: &OutputValues) -> String {
    let secrets = outputs.values().map(text).filter(|secret| !secret.is_empty());
    secrets.fold(message, |message, secret| message.replace(&secret, "***"))
}

fn collect_output_names(body: &Value, names: &mut BTreeSet<String>) {
    match body {
        Value::String(text) => {
            for rest in text.split(PLACEHOLDER_PREFIX).skip(1) {
                names.extend(rest.split_once('}').map(|(name, _)| name.to_owned()));
            }
        }
        Value::Array(items) => items.iter().for_each(|item| collect_output_names(item, names)),
        Value::Object(fields) => fields.values().for_each(|field| collect_output_names(field, names)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Fills in the `${output:NAME}` placeholders of a request body with values read from a peer. A string that
/// is exactly one placeholder takes the value's JSON type.
fn substitute_outputs(body: &Value, outputs: &OutputValues) -> Value {
    match body {
        Value::String(template) => {
            let sole_name = template.strip_prefix(PLACEHOLDER_PREFIX).and_then(|rest| rest.strip_suffix('}'));
            if let Some(value) = sole_name.and_then(|name| outputs.get(name)) {
                return value.clone();
            }
            Value::String(outputs.iter().fold(template.clone(), |filled, (name, value)| {
                filled.replace(&format!("{PLACEHOLDER_PREFIX}{name}}}"), &text(value))
            }))
        }
        Value::Array(items) => items.iter().map(|item| substitute_outputs(item, outputs)).collect(),
        Value::Object(fields) => Value::Object(
            fields.iter().map(|(key, field)| (key.clone(), substitute_outputs(field, outputs))).collect(),
        ),
        Value::Null | Value::Bool(_) | Value::Number(_) => body.clone(),
    }
}

pub(crate) async fn read_output(tls: &Tls, call: &Call, pointer: &str) -> Result<Value, String> {
    let response = call::request(Some(&tls.components), call, QUERY_TIMEOUT, MAX_RESPONSE_BYTES).await;
    let response = response.map_err(|error| chain(&error))?;
    if !accepted(call, response.status) {
        return Err(format!("the component returned status {}", response.status));
    }
    let value: Value = serde_json::from_slice(&response.body)
        .map_err(|_| "the component's response is not JSON".to_owned())?;
    value.pointer(pointer).cloned().ok_or_else(|| format!("the response has no value at `{pointer}`"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use castrum_model::network::Protocol;
    use serde_json::json;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    #[tokio::test(start_paused = true)]
    async fn waits_for_ports_to_close_and_reports_one_that_stays_open() {
        let dir = tempfile::tempdir().expect("a directory");
        let table = dir.path().join("proc/net/tcp");
        std::fs::create_dir_all(table.parent().expect("a directory")).expect("created");
        let line =
            "\n 0: 0100007F:1F0A 00000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 123 1 0 100\n";
        std::fs::write(&table, line).expect("written");
        let port = Port { number: 7946, protocol: Protocol::Tcp };
        let (paths, ports) = (Paths::new(dir.path()), BTreeSet::from([port]));
        assert_eq!(port_still_open(&paths, &ports).await, Some(port));
        let start = Instant::now();
        let ends = async {
            sleep(PORT_RELEASE_TIMEOUT / 2).await;
            std::fs::write(&table, "\n").expect("written");
        };
        assert_eq!(tokio::join!(port_still_open(&paths, &ports), ends).0, None);
        assert!(start.elapsed() >= PORT_RELEASE_TIMEOUT / 2, "it did not wait");
    }

    /// Starts a fake engine that returns `states` in order, and returns a membership assertion against it.
    async fn engine(states: &'static [&'static str]) -> Assertion {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        tokio::spawn(async move {
            for state in states {
                let (mut stream, _) = listener.accept().await.expect("a connection");
                let _ = stream.read(&mut [0; 1024]).await;
                let body = json!({ "state": state }).to_string();
                let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", body.len());
                let _ = stream.write_all((head + &body).as_bytes()).await;
            }
        });
        let definition = json!({ "http": {
            "url": format!("http://{address}/info"), "pointer": "/state", "equals": "active"
        }});
        serde_json::from_value(definition).expect("an assertion")
    }

    #[tokio::test]
    async fn leave_waits_for_the_component_to_confirm() {
        let start = Instant::now();
        wait_until_left(None, &engine(&["active", "active", "inactive"]).await).await.expect("it has left");
        assert!(start.elapsed() >= 2 * POLL_INTERVAL, "returned while the node was still a member");
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_component_does_not_count_as_having_left() {
        let left = wait_until_left(None, &engine(&[]).await).await;
        assert!(matches!(left, Err(JoinError::StillMember(_))), "{left:?}");
    }

    #[test]
    fn outputs_are_collected_substituted_and_redacted() {
        let body = json!({ "JoinToken": "${output:token}", "Addrs": ["${output:host}:2377"], "n": 1 });
        let mut names = BTreeSet::new();
        collect_output_names(&body, &mut names);
        assert_eq!(names, BTreeSet::from(["host".to_owned(), "token".to_owned()]));
        let outputs =
            OutputValues::from([("host".into(), json!("10.0.0.1")), ("token".into(), json!("SWMTKN-1-x"))]);
        let full = json!({ "JoinToken": "SWMTKN-1-x", "Addrs": ["10.0.0.1:2377"], "n": 1 });
        assert_eq!(substitute_outputs(&body, &outputs), full);
        assert_eq!(redact_outputs("bad token SWMTKN-1-x".to_owned(), &outputs), "bad token ***");
    }
}
