//! The `NoCloud` seed: what cloud-init in a node reads instead of asking a metadata service. And the names that a node knows,
//! since nobody serves any.

use std::fs;
use std::path::Path;

use castrum_provider::BootData;

use crate::error::LocalError;
use crate::store::{MachineMade, PRIVATE, write_file};

/// Where cloud-init looks for it, relative to the node's root.
const SEED: &str = "var/lib/cloud/seed/nocloud";
/// Where a node looks up names, relative to its root.
const HOSTS: &str = "etc/hosts";

/// Puts the seed of the node `host` into the upper layer of its disk, in which `etc` is there.
pub(crate) fn write(
    upper: &Path,
    host: &str,
    made: &MachineMade,
    boot_data: &BootData,
) -> Result<(), LocalError> {
    let dir = upper.join(SEED);
    fs::create_dir_all(&dir).map_err(LocalError::file("create", &dir))?;
    let meta = format!("instance-id: {}\nlocal-hostname: {host}\n", made.incarnation);
    write_file(&dir.join("meta-data"), meta, PRIVATE)?;
    write_file(&dir.join("network-config"), network_config(made), PRIVATE)?;
    // User data holds a one-time join token.
    write_file(&dir.join("user-data"), boot_data.expose(), PRIVATE)?;
    write_file(&upper.join(HOSTS), hosts(host, made), 0o644).map(drop)
}

/// A node's own name and address lead to each other. Cloud-init adds to it, or takes its own in its place if it is told to.
fn hosts(host: &str, made: &MachineMade) -> String {
    format!("127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n{} {host}\n", made.address)
}

/// Matching by MAC, because the networkd renderer of cloud-init ignores a match by name. No gateway: what a node
/// cannot reach fails at once.
fn network_config(made: &MachineMade) -> String {
    format!(
        "version: 2\nethernets:\n  eth0:\n    match: {{macaddress: \"{}\"}}\n    set-name: eth0\n    accept-ra: false\n    \
         addresses: [{}/{}]\n",
        made.mac, made.address, made.prefix
    )
}
