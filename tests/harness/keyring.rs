//! An in-memory keyring that tracks joined nodes through the stages of a key rotation. Each key is a readable
//! placeholder such as `CA 1`, not a real key.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use castrum_model::keys::{NodeCertificate, PublicKeys, RotationStage};
use castrum_model::names::{NodeName, Timestamp};
use castrum_provider::{Failure, FailureClass};
use castrum_provider_sim::World;

/// A fake keyring. It starts without keys, and nodes receive none until `track` is called.
#[derive(Default)]
pub(crate) struct Keyring {
    state: Mutex<KeyringState>,
    /// The simulated world that nodes join.
    world: OnceLock<Arc<World>>,
}

#[derive(Default)]
struct KeyringState {
    keys: PublicKeys,
    /// The machine id of each node when it last joined.
    machines: BTreeMap<NodeName, String>,
    /// Every rotation stage so far, with its start time.
    stages: Vec<(Timestamp, PublicKeys)>,
}

/// The lifetime of a certificate.
const YEAR_MS: u64 = 365 * 24 * 3600 * 1000;

/// Begins a rotation by adding new keys that do not sign yet.
pub fn begin_rotation(keys: &mut PublicKeys) {
    let last = keys.authorities.last().and_then(|last| last.strip_prefix("CA ")?.parse().ok());
    let next = last.unwrap_or(0_u32) + 1;
    keys.stage = RotationStage::Overlap;
    keys.authorities.push(format!("CA {next}"));
    keys.verify_keys.push(format!("key {next}"));
    keys.login_keys.push(format!("login {next}"));
}

impl Keyring {
    /// Creates the first keys and starts tracking the nodes that join `world`.
    pub(crate) fn track(&self, world: &Arc<World>) {
        self.world.get_or_init(|| Arc::clone(world));
        self.change(world.now(), |keys| {
            keys.authorities.push("CA 1".to_owned());
            keys.verify_keys.push("key 1".to_owned());
            keys.login_keys.push("login 1".to_owned());
        });
    }

    /// The current public keys.
    pub(crate) fn keys(&self) -> PublicKeys {
        self.state().keys.clone()
    }

    pub(crate) fn stages(&self) -> Vec<(Timestamp, PublicKeys)> {
        self.state().stages.clone()
    }

    pub(crate) fn change(&self, now: Timestamp, change: impl FnOnce(&mut PublicKeys)) {
        let mut state = self.state();
        change(&mut state.keys);
        state.record_stage(now);
    }

    /// Issues a certificate from the current CA if a renewal is due. Otherwise returns the existing one.
    pub(crate) fn renew(&self, node: &NodeName, now: Timestamp) -> NodeCertificate {
        let mut state = self.state();
        if state.keys.renewal_due(node, now).is_none() {
            return state.keys.nodes.get(node).expect("the node has joined").clone();
        }
        let ca_expires = state.keys.ca_expires;
        let signer = state.keys.authorities.first().cloned().unwrap_or_default();
        let certificate = state.keys.nodes.get_mut(node).expect("the node has joined");
        let lifetime = certificate.expires.since(certificate.issued);
        *certificate = NodeCertificate {
            certificate: Some(format!("signed for {node} by {signer} at {}", now.0)),
            issued: now,
            expires: now.plus(lifetime).max(ca_expires),
            from_current_ca: true,
            replaces_expired: certificate.expires <= now,
            renewable: true,
        };
        certificate.clone()
    }

    /// Ends the stage `from`, if current. Fails to end `Reissue` while a node has an old CA's certificate.
    pub(crate) fn advance(
        &self,
        from: RotationStage,
        nodes: &[NodeName],
        now: Timestamp,
    ) -> Result<PublicKeys, Failure> {
        let mut state = self.state();
        let behind = |node: &&NodeName| {
            state.keys.nodes.get(*node).is_some_and(|certificate| !certificate.from_current_ca)
        };
        if state.keys.stage == from {
            if let Some(node) = nodes.iter().find(behind).filter(|_| from == RotationStage::Reissue) {
                return Err(Failure::new(
                    FailureClass::Denied,
                    format!("{node} still has a certificate from the old CA"),
                ));
            }
            state.keys = state.keys.next_stage();
            state.record_stage(now);
        }
        Ok(state.keys.clone())
    }

    /// Locks the state, after adding the nodes that joined since the last call.
    fn state(&self) -> MutexGuard<'_, KeyringState> {
        let joined = self.world.get().map_or_default(|world| world.joined_nodes());
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        for (node, (machine, at)) in joined {
            if state.machines.get(&node) != Some(&machine) {
                state.record_join(&node, at);
                state.machines.insert(node, machine);
            }
        }
        state
    }
}

impl KeyringState {
    fn record_stage(&mut self, now: Timestamp) {
        if self.stages.last().is_none_or(|(_, last)| last.authorities != self.keys.authorities) {
            self.stages.push((now, self.keys.clone()));
        }
    }

    /// Records that a machine joined with a certificate from the CA that was signing at `at`.
    fn record_join(&mut self, node: &NodeName, at: Timestamp) {
        let stage_at_join = self.stages.iter().rfind(|(since, _)| *since <= at);
        let signer = stage_at_join.and_then(|(_, keys)| keys.authorities.first());
        let current = signer.is_none() || signer == self.keys.authorities.first();
        let issued = at;
        let expires = at.plus(YEAR_MS);
        let certificate = NodeCertificate {
            certificate: None,
            issued,
            expires,
            from_current_ca: current,
            replaces_expired: false,
            renewable: true,
        };
        self.keys.nodes.insert(node.clone(), certificate);
    }
}
