//! Counts the workload of a node that is drained: often while there is some, else now and then.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use castrum_model::call::Call;
use castrum_model::names::ComponentName;
use rustls::ClientConfig;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use crate::error::chain;
use crate::http::{Ask, request};

const SOON: Duration = Duration::from_secs(1);
const LATER: Duration = Duration::from_secs(10);
const TIME: Duration = Duration::from_secs(5);
const MOST: usize = 1 << 20;

/// What was counted, of which component; `None` if it could not be.
pub(super) type Counted = (ComponentName, Option<u32>);

/// The counts that go on.
#[derive(Debug)]
pub(super) struct Workload {
    tls: Arc<ClientConfig>,
    running: BTreeMap<ComponentName, Running>,
    tell: mpsc::UnboundedSender<Counted>,
    told: mpsc::UnboundedReceiver<Counted>,
}

#[derive(Debug)]
struct Running {
    task: AbortHandle,
    /// What was counted last, if it could be.
    last: Option<u32>,
    /// Whether it was tried.
    tried: bool,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Workload {
    pub(super) fn new(tls: Arc<ClientConfig>) -> Self {
        let (tell, told) = mpsc::unbounded_channel();
        Self { tls, running: BTreeMap::new(), tell, told }
    }

    /// Counts for these components, and for no others.
    pub(super) fn sync(&mut self, due: &BTreeMap<&ComponentName, &Call>) {
        self.running.retain(|name, _| due.contains_key(name));
        for (name, call) in due {
            if !self.running.contains_key(*name) {
                let count =
                    keep_counting((*name).clone(), (*call).clone(), self.tls.clone(), self.tell.clone());
                let task = tokio::spawn(count).abort_handle();
                self.running.insert((*name).clone(), Running { task, last: None, tried: false });
            }
        }
    }

    /// Waits until something was counted.
    pub(super) async fn counted(&mut self) -> Counted {
        match self.told.recv().await {
            Some(counted) => counted,
            // Cannot be: this end holds a sender itself.
            None => std::future::pending().await,
        }
    }

    /// Takes note of a count.
    pub(super) fn note(&mut self, component: &ComponentName, count: Option<u32>) {
        if let Some(running) = self.running.get_mut(component) {
            if running.last != count {
                tracing::info!(%component, count, "workload");
            }
            (running.last, running.tried) = (count, true);
        }
    }

    /// How much workload of a component runs here, where that is counted.
    pub(super) fn of(&self, component: &ComponentName) -> Option<u32> {
        self.running.get(component)?.last
    }

    /// Whether something was not counted yet.
    pub(super) fn is_pending(&self) -> bool {
        self.running.values().any(|running| !running.tried)
    }
}

async fn keep_counting(
    component: ComponentName,
    call: Call,
    tls: Arc<ClientConfig>,
    tell: mpsc::UnboundedSender<Counted>,
) {
    loop {
        let count = count(&tls, &call).await;
        let pause = if count == Some(0) { LATER } else { SOON };
        if tell.send((component.clone(), count)).is_err() {
            return;
        }
        tokio::time::sleep(pause).await;
    }
}

async fn count(tls: &Arc<ClientConfig>, call: &Call) -> Option<u32> {
    let ask = Ask { method: &call.method, body: call.body.as_ref(), timeout: TIME, cap: MOST };
    let answer = match request(Some(tls), &call.target, ask).await {
        Ok(answer) => answer,
        Err(error) => {
            tracing::debug!(error = chain(&error), "cannot count the workload");
            return None;
        }
    };
    if answer.status != 200 {
        return None;
    }
    let list: Vec<Value> = serde_json::from_slice(&answer.body).ok()?;
    u32::try_from(list.len()).ok()
}
