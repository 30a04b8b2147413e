//! Measures how adding one agent to a simulated Kubernetes cluster affects the other nodes.

use std::time::{Duration, Instant};

use castrum_model::names::Role;
use castrum_planner::plan::Progress;
use castrum_provider_sim::{Settings, SimEventKind};

use crate::cluster::kubernetes;
use crate::harness::{Harness, on_sim};

/// The effects of the `apply` that adds the agent.
#[derive(Debug, Default)]
pub struct ScaleOut {
    /// The processes that were started or restarted on the other nodes, as `COMPONENT on NODE`.
    pub restarts: Vec<String>,
    /// How many manifests were published for the other nodes.
    pub manifests: usize,
    /// The real time that the run took.
    pub elapsed: Duration,
}

/// Creates a cluster of `nodes` nodes, of which three are masters and two are public agents, and adds one agent.
/// `backend` is that of the pod network.
pub fn add_one_agent(nodes: u32, backend: &str) -> ScaleOut {
    let agents = nodes - 5;
    let cluster = kubernetes(backend)
        .group("masters", Role::Master, 3)
        .group("public", Role::PublicAgent, 2)
        .group("agents", Role::Agent, agents)
        .limits(|limits| limits.boot_seconds = 3_600);
    let mut measured = ScaleOut::default();
    on_sim(async {
        let mut harness = Harness::new(cluster.clone(), Settings::instant());
        converge(&harness).await;
        harness.cluster = cluster.group("agents", Role::Agent, agents + 1);
        harness.world.record();
        let begun = Instant::now();
        converge(&harness).await;
        measured.elapsed = begun.elapsed();
        let added = format!("agents-{}", agents + 1);
        let (own, others): (Vec<_>, Vec<_>) =
            harness.world.events().into_iter().partition(|event| event.node.as_str() == added);
        assert!(
            own.iter().any(|event| matches!(event.kind, SimEventKind::Started(_))),
            "{added} started nothing"
        );
        for event in others {
            match event.kind {
                SimEventKind::Started(name) => measured.restarts.push(format!("{name} on {}", event.node)),
                SimEventKind::Published(..) => measured.manifests += 1,
                _ => {}
            }
        }
    });
    measured
}

async fn converge(harness: &Harness) {
    let (engine, _canceller) = harness.engine_with_listeners(Vec::new());
    let outcome = engine.converge(harness.desired()).await.expect("manifests render");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan.failures);
}
