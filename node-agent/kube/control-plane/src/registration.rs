//! Restarts the kubelet if its Node is gone, as after `kubectl delete node` or the restore of an older backup. Only
//! kubelets create Nodes, and a kubelet registers only when it starts.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use castrum_kube_runtime::api::{self, is_cordoned, node_selector};
use castrum_kube_runtime::controller::Controller;
use kube::Api;
use tokio::process::Command;

use crate::readiness;

/// The new Node gets another pod range, so the old pods must be gone first. The controller manager deletes the pods of a
/// missing Node after at most 80 seconds (`pkg/controller/podgc` in Kubernetes).
const DELAY: Duration = Duration::from_secs(90);
/// Castrum cordons and deletes a Node before it deletes the machine, which must not register again in between.
const DELAY_AFTER_CORDON: Duration = Duration::from_mins(5);

#[derive(clap::Args)]
pub struct Args {
    /// Castrum's name for this node
    #[arg(long)]
    node: String,
    /// The kubelet's systemd unit
    #[arg(long)]
    unit: String,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum NodeState {
    Active,
    Cordoned,
    Missing,
}

struct RestartTimer {
    delay: Duration,
    missing_since: Option<Instant>,
}

impl RestartTimer {
    /// Records the state of the Node, and returns whether to restart the kubelet now.
    fn observe(&mut self, state: NodeState, now: Instant) -> bool {
        if state != NodeState::Missing {
            self.delay = if state == NodeState::Cordoned { DELAY_AFTER_CORDON } else { DELAY };
            self.missing_since = None;
            return false;
        }

        let is_due = now >= *self.missing_since.get_or_insert(now) + self.delay;
        if is_due {
            self.missing_since = None;
        }
        is_due
    }
}

pub async fn run(args: Args) -> Result<()> {
    let controller = Controller::default();
    let nodes = controller.watch(Api::all(api::client().await?), &node_selector(&args.node), |node| {
        let state = if is_cordoned(node) { NodeState::Cordoned } else { NodeState::Active };
        Some((state, readiness::accepts_traffic(node)))
    });
    let mut timer = RestartTimer { delay: DELAY, missing_since: None };

    let reconcile = async || {
        let state = nodes.list()?.pop().map_or(NodeState::Missing, |(state, _)| state);
        if timer.observe(state, Instant::now()) {
            tracing::warn!("restarting {}, because its Node does not exist", args.unit);
            let status = Command::new("systemctl").args(["try-restart", &args.unit]).status().await;
            ensure!(status.context("failed to run systemctl")?.success(), "failed to restart {}", args.unit);
        }
        ensure!(
            state != NodeState::Missing,
            "the Node does not exist; the kubelet restarts and registers within {} seconds",
            timer.delay.as_secs()
        );
        Ok(())
    };

    let nodes = nodes.clone();
    // A restart during an outage of the API must not take the node out of its load balancer.
    let is_ready = move || matches!(nodes.list().as_deref(), Ok([(_, true)]) | Err(_));
    tokio::select! {
        result = controller.run(reconcile) => result,
        result = readiness::serve(is_ready) => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubelet_restarts_once_per_delay_and_later_after_a_cordon() {
        for (last_state, expected) in
            [(NodeState::Active, vec![90, 190, 290]), (NodeState::Cordoned, vec![300])]
        {
            let start = Instant::now();
            let mut timer = RestartTimer { delay: DELAY, missing_since: None };
            assert!(!timer.observe(last_state, start));

            let is_due =
                |second: &u64| timer.observe(NodeState::Missing, start + Duration::from_secs(*second));
            assert_eq!((0..=300).step_by(10).filter(is_due).collect::<Vec<_>>(), expected);
        }
    }
}
