//! Counts the workloads (such as Swarm tasks) on a draining node: every second, or every 10 s at zero.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use castrum_model::call::Call;
use castrum_model::names::ComponentName;
use rustls::ClientConfig;
use serde_json::Value;
use tokio::sync::mpsc;

use crate::actions::call::request;
use crate::error::chain;
use crate::sync::Task;

const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// A component and its workload count, which is `None` if the query failed.
pub(super) type WorkloadCount = (ComponentName, Option<u32>);

/// Owns the async tasks that count workloads, one per component.
#[derive(Debug)]
pub(super) struct WorkloadCounter {
    tls: Arc<ClientConfig>,
    running: BTreeMap<ComponentName, CounterTask>,
    sender: mpsc::UnboundedSender<WorkloadCount>,
    receiver: mpsc::UnboundedReceiver<WorkloadCount>,
}

#[derive(Debug)]
struct CounterTask {
    _task: Task,
    /// The latest count; `None` before the first query, or if the latest one failed.
    last: Option<u32>,
    tried: bool,
}

impl WorkloadCounter {
    pub(super) fn new(tls: Arc<ClientConfig>) -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        Self { tls, running: BTreeMap::new(), sender, receiver }
    }

    /// Starts a counting task for each of `components` that has none, and stops all other counting tasks.
    pub(super) fn sync(&mut self, components: &BTreeMap<&ComponentName, &Call>) {
        self.running.retain(|name, _| components.contains_key(name));
        for (name, call) in components {
            if !self.running.contains_key(*name) {
                let task = Task::spawn(keep_counting(
                    (*name).clone(),
                    (*call).clone(),
                    self.tls.clone(),
                    self.sender.clone(),
                ));
                self.running.insert((*name).clone(), CounterTask { _task: task, last: None, tried: false });
            }
        }
    }

    pub(super) async fn next_count(&mut self) -> WorkloadCount {
        self.receiver.recv().await.expect("the counter holds a sender")
    }

    pub(super) fn record(&mut self, component: &ComponentName, count: Option<u32>) {
        if let Some(running) = self.running.get_mut(component) {
            if running.last != count {
                tracing::info!(%component, count, "workload count changed");
            }
            (running.last, running.tried) = (count, true);
        }
    }

    pub(super) fn latest(&self, component: &ComponentName) -> Option<u32> {
        self.running.get(component)?.last
    }

    pub(super) fn is_pending(&self) -> bool {
        self.running.values().any(|running| !running.tried)
    }
}

async fn keep_counting(
    component: ComponentName,
    call: Call,
    tls: Arc<ClientConfig>,
    sender: mpsc::UnboundedSender<WorkloadCount>,
) {
    loop {
        let count = count(&tls, &call).await;
        let pause = if count == Some(0) { IDLE_INTERVAL } else { BUSY_INTERVAL };
        if sender.send((component.clone(), count)).is_err() {
            return;
        }
        tokio::time::sleep(pause).await;
    }
}

async fn count(tls: &Arc<ClientConfig>, call: &Call) -> Option<u32> {
    let response = request(Some(tls), call, CALL_TIMEOUT, MAX_RESPONSE_BYTES).await;
    let response =
        response.inspect_err(|error| tracing::debug!(error = chain(error), "failed to count workloads"));
    let response = response.ok().filter(|response| response.status == 200)?;
    let list: Vec<Value> = serde_json::from_slice(&response.body).ok()?;
    u32::try_from(list.len()).ok()
}
