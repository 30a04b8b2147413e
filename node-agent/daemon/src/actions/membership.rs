//! Joins or leaves a component's own cluster, such as a Swarm. Facts from peers (join tokens) are redacted in errors.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use castrum_model::availability::AvailabilityCalls;
use castrum_model::call::Call;
use castrum_model::manifest::{Assertion, ComponentManifest, MembershipManifest};
use castrum_model::names::Role;
use castrum_model::network::Port;
use castrum_model::status::Verdict;
use rustls::ClientConfig;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::availability;
use super::call::{self, CallError, With, accepted};
use super::decommission::own_member;
use crate::api::{Context, supersede};
use crate::checks::assertion::{check, denied};
use crate::error::chain;
use crate::host::systemd::{Systemd, SystemdError};
use crate::http::{Ask, HttpError, request};
use crate::identity::Tls;
use crate::paths::Paths;
use crate::preflight::ports::{is_listened_on, listening};

const ASK: Duration = Duration::from_secs(5);
/// Joining may mean to fetch state from others first.
const CALL: Duration = Duration::from_secs(30);
const SETTLE: Duration = Duration::from_secs(10);
/// Who goes on with joining by itself has become a member in this time.
const HALF_WAY: Duration = Duration::from_secs(20);
/// Who has left has let go of its ports in this time, if ever.
const ENDING: Duration = Duration::from_secs(3);
const AGAIN: Duration = Duration::from_millis(200);
const MOST: usize = 1 << 20;
const OPEN: &str = "${fact:";

