//! Writes a node's `NoCloud` seed, which cloud-init reads instead of a metadata service, and its
//! `/etc/hosts` and `/etc/resolv.conf`.

use std::fs;
use std::path::Path;

use castrum_provider::UserData;

use crate::error::{self, Result};
use crate::store::{MachineDetails, PRIVATE, write_file};

const SEED: &str = "var/lib/cloud/seed/nocloud";
const HOSTS: &str = "etc/hosts";

/// Writes the seed of the node `host` into the upper overlay layer, which must already contain `etc`.
pub(crate) fn write(upper: &Path, host: &str, details: &MachineDetails, user_data: &UserData) -> Result<()> {
    let dir = upper.join(SEED);
    fs::create_dir_all(&dir).map_err(error::file("create", &dir))?;
    let meta = format!("instance-id: {}\nlocal-hostname: {host}\n", details.incarnation);
    write_file(&dir.join("meta-data"), meta, PRIVATE)?;
    write_file(&dir.join("network-config"), network_config(details), PRIVATE)?;
    // Only root may read the user data, because it holds a one-time join token.
    write_file(&dir.join("user-data"), user_data.expose(), PRIVATE)?;
    if let Some(gateway) = details.gateway {
        write_file(&upper.join("etc/resolv.conf"), format!("nameserver {gateway}\n"), 0o644)?;
    }
    write_file(&upper.join(HOSTS), hosts(host, details), 0o644)
}

/// An `/etc/hosts` that maps the node's name to its address. Cloud-init may extend or replace it.
fn hosts(host: &str, details: &MachineDetails) -> String {
    format!("127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n{} {host}\n", details.address)
}

/// The node's cloud-init network config. It matches by MAC, because the networkd renderer ignores a match by
/// name. Without a gateway, connections to other networks fail immediately.
fn network_config(details: &MachineDetails) -> String {
    let gateway = details.gateway.map_or_default(|address| format!("    gateway4: {address}\n"));
    format!(
        "version: 2\nethernets:\n  eth0:\n    match: {{macaddress: \"{}\"}}\n    set-name: eth0\n    accept-ra: false\n    \
         addresses: [{}/{}]\n{gateway}",
        details.mac, details.address, details.prefix
    )
}
