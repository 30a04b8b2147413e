//! Alerts reach the blueprint's receivers, and their runbooks work.

use std::fs;
use std::time::Duration;

use serde_json::json;

use super::{MASTERS, await_healthy, runbook};
use crate::kubernetes::{apply, printed};
use crate::world::{Scenario, TestCluster, poll_until, scenario};

pub(super) const SCENARIOS: &[Scenario] = &[
    scenario("unreachable receiver", &status_warns_of_failed_deliveries),
    scenario("alert", &stopped_node_agent_is_reported_and_repaired),
    scenario("runbooks", &other_runbooks_run),
];

/// Each master has its own receiver on this loopback port, because no other address is known before the first `apply`.
const PORT: u16 = 18099;
const REQUEST_LOG: &str = "/run/receiver.log";
const TIMEOUT: Duration = Duration::from_mins(4);
const ALERT: &str = "NodeAgentDown";
const NODE: &str = "agents-1";

pub(super) fn configure(world: &TestCluster) {
    let url = format!("http://127.0.0.1:{PORT}");
    fs::write(world.dir().join("chat-url"), format!("{url}/chat\n")).expect("the file is written");
    world.set("alerts.heartbeat", json!(format!("{url}/heartbeat")));
}

/// The receivers on the masters. Dropping them also undoes the fault.
struct Receivers<'a>(&'a TestCluster);

impl<'a> Receivers<'a> {
    fn start(world: &'a TestCluster) -> Self {
        let script = include_str!("receiver.py");
        let command = format!(
            "cat >/run/receiver.py <<'END'\n{script}END\n: >{REQUEST_LOG}\n\
             systemd-run --collect --unit=receiver -p StandardOutput=append:{REQUEST_LOG} python3 /run/receiver.py 127.0.0.1 {PORT}"
        );
        for master in MASTERS {
            world.exec(master, &command);
        }
        Self(world)
    }

    fn requests(&self, path: &str) -> Vec<String> {
        let logs = MASTERS.map(|master| self.0.exec(master, &format!("cat {REQUEST_LOG}"))).join("\n");
        logs.lines().filter(|line| line.starts_with(path)).map(str::to_owned).collect()
    }

    fn await_requests(&self, count: usize, path: &str, texts: &[&str]) {
        poll_until(TIMEOUT, &format!("{count} requests to {path} with {texts:?}"), || {
            let requests = self.requests(path);
            let matching = requests.iter().filter(|request| texts.iter().all(|text| request.contains(text)));
            if matching.count() >= count { Ok(()) } else { Err(requests.join("\n")) }
        });
    }
}

impl Drop for Receivers<'_> {
    fn drop(&mut self) {
        self.0.exec(NODE, "systemctl start castrum-agent || true");
        for master in MASTERS {
            self.0.exec(master, "systemctl stop receiver || true");
        }
    }
}

/// No receiver has listened so far, so every heartbeat has failed. The alert about that takes over five minutes to fire.
fn status_warns_of_failed_deliveries(world: &TestCluster) {
    poll_until(Duration::from_mins(10), "the warning of `status`", || {
        let ran = world.start(&["status"]).wait(TIMEOUT);
        if printed(&ran, "failed to deliver alerts") { Ok(()) } else { Err(ran.tail()) }
    });
}

fn stopped_node_agent_is_reported_and_repaired(world: &TestCluster) {
    let receivers = Receivers::start(world);
    world.set("alerts.webhook", json!("file:chat-url"));
    apply(world);
    world.exec(NODE, "systemctl stop castrum-agent");

    receivers.await_requests(2, "/heartbeat", &["Watchdog"]);
    receivers.await_requests(1, "/chat", &["NodeAgentDown is firing", NODE, "castrum explain NodeAgentDown"]);
    assert!(world.run_ok(&["explain", ALERT]).stdout.contains("systemctl restart castrum-agent"));

    runbook::run(world, ALERT, NODE);
    await_healthy(world);
    receivers.await_requests(1, "/chat", &["NodeAgentDown is resolved", NODE]);

    // Each master may send the first heartbeat, so only one more proves that it repeats.
    receivers.await_requests(MASTERS.len() + 1, "/heartbeat", &["Watchdog"]);
    let chat = receivers.requests("/chat");
    for title in ["test message", "NodeAgentDown is firing", "NodeAgentDown is resolved"] {
        let count = chat.iter().filter(|request| request.contains(title)).count();
        assert_eq!(count, 1, "three masters send `{title}` once: {chat:#?}");
    }
    assert!(!chat.concat().contains("Watchdog"));
    assert!(!receivers.requests("/heartbeat").concat().contains(ALERT));
}

fn other_runbooks_run(world: &TestCluster) {
    runbook::run_others(world, ALERT, MASTERS[0]);
    await_healthy(world);
}
