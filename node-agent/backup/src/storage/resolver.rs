//! Resolves host names with the host's own C library.
//!
//! The masters' controller is linked statically. Its `getaddrinfo` crashes when `/etc/nsswitch.conf` makes it load a module
//! of another glibc version, such as `myhostname` or `resolve`.

use std::net::IpAddr;

use object_store::client::{DnsError, DnsFuture, DnsResolver};
use tokio::process::Command;

#[derive(Debug)]
pub(super) struct Getent;

impl DnsResolver for Getent {
    fn resolve(&self, host: &str) -> DnsFuture {
        Box::pin(look_up(host.to_owned()))
    }
}

async fn look_up(host: String) -> Result<Vec<IpAddr>, DnsError> {
    let output = Command::new("getent").arg("ahosts").arg(&host).kill_on_drop(true).output().await?;
    if !output.status.success() {
        return Err(format!("`getent ahosts {host}` failed").into());
    }

    // Each address has one line per socket type.
    let text = String::from_utf8(output.stdout)?;
    Ok(text.lines().filter_map(|line| line.split_once(" STREAM")?.0.trim().parse::<IpAddr>().ok()).collect())
}
