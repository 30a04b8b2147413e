//! The addresses that Ingresses and `LoadBalancer` Services show in their status.
//!
//! The controllers treat every node with `ingress: true` as a public agent.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::Node;
use kube::{Client, ResourceExt as _};
use serde::Deserialize;

use crate::api::{self, NODE_LABEL};
use crate::controller::{Cache, Controller};

/// The blueprint's settings. They reach all masters at once, so that the masters do not overwrite each other's status.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Settings {
    /// IP addresses or DNS names that stand for the public agents.
    pub addresses: Vec<String>,
    /// The address of each public agent, by Castrum's name for it.
    #[serde(default)]
    pub nodes: BTreeMap<String, String>,
    /// The ports that firewalls allow, such as `8080/tcp`.
    pub open_ports: Vec<String>,
    /// The ports on which the platform listens, in the same form.
    pub platform_ports: Vec<String>,
}

impl Settings {
    pub fn read(path: &Path) -> Result<Self> {
        let parse = || anyhow::Ok(serde_saphyr::from_str(&std::fs::read_to_string(path)?)?);
        parse().with_context(|| format!("failed to read {}", path.display()))
    }
}

/// At most one of the fields is set, as in the API.
pub struct Address {
    pub ip: Option<String>,
    pub hostname: Option<String>,
}

impl Address {
    pub fn new(text: String) -> Self {
        if text.parse::<Ipv4Addr>().is_ok() {
            Self { ip: Some(text), hostname: None }
        } else {
            Self { ip: None, hostname: Some(text) }
        }
    }
}

#[derive(Clone, PartialEq)]
struct PublicAgent {
    name: String,
    /// From a cloud controller manager. An admission policy keeps kubelets from setting it.
    external_address: Option<String>,
    is_ready: bool,
}

pub struct PublicAgents(Cache<PublicAgent>);

impl PublicAgents {
    pub fn watch(controller: &Controller, client: &Client) -> Self {
        Self(controller.watch_all(client, |node: &Node| {
            let name = node.labels().get(NODE_LABEL)?;
            api::is_ingress(node).then(|| PublicAgent {
                name: name.clone(),
                external_address: api::address(node, "ExternalIP").map(|address| address.to_string()),
                is_ready: api::is_node_ready(node),
            })
        }))
    }

    /// The addresses in `settings`, or else those of the Ready public agents. If none is Ready, all are listed, so that
    /// DNS records survive a reboot.
    pub fn addresses(&self, settings: &Settings) -> Result<Vec<Address>> {
        let mut agents = self.0.list()?;
        if !agents.is_empty() && !settings.addresses.is_empty() {
            return Ok(settings.addresses.iter().cloned().map(Address::new).collect());
        }
        if agents.iter().any(|agent| agent.is_ready) {
            agents.retain(|agent| agent.is_ready);
        }
        let addresses = agents
            .into_iter()
            .filter_map(|agent| agent.external_address.or_else(|| settings.nodes.get(&agent.name).cloned()));
        Ok(addresses.map(Address::new).collect())
    }
}
