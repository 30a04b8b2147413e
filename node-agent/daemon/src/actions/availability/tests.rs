//! Tests availability changes against a fake component whose members are modified concurrently.

use std::sync::{Arc, Mutex};

use castrum_model::availability::{DecommissionCalls, JsonMatch, MemberLookup, SetAvailability};
use castrum_model::call::Target;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::*;

/// A fake component that holds members, simulates concurrent updates, and records requests.
#[derive(Debug, Default)]
pub(in crate::actions) struct FakeComponent {
    pub(in crate::actions) members: Vec<(&'static str, u64, Value)>,
    conflicts: u32,
    /// The IDs of members that are down.
    pub(in crate::actions) down: Vec<&'static str>,
    /// The task states reported for every member. One more task ends with each query.
    pub(in crate::actions) tasks: Vec<&'static str>,
    pub(in crate::actions) requests: Vec<String>,
}

impl FakeComponent {
    fn respond(&mut self, line: &str, body: &str) -> (u16, Value) {
        self.requests.push(line.to_owned());
        if let Some(id) = line.strip_prefix("DELETE /members/") {
            self.members.retain(|(known, ..)| *known != id);
            return (200, Value::Null);
        }
        if line.starts_with("GET /tasks/") {
            let tasks = self.tasks.iter().map(|state| json!({ "Is": state })).collect();
            if let Some(running) = self.tasks.iter_mut().find(|state| **state != "ended") {
                *running = "ended";
            }
            return (200, tasks);
        }
        if line == "GET /self" {
            return (200, json!({ "Me": "new" }));
        }
        let Some(path) = line.strip_prefix("POST /members/") else {
            let member = |(id, version, spec): &(&str, u64, Value)| {
                let state = if self.down.contains(id) { "down" } else { "ready" };
                json!({ "ID": id, "At": { "Version": version }, "Spec": spec, "State": state })
            };
            return (200, self.members.iter().map(member).collect());
        };
        let (id, version) = path.split_once('/').unwrap();
        let member = self.members.iter_mut().find(|(known, ..)| *known == id).unwrap();
        if self.conflicts > 0 {
            (self.conflicts, member.1) = (self.conflicts - 1, member.1 + 1);
        }
        if member.1.to_string() != version {
            return (409, json!("out of sequence"));
        }
        (member.1, member.2) = (member.1 + 1, serde_json::from_str(body).unwrap());
        (200, Value::Null)
    }
}

/// Serves the fake component, one request per connection.
pub(in crate::actions) async fn serve(component: Arc<Mutex<FakeComponent>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut text = vec![0; 4096];
            let read = stream.read(&mut text).await.unwrap();
            let text = String::from_utf8_lossy(&text[..read]).into_owned();
            let line = text.split(" HTTP").next().unwrap().to_owned();
            let body = text.split("\r\n\r\n").nth(1).unwrap_or_default();
            let (status, answer) = component.lock().unwrap().respond(&line, body);
            let answer = answer.to_string();
            let head = format!(
                "HTTP/1.1 {status} X\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
                answer.len()
            );
            let _ = stream.write_all((head + &answer).as_bytes()).await;
        }
    });
    format!("http://{address}")
}

pub(in crate::actions) fn calls(host: &str) -> AvailabilityCalls {
    let call = |method: &str, path: &str| Call {
        target: Target { socket: None, url: format!("{host}{path}") },
        method: method.to_owned(),
        body: None,
        accept: std::collections::BTreeSet::new(),
    };
    let [active, cordoned, drained] = ["on", "paused", "off"].map(str::to_owned);
    AvailabilityCalls {
        members: MemberLookup {
            call: call("GET", "/list?of=${node}"),
            id: "/ID".to_owned(),
            version: "/At/Version".to_owned(),
            spec: "/Spec".to_owned(),
        },
        set: SetAvailability {
            call: call("POST", "/members/${id}/${version}"),
            key: "work".to_owned(),
            active,
            cordoned,
            drained,
        },
        workload: call("GET", "/work"),
        leave: DecommissionCalls {
            alive: JsonMatch { pointer: "/State".to_owned(), equals: json!("ready") },
            tasks: call("GET", "/tasks/${id}"),
            state: "/Is".to_owned(),
            ended: ["ended".to_owned()].into(),
            forget: call("DELETE", "/members/${id}"),
            own: call("GET", "/self"),
            own_id: "/Me".to_owned(),
        },
    }
}

pub(in crate::actions) fn fake_component(
    members: &[(&'static str, &str)],
    conflicts: u32,
) -> Arc<Mutex<FakeComponent>> {
    let member = |(id, work): &(&'static str, &str)| (*id, 7, json!({ "work": work, "role": "worker" }));
    let members = members.iter().map(member).collect();
    Arc::new(Mutex::new(FakeComponent { members, conflicts, ..FakeComponent::default() }))
}

async fn set_in(
    component: &Arc<Mutex<FakeComponent>>,
    desired: Availability,
) -> Result<(), AvailabilityError> {
    let host = serve(Arc::clone(component)).await;
    NodeMembers { tls: None, calls: &calls(&host), node: &"agents-1".parse().unwrap() }
        .set_availability(desired)
        .await
}

#[tokio::test]
async fn drain_changes_only_the_availability_field_of_each_of_the_nodes_entries() {
    let component = fake_component(&[("new", "on"), ("old", "off")], 0);
    set_in(&component, Availability::Drained).await.unwrap();
    let component = component.lock().unwrap();
    let off = json!({ "work": "off", "role": "worker" });
    assert_eq!(component.members, [("new", 8, off.clone()), ("old", 7, off)]);
    assert_eq!(
        component.requests,
        ["GET /list?of=agents-1", "POST /members/new/7"],
        "a member that is already drained is not updated"
    );
}

#[tokio::test]
async fn conflicting_update_is_retried_a_limited_number_of_times() {
    let conflicts = fake_component(&[("new", "on")], 2);
    set_in(&conflicts, Availability::Cordoned).await.unwrap();
    assert_eq!(conflicts.lock().unwrap().members[0].2["work"], "paused");
    let never = fake_component(&[("new", "on")], 99);
    let error = set_in(&never, Availability::Cordoned).await.unwrap_err();
    assert!(matches!(error, AvailabilityError::Call(CallError::Refused { status: 409, .. })), "{error}");
    assert_eq!(never.lock().unwrap().requests.len(), 6);
}

#[tokio::test]
async fn changing_the_availability_of_an_unlisted_node_is_an_error() {
    let error = set_in(&fake_component(&[], 0), Availability::Active).await.unwrap_err();
    assert_eq!(error.to_string(), "there is no member `agents-1`");
}
