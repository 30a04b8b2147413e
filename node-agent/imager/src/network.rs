//! Configures the interface with the boot MAC address.

use std::path::Path;
use std::time::Duration;

use castrum_imager::{DHCP_SCRIPT, KernelArguments, StaticAddress};

use crate::error::Error;
use crate::print;
use crate::system::{attribute, list, run, wait_for};

const INTERFACES: &str = "/sys/class/net";
/// How long a driver may take to create the interface, and how long the link may take to come up.
const TIMEOUT: Duration = Duration::from_secs(45);

pub struct Interface {
    name: String,
    pub mac: String,
}

/// The physical network interfaces.
pub fn interfaces() -> Vec<Interface> {
    let dir = Path::new(INTERFACES);
    let names = list(dir, |interface| interface.join("device").exists()).unwrap_or_default();
    let with_mac = |name: String| Some(Interface { mac: attribute(&dir.join(&name), "address")?, name });
    names.into_iter().filter_map(with_mac).collect()
}

pub fn configure(arguments: &KernelArguments) -> Result<(), Error> {
    let ip = |args: &[&str]| run("ip", args).map(drop);
    let mac = &arguments.boot_mac;
    let find = || interfaces().into_iter().find(|interface| interface.mac.eq_ignore_ascii_case(mac));
    let Some(Interface { mut name, .. }) = wait_for(TIMEOUT, find) else {
        let found: Vec<_> = interfaces().into_iter().map(|interface| interface.mac).collect();
        let found = if found.is_empty() { "none".to_owned() } else { found.join(", ") };
        return Err(Error::NoInterface { mac: mac.clone(), found });
    };

    print(&format!("configuring the network interface {name} ({mac})"));
    ip(&["link", "set", &name, "up"])?;
    let dir = Path::new(INTERFACES).join(&name);
    wait_for(TIMEOUT, || attribute(&dir, "carrier").filter(|carrier| carrier == "1"))
        .ok_or_else(|| Error::NoLink(name.clone()))?;

    if let Some(id) = arguments.vlan {
        let vlan = format!("vlan{id}");
        run("modprobe", &["8021q"])?;
        ip(&["link", "add", "link", &name, "name", &vlan, "type", "vlan", "id", &id.to_string()])?;
        ip(&["link", "set", &vlan, "up"])?;
        name = vlan;
    }

    let Some(StaticAddress { address, gateway }) = arguments.address else { return lease_address(name) };
    ip(&["address", "add", &address.to_string(), "dev", &name])?;
    gateway.map_or(Ok(()), |gateway| ip(&["route", "add", "default", "via", &gateway.to_string()]))
}

/// Tries for a minute, because a switch that runs the spanning tree protocol blocks a new link for up to 50 seconds.
fn lease_address(interface: String) -> Result<(), Error> {
    match run("udhcpc", &["-f", "-q", "-n", "-t", "20", "-T", "3", "-i", &interface, "-s", DHCP_SCRIPT]) {
        Err(Error::Failed { cause, .. }) => Err(Error::NoLease { interface, cause }),
        result => result.map(drop),
    }
}
