//! The nodes as one installer talks to them: through masters, as on real places.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use castrum_agent_core::{Envelope as _, Offer, judge_offer};
use castrum_model::availability::{Leave, Left};
use castrum_model::manifest::{Blob, Manifest};
use castrum_model::names::{Digest, NodeName, Role, Timestamp};
use castrum_provider::{Enrollment, Failure, FailureClass, Fleet, News, Publication, Reach};

use crate::audit::Happened;
use crate::events::What;
use crate::faults::DISK_FULL;
use crate::node::{Agent, System};
use crate::settings::Range;
use crate::state::{Held, State};
use crate::world::World;

/// One installer's contact to the nodes.
struct SimFleet {
    world: Arc<World>,
    /// What this installer was told already.
    cursor: Mutex<Cursor>,
    /// What had been before it came: whoever joined then was admitted by another.
    begun: u64,
    calls: AtomicU64,
}

#[derive(Debug, Default)]
struct Cursor {
    version: u64,
    beat: Option<Timestamp>,
}

/// A login is tried so often,
const LOGIN_TRIES: u32 = 200;
/// with so many milliseconds between two tries.
const LOGIN_PAUSE_MS: u64 = 100;
/// Masters tell that a node is alive at least this often.
const BEAT_MS: u64 = 5_000;

impl World {
    /// The nodes, as one installer talks to them. While it exists, nodes that ask to join are admitted.
    pub fn fleet(self: &Arc<Self>) -> Arc<dyn Fleet> {
        Arc::new(SimFleet::attach(Arc::clone(self)))
    }
}

impl SimFleet {
    fn attach(world: Arc<World>) -> Self {
        let begun = world.change(|state| {
            state.attached += 1;
            let begun = state.around.version;
            state.master_serves();
            begun
        });
        Self { world, cursor: Mutex::default(), begun, calls: AtomicU64::new(0) }
    }

    /// Takes the time that a call takes at a node's site.
    async fn trip(&self, node: &NodeName, of: impl Fn(&crate::settings::Latencies) -> Range) {
        let nth = self.calls.fetch_add(1, Ordering::Relaxed);
        let millis = self.world.look(|state| {
            let site = state.nodes.get(node).and_then(|node| state.sites.get(&node.machine.site));
            site.or(state.sites.values().next())
                .map_or(0, |rules| rules.dice.within(of(&rules.settings.latency), ("call", node, nth)))
        });
        self.world.clock.pass(millis).await;
    }

    /// Waits for a machine that boots, as a login is tried again and again.
    async fn until_up(&self, name: &NodeName) {
        for _ in 0..LOGIN_TRIES {
            let boots =
                |state: &mut State| state.nodes.get(name).is_some_and(|n| n.system == System::Booting);
            if !self.world.look(boots) {
                return;
            }
            self.world.clock.pass(LOGIN_PAUSE_MS).await;
        }
    }

    /// What is new since the cursor; else when there may be something.
    fn collect(&self) -> Result<Vec<News>, Timestamp> {
        let mut cursor = self.cursor.lock().unwrap_or_else(PoisonError::into_inner);
        self.world.look(|state| {
            let mut news = Vec::new();
            if !state.around.masters.is_empty() {
                let beat = *cursor.beat.get_or_insert(state.time);
                if state.time.since(beat) >= BEAT_MS {
                    cursor.beat = Some(state.time);
                    news.extend(
                        state.nodes.values().filter(|n| n.is_heard()).filter_map(|n| n.word(state.time)),
                    );
                }
                tell(state, cursor.version, self.begun, &mut news);
                cursor.version = state.around.version;
            }
            if !news.is_empty() {
                return Ok(news);
            }
            let beat = cursor.beat.unwrap_or(state.time).plus(BEAT_MS).max(state.time.plus(1));
            Err(state.agenda.next().map_or(beat, |next| next.min(beat)))
        })
    }
}

