//! The simulated `Fleet`: one CLI run talks to the nodes through the masters, as on a real site.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use castrum_agent_core::{Envelope as _, Offer, compare_offer};
use castrum_model::availability::{DecommissionProgress, DecommissionStep};
use castrum_model::manifest::{Blob, Manifest};
use castrum_model::names::{Digest, NodeName, Role, Timestamp};
use castrum_model::wire::StateCopy;
use castrum_provider::{Enrollment, Failure, Fleet, FleetEvent, NodeEndpoint, Publication};

use crate::audit::SimEventKind;
use crate::events::NodeEvent;
use crate::node::{AgentState, DISK_FULL, Node, OsState};
use crate::settings::{Latencies, Range};
use crate::state::{SiteState, StoredManifest, WorldState};
use crate::world::World;

/// The connection of one CLI run to the nodes.
struct SimFleet {
    world: Arc<World>,
    /// The position of the last update that this run received.
    cursor: Mutex<Cursor>,
    /// The value of `Peers::version` when this run connected. Earlier joins were approved by another run.
    attached_at: u64,
    calls: AtomicU64,
}

#[derive(Debug, Default)]
struct Cursor {
    version: u64,
    last_heartbeat: Option<Timestamp>,
}

const LOGIN_TRIES: u32 = 200;
/// The pause between login attempts, in milliseconds.
const LOGIN_PAUSE_MS: u64 = 100;
/// The interval at which the CLI gets every reporting node's status, even if unchanged, in milliseconds.
const HEARTBEAT_MS: u64 = 5_000;

impl World {
    /// Connects a CLI run to the nodes. Join requests are approved while the returned fleet exists.
    pub fn fleet(self: &Arc<Self>) -> Arc<dyn Fleet> {
        let attached_at = self.change(|state| {
            state.attached += 1;
            state.retry_waiting_nodes();
            state.peers.version
        });
        let world = Arc::clone(self);
        let calls = AtomicU64::new(0);
        Arc::new(SimFleet { world, cursor: Mutex::default(), attached_at, calls })
    }
}

impl SimFleet {
    /// Sleeps for the latency of one call to the node's site.
    async fn simulate_latency(&self, node: &NodeName, select: impl Fn(&Latencies) -> Range) {
        let nth = self.calls.fetch_add(1, Ordering::Relaxed);
        let millis = self.world.with_state(|state| {
            let site = state.nodes.get(node).and_then(|node| state.sites.get(&node.machine.site));
            site.or(state.sites.values().next()).map_or(0, |site| {
                site.settings.rng().within(select(&site.settings.latency), ("call", node, nth))
            })
        });
        self.world.clock.sleep(millis).await;
    }

    /// Waits while the machine is booting, like repeated SSH login attempts. Gives up silently after 20 s.
    async fn until_up(&self, name: &NodeName) {
        for _ in 0..LOGIN_TRIES {
            let boots =
                |state: &mut WorldState| state.nodes.get(name).is_some_and(|n| n.system == OsState::Booting);
            if !self.world.with_state(boots) {
                return;
            }
            self.world.clock.sleep(LOGIN_PAUSE_MS).await;
        }
    }

    /// Returns the updates since the cursor. If there are none, returns the time at which to check again.
    fn collect(&self) -> Result<Vec<FleetEvent>, Timestamp> {
        let mut cursor = self.cursor.lock().unwrap_or_else(PoisonError::into_inner);
        self.world.with_state(|state| {
            let mut updates = Vec::new();
            if !state.peers.masters.is_empty() {
                let last_heartbeat = *cursor.last_heartbeat.get_or_insert(state.time);
                if state.time.since(last_heartbeat) >= HEARTBEAT_MS {
                    cursor.last_heartbeat = Some(state.time);
                    let reporting = state.nodes.values().filter(|node| node.is_reporting());
                    updates.extend(reporting.filter_map(|node| node.last_status(state.time)));
                }
                append_updates(state, cursor.version, self.attached_at, &mut updates);
                cursor.version = state.peers.version;
            }
            if !updates.is_empty() {
                return Ok(updates);
            }
            let next_heartbeat =
                cursor.last_heartbeat.unwrap_or(state.time).plus(HEARTBEAT_MS).max(state.time.plus(1));
            Err(state.queue.next_time().map_or(next_heartbeat, |next| next.min(next_heartbeat)))
        })
    }
}

