//! Reads the identity of machines over SSH with the user's own login. `recover` uses this when the keyring is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use castrum_model::boot::{BOOT_FILE, BootConfig, LOGIN_USER};
use castrum_model::manifest::{ACTIVE_DIR, STATE_DIR, SignedManifest};
use castrum_model::names::{ClusterId, ComponentName, Digest, NodeName, ResourcePath, Role};
use castrum_model::secrets::{SECRETS_DIR, SEEDS_FILE};
use castrum_model::status::{NodeStatus, Phase};
use castrum_model::wire::{STATE_COPY_FILE, StateCopy};
use castrum_planner::recover::{ProbeResult, ReportedIdentity};
use castrum_provider::NodeEndpoint;
use castrum_provider_ssh::SshOptions;
use castrum_state::keyring::Seeds;
use castrum_state::keyring::trust::{Trust, is_signed};
use castrum_state::text::chain;
use castrum_transport::{Auth, Limits, Route, RouteRequest, Session, SshError};
use futures_util::future::join_all;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use zeroize::Zeroizing;

use super::login::{is_out_of_reach, may_need_jump, pinned_to};
use super::shared::{Bastions, RecoveredNode};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The output limit. A node's manifest is typically tens of KiB.
const MAX_OUTPUT_BYTES: usize = 8 << 20;

/// The credentials and settings for identifying machines.
pub struct IdentifyOptions<'a> {
    pub cluster: &'a ClusterId,
    /// The user's SSH configuration and identities.
    pub ssh: &'a SshOptions,
    pub bastions: &'a Bastions,
    /// The keyring, if there is one. Some machines may already trust it.
    pub trust: Option<&'a Trust>,
    /// The jump hosts for machines that do not answer directly.
    pub masters: &'a BTreeMap<ResourcePath, NodeEndpoint>,
    /// Host keys that the user has accepted, by machine.
    pub accepted: &'a BTreeMap<ResourcePath, String>,
}

/// The results of identifying machines.
#[derive(Default)]
pub struct IdentifyResults {
    pub answers: BTreeMap<ResourcePath, ProbeResult>,
    /// The open SSH sessions, by the node name in the machine's labels.
    pub sessions: BTreeMap<NodeName, Session>,
    /// The manifest and incarnation (which of the node's successive machines) found on those nodes.
    pub node_states: BTreeMap<NodeName, RecoveredNode>,
    /// Every CA certificate that the nodes reported, in PEM, by fingerprint.
    pub authorities: BTreeMap<Digest, String>,
    /// The copies of the keyring's seeds that masters of this cluster have.
    pub seeds: Vec<Seeds>,
    pub state_copies: Vec<StateCopy>,
    /// Unverified host keys in OpenSSH format, by machine.
    pub unknown_host_keys: BTreeMap<ResourcePath, String>,
}

/// The SHA-256 of the DER form of a PEM certificate. `None` if `pem` is invalid.
pub fn fingerprint(pem: &str) -> Option<Digest> {
    CertificateDer::from_pem_slice(pem.as_bytes()).ok().map(|der| Digest::of(&der))
}

/// Reads the cluster, node name, CAs and manifest of all machines over SSH, concurrently. Replaces the
/// unknown host keys in `results`, and adds to the rest.
pub async fn identify_all(
    options: &IdentifyOptions<'_>,
    machines: &BTreeMap<ResourcePath, NodeEndpoint>,
    results: &mut IdentifyResults,
) {
    let queries = machines.iter().map(|(path, endpoint)| async move {
        (path, endpoint, read_identity(options, path, endpoint).await)
    });
    results.unknown_host_keys.clear();
    for (path, endpoint, identity) in join_all(queries).await {
        let result = match identity {
            Ok((session, output)) => results.record(options, endpoint, session, &output),
            Err(SshError::HostKeyUnknown { found, line, .. }) => {
                results.unknown_host_keys.insert(path.clone(), line);
                ProbeResult::UnknownHostKey(found)
            }
            Err(error @ SshError::HostKeyMismatch { .. }) => ProbeResult::HostKeyMismatch(error.to_string()),
            Err(error) => ProbeResult::Unreachable(chain(&error)),
        };
        results.answers.insert(path.clone(), result);
    }
}

/// Reads the boot config, the node state file, the last status, and any copies of the state and the seeds, one per line.
async fn read_identity(
    options: &IdentifyOptions<'_>,
    path: &ResourcePath,
    endpoint: &NodeEndpoint,
) -> Result<(Session, Zeroizing<String>), SshError> {
    let session = options.open(path, endpoint).await?;
    let script = format!(
        "for file in {BOOT_FILE} {STATE_DIR}/state.json /run/castrum/status.json {STATE_COPY_FILE} \
         {ACTIVE_DIR}/*/{SECRETS_DIR}/../{SEEDS_FILE}; do cat $file 2>/dev/null; echo; done"
    );
    let limits = Limits { stdout: MAX_OUTPUT_BYTES, ..Limits::default() };
    let output = session.check(&session.as_root(&script)?, (), &limits).await?;
    let text = Zeroizing::new(String::from_utf8_lossy(&output.stdout).into_owned());
    Ok((session, text))
}

