//! Logs in to nodes over SSH: chooses the route, the user and the host key policy.
//!
//! ```text
//! CLI ──▶ node                    a directly reachable node
//! CLI ──▶ master ──▶ node         an agent node with only a private address, using the same key
//! ```
//!
//! In a site with a bastion, both routes begin at the bastion.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use castrum_model::boot::LOGIN_USER;
use castrum_model::names::{NodeName, Role};
use castrum_model::trust::{JoinToken, verify_host_key};
use castrum_provider::{Failure, FailureClass, NodeEndpoint};
use castrum_state::text::chain;
use castrum_transport::{
    Auth, Hop, HostKeyPolicy, HostKeyProof, Route, Session, SshError, SshErrorKind, Target, parse_public_key,
};

use super::dial::AgentDialer;
use super::shared::FleetShared;
use crate::client::MasterClient;
use crate::failure::denied;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a direct connection is tried alone. A firewall that drops packets would make it last until its timeout.
const JUMP_DELAY: Duration = Duration::from_secs(1);
/// The timeout for fetching host keys. Short, because a running node agent responds immediately.
const HOST_KEYS_TIMEOUT: Duration = Duration::from_secs(3);

impl FleetShared {
    /// Returns an SSH session to a node, reusing an open one if possible.
    pub(super) async fn session(&self, endpoint: &NodeEndpoint) -> Result<Session, Failure> {
        let node = &endpoint.peer.name;
        if let Some(session) = self.sessions.lock().await.get(node).filter(|session| !session.is_closed()) {
            return Ok(session.clone());
        }
        let session = self.open(endpoint).await?;
        self.sessions.lock().await.insert(node.clone(), session.clone());
        Ok(session)
    }

    async fn open(&self, endpoint: &NodeEndpoint) -> Result<Session, Failure> {
        if let Some(machine) = &endpoint.existing {
            let route = self.options.ssh.route(machine).map_err(|error| classify(&error, false))?;
            let route = route.behind(self.options.bastions.get(&endpoint.site));
            let opened = self.options.ssh.pool.session(&route, CONNECT_TIMEOUT).await;
            return opened.map_err(|error| classify(&error, false));
        }
        let host_key_policy = self.host_key_policy(&endpoint.peer.name);
        let joined = matches!(host_key_policy, Ok(HostKeyPolicy::Pinned(_)));
        let failure = match host_key_policy {
            Ok(keys) => match self.connect(endpoint, self.route(endpoint, keys)?).await {
                Err(error) if error.kind() == SshErrorKind::HostKey && !joined => classify(&error, true),
                opened => return opened.map_err(|error| classify(&error, true)),
            },
            Err(error) => error,
        };
        // Retry with the host keys that the node agent reports over TLS. It has a certificate from our CA if
        // another copy of the keyring has approved the machine.
        let Some(keys) = self.fetch_host_keys(endpoint).await else { return Err(failure) };
        self.connect(endpoint, self.route(endpoint, keys)?).await.map_err(|error| classify(&error, true))
    }

    /// Connects directly. If a node with the role `agent` and only a private address does not answer soon, also tries
    /// each master as a jump host.
    async fn connect(&self, endpoint: &NodeEndpoint, route: Route) -> Result<Session, SshError> {
        let mut direct = self.options.ssh.pool.session(&route, CONNECT_TIMEOUT);
        if !may_need_jump(endpoint) {
            return direct.await;
        }

        let mut jump = Box::pin(self.connect_through_masters(endpoint, &route));
        let delayed_jump = async {
            tokio::time::sleep(JUMP_DELAY).await;
            jump.as_mut().await
        };
        let opened = tokio::select! {
            opened = &mut direct => opened,
            session = delayed_jump => return match session {
                Some(session) => Ok(session),
                None => direct.await,
            },
        };
        match opened {
            Err(error) if is_out_of_reach(&error) => jump.await.ok_or(error),
            opened => opened,
        }
    }

    async fn connect_through_masters(&self, endpoint: &NodeEndpoint, direct: &Route) -> Option<Session> {
        let has_bastion = self.options.bastions.contains_key(&endpoint.site);
        for master in self.masters().into_iter().filter(|master| !has_bastion || master.site == endpoint.site)
        {
            // Use only masters with pinned host keys, because an impostor jump host would carry the whole
            // connection.
            let Ok(pinned @ HostKeyPolicy::Pinned(_)) = self.host_key_policy(&master.peer.name) else {
                continue;
            };
            let Ok(jump) = self.hop(master.address, pinned) else { continue };
            let route = direct.clone().through(jump).behind(self.options.bastions.get(&master.site));
            match self.options.ssh.pool.session(&route, CONNECT_TIMEOUT).await {
                Ok(session) => return Some(session),
                Err(error) => {
                    tracing::debug!(master = %master.peer.name, error = chain(&error), "failed to connect through jump host");
                }
            }
        }
        None
    }

