//! Direct access to the cluster's local provider, keyring and master API, bypassing the CLI.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use castrum_model::names::{ResourceKind, ResourcePath, SiteName};
use castrum_model::network::AGENT_PORT;
use castrum_model::status::{NodeStatus, Phase};
use castrum_model::wire::{ReceivedStatus, WatchResponse};
use castrum_provider::{PowerState, Provider};
use castrum_provider_local::{LocalOptions, LocalProvider};
use castrum_reconcile::client::{DirectDialer, MasterClient};
use castrum_state::keyring::tls::ClientTls;
use castrum_state::keyring::trust::Trust;
use castrum_state::keyring::{KeyringFile, PersonalKeys, Unlock};

use super::{TestCluster, castrum_binary, poll_until};

/// Runs a future to completion on a temporary Tokio runtime.
pub fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime.expect("a runtime").block_on(work)
}

impl TestCluster {
    fn local(&self) -> LocalProvider {
        let options = LocalOptions {
            launcher: castrum_binary().with_file_name("castrum-provider-local"),
            ..LocalOptions::default()
        };
        LocalProvider::new(self.id(), site(), options)
    }

    /// The address and power state of each existing machine.
    pub fn machines(&self) -> BTreeMap<String, (IpAddr, PowerState)> {
        let observation = block_on(self.local().observe());
        assert!(observation.unobserved.is_empty(), "{:?}", observation.unobserved);
        let machines = observation.resources.into_values().filter_map(|seen| {
            let machine = seen.machine?;
            Some((seen.path.name, (machine.address?, machine.power)))
        });
        machines.collect()
    }

    /// The address of a machine.
    pub fn address(&self, node: &str) -> IpAddr {
        self.machines()[node].0
    }

    /// Sets the power state of several machines concurrently.
    pub fn set_power(&self, nodes: &[&str], state: PowerState) {
        let local = self.local();
        let paths = nodes.iter().map(|name| ResourcePath {
            site: site(),
            kind: ResourceKind::Machine,
            name: (*name).to_owned(),
        });
        let power = local.power().expect("the local provider supports power control");
        block_on(async {
            let set = paths.map(|path| async move { power.set(&path, state).await });
            for done in futures_util::future::join_all(set).await {
                done.expect("the power state is set");
            }
        });
    }

    /// Gives a machine that is off another address, as a DHCP server does after it has lost its leases.
    pub fn change_address(&self, node: &str, new: IpAddr) {
        let old = self.address(node).to_string();
        let machine =
            LocalOptions::default().state_root.join(format!("{}/{}/machine/{node}", self.id(), site()));

        for file in [
            "record.json",
            "upper/etc/hosts",
            "upper/etc/systemd/network/10-cloud-init-eth0.network",
            "upper/var/lib/cloud/seed/nocloud/network-config",
        ] {
            let text = fs::read_to_string(machine.join(file)).expect("a file of the machine");
            fs::write(machine.join(file), text.replace(&old, &new.to_string())).expect("the file is written");
        }
    }

    /// Deletes machines and their data without Castrum's knowledge.
    pub fn delete_machines(&self, nodes: &[&str]) {
        let local = self.local();
        block_on(async {
            for name in nodes {
                let name = (*name).to_owned();
                let path = ResourcePath { site: site(), kind: ResourceKind::Machine, name };
                local.remove(&path).await.expect("the machine is deleted");
            }
        });
    }

    /// The encrypted keyring file.
    pub fn keyring(&self) -> KeyringFile {
        self.keyring_in(self.dir())
    }

    /// The encrypted keyring file in a copy of the project directory.
    pub fn keyring_in(&self, dir: &Path) -> KeyringFile {
        let config = self.dir().join("config");
        let env = move |name: &str| (name == "XDG_CONFIG_HOME").then(|| OsString::from(&config));
        let unlock = Unlock::from_env(&self.id(), &env).expect("a key beside the keyring");
        KeyringFile::new(dir.join(".castrum/keyring"), self.id(), unlock)
            .with_personal_keys(PersonalKeys::from_env(&self.id(), &env))
    }

    /// Opens the cluster's keyring.
    pub fn trust(&self) -> Trust {
        Trust::open(self.keyring(), Vec::new()).expect("the keyring opens")
    }

    /// A client for a master's API, with the CLI's credentials.
    pub fn master(&self, node: &str) -> MasterClient {
        let trust = self.trust();
        let identity = trust.identity().expect("a certificate");
        let tls =
            ClientTls::from_pem(&identity.certificate.pem, &identity.private_key_pem(), &trust.ca_pem());
        let dialer = DirectDialer(SocketAddr::new(self.address(node), AGENT_PORT));
        MasterClient::new(node.parse().expect("a valid name"), Arc::new(dialer), tls.expect("an identity"))
            .with_connect_timeout(Duration::from_secs(3))
    }

    /// The response of each reachable master to `GET /v1/watch`: node statuses and published manifest
    /// versions.
    pub fn watch(&self) -> Vec<WatchResponse> {
        let masters: Vec<_> = self
            .nodes()
            .iter()
            .filter(|node| node.starts_with("masters-"))
            .map(|node| self.master(node))
            .collect();
        let answers = block_on(async {
            futures_util::future::join_all(masters.iter().map(|master| master.watch(0))).await
        });
        answers.into_iter().filter_map(Result::ok).collect()
    }

    /// The newest status of each node, across all masters.
    pub fn statuses(&self) -> BTreeMap<String, ReceivedStatus> {
        let mut newest: BTreeMap<String, ReceivedStatus> = BTreeMap::new();
        for heartbeat in self.watch().into_iter().flat_map(|answer| answer.statuses) {
            let node = heartbeat.status.node.to_string();
            if newest.get(&node).is_none_or(|known| known.age_ms > heartbeat.age_ms) {
                newest.insert(node, heartbeat);
            }
        }
        newest
    }

    /// Waits until every node in `nodes` has a status, at most 10 s old, that satisfies `fresh` and shows all
    /// components healthy. Panics after `within`.
    #[track_caller]
    pub fn await_healthy(&self, within: Duration, nodes: &[&str], fresh: impl Fn(&NodeStatus) -> bool) {
        poll_until(within, "healthy nodes", || {
            let statuses = self.statuses();
            let problems = nodes.iter().filter_map(|name| match statuses.get(*name) {
                None => Some(format!("{name} has sent no heartbeat")),
                Some(heartbeat) if heartbeat.age_ms > 10_000 => {
                    Some(format!("the last heartbeat of {name} was {} ms ago", heartbeat.age_ms))
                }
                Some(heartbeat) if !fresh(&heartbeat.status) => {
                    Some(format!("the status of {name} is outdated"))
                }
                Some(heartbeat) => health_problem(&heartbeat.status),
            });
            let problems: Vec<_> = problems.collect();
            problems.is_empty().ok_or_else(|| problems.join("; "))
        });
    }
}

fn health_problem(status: &NodeStatus) -> Option<String> {
    let node = &status.node;
    if let Some(problem) = &status.problem {
        return Some(format!("{node}: {problem}"));
    }
    let mut components = status.components.iter();
    match components.find(|(_, component)| component.phase != Phase::Healthy) {
        Some((name, component)) => {
            Some(format!("{name} on {node} is {}: {:?}", component.phase, component.note))
        }
        None => status.components.is_empty().then(|| format!("{node} has no components")),
    }
}

fn site() -> SiteName {
    "here".parse().expect("a valid name")
}