impl IdentifyOptions<'_> {
    /// Connects directly, or else through a master whose host key is verified.
    async fn open(&self, path: &ResourcePath, endpoint: &NodeEndpoint) -> Result<Session, SshError> {
        let direct = self.route(path, endpoint)?;
        let opened = self.ssh.pool.session(&direct, CONNECT_TIMEOUT).await;
        if !may_need_jump(endpoint) || !opened.as_ref().is_err_and(is_out_of_reach) {
            return opened;
        }

        for (path, master) in self.masters {
            let jump = self.route(path, master)?;
            // An error about the master's host key must not be taken for one about this machine's.
            if self.ssh.pool.session(&jump, CONNECT_TIMEOUT).await.is_ok() {
                return self.ssh.pool.session(&jump.then(direct), CONNECT_TIMEOUT).await;
            }
        }
        opened
    }

    fn route(&self, path: &ResourcePath, endpoint: &NodeEndpoint) -> Result<Route, SshError> {
        let bastion = self.bastions.get(&endpoint.site);
        if let Some(machine) = &endpoint.existing {
            return Ok(self.ssh.route(machine)?.behind(bastion));
        }
        let keyring = self.trust.and_then(|trust| trust.keyring().ok());
        let login_keys = keyring.as_ref().and_then(|keyring| keyring.ssh_keys().ok()).unwrap_or_default();
        let auth = login_keys.into_iter().fold(self.ssh.auth.clone(), Auth::with_key);
        let joined = keyring.as_ref().and_then(|keyring| keyring.enrolled_key(&endpoint.peer.name));
        let mut host_keys = joined.map_or_default(|key| key.host_keys.clone());
        host_keys.extend(self.accepted.get(path).cloned());
        let route = self.ssh.config.route(&RouteRequest {
            name: endpoint.address.to_string(),
            port: None,
            user: Some(LOGIN_USER.to_owned()),
            auth,
            policy: pinned_to(&host_keys),
        })?;
        Ok(route.behind(bastion))
    }

    /// Whether a manifest belongs to the node that reported it, and is signed by a key from the node's boot
    /// config or from our keyring.
    fn is_authentic(&self, signed: &SignedManifest, boot: &BootConfig, endpoint: &NodeEndpoint) -> bool {
        let Ok(header) = signed.header() else { return false };
        let own_keys = self.trust.map_or_default(Trust::verify_keys);
        let node_keys = boot.verify_keys.iter().chain([&boot.verify_key]);
        is_signed(signed, own_keys.iter().chain(node_keys))
            && header.cluster == *self.cluster
            && header.node == endpoint.peer.name
            && header.role == endpoint.role
    }
}

impl IdentifyResults {
    fn record(
        &mut self,
        options: &IdentifyOptions<'_>,
        endpoint: &NodeEndpoint,
        session: Session,
        output: &str,
    ) -> ProbeResult {
        let mut lines = output.lines();
        let [boot, node_state, status, state_copy] =
            std::array::from_fn(|_| lines.next().unwrap_or_default());
        if boot.is_empty() {
            return ProbeResult::NoAgent;
        }
        let boot: BootConfig = match serde_json::from_str(boot) {
            Ok(boot) => boot,
            Err(error) => {
                let reason = format!("failed to parse the machine's boot config: {error}");
                return ProbeResult::Unreachable(reason);
            }
        };

        let stored =
            serde_json::from_str::<StoredNodeState>(node_state).ok().and_then(|state| state.manifest);
        let manifest = stored.filter(|stored| options.is_authentic(stored, &boot, endpoint));
        let identity = ReportedIdentity {
            cluster: boot.cluster.clone(),
            node: boot.node.clone(),
            generation: manifest.as_ref().map_or(0, |manifest| manifest.generation),
            authority: fingerprint(&boot.ca),
            former: boot.former_cas.iter().filter_map(|pem| fingerprint(pem)).collect(),
            unhealthy: serde_json::from_str(status).map_or_default(|status| unhealthy_components(&status)),
        };

        for pem in boot.former_cas.iter().chain([&boot.ca]) {
            self.authorities.extend(fingerprint(pem).map(|digest| (digest, pem.clone())));
        }
        if endpoint.role == Role::Master && boot.cluster == *options.cluster {
            self.state_copies.extend(serde_json::from_str::<StateCopy>(state_copy).ok());
            self.seeds.extend(lines.filter_map(Seeds::parse));
        }

        let name = &endpoint.peer.name;
        self.node_states.insert(name.clone(), RecoveredNode { incarnation: boot.incarnation, manifest });
        self.sessions.insert(name.clone(), session);
        ProbeResult::Identified(identity)
    }
}

/// The only field of the node agent's `state.json` that is needed here.
#[derive(serde::Deserialize)]
struct StoredNodeState {
    manifest: Option<SignedManifest>,
}

fn unhealthy_components(status: &NodeStatus) -> BTreeSet<ComponentName> {
    let unhealthy = status.components.iter().filter(|(_, component)| component.phase != Phase::Healthy);
    unhealthy.map(|(name, _)| name.clone()).collect()
}

/// Builds a machine's identity from its reported status. A node that reports to us already trusts our
/// keyring, so no SSH login is needed.
pub fn identity_from_status(status: &NodeStatus, authority: Option<&Digest>) -> ProbeResult {
    ProbeResult::Identified(ReportedIdentity {
        cluster: status.cluster.clone(),
        node: status.node.clone(),
        generation: status.generation,
        authority: authority.cloned(),
        former: BTreeSet::new(),
        unhealthy: unhealthy_components(status),
    })
}