/// Why the node is not a member (yet).
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The component has no membership.
    #[error("`{0}` has no membership")]
    None(String),
    /// A fact is needed, and there is nobody to ask for it.
    #[error("the fact `{0}` is needed, and the manifest names nobody who has it")]
    NobodyKnows(String),
    /// The peer did not give a fact.
    #[error("ask `{peer}` for the fact `{fact}`")]
    Fact {
        /// The peer.
        peer: String,
        /// The fact.
        fact: String,
        /// Why not.
        source: HttpError,
    },
    /// A call came to nothing.
    #[error(transparent)]
    Call(#[from] CallError),
    /// All was done for it, and it is no member.
    #[error("all was done for it, and it is still no member: {0}")]
    StillOutside(String),
    /// All calls were made, and it has not left, or does not say so.
    #[error("all calls were made, and it is not told that it has left: {0}")]
    StillMember(String),
    /// All calls were made, and what it had its part in listens on.
    #[error("all calls were made, and something still listens on port {0}")]
    StillInside(u16),
    /// What still listens was not restarted.
    #[error("restart what has left and still listens")]
    Restart(#[source] SystemdError),
}

/// Makes the node a member, unless it is one.
pub(crate) async fn join(
    context: &Context,
    tls: &Tls,
    component: &ComponentManifest,
) -> Result<(), JoinError> {
    let membership = component.membership.as_ref();
    let membership = membership.ok_or_else(|| JoinError::None(component.name.to_string()))?;
    if is_member(tls, &membership.member).await.is_ok() {
        return Ok(());
    }
    let facts = gather(context, component, membership).await?;
    for call in &membership.calls {
        if let Err(error) = make(tls, call, &facts).await {
            stays_outside(context, tls, membership, error).await?;
        }
    }
    has_joined(tls, component).await?;
    // Of masters' memberships, the installer keeps the list.
    if let Some(calls) = component.availability.as_ref().filter(|_| context.identity.role != Role::Master) {
        supersede_others(context, tls, component, calls).await;
    }
    Ok(())
}

/// Waits until the node is a member of what it was to join or to found, by the component's own word.
pub(crate) async fn has_joined(tls: &Tls, component: &ComponentManifest) -> Result<(), JoinError> {
    let Some(membership) = &component.membership else { return Ok(()) };
    let until = Instant::now() + SETTLE;
    loop {
        match is_member(tls, &membership.member).await {
            Ok(()) => return Ok(()),
            Err(seen) if Instant::now() > until => return Err(JoinError::StillOutside(seen)),
            Err(_) => sleep(AGAIN).await,
        }
    }
}

/// Where a peer is lost in the middle of it, a component may be half way in, and lets nobody join again. It says then that it is not
/// available (503); if it does not come to be a member after all, it leaves, and the next try begins anew.
async fn stays_outside(
    context: &Context,
    tls: &Tls,
    membership: &MembershipManifest,
    error: JoinError,
) -> Result<(), JoinError> {
    let half_way = matches!(error, JoinError::Call(CallError::Refused { status: 503, .. }));
    // A master may have a vote by then, which would be missing for good.
    let votes = context.identity.role == Role::Master;
    if !half_way || votes || membership.facts_from.is_none() || membership.leave.is_empty() {
        return Err(error);
    }
    let until = Instant::now() + HALF_WAY;
    while Instant::now() < until {
        if is_member(tls, &membership.member).await.is_ok() {
            return Ok(());
        }
        sleep(AGAIN).await;
    }
    tracing::warn!(error = chain(&error), "it is half way in: it leaves, to join anew");
    for call in &membership.leave {
        make(tls, call, &Facts::new()).await?;
    }
    Err(error)
}

/// After a machine was replaced there may be members of its name that are not there any more. They harm nobody: the node is
/// a member all the same if nobody forgets them.
async fn supersede_others(
    context: &Context,
    tls: &Tls,
    component: &ComponentManifest,
    calls: &AvailabilityCalls,
) {
    let done = match own_member(Some(&tls.components), calls).await {
        Ok(own) => supersede(context, &component.name, &own).await.map_err(|error| chain(&error)),
        Err(error) => Err(chain(&error)),
    };
    if let Err(error) = done {
        tracing::warn!(component = %component.name, error, "earlier members of this node's name are not forgotten");
    }
}

/// Leaves what the node became a member of by an earlier founding. What has said that it is left may still have its ports, for a
/// moment or for good, and who joins anew could not have them: it is restarted then.
pub(crate) async fn leave(
    paths: &Paths,
    systemd: &Systemd,
    tls: &Tls,
    component: &ComponentManifest,
) -> Result<(), JoinError> {
    let Some(membership) = &component.membership else { return Ok(()) };
    for call in &membership.leave {
        make(tls, call, &Facts::new()).await?;
    }
    // Where nothing is called, it is left with what it stands on.
    if !membership.leave.is_empty() {
        has_left(Some(&tls.components), &membership.member).await?;
    }
    let Some(port) = kept(paths, &membership.ports).await else { return Ok(()) };
    let component = listening(paths, port).ok_or(JoinError::StillInside(port.number))?;
    tracing::warn!(%component, port = port.number, "it has left and still listens: it is restarted");
    systemd.restart(&component).await.map_err(JoinError::Restart)
}

/// What a component answers to the call may mean something else: only its own word counts.
async fn has_left(tls: Option<&Arc<ClientConfig>>, member: &Assertion) -> Result<(), JoinError> {
    let until = Instant::now() + SETTLE;
    loop {
        match denied(tls, member, ASK).await {
            Ok(()) => return Ok(()),
            Err(seen) if Instant::now() > until => return Err(JoinError::StillMember(seen)),
            Err(_) => sleep(AGAIN).await,
        }
    }
}

/// The first of some ports that is still listened on after a while.
async fn kept(paths: &Paths, ports: &BTreeSet<Port>) -> Option<Port> {
    let until = Instant::now() + ENDING;
    loop {
        let port = ports.iter().find(|port| is_listened_on(paths, **port)).copied()?;
        if Instant::now() > until {
            return Some(port);
        }
        sleep(AGAIN).await;
    }
}

async fn is_member(tls: &Tls, member: &Assertion) -> Result<(), String> {
    match check(Some(&tls.components), member, ASK).await {
        (Verdict::Ok, _) => Ok(()),
        (_, seen) => Err(seen),
    }
}

type Facts = BTreeMap<String, Value>;

async fn gather(
    context: &Context,
    component: &ComponentManifest,
    membership: &MembershipManifest,
) -> Result<Facts, JoinError> {
    let mut needed = BTreeSet::new();
    for body in membership.calls.iter().filter_map(|call| call.body.as_ref()) {
        named_facts(body, &mut needed);
    }
    let mut facts = Facts::new();
    for name in needed {
        let peer = membership.facts_from.as_ref().ok_or_else(|| JoinError::NobodyKnows(name.clone()))?;
        let value = crate::api::fetch_fact(context, peer, &component.name, &name).await;
        let value = value.map_err(|source| JoinError::Fact {
            peer: peer.name.to_string(),
            fact: name.clone(),
            source,
        })?;
        facts.insert(name, value);
    }
    Ok(facts)
}

async fn make(tls: &Tls, call: &Call, facts: &Facts) -> Result<(), JoinError> {
    let body = call.body.as_ref().map(|body| filled(body, facts));
    let with = With { url: call.target.url.clone(), body: body.as_ref(), timeout: CALL, cap: MOST };
    call::make(Some(&tls.components), call, with, |said| struck(said, facts)).await?;
    Ok(())
}

/// An answer with the values of facts struck out.
fn struck(mut said: String, facts: &Facts) -> String {
    for value in facts.values() {
        let text = availability::text(value);
        if !text.is_empty() {
            said = said.replace(&text, "***");
        }
    }
    said
}

/// The names of the facts that a body asks for.
fn named_facts(body: &Value, names: &mut BTreeSet<String>) {
    match body {
        Value::String(text) => {
            for rest in text.split(OPEN).skip(1) {
                names.extend(rest.split_once('}').map(|(name, _)| name.to_owned()));
            }
        }
        Value::Array(items) => items.iter().for_each(|item| named_facts(item, names)),
        Value::Object(fields) => fields.values().for_each(|field| named_facts(field, names)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// A body with the facts filled in. A string that is one fact and nothing else becomes the fact, whatever its type.
fn filled(body: &Value, facts: &Facts) -> Value {
    match body {
        Value::String(text) => {
            let whole = text.strip_prefix(OPEN).and_then(|rest| rest.strip_suffix('}'));
            if let Some(value) = whole.and_then(|name| facts.get(name)) {
                return value.clone();
            }
            let filled = facts.iter().fold(text.clone(), |text, (name, value)| {
                let value = availability::text(value);
                text.replace(&format!("{OPEN}{name}}}"), &value)
            });
            Value::String(filled)
        }
        Value::Array(items) => items.iter().map(|item| filled(item, facts)).collect(),
        Value::Object(fields) => {
            Value::Object(fields.iter().map(|(key, field)| (key.clone(), filled(field, facts))).collect())
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => body.clone(),
    }
}

/// Reads a fact from the component of this node.
pub(crate) async fn read_fact(tls: &Tls, call: &Call, pointer: &str) -> Result<Value, String> {
    let ask = Ask { method: &call.method, body: call.body.as_ref(), timeout: ASK, cap: MOST };
    let answer = request(Some(&tls.components), &call.target, ask).await.map_err(|error| chain(&error))?;
    if !accepted(call, answer.status) {
        return Err(format!("the component answered {}", answer.status));
    }
    let value: Value =
        serde_json::from_slice(&answer.body).map_err(|_| "the component's answer is not JSON".to_owned())?;
    value.pointer(pointer).cloned().ok_or_else(|| format!("there is nothing at `{pointer}` in its answer"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use castrum_model::network::Protocol;
    use serde_json::json;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    #[tokio::test(start_paused = true)]
    async fn a_port_is_waited_for_and_said_if_it_is_kept() {
        let dir = tempfile::tempdir().expect("a folder");
        let table = dir.path().join("proc/net/tcp");
        std::fs::create_dir_all(table.parent().expect("a folder")).expect("made");
        let line =
            "\n 0: 0100007F:1F0A 00000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 123 1 0 100\n";
        std::fs::write(&table, line).expect("written");
        let port = Port { number: 7946, protocol: Protocol::Tcp };
        let (paths, ports) = (Paths::new(dir.path()), BTreeSet::from([port]));
        assert_eq!(kept(&paths, &ports).await, Some(port));
        let begun = Instant::now();
        let ends = async {
            sleep(ENDING / 2).await;
            std::fs::write(&table, "\n").expect("written");
        };
        assert_eq!(tokio::join!(kept(&paths, &ports), ends).0, None);
        assert!(begun.elapsed() >= ENDING / 2, "it did not wait");
    }

    /// What tells whether a node is a member, by an engine that answers with one state after the other.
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
        let told = json!({ "http": {
            "url": format!("http://{address}/info"), "pointer": "/state", "equals": "active"
        }});
        serde_json::from_value(told).expect("an assertion")
    }

    #[tokio::test]
    async fn who_has_left_says_so_itself() {
        let begun = Instant::now();
        has_left(None, &engine(&["active", "active", "inactive"]).await).await.expect("it has left");
        assert!(begun.elapsed() >= 2 * AGAIN, "it was a member");
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_does_not_answer_has_not_said_that_it_has_left() {
        let left = has_left(None, &engine(&[]).await).await;
        assert!(matches!(left, Err(JoinError::StillMember(_))), "{left:?}");
    }

    #[test]
    fn facts_are_found_filled_in_and_struck_out() {
        let body = json!({ "JoinToken": "${fact:token}", "Addrs": ["${fact:host}:2377"], "n": 1 });
        let mut names = BTreeSet::new();
        named_facts(&body, &mut names);
        assert_eq!(names, BTreeSet::from(["host".to_owned(), "token".to_owned()]));
        let facts = Facts::from([("host".into(), json!("10.0.0.1")), ("token".into(), json!("SWMTKN-1-x"))]);
        let full = json!({ "JoinToken": "SWMTKN-1-x", "Addrs": ["10.0.0.1:2377"], "n": 1 });
        assert_eq!(filled(&body, &facts), full);
        assert_eq!(struck("bad token SWMTKN-1-x".to_owned(), &facts), "bad token ***");
    }
}