fn append_updates(state: &WorldState, after: u64, attached_at: u64, updates: &mut Vec<FleetEvent>) {
    let approved = state.peers.approved_joins.range(after.max(attached_at) + 1..);
    updates.extend(approved.map(|(_, name)| FleetEvent::Admitted(name.clone())));
    for name in state.peers.updates.range(after + 1..).map(|(_, name)| name) {
        if let Some(node) = state.nodes.get(name).filter(|node| node.run.reported_version > after) {
            updates.extend(node.last_status(state.time));
        }
        if let Some(stored) = state.stored.get(name).filter(|stored| stored.version > after) {
            updates.push(FleetEvent::Published(name.clone(), stored.id.clone()));
            if stored.role == Role::Master {
                updates.push(FleetEvent::MasterManifest(Arc::clone(&stored.manifest)));
            }
        }
    }
}

impl Node {
    /// The node's last reported status, with its age.
    fn last_status(&self, now: Timestamp) -> Option<FleetEvent> {
        if self.run.reported_version == 0 {
            return None;
        }
        let mut status = self.run.status.to_value()?;
        let reported_at = if self.is_reporting() { now } else { self.last_heartbeat };
        status.at = self.clock(reported_at);
        Some(FleetEvent::Status(Box::new(status), now.since(reported_at)))
    }
}

impl Drop for SimFleet {
    fn drop(&mut self) {
        self.world.with_state(|state| state.attached -= 1);
    }
}

#[async_trait]
impl Fleet for SimFleet {
    fn set_endpoints(&self, _: Vec<NodeEndpoint>) {}

    async fn wait_for_first_contact(&self) {
        let master = self.world.with_state(|state| {
            let mut masters = state.nodes.iter().filter(|(_, node)| node.role == Role::Master);
            masters.next().map(|(name, _)| name.clone())
        });
        if let Some(master) = master {
            self.simulate_latency(&master, |latency| latency.publish).await;
        }
    }

    async fn enroll(&self, enrollment: &Enrollment) -> Result<(), Failure> {
        let name = &enrollment.endpoint.peer.name;
        self.until_up(name).await;
        self.simulate_latency(name, |latency| latency.enroll).await;
        self.world.change(|state| {
            let login_failed =
                |reason: &str| Err(Failure::not_ready(format!("failed to log in to {name}: {reason}")));
            let Some(node) = state.nodes.get_mut(name) else {
                return login_failed("the machine does not exist");
            };
            if node.system != OsState::Up || node.is_frozen() || node.faults.unreachable {
                return login_failed("the machine does not respond");
            }
            if node.agent != AgentState::Running {
                node.files.pinned.insert(enrollment.agent.digest.clone());
                node.agent_binary = Some(enrollment.agent.digest.clone());
                state.approve_join(name);
            }
            Ok(())
        })
    }

    async fn upload(
        &self,
        node: &NodeName,
        blobs: &[Blob],
        on_progress: &(dyn Fn(u64) + Send + Sync),
    ) -> Result<(), Failure> {
        for blob in blobs {
            self.simulate_latency(node, |latency| latency.upload).await;
            self.world.change(|state| upload_blob(state, node, blob))?;
            on_progress(blob.size);
        }
        Ok(())
    }

    async fn publish(&self, manifests: &[Publication]) -> Result<BTreeMap<NodeName, String>, Failure> {
        let Some(first) = manifests.first() else { return Ok(BTreeMap::new()) };
        self.simulate_latency(&first.manifest.node, |latency| latency.publish).await;
        self.world.change(|state| {
            if state.peers.masters.is_empty() {
                return Err(Failure::transient("no master is reachable"));
            }
            let manifests = manifests.iter().map(|publication| &publication.manifest);
            Ok(manifests.filter_map(|m| Some((m.node.clone(), store_manifest(state, m).err()?))).collect())
        })
    }

    async fn decommission(
        &self,
        node: &NodeName,
        step: DecommissionStep,
    ) -> Result<DecommissionProgress, Failure> {
        self.simulate_latency(node, |latency| latency.publish).await;
        self.world.change(|state| {
            if state.peers.masters.is_empty() {
                return Err(Failure::transient("no master is reachable"));
            }
            let progress = state
                .node_context(node)
                .map_or_else(DecommissionProgress::default, |mut context| context.decommission(step));
            if step <= DecommissionStep::Cordon || progress.members == 0 {
                state.log_event(node, || SimEventKind::Decommissioned(step));
            }
            Ok(progress)
        })
    }

    async fn store_state(&self, copy: StateCopy) {
        self.world.change(|state| {
            for name in state.peers.masters.keys() {
                if let Some(master) = state.nodes.get_mut(name)
                    && master.state_copy.as_ref().is_none_or(|stored| stored.serial < copy.serial)
                {
                    master.state_copy = Some(copy.clone());
                }
            }
        });
    }

