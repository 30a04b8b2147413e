//! A keyring in memory: who was admitted, and what each stage of a rotation makes of that. Keys are words here, and nothing is
//! secret.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use castrum_model::keys::{Keys, NodeKeys, Stage};
use castrum_model::names::{NodeName, Timestamp};
use castrum_provider::{Failure, FailureClass};
use castrum_provider_sim::World;

/// The keyring. By itself it knows no keys, and then nodes are told of none.
#[derive(Default)]
pub(crate) struct Keyring {
    book: Mutex<Book>,
    /// Where nodes are admitted.
    world: OnceLock<Arc<World>>,
}

#[derive(Default)]
struct Book {
    keys: Keys,
    /// The machine that each node was when it was admitted last.
    machines: BTreeMap<NodeName, String>,
    /// Every stage that the keys were in, and since when.
    stages: Vec<(Timestamp, Keys)>,
}

/// How long a certificate holds.
const YEAR_MS: u64 = 365 * 24 * 3600 * 1000;

/// Begins a rotation: there are new keys, which do not sign yet.
pub fn begin_rotation(keys: &mut Keys) {
    let last = keys.authorities.last().and_then(|last| last.strip_prefix("CA ")?.parse().ok());
    let next = last.unwrap_or(0_u32) + 1;
    keys.stage = Stage::Overlap;
    keys.authorities.push(format!("CA {next}"));
    keys.verify_keys.push(format!("key {next}"));
    keys.logins.push(format!("login {next}"));
}

impl Keyring {
    /// Keeps keys from now on, of all that are admitted in this world.
    pub(crate) fn keep(&self, world: &Arc<World>) {
        self.world.get_or_init(|| Arc::clone(world));
        self.change(world.now(), |keys| {
            keys.authorities.push("CA 1".to_owned());
            keys.verify_keys.push("key 1".to_owned());
            keys.logins.push("login 1".to_owned());
        });
    }

    /// The public side as it is now.
    pub(crate) fn keys(&self) -> Keys {
        self.book().keys.clone()
    }

    pub(crate) fn stages(&self) -> Vec<(Timestamp, Keys)> {
        self.book().stages.clone()
    }

    pub(crate) fn change(&self, now: Timestamp, change: impl FnOnce(&mut Keys)) {
        let mut book = self.book();
        change(&mut book.keys);
        book.note(now);
    }

    /// Another certificate of the CA that signs now, unless somebody else had it signed already.
    pub(crate) fn renew(&self, node: &NodeName, now: Timestamp) -> NodeKeys {
        let mut book = self.book();
        if book.keys.due(node, now).is_none() {
            return book.keys.nodes.get(node).expect("it has joined").clone();
        }
        let signer = book.keys.authorities.first().cloned().unwrap_or_default();
        let known = book.keys.nodes.get_mut(node).expect("it has joined");
        let life = known.until.since(known.issued);
        *known = NodeKeys {
            certificate: Some(format!("signed for {node} by {signer} at {}", now.0)),
            issued: now,
            until: now.plus(life),
            current: true,
            after_end: known.until <= now,
            renewable: true,
        };
        known.clone()
    }

    /// One stage further, unless some node lacks what the next one takes.
    pub(crate) fn turn(&self, from: Stage, nodes: &[NodeName], now: Timestamp) -> Result<Keys, Failure> {
        let mut book = self.book();
        let behind = |node: &&NodeName| book.keys.nodes.get(*node).is_some_and(|known| !known.current);
        if book.keys.stage == from {
            if let Some(node) = nodes.iter().find(behind).filter(|_| from == Stage::Reissue) {
                return Err(Failure::new(FailureClass::Denied, format!("{node} is behind")));
            }
            book.keys = book.keys.advanced();
            book.note(now);
        }
        Ok(book.keys.clone())
    }

    /// What is known, also of those who were admitted since it was last asked for.
    fn book(&self) -> MutexGuard<'_, Book> {
        let admitted = self.world.get().map(|world| world.admitted()).unwrap_or_default();
        let mut book = self.book.lock().unwrap_or_else(PoisonError::into_inner);
        for (node, (machine, at)) in admitted {
            if book.machines.get(&node) != Some(&machine) {
                book.admitted(&node, at);
                book.machines.insert(node, machine);
            }
        }
        book
    }
}

impl Book {
    fn note(&mut self, now: Timestamp) {
        if self.stages.last().is_none_or(|(_, last)| last.authorities != self.keys.authorities) {
            self.stages.push((now, self.keys.clone()));
        }
    }

    /// A machine joined: it has a certificate of the CA that signed then.
    fn admitted(&mut self, node: &NodeName, at: Timestamp) {
        let then = self.stages.iter().rfind(|(since, _)| *since <= at);
        let signer = then.and_then(|(_, keys)| keys.authorities.first());
        let current = signer.is_none() || signer == self.keys.authorities.first();
        let (issued, until) = (at, at.plus(YEAR_MS));
        let known = NodeKeys { certificate: None, issued, until, current, after_end: false, renewable: true };
        self.keys.nodes.insert(node.clone(), known);
    }
}
