//! Gives the autoscaler its input, and turns its decisions into timers and events.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use castrum_config::blueprint;
use castrum_kube_api::keys::NODE_LABEL;
use castrum_kube_api::scheduling::{allocatable, is_node_ready, label};
use castrum_model::names::{Digest, GroupName, NodeName, Timestamp};
use castrum_model::resource::Size;
use castrum_model::volumes::Resources;
use castrum_planner::record::{ScalingLog, StateChange};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use castrum_provider::Clock as _;
use castrum_software::kubernetes::autoscaling::{read_objects, record_event, unschedulable_pods};
use castrum_state::clock::SystemClock;
use castrum_state::store::Project;
use castrum_watch::action::Repair;
use castrum_watch::autoscaler::{Attempts, Decision, Group, Member, Objects, decide, due_change};
use castrum_watch::unfinished::Snapshot;
use itertools::Itertools as _;
use k8s_openapi::api::core::v1::{Node, ObjectReference};
use kube::Resource as _;
use tokio::time::sleep;

use super::observation::{scaled_groups, snapshot};
use super::repair::save;
use crate::access::kubernetes::kubernetes;
use crate::access::preview::preview;
use crate::change::data_loss::observe_volumes;
use crate::change::operation::Operation;
use crate::change::volume_moves::planned_node;

/// The file in the work directory that stands in for the API of a simulated cluster. It has [`Objects`] as JSON.
const SIMULATED_OBJECTS_FILE: &str = "objects.json";
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const MAX_WAKE_DELAY: Duration = Duration::from_mins(1);
/// The API deletes an event after an hour, so a lasting condition is reported again.
const EVENT_REPEAT_MS: u64 = 30 * 60_000;
const MAX_EVENTS_PER_PASS: usize = 50;
const FUTILE: &str = "the last one that was added for the pod had less room than expected";
/// The kubelet's default for `maxPods`.
const MAX_PODS: u64 = 110;

/// The memory of one process. The timers are in the state.
#[derive(Default)]
pub(super) struct Autoscaler {
    attempts: Attempts,
    /// When each event was sent, by the object's UID and the note.
    sent: BTreeMap<(Option<String>, String), Timestamp>,
    /// The UIDs of the unschedulable pods that have already caused a pass.
    known_pods: BTreeSet<String>,
    /// Grows while early passes add no node, so that a tenant's pods cannot keep the providers' APIs busy.
    wake_delay: Duration,
    /// The groups as they are once the last decision has been carried out.
    groups: Vec<Group>,
    /// The Nodes of the removal in progress.
    leaving: BTreeMap<NodeName, ObjectReference>,
}

struct Event {
    object: ObjectReference,
    reason: &'static str,
    note: String,
}

impl Autoscaler {
    pub(super) async fn await_unschedulable_pod(&mut self, context: &Context) {
        if !context.has_kubernetes_api() || scaled_groups(&context.blueprint).next().is_none() {
            return std::future::pending().await;
        }

        // The pass reports an API that does not answer.
        let Ok(cluster) = kubernetes(context).await else { return std::future::pending().await };
        let delay = std::mem::take(&mut self.wake_delay);
        sleep(delay).await;
        loop {
            sleep(POLL_INTERVAL).await;
            let pods = unschedulable_pods(&cluster.client).await.unwrap_or_default();
            if pods.iter().any(|pod| !self.known_pods.contains(pod)) {
                self.known_pods = pods.into_iter().collect();
                self.wake_delay = (delay * 2).clamp(POLL_INTERVAL, MAX_WAKE_DELAY);
                return;
            }
        }
    }

    /// Returns when pods need more nodes than the last decision has added.
    pub(super) async fn await_further_demand(&mut self, context: &Context) {
        loop {
            self.await_unschedulable_pod(context).await;
            let Ok(mut objects) = objects(context).await else { continue };

            let now = SystemClock.now();
            self.attempts.take_futile_pods(&mut objects, &self.groups, now);
            if !decide(&objects, &self.groups, now).additions.is_empty() {
                return self.wake_soon();
            }
        }
    }

    /// Lets any unschedulable pod start the next pass, even one that is known.
    fn wake_soon(&mut self) {
        self.known_pods.clear();
        self.wake_delay = Duration::ZERO;
    }

