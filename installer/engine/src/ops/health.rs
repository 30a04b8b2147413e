//! Asks the Kubernetes API for the state of Nodes and releases, and judges the cluster at the end of `apply`.

use std::time::Duration;

use castrum_model::names::Timestamp;
use castrum_planner::desired::Desired;
use castrum_planner::event::EventKind;
use castrum_planner::health::{ClusterHealth, ObservedApi};
use castrum_planner::observed::Observed;
use tokio::time::{Instant, sleep, timeout};

use super::context::Context;
use super::environment::is_simulated;
use super::error::{Error, ErrorClass};
use super::software::{has_software, kubernetes, release_infos};
use crate::reconcile::Engine;
use crate::software::kubernetes::health::nodes;
use crate::text::clean;

/// The pause between two observations of the API while a command waits for health.
pub(super) const API_POLL_INTERVAL: Duration = Duration::from_secs(2);
const API_TIMEOUT: Duration = Duration::from_secs(45);

/// Reads the Nodes and the releases. Opens no connection if the cluster is simulated or no master reports.
pub(super) async fn observe_api(
    context: &Context,
    desired: &Desired,
    observed: &Observed,
    now: Timestamp,
) -> ObservedApi {
    if is_simulated(context) || context.stack.kubeconfig.is_none() {
        return ObservedApi::Skipped;
    }
    if desired.masters().all(|(name, _)| observed.recent_heartbeat(name, &desired.limits, now).is_none()) {
        return ObservedApi::Failed("no master is reachable".to_owned());
    }

    let read = async {
        let cluster = kubernetes(context).await?;
        let nodes = nodes(&cluster.api).await?;
        let releases =
            if has_software(&context.existing_lock()?) { cluster.observe().await? } else { Vec::new() };
        Ok::<_, Error>(ObservedApi::Answered { nodes, releases: release_infos(context, releases) })
    };
    match timeout(API_TIMEOUT, Box::pin(read)).await {
        Ok(result) => result.unwrap_or_else(|error| ObservedApi::Failed(error.summary())),
        Err(_) => ObservedApi::Failed(format!("no answer within {} s", API_TIMEOUT.as_secs())),
    }
}

/// Waits up to `limit` for the Nodes and releases of a converged cluster, whose nodes were `observed` at the time
/// `at`. Returns the last observation, and an error if the cluster is still unhealthy.
pub(super) async fn await_health(
    context: &Context,
    engine: &Engine,
    desired: &Desired,
    observed: &Observed,
    at: Timestamp,
    limit: Duration,
) -> (ObservedApi, Option<Error>) {
    let deadline = Instant::now() + limit;
    let mut announced = None;
    loop {
        let api = observe_api(context, desired, observed, at).await;
        let Some(error) = health_error(&ClusterHealth::new(desired, observed, &api, at)) else {
            return (api, None);
        };
        if Instant::now() >= deadline || engine.cancel.is_set() {
            return (api, Some(error));
        }

        if announced.replace(error.class) != Some(error.class) {
            let text = format!("waiting up to {} s, because {}", limit.as_secs(), error.summary());
            engine.events.emit(EventKind::Notice { text: clean(&text) });
        }
        sleep(API_POLL_INTERVAL).await;
    }
}

/// The error for the lowest layer that has problems.
fn health_error(health: &ClusterHealth) -> Option<Error> {
    let report = health.report();
    let layers = [
        (
            report.nodes,
            ErrorClass::Health,
            "some nodes are not healthy",
            "see `castrum kubectl -- describe nodes`; with `pod-network.backend: none`, a Node is not Ready until a \
             network provider is installed, for example under `software`",
        ),
        (report.platform, ErrorClass::Health, "the platform is not healthy", "see `castrum status`"),
        (
            report.releases,
            ErrorClass::Software,
            "some releases are not healthy",
            "read their logs with `castrum logs`, fix the cause, and run `castrum apply` again",
        ),
    ];
    let (layer, class, message, hint) = layers.into_iter().find(|(layer, ..)| !layer.problems.is_empty())?;
    let causes = layer.problems.iter().map(|finding| clean(&finding.to_string())).collect();
    Some(Error { causes, ..Error::new(class, message).hint(hint) })
}
