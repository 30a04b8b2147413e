//! Manages the host's links, addresses and routes through `ip` (iproute2), using batch mode and JSON output.

use std::net::Ipv4Addr;
use std::process::Command;

use castrum_image::run;
use castrum_model::names::{ClusterId, ResourcePath};
use castrum_provider::{CLUSTER_LABEL, RESOURCE_LABEL};
use ipnet::Ipv4Net;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::cidr;
use crate::error::{self, Result};

/// A network link on the host. The alias comes from `ip -j link`, and the addresses from `ip -j address`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Link {
    pub ifname: String,
    /// The link's alias, in which Castrum stores the cluster and the resource that own the link.
    pub ifalias: Option<String>,
    pub flags: Vec<String>,
    addr_info: Vec<AddressInfo>,
}

#[derive(Debug, Deserialize)]
struct AddressInfo {
    local: Option<String>,
    #[serde(default)]
    prefixlen: u8,
}

#[derive(Debug, Deserialize)]
struct Route {
    dst: String,
    dev: Option<String>,
}

impl Link {
    /// The subnet of the link's first IPv4 address.
    pub(crate) fn range(&self) -> Option<Ipv4Net> {
        self.addr_info.iter().find_map(|info| {
            let address: Ipv4Addr = info.local.as_ref()?.parse().ok()?;
            Some(Ipv4Net::new(address, info.prefixlen).ok()?.trunc())
        })
    }

    /// Whether the link's labels name the resource `path` of `cluster`.
    pub(crate) fn belongs_to(&self, cluster: &ClusterId, path: &ResourcePath) -> bool {
        self.resource_of(cluster).as_ref() == Some(path)
    }

    /// The resource named by the link's labels, if the link belongs to `cluster`.
    pub(crate) fn resource_of(&self, cluster: &ClusterId) -> Option<ResourcePath> {
        let mut labels = self.ifalias.as_deref()?.split(' ').filter_map(|label| label.split_once('='));
        if labels.next()? != (CLUSTER_LABEL, cluster.as_str()) {
            return None;
        }
        let (key, path) = labels.next()?;
        (key == RESOURCE_LABEL).then(|| path.parse().ok())?
    }
}

/// The link alias that encodes the ownership labels.
pub(crate) fn alias(cluster: &ClusterId, path: &ResourcePath) -> String {
    format!("{CLUSTER_LABEL}={cluster} {RESOURCE_LABEL}={path}")
}

pub(crate) fn links() -> Result<Vec<Link>> {
    let mut links: Vec<Link> = json(&["-j", "link", "show"])?;
    let addressed: Vec<Link> = json(&["-j", "-4", "address", "show"])?;
    for other in addressed {
        if let Some(link) = links.iter_mut().find(|link| link.ifname == other.ifname) {
            link.addr_info = other.addr_info;
        }
    }
    Ok(links)
}

pub(crate) fn link(name: &str) -> Result<Option<Link>> {
    Ok(links()?.into_iter().find(|link| link.ifname == name))
}

/// The IPv4 ranges that the host routes, excluding the default route and routes of the link `except`.
pub(crate) fn routed_ranges(except: &str) -> Result<Vec<Ipv4Net>> {
    let routes: Vec<Route> = json(&["-j", "-4", "route", "show", "table", "all"])?;
    let others = routes.iter().filter(|route| route.dev.as_deref() != Some(except));
    Ok(others.filter_map(|route| cidr::parse(&route.dst)).collect())
}

/// Runs several commands in one `ip` process, stopping at the first error.
pub(crate) fn batch(commands: &[String]) -> Result<()> {
    run(Command::new("ip").args(["-batch", "-"]), &(commands.join("\n") + "\n")).map(drop)
}

/// Deletes the link `name`. Returns whether it existed.
pub(crate) fn delete(name: &str) -> Result<bool> {
    match batch(&[format!("link delete dev {name}")]) {
        Ok(()) => Ok(true),
        // The link may have vanished already, because a veth pair is deleted with its node.
        Err(error) => link(name)?.map_or(Ok(false), |_| Err(error)),
    }
}

fn json<T: DeserializeOwned>(args: &[&str]) -> Result<T> {
    serde_json::from_str(&run(Command::new("ip").args(args), "")?)
        .map_err(|error| error::parse(&format!("ip {}", args.join(" ")), &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_alias_names_a_resource_only_for_its_own_cluster() {
        let cluster: ClusterId = "0123456789ab".parse().unwrap();
        let other: ClusterId = "ffffffffffff".parse().unwrap();
        let path: ResourcePath = "here/network/main".parse().unwrap();
        let text = serde_json::json!([{
            "ifname": "x", "ifalias": alias(&cluster, &path), "flags": ["UP"],
            "addr_info": [{"family": "inet6", "local": "fe80::1", "prefixlen": 64},
                          {"family": "inet", "local": "10.9.8.1", "prefixlen": 24}]
        }, { "ifname": "y", "ifalias": "something else", "addr_info": [{}] }]);
        let links: Vec<Link> = serde_json::from_value(text).unwrap();
        assert_eq!(links[0].resource_of(&cluster), Some(path));
        assert_eq!(links[0].resource_of(&other), None);
        assert_eq!(links[0].range(), Some("10.9.8.0/24".parse().unwrap()));
        assert_eq!(links[1].resource_of(&cluster), None);
    }
}