    /// Advances the timers of the unneeded nodes, and returns the addition or the removal that is due.
    pub(super) async fn run(
        &mut self,
        context: &Context,
        cluster: Snapshot<'_>,
        may_remove: bool,
    ) -> Result<Option<Repair>, Error> {
        let Context { blueprint, project, .. } = context;
        let Snapshot { desired, now, .. } = cluster;
        if scaled_groups(blueprint).next().is_none() {
            return Ok(None);
        }
        let mut objects = objects(context).await?;
        let volumes = observe_volumes(context, desired).await;
        let volumes =
            volumes.ok_or_else(|| Error::new(ErrorClass::Platform, "the volumes cannot be listed"))?;
        let volume_nodes = volumes.into_iter().filter_map(|volume| volume.node).collect();

        let mut log = desired.state.scaling().clone();
        let source = GroupSource { cluster, objects: &objects, volume_nodes };
        let groups: Vec<_> =
            scaled_groups(blueprint).map(|(name, group)| source.group(name, group, &mut log)).collect();
        let futile = self.attempts.take_futile_pods(&mut objects, &groups, now);
        let mut decision = decide(&objects, &groups, now);
        decision.unhelped.extend(futile.iter().map(|pod| (pod, FUTILE.to_owned())));
        self.attempts.record(&decision);

        log.observe_unneeded(&if may_remove { decision.unneeded.clone() } else { BTreeSet::new() }, now);
        let change = due_change(&decision, &groups, blueprint, desired, &log, now);
        save(project, StateChange::SetScaling(log))?;

        let reference = |name: &NodeName| {
            let node = objects.nodes.iter().find(|node| label(node, NODE_LABEL) == Some(name.as_str()))?;
            Some((name.clone(), node.object_ref(&())))
        };
        self.leaving = match &change {
            Some(Repair::RemoveNodes(nodes)) => nodes.iter().filter_map(reference).collect(),
            _ => BTreeMap::new(),
        };
        let events = self.events(&decision);
        self.send(context, events, now).await;

        self.groups = groups;
        if let Some(Repair::AddNodes(added)) = &change {
            self.groups.iter_mut().for_each(|group| group.boot(added));
            self.wake_soon();
        }
        Ok(change)
    }

    /// Delays the next attempt for the nodes that a failed run has not added or removed. Returns a sentence about the failure.
    pub(super) async fn record_failure(
        &mut self,
        operation: &Operation<'_>,
        repair: &Repair,
        error: &Error,
    ) -> Result<String, Error> {
        let Operation { context, frontend, .. } = *operation;
        let preview = preview(context, frontend, Some(context.existing_record()?)).await?;
        preview.refuse_outdated_state(&context.project)?;
        let now = preview.clock.now();
        let cause = error.summary();
        let (failed, log) = snapshot(&preview, now).fail_scaling(repair, &cause);
        save(&context.project, StateChange::SetScaling(log))?;

        let staying = failed.iter().filter_map(|node| self.leaving.remove(*node));
        let events =
            staying.map(|object| Event { object, reason: "ScaleDownFailed", note: cause.clone() }).collect();
        self.send(context, events, now).await;

        let verb = if matches!(repair, Repair::AddNodes(_)) { "add" } else { "remove" };
        Ok(match failed.as_slice() {
            [] => format!("scaled the cluster, but another step has failed: {cause}"),
            nodes => format!("failed to {verb} {}: {cause}", nodes.iter().join(", ")),
        })
    }

    /// The reasons are those of upstream's Cluster Autoscaler, except `ScaleDownBlocked`.
    fn events(&self, decision: &Decision<'_>) -> Vec<Event> {
        let mut events = Vec::new();
        let mut add = |object, reason, note| events.push(Event { object, reason, note });
        for object in self.leaving.values() {
            let note = "the node leaves, because it is less than half full and its pods fit elsewhere";
            add(object.clone(), "ScaleDown", note.to_owned());
        }
        for (node, pods) in &decision.additions {
            let note = format!("{node} is added, because the pod fits on no other node");
            for pod in pods {
                add(pod.object_ref(&()), "TriggeredScaleUp", note.clone());
            }
        }
        for (node, why) in &decision.kept {
            add(node.object_ref(&()), "ScaleDownBlocked", format!("the underused node stays, because {why}"));
        }
        for (pod, why) in &decision.unhelped {
            add(pod.object_ref(&()), "NotTriggerScaleUp", format!("no node is added, because {why}"));
        }
        events
    }