fn tell(state: &State, after: u64, begun: u64, news: &mut Vec<News>) {
    let admitted = state.around.admitted.range(after.max(begun) + 1..);
    news.extend(admitted.map(|(_, name)| News::Admitted(name.clone())));
    for name in state.around.words.range(after + 1..).map(|(_, name)| name) {
        if let Some(node) = state.nodes.get(name).filter(|node| node.run.said > after) {
            news.extend(node.word(state.time));
        }
        if let Some(held) = state.held.get(name).filter(|held| held.version > after) {
            news.push(News::Published(name.clone(), held.manifest.version()));
            if held.manifest.role == Role::Master {
                news.push(News::Holds(Arc::clone(&held.manifest)));
            }
        }
    }
}

impl crate::node::Node {
    /// Its last word, with its age.
    fn word(&self, now: Timestamp) -> Option<News> {
        let mut status = self.run.status.as_ref().filter(|_| self.run.said > 0)?.clone();
        if !self.is_heard() {
            status.at = self.clock(self.silent_since);
            return Some(News::Status(Box::new(status), now.since(self.silent_since)));
        }
        status.at = self.clock(now);
        Some(News::Status(Box::new(status), 0))
    }
}

impl Drop for SimFleet {
    fn drop(&mut self) {
        self.world.look(|state| state.attached -= 1);
    }
}

#[async_trait]
impl Fleet for SimFleet {
    fn reach(&self, _: Vec<Reach>) {}

    async fn first_contact(&self) {
        let master = self.world.look(|state| {
            let mut masters = state.nodes.iter().filter(|(_, node)| node.role == Role::Master);
            masters.next().map(|(name, _)| name.clone())
        });
        if let Some(master) = master {
            self.trip(&master, |latency| latency.publish).await;
        }
    }

    async fn enroll(&self, enrollment: &Enrollment) -> Result<(), Failure> {
        let name = &enrollment.reach.peer.name;
        self.until_up(name).await;
        self.trip(name, |latency| latency.enroll).await;
        self.world.change(|state| {
            let unreached = |why: &str| {
                Err(Failure::new(FailureClass::NotReady, format!("cannot log in to {name}: {why}")))
            };
            let Some(node) = state.nodes.get_mut(name) else { return unreached("there is no such machine") };
            if node.system != System::Up || node.is_frozen() || node.trouble.unreachable {
                return unreached("nobody answers");
            }
            if node.agent != Agent::Running {
                node.files.pinned.insert(enrollment.agent.digest.clone());
                node.program = Some(enrollment.agent.digest.clone());
                state.admit(name);
            }
            Ok(())
        })
    }

    async fn fill(
        &self,
        node: &NodeName,
        blobs: &[Blob],
        sent: &(dyn Fn(u64) + Send + Sync),
    ) -> Result<(), Failure> {
        for blob in blobs {
            self.trip(node, |latency| latency.fill).await;
            self.world.change(|state| fill(state, node, blob))?;
            sent(blob.size);
        }
        Ok(())
    }

    async fn publish(&self, manifests: &[Publication]) -> Result<BTreeMap<NodeName, String>, Failure> {
        let Some(first) = manifests.first() else { return Ok(BTreeMap::new()) };
        self.trip(&first.manifest.node, |latency| latency.publish).await;
        self.world.change(|state| {
            if state.around.masters.is_empty() {
                return Err(Failure::new(FailureClass::Transient, "no master answers"));
            }
            Ok(manifests.iter().filter_map(|publication| take(state, publication).err()).collect())
        })
    }

    async fn leave(&self, node: &NodeName, leave: Leave) -> Result<Left, Failure> {
        self.trip(node, |latency| latency.publish).await;
        self.world.change(|state| {
            if state.around.masters.is_empty() {
                return Err(Failure::new(FailureClass::Transient, "no master answers"));
            }
            let left = state.scene(node).map_or_else(Left::default, |mut scene| scene.leaves(leave));
            if leave <= Leave::Cordon || left.members == 0 {
                state.record(node, || Happened::SeenOff(leave));
            }
            Ok(left)
        })
    }

