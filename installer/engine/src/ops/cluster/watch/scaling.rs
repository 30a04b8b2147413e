//! Gives the autoscaler its input, and turns its decisions into timers, events and runs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use castrum_config::blueprint::{self, NodeKind};
use castrum_kube_api::keys::NODE_LABEL;
use castrum_kube_api::scheduling::{allocatable, is_node_ready, label};
use castrum_model::names::{Digest, GroupName, NodeName, Role, Timestamp};
use castrum_model::resource::{PowerState, Size};
use castrum_model::status::Phase;
use castrum_model::volumes::Resources;
use castrum_planner::desired::Desired;
use castrum_planner::plan::StepId;
use castrum_planner::record::{JoiningNode, LeavingNode, ScalingLog, StateChange};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use castrum_provider::Clock as _;
use castrum_software::kubernetes::autoscaling::{read_objects, record_event, unschedulable_pods};
use castrum_state::clock::SystemClock;
use castrum_watch::alert::WatchAlert;
use castrum_watch::autoscaler::{Attempts, Decision, Group, Member, Objects, decide};
use itertools::Itertools as _;
use k8s_openapi::api::core::v1::{Node, ObjectReference};
use kube::Resource as _;
use tokio::time::sleep;

use super::observation::Observation;
use super::repair::{Repair, save};
use crate::access::context::ClusterAccess as _;
use crate::access::kubernetes::kubernetes;
use crate::access::preview::Preview;
use crate::change::data_loss::observe_volumes;
use crate::change::execute::ApplyResult;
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
        if !context.has_kubernetes_api() || scaled_groups(context).next().is_none() {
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

    /// Returns the addition or the removal that is due. Nodes are removed only while the platform `is_intact`.
    pub(super) async fn decide(
        &mut self,
        context: &Context,
        observation: &Observation,
        is_intact: bool,
    ) -> Result<Option<Repair>, Error> {
        if scaled_groups(context).next().is_none() {
            return Ok(None);
        }
        let Observation { record, preview, plan, .. } = observation;
        let mut objects = objects(context).await?;
        let volumes = observe_volumes(context, &preview.desired).await;
        let volumes =
            volumes.ok_or_else(|| Error::new(ErrorClass::Platform, "the volumes cannot be listed"))?;
        let volume_nodes = volumes.into_iter().filter_map(|volume| volume.node).collect();

        let mut log = record.state.scaling().clone();
        let source = GroupSource { preview, objects: &objects, volume_nodes, now: plan.now };
        let groups: Vec<_> =
            scaled_groups(context).map(|(name, group)| source.group(name, group, &mut log)).collect();
        let futile = self.attempts.take_futile_pods(&mut objects, &groups, plan.now);
        let mut decision = decide(&objects, &groups, plan.now);
        decision.unhelped.extend(futile.iter().map(|pod| (pod, FUTILE.to_owned())));
        self.attempts.record(&decision);

        let mut added: Vec<_> = decision.additions.keys().copied().cloned().collect();
        let may_continue = |name: &&NodeName| {
            let node = &preview.desired.nodes[*name];
            log.is_joining(name) && !log.is_paused(&node.group, node.zone.as_deref(), plan.now)
        };
        added.extend(groups.iter().flat_map(|group| group.members.keys()).filter(may_continue).cloned());

        log.observe_unneeded(&if is_intact { decision.unneeded.clone() } else { BTreeSet::new() }, plan.now);
        let due =
            if added.is_empty() { due_removals(context, observation, &groups, &log) } else { Vec::new() };
        save(context, StateChange::SetScaling(log))?;

        let reference = |name: &NodeName| {
            let node = objects.nodes.iter().find(|node| label(node, NODE_LABEL) == Some(name.as_str()))?;
            Some((name.clone(), node.object_ref(&())))
        };
        self.leaving = due.iter().filter_map(reference).collect();
        let events = self.events(&decision);
        self.send(context, events, plan.now).await;

        self.groups = groups;
        if added.is_empty() {
            return Ok((!due.is_empty()).then_some(Repair::RemoveNodes(due)));
        }
        for group in &mut self.groups {
            group.boot(&added);
        }
        self.wake_soon();
        Ok(Some(Repair::AddNodes(added)))
    }

    /// Delays the next attempt for the nodes that a failed run has not added or removed. Returns a sentence about the failure.
    pub(super) async fn record_failure(
        &mut self,
        operation: &Operation<'_>,
        repair: &Repair,
        error: &Error,
    ) -> Result<String, Error> {
        let context = operation.context;
        let Observation { record, preview, plan, .. } =
            Observation::take(operation, context.existing_record()?).await?;
        let cause = error.summary();
        let mut log = record.state.scaling().clone();

        let mut failed = Vec::new();
        let mut events = Vec::new();
        if let Repair::AddNodes(nodes) = repair {
            failed.extend(nodes.iter().filter(|node| !has_joined(&preview, node, plan.now)));
            for node in &failed {
                log.record_failure(node, zone_of(&preview.desired, node), &cause, plan.now);
                if log.is_joining(node) && !has_machine(&preview, node) {
                    log.remove(node, plan.now);
                }
            }
        } else if let Repair::RemoveNodes(nodes) = repair {
            failed.extend(nodes.iter().filter(|node| has_machine(&preview, node)));
            for node in &failed {
                log.postpone_removal(node, plan.now);
                let object = self.leaving.remove(*node);
                events.extend(object.map(|object| Event {
                    object,
                    reason: "ScaleDownFailed",
                    note: cause.clone(),
                }));
            }
        }
        // A person's `apply` could come before the next pass, and would repeat the change.
        end_changes(context, &preview, log, plan.now)?;
        self.send(context, events, plan.now).await;

        let verb = if matches!(repair, Repair::AddNodes(_)) { "add" } else { "remove" };
        Ok(match failed.as_slice() {
            [] => format!("scaled the cluster, but another step has failed: {cause}"),
            nodes => format!("failed to {verb} {}: {cause}", nodes.iter().join(", ")),
        })
    }

    /// The reasons are those of upstream's Cluster Autoscaler, except `ScaleDownBlocked`.
    fn events(&self, decision: &Decision<'_>) -> Vec<Event> {
        let mut events = Vec::new();
        for object in self.leaving.values().cloned() {
            let note =
                "the node leaves, because it is less than half full and its pods fit elsewhere".to_owned();
            events.push(Event { object, reason: "ScaleDown", note });
        }
        for (node, pod) in
            decision.additions.iter().flat_map(|(node, pods)| pods.iter().map(move |pod| (node, pod)))
        {
            let note = format!("{node} is added, because the pod fits on no other node");
            events.push(Event { object: pod.object_ref(&()), reason: "TriggeredScaleUp", note });
        }
        for (node, reason) in &decision.kept {
            let note = format!("the underused node stays, because {reason}");
            events.push(Event { object: node.object_ref(&()), reason: "ScaleDownBlocked", note });
        }
        for (pod, reason) in &decision.unhelped {
            let note = format!("no node is added, because {reason}");
            events.push(Event { object: pod.object_ref(&()), reason: "NotTriggerScaleUp", note });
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

fn scaled_groups(context: &Context) -> impl Iterator<Item = (&GroupName, &blueprint::Group)> {
    context.blueprint.groups.iter().filter(|(_, group)| group.autoscale.is_some())
}

async fn objects(context: &Context) -> Result<Objects, Error> {
    if context.has_kubernetes_api() {
        return Ok(read_objects(&kubernetes(context).await?.client).await?);
    }
    simulated_objects(context)
}

pub(super) fn simulated_objects(context: &Context) -> Result<Objects, Error> {
    match std::fs::read(context.project.work_dir().join(SIMULATED_OBJECTS_FILE)) {
        Ok(json) => serde_json::from_slice(&json).with_class(ErrorClass::Other),
        Err(_) => Ok(Objects::default()),
    }
}

/// As many of the nodes whose time has come as may be unavailable at once. A node with volumes leaves alone, because a
/// volume that cannot move would keep the others too.
fn due_removals(
    context: &Context,
    observation: &Observation,
    groups: &[Group],
    log: &ScalingLog,
) -> Vec<NodeName> {
    let now = observation.plan.now;
    let due = groups.iter().flat_map(|group| {
        let autoscale = context.blueprint.groups[&group.name].autoscale;
        let delay = autoscale.map_or(u32::MAX, |autoscale| autoscale.remove_after_seconds);
        group.members.iter().filter(move |(node, _)| log.is_removal_due(node, delay, now))
    });
    let (with_volumes, others): (Vec<_>, Vec<_>) = due.partition(|(_, member)| member.has_local_volumes);
    let (batch, limit) = if others.is_empty() {
        (with_volumes, 1)
    } else {
        (others, observation.preview.desired.limits.max_unavailable as usize)
    };
    batch.into_iter().take(limit).map(|(node, _)| node.clone()).collect()
}

/// Describes groups to the autoscaler.
struct GroupSource<'a> {
    preview: &'a Preview,
    objects: &'a Objects,
    volume_nodes: BTreeSet<NodeName>,
    now: Timestamp,
}

impl GroupSource<'_> {
    fn group(&self, name: &GroupName, group: &blueprint::Group, log: &mut ScalingLog) -> Group {
        let Preview { desired, observed, .. } = self.preview;
        let members = desired.nodes.iter().filter(|(_, node)| node.group == *name).map(|(name, node)| {
            let is_booting = log.is_joining(name) || is_new(self.preview, name, self.now);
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
            is_paused: log.pause_cause(name, self.now).is_some(),
            paused_zones: log.paused_zones(name, self.now).into_keys().map(str::to_owned).collect(),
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

/// Whether the node has a running machine that may still be booting or installing.
fn is_new(preview: &Preview, name: &NodeName, now: Timestamp) -> bool {
    let Preview { desired, observed, .. } = preview;
    let seconds = u64::from(desired.limits.boot_seconds) + u64::from(desired.limits.ready_seconds);
    let machine = desired.nodes.get(name).and_then(|node| observed.machine(&node.machine));
    machine.is_some_and(|machine| {
        machine.power != PowerState::Off && now.since(machine.created_at) < seconds * 1000
    })
}

/// Whether an agent, which need not be declared, reports all its components as healthy.
fn is_healthy(preview: &Preview, name: &NodeName, now: Timestamp) -> bool {
    let Preview { desired, observed, .. } = preview;
    observed.recent_heartbeat(name, &desired.limits, now).is_some_and(|heartbeat| {
        let phase = |component| heartbeat.status.components.get(component).map(|status| status.phase);
        desired
            .components(NodeKind::from(Role::Agent))
            .iter()
            .all(|component| phase(component) == Some(Phase::Healthy))
    })
}

fn has_machine(preview: &Preview, name: &NodeName) -> bool {
    preview.observed.machine_paths().any(|path| path.name == name.as_str())
}

fn has_joined(preview: &Preview, name: &NodeName, now: Timestamp) -> bool {
    has_machine(preview, name) && is_healthy(preview, name, now)
}

/// The zone of a declared or a spare node.
fn zone_of<'a>(desired: &'a Desired, name: &NodeName) -> Option<&'a str> {
    desired.nodes.get(name).or_else(|| desired.spare_nodes.get(name))?.zone.as_deref()
}

/// Pauses each group in the zones where a run has failed to create or to start one of its machines.
pub(super) fn pause_failed_zones(context: &Context, result: &ApplyResult) -> Result<(), Error> {
    let ApplyResult { run, desired, record, .. } = result;
    if run.failure == Some(ErrorClass::Interrupted) {
        return Ok(());
    }

    let mut log = record.state.scaling().clone();
    for (step, failure) in &run.outcome.observed.failures {
        if let StepId::Ensure { path } = step
            && let Some(node) = path.node()
        {
            log.record_failure(&node, zone_of(desired, &node), &failure.message, run.ended_at);
        }
    }
    save(context, StateChange::SetScaling(log))
}

/// Saves `log` with the outcome of earlier additions and removals, whether their runs have ended or were stopped.
pub(super) fn end_changes(
    context: &Context,
    preview: &Preview,
    mut log: ScalingLog,
    now: Timestamp,
) -> Result<(), Error> {
    let leaving = |name: &NodeName| match (has_machine(preview, name), is_healthy(preview, name, now)) {
        (false, _) => LeavingNode::Deleted,
        (true, true) => LeavingNode::Healthy,
        (true, false) => LeavingNode::Unhealthy,
    };
    log.end_removals(leaving, now);

    let joining = |name: &NodeName| {
        if has_joined(preview, name, now) {
            JoiningNode::Healthy
        } else if !has_machine(preview, name) || is_new(preview, name, now) {
            JoiningNode::Booting
        } else {
            JoiningNode::Failed
        }
    };
    log.end_additions(joining, |name| zone_of(&preview.desired, name), now);
    save(context, StateChange::SetScaling(log))
}

pub(super) fn alerts<'a>(
    context: &'a Context,
    observation: &'a Observation,
) -> impl Iterator<Item = (WatchAlert, String)> {
    let log = observation.record.state.scaling();
    let now = observation.plan.now;
    scaled_groups(context).filter_map(move |(name, _)| {
        let everywhere = log.pause_cause(name, now).map(|cause| format!(": {cause}"));
        let zones = log.paused_zones(name, now).into_iter();
        let in_zones = zones.map(|(zone, cause)| format!(" in the zone {zone}: {cause}"));

        let causes = everywhere.into_iter().chain(in_zones).join(";");
        let message = format!("the group {name} has failed to grow{causes}");
        (!causes.is_empty()).then(|| (WatchAlert::ScalingFailed(name.clone()), message))
    })
}