    /// Only logs a failure, because no decision depends on an event.
    async fn send(&mut self, context: &Context, mut events: Vec<Event>, now: Timestamp) {
        let key = |event: &Event| (event.object.uid.clone(), event.note.clone());
        self.sent.retain(|_, sent_at| now.since(*sent_at) < EVENT_REPEAT_MS);
        events.retain(|event| !self.sent.contains_key(&key(event)));
        events.truncate(MAX_EVENTS_PER_PASS);
        if events.is_empty() || !context.has_kubernetes_api() {
            return;
        }

        let Ok(cluster) = kubernetes(context).await else { return };
        for event in events {
            self.sent.insert(key(&event), now);
            if let Err(error) = record_event(&cluster.client, &event.object, event.reason, &event.note).await
            {
                tracing::debug!(%error, "failed to record an event");
            }
        }
    }
}

async fn objects(context: &Context) -> Result<Objects, Error> {
    if context.has_kubernetes_api() {
        return Ok(read_objects(&kubernetes(context).await?.client).await?);
    }
    simulated_objects(&context.project)
}

pub(super) fn simulated_objects(project: &Project) -> Result<Objects, Error> {
    match std::fs::read(project.work_dir().join(SIMULATED_OBJECTS_FILE)) {
        Ok(json) => serde_json::from_slice(&json).with_class(ErrorClass::Other),
        Err(_) => Ok(Objects::default()),
    }
}

/// Describes groups to the autoscaler.
struct GroupSource<'a> {
    cluster: Snapshot<'a>,
    objects: &'a Objects,
    volume_nodes: BTreeSet<NodeName>,
}

impl GroupSource<'_> {
    fn group(&self, name: &GroupName, group: &blueprint::Group, log: &mut ScalingLog) -> Group {
        let Snapshot { desired, observed, now } = self.cluster;
        let members = desired.nodes.iter().filter(|(_, node)| node.group == *name).map(|(name, node)| {
            let is_booting = log.is_joining(name) || self.cluster.is_new(name);
            let member = Member {
                booting: is_booting.then(|| planned_node(name, node).to_node(name)),
                has_local_volumes: self.volume_nodes.contains(name),
                was_unneeded: log.is_unneeded(name),
            };
            (name.clone(), member)
        });
        let members: BTreeMap<_, _> = members.collect();

        let spare = desired.spare_nodes.iter();
        let spare =
            spare.filter(|(_, node)| node.group == *name && !observed.resources.contains_key(&node.machine));
        let mut spare_nodes: Vec<_> =
            spare.map(|(name, node)| (name.clone(), planned_node(name, node).to_node(name))).collect();
        // The names are sorted as text, in which 10 precedes 2.
        spare_nodes.sort_by_key(|(name, _)| name.as_str().len());

        // Without the memory of a real node's size, a wrong estimate would add a node again after each removal.
        let settings = Digest::of_json(&(group.size, &group.settings, &group.site));
        let is_member = |node: &&Node| label(node, NODE_LABEL).is_some_and(|name| members.contains_key(name));
        if let Some(node) = self.objects.nodes.iter().filter(is_member).find(|node| is_node_ready(node)) {
            log.set_allocatable(name, settings.clone(), allocatable(node));
        }

        Group {
            name: name.clone(),
            min: group.autoscale.map_or(0, |autoscale| autoscale.min as usize),
            moves_volumes: group.autoscale.is_some_and(|autoscale| autoscale.moves_volumes),
            allocatable: log
                .allocatable(name, &settings)
                .unwrap_or_else(|| estimated_allocatable(group.size)),
            is_paused: log.pause_cause(name, now).is_some(),
            paused_zones: log.paused_zones(name, now).into_keys().map(str::to_owned).collect(),
            members,
            spare_nodes,
        }
    }
}

/// The kernel, the OS and the kubelet's eviction thresholds take a part of the memory and the disk.
fn estimated_allocatable(size: Size) -> Resources {
    Resources {
        cpu_millis: u64::from(size.cpus) * 1000,
        memory_bytes: (size.memory_mib << 20) / 10 * 9,
        disk_bytes: (size.disk_gib << 30) / 10 * 8,
        pods: MAX_PODS,
    }
}