    fn route(&self, endpoint: &NodeEndpoint, host_keys: HostKeyPolicy) -> Result<Route, Failure> {
        let Hop { target, auth, policy } = self.hop(endpoint.address, host_keys)?;
        Ok(Route::direct(target, auth, policy).unpaced().behind(self.options.bastions.get(&endpoint.site)))
    }

    fn hop(&self, address: IpAddr, policy: HostKeyPolicy) -> Result<Hop, Failure> {
        let keyring = self.options.trust.keyring().map_err(denied)?;
        let keys = keyring.ssh_keys().map_err(denied)?;
        let auth = keys.into_iter().fold(Auth::default(), Auth::with_key);
        let target = Target { address: address.to_string(), port: 22, user: LOGIN_USER.to_owned() };
        Ok(Hop { target, auth, policy })
    }

    /// Returns the host keys pinned when the node joined. Before that, accepts keys that the node
    /// authenticates with its join token.
    fn host_key_policy(&self, node: &NodeName) -> Result<HostKeyPolicy, Failure> {
        let record = self.options.trust.enrollment(node).map_err(denied)?;
        let pinned = record.and_then(|record| record.key).map_or_default(|key| key.host_keys);
        if let Some(pinned) = pinned_to(&pinned) {
            return Ok(pinned);
        }
        let token = self.options.trust.token(node).map_err(denied)?;
        Ok(HostKeyPolicy::Proven(Arc::new(TokenHostKeyVerifier(token))))
    }

    /// Fetches the SSH host keys from the node agent over mutual TLS; `None` on any failure.
    async fn fetch_host_keys(&self, endpoint: &NodeEndpoint) -> Option<HostKeyPolicy> {
        let dialer = Arc::new(AgentDialer::new(self, endpoint));
        let client = MasterClient::new(endpoint.peer.name.clone(), dialer, self.options.tls.clone())
            .with_connect_timeout(HOST_KEYS_TIMEOUT);
        let response = client.host_keys().await;
        if let Err(error) = &response {
            tracing::debug!(node = %endpoint.peer.name, error = chain(error), "failed to fetch host keys from the agent");
        }
        pinned_to(&response.ok()?)
    }
}

/// Whether the node is an agent with only a private address.
pub(super) fn may_need_jump(endpoint: &NodeEndpoint) -> bool {
    endpoint.role == Role::Agent && endpoint.address == endpoint.peer.address
}

pub(super) fn is_out_of_reach(error: &SshError) -> bool {
    matches!(
        error,
        SshError::Unreachable { .. } | SshError::UnreachableFromBastion { .. } | SshError::TimedOut { .. }
    )
}

/// Pins the host keys in `lines` (`TYPE BASE64`). Returns `None` if there is no valid key.
pub(super) fn pinned_to(lines: &BTreeSet<String>) -> Option<HostKeyPolicy> {
    let keys: Vec<_> = lines.iter().filter_map(|line| parse_public_key(line).ok()).collect();
    (!keys.is_empty()).then_some(HostKeyPolicy::Pinned(keys))
}

struct TokenHostKeyVerifier(JoinToken);

#[async_trait]
impl HostKeyProof for TokenHostKeyVerifier {
    async fn verify(&self, host_key: &str, proof: &str) -> Result<(), String> {
        verify_host_key(&self.0, host_key, proof).map_err(|error| error.to_string())
    }
}

/// Classifies an SSH error. With `booting`, an unreachable host or a refused login is only "not ready".
pub(super) fn classify(error: &SshError, booting: bool) -> Failure {
    let booting = booting && !matches!(error, SshError::Bastion { .. });
    let class = match error.kind() {
        SshErrorKind::Unreachable | SshErrorKind::Refused if booting => FailureClass::NotReady,
        SshErrorKind::Refused | SshErrorKind::HostKey => FailureClass::Denied,
        SshErrorKind::Unreachable | SshErrorKind::TimedOut | SshErrorKind::Lost | SshErrorKind::Command => {
            FailureClass::Transient
        }
        SshErrorKind::Local => FailureClass::Invalid,
    };
    Failure { hint: error.hint(), ..Failure::new(class, chain(error)) }
}