    async fn state_copies(&self, known: Option<&Digest>) -> Vec<StateCopy> {
        self.world.with_state(|state| {
            let copies =
                state.peers.masters.keys().filter_map(|name| state.nodes.get(name)?.state_copy.as_ref());
            copies.filter(|copy| Some(&copy.digest()) != known).cloned().collect()
        })
    }

    async fn next_events(&self) -> Vec<FleetEvent> {
        loop {
            let mut changed = std::pin::pin!(self.world.changed.notified());
            changed.as_mut().enable();
            let millis = match self.collect() {
                Ok(updates) => return updates,
                Err(next) => next.since(self.world.now()),
            };
            tokio::select! {
                biased;
                () = changed => {}
                () = self.world.clock.sleep(millis) => {}
            }
        }
    }
}

fn upload_blob(state: &mut WorldState, name: &NodeName, blob: &Blob) -> Result<(), Failure> {
    let Some(node) = state.nodes.get_mut(name).filter(|node| node.is_running() && !node.faults.unreachable)
    else {
        return Err(Failure::transient(format!("{name} is unreachable")));
    };
    if node.faults.disk_full {
        return Err(Failure::transient(format!("{name}: {DISK_FULL}")));
    }
    if node.files.blobs.insert(blob.digest.clone()) {
        state.peers.serve(name, node);
        state.retry_waiting_nodes();
        state.converge(name);
    }
    Ok(())
}

/// Deletes the snapshots of `replaced` that no stored manifest names from the reachable masters.
fn delete_unused_snapshots(state: &mut WorldState, replaced: &Manifest) {
    if snapshots(replaced).next().is_none() {
        return;
    }
    let named: BTreeSet<Digest> =
        state.stored.values().flat_map(|stored| snapshots(&stored.manifest)).collect();
    let unused: Vec<Digest> = snapshots(replaced).filter(|snapshot| !named.contains(snapshot)).collect();
    if unused.is_empty() {
        return;
    }
    let masters: Vec<NodeName> = state.peers.masters.keys().cloned().collect();
    for master in masters {
        let Some(node) = state.nodes.get_mut(&master) else { continue };
        node.files.blobs.retain(|blob| !unused.contains(blob));
        state.peers.serve(&master, node);
        state.converge(&master);
    }
}

fn snapshots(manifest: &Manifest) -> impl Iterator<Item = Digest> {
    let restores = manifest.components.iter().filter_map(|component| component.restore.as_ref());
    restores.map(|restore| restore.snapshot.digest.clone())
}

/// Stores a manifest on the masters, unless they have a newer one or a different one of the same generation.
fn store_manifest(state: &mut WorldState, manifest: &Arc<Manifest>) -> Result<(), String> {
    let name = &manifest.node;
    let mut before = 0;
    if let Some(stored) = state.stored.get(name) {
        let kept = stored.id.generation;
        let offered = manifest.generation;
        match compare_offer(&stored.id, &manifest.version()) {
            Offer::Same => return Ok(()),
            Offer::Older => {
                return Err(format!("generation {offered} is older than the stored generation {kept}"));
            }
            Offer::OtherContent => {
                return Err(format!("generation {kept} is already stored with different content"));
            }
            Offer::Newer => before = stored.version,
        }
    }

    let version = state.peers.record_update(name, before);
    let stored = StoredManifest::new(Arc::clone(manifest), version);
    if let Some(replaced) = state.stored.insert(name.clone(), stored) {
        delete_unused_snapshots(state, &replaced.manifest);
        state.replaced.insert(name.clone(), replaced);
    }

    let machine = state.nodes.get(name).map(|node| &node.core.backend().incarnation);
    let is_for_another = machine.zip(manifest.incarnation.as_ref()).is_some_and(|(own, named)| own != named);
    let components = || manifest.components.iter().map(|component| component.name.clone()).collect();
    state.log_event(name, || {
        if is_for_another {
            return SimEventKind::PublishedForOtherMachine(manifest.generation);
        }
        SimEventKind::Published(manifest.generation, components())
    });

    let Some(node) = state.nodes.get(name) else { return Ok(()) };
    let Some(SiteState { settings, .. }) = state.sites.get(&node.machine.site) else { return Ok(()) };
    let millis = settings.rng().within(settings.latency.deliver, ("deliver", name, manifest.generation));
    state.queue.add(state.time.plus(millis), name, node.run.boot_count, NodeEvent::PullManifest);
    Ok(())
}