    async fn news(&self) -> Vec<News> {
        loop {
            let mut changed = std::pin::pin!(self.world.changed.notified());
            changed.as_mut().enable();
            let next = match self.collect() {
                Ok(news) => return news,
                Err(next) => next,
            };
            let millis = next.since(self.world.now());
            tokio::select! {
                biased;
                () = changed => {}
                () = self.world.clock.pass(millis) => {}
            }
        }
    }
}

fn fill(state: &mut State, name: &NodeName, blob: &Blob) -> Result<(), Failure> {
    let Some(node) = state.nodes.get_mut(name).filter(|node| node.is_awake() && !node.trouble.unreachable)
    else {
        return Err(Failure::new(FailureClass::Transient, format!("{name} does not answer")));
    };
    if node.trouble.disk_full {
        return Err(Failure::new(FailureClass::Transient, format!("{name}: {DISK_FULL}")));
    }
    if node.files.blobs.insert(blob.digest.clone()) {
        state.around.serve(name, node);
        state.master_serves();
        state.converge(name);
    }
    Ok(())
}

/// Masters drop the snapshots that a manifest named and none names any more: they are data in the clear.
fn drop_spent(state: &mut State, replaced: &Manifest) {
    let named: BTreeSet<Digest> = state.held.values().flat_map(|held| snapshots(&held.manifest)).collect();
    let spent: Vec<Digest> = snapshots(replaced).filter(|snapshot| !named.contains(snapshot)).collect();
    if spent.is_empty() {
        return;
    }
    let masters: Vec<NodeName> = state.around.masters.keys().cloned().collect();
    for master in masters {
        let Some(node) = state.nodes.get_mut(&master) else { continue };
        node.files.blobs.retain(|blob| !spent.contains(blob));
        state.around.serve(&master, node);
        state.converge(&master);
    }
}

fn snapshots(manifest: &Manifest) -> impl Iterator<Item = Digest> {
    manifest
        .components
        .iter()
        .filter_map(|component| Some(component.restore.as_ref()?.snapshot.digest.clone()))
}

/// The masters take a manifest, unless they hold a newer one, or another of the same generation.
fn take(state: &mut State, publication: &Publication) -> Result<(), (NodeName, String)> {
    let manifest = &publication.manifest;
    let name = &manifest.node;
    let refuse = |text: String| Err((name.clone(), text));
    let mut before = 0;
    if let Some(held) = state.held.get(name) {
        let generation = held.manifest.generation;
        match judge_offer(&held.manifest.version(), &manifest.version()) {
            Offer::Held => return Ok(()),
            Offer::Older => {
                let offered = manifest.generation;
                return refuse(format!("generation {generation} is held, and {offered} is older"));
            }
            Offer::OtherContent => {
                return refuse(format!("generation {generation} is held with other content"));
            }
            Offer::Newer => before = held.version,
        }
    }
    let version = state.around.tell(name, before);
    let held = Held { manifest: manifest.clone(), version };
    if let Some(replaced) = state.held.insert(name.clone(), held) {
        drop_spent(state, &replaced.manifest);
        state.replaced.insert(name.clone(), replaced);
    }
    let machine = state.nodes.get(name).map(|node| &node.core.backend().incarnation);
    let is_for_another = machine.zip(manifest.incarnation.as_ref()).is_some_and(|(is, named)| is != named);
    let components = || manifest.components.iter().map(|component| component.name.clone()).collect();
    state.record(name, || {
        if is_for_another {
            return Happened::PublishedForAnother(manifest.generation);
        }
        Happened::Published(manifest.generation, components())
    });
    let Some(node) = state.nodes.get(name) else { return Ok(()) };
    let Some(rules) = state.sites.get(&node.machine.site) else { return Ok(()) };
    let millis = rules.dice.within(rules.settings.latency.deliver, ("deliver", name, manifest.generation));
    state.agenda.add(state.time.plus(millis), name, node.run.life, What::Pulls);
    Ok(())
}
