//! Counts the pods of a workload.

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};

/// The update strategy that leaves the replacement of pods to their owner.
pub const ON_DELETE: &str = "OnDelete";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Replicas {
    /// The pods that are ready, and up to date unless the update strategy keeps old ones.
    pub ready: u32,
    pub desired: u32,
}

impl Replicas {
    /// Applies the API's defaults.
    pub fn new(ready: Option<i32>, desired: Option<i32>) -> Self {
        Self { ready: ready.unwrap_or(0).unsigned_abs(), desired: desired.unwrap_or(1).unsigned_abs() }
    }

    pub fn of_deployment(object: &Deployment) -> Self {
        let ready =
            object.status.as_ref().and_then(|status| status.ready_replicas.min(status.updated_replicas));
        Self::new(ready, object.spec.as_ref().and_then(|spec| spec.replicas))
    }

    pub fn of_stateful_set(object: &StatefulSet) -> Self {
        let strategy = object.spec.as_ref().and_then(|spec| spec.update_strategy.clone()).unwrap_or_default();
        let is_partitioned = strategy.rolling_update.is_some_and(|update| update.partition > Some(0));
        let keeps_old_pods = is_partitioned || strategy.type_.as_deref() == Some(ON_DELETE);

        let status = object.status.clone().unwrap_or_default();
        let current = if keeps_old_pods { status.ready_replicas } else { status.updated_replicas };
        Self::new(status.ready_replicas.min(current), object.spec.as_ref().and_then(|spec| spec.replicas))
    }

    pub fn of_daemon_set(object: &DaemonSet) -> Self {
        let strategy = object.spec.as_ref().and_then(|spec| spec.update_strategy.as_ref()?.type_.as_deref());

        let status = object.status.clone().unwrap_or_default();
        let ready = Some(status.number_ready);
        let current = if strategy == Some(ON_DELETE) { ready } else { status.updated_number_scheduled };
        Self::new(ready.min(current), Some(status.desired_number_scheduled))
    }
}
