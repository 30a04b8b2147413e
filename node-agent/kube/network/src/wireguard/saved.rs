//! The files from which the tunnel starts after a reboot, while no master may be reachable.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::Result;
use castrum_kube_runtime::files::{read_if_exists, replace_file};
use castrum_model::names::NodeName;
use castrum_model::wireguard::PeerList;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::tunnel::STATE_DIRECTORY;

const LIST_FILE: &str = "peers.json";
const ENDPOINTS_FILE: &str = "endpoints.json";

/// The last source address of each agent of another site. Without it, a master must wait until that agent sends a handshake.
pub type Endpoints = BTreeMap<NodeName, SocketAddr>;

pub struct Saved {
    pub list: PeerList,
    pub endpoints: Endpoints,
    is_list_on_disk: bool,
}

impl Saved {
    /// A missing or damaged file counts as empty. A failure to read one is an error, because an empty list turns the tunnel off.
    pub fn read() -> Result<Self> {
        Ok(Self { list: read(LIST_FILE)?, endpoints: read(ENDPOINTS_FILE)?, is_list_on_disk: true })
    }

    /// Adopts `list` if it is newer. No list turns an active tunnel off.
    pub fn update_list(&mut self, list: &PeerList) -> Result<()> {
        if list.serial > self.list.serial {
            self.list = PeerList { is_active: list.is_active || self.list.is_active, ..list.clone() };
            self.is_list_on_disk = false;
        }

        if !self.is_list_on_disk {
            write(LIST_FILE, &self.list)?;
            self.is_list_on_disk = true;
        }
        Ok(())
    }

    pub fn update_endpoints(&mut self, endpoints: Endpoints) -> Result<()> {
        if endpoints != self.endpoints {
            self.endpoints = endpoints;
            write(ENDPOINTS_FILE, &self.endpoints)?;
        }
        Ok(())
    }
}

fn read<T: DeserializeOwned + Default>(name: &str) -> Result<T> {
    let text = read_if_exists(&Path::new(STATE_DIRECTORY).join(name))?.unwrap_or_default();
    Ok(serde_json::from_slice(&text).unwrap_or_default())
}

fn write(name: &str, value: &impl Serialize) -> Result<()> {
    replace_file(&Path::new(STATE_DIRECTORY).join(name), &serde_json::to_string(value)?)
}
