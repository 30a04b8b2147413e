//! The parts of objects that their verdicts depend on. They are small, because the masters cache them for all objects.

use std::collections::BTreeMap;

use k8s_openapi::jiff::{SignedDuration, Timestamp};

use crate::https::HostProblem;

/// How long a controller may take for an address, a volume, a certificate, metrics or the start of a pod.
pub const GRACE: SignedDuration = SignedDuration::from_mins(5);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectId {
    pub kind: String,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    pub name: String,
}

impl ObjectId {
    pub fn new(kind: &str, namespace: &str, name: &str) -> Self {
        Self { kind: kind.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() }
    }
}

/// What is wrong with an object. The alert rules select by it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Topic {
    /// A workload lacks ready pods.
    Pods,
    /// A route leads to no ready pod.
    Endpoints,
    /// The runs of a `CronJob` fail, or do not start.
    Runs,
    /// A host has no usable certificate.
    Certificate,
    /// A host's certificate nears its end.
    Renewal,
    Other,
}

/// Why an object does not do its work.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    pub topic: Topic,
    /// A sentence about the object. It may quote a tenant.
    pub message: String,
    /// Whether the work is not due yet. The object is then healthy.
    pub is_pending: bool,
}

impl Verdict {
    pub(super) fn failed(topic: Topic, message: impl Into<String>) -> Self {
        Self { topic, message: message.into(), is_pending: false }
    }

    /// Pending for the [`GRACE`] period that begins at `since`.
    pub(super) fn with_grace(self, since: Timestamp, now: Timestamp) -> Self {
        Self { is_pending: now.duration_since(since) < GRACE, ..self }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct Summary {
    pub(super) id: ObjectId,
    pub(super) owner: Option<ObjectId>,
    pub(super) created: Timestamp,
    pub(super) is_exempt: bool,
    pub(super) facts: Facts,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Facts {
    /// The object's own status shows the fault. With `since`, it has a grace period.
    Fault {
        verdict: Verdict,
        since: Option<Timestamp>,
    },
    /// A workload with zero replicas.
    Stopped {
        pod_labels: BTreeMap<String, String>,
    },
    Service(ServiceFacts),
    /// The names of the ports of an `EndpointSlice` that has a ready endpoint.
    ReadyPorts(Vec<String>),
    Route(Route),
    /// A claim that is not bound, and that no pod has asked for.
    UnusedClaim {
        class: String,
    },
    /// The `IngressClass` of another controller than the built-in one.
    ForeignIngressClass,
    /// A `StorageClass` that creates a volume only for the first pod.
    LateBindingClass,
    Schedule(Schedule),
    Run(Run),
    RunPod(RunPod),
    /// The built-in ingress's verdicts about routes.
    RouteProblems(Vec<(ObjectId, Verdict)>),
    HostProblems(Vec<HostProblem>),
}

#[derive(Debug, Clone, PartialEq)]
pub struct ServiceFacts {
    pub selector: BTreeMap<String, String>,
    /// The name of each port, by its number and by its name.
    pub ports: BTreeMap<String, String>,
    /// Whether it is a load balancer without an address.
    pub lacks_address: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Route {
    pub hosts: Vec<String>,
    pub backends: Vec<Backend>,
    pub admission: Admission,
}

/// A Service in the namespace of its route.
#[derive(Debug, Clone, PartialEq)]
pub struct Backend {
    pub service: String,
    /// A number or a name.
    pub port: String,
}

/// The answer of the controllers to a route.
#[derive(Debug, Clone, PartialEq)]
pub enum Admission {
    Served,
    /// An Ingress has no address. Some controllers publish none.
    NoAddress {
        class: Option<String>,
        is_built_in: bool,
    },
    NoGateway,
    Refused(String),
}

/// A `CronJob` that is not suspended.
#[derive(Debug, Clone, PartialEq)]
pub struct Schedule {
    pub last_run: Option<Timestamp>,
    pub last_success: Option<Timestamp>,
    /// The run after `last_run` is due by then. `None` if it is never due, or may be skipped.
    pub next_run: Option<Timestamp>,
    pub state: ScheduleState,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum ScheduleState {
    /// `misses_results` if finished Jobs may be deleted before the controller has recorded their success.
    Idle {
        misses_results: bool,
    },
    Running,
    /// No other run starts until the current one ends.
    Blocking,
    /// The current run has replaced one that had not finished.
    Replacing,
}

/// A Job of a `CronJob`.
#[derive(Debug, Clone, PartialEq)]
pub enum Run {
    /// No pod has become ready or ended yet.
    Starting,
    Active,
    Complete,
    Failed {
        reason: String,
    },
}

/// A pod of a Job.
#[derive(Debug, Clone, PartialEq)]
pub struct RunPod {
    pub has_started: bool,
    pub obstacle: Option<String>,
    /// That of a container that has failed.
    pub exit_code: Option<i32>,
}
