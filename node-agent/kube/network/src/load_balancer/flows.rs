//! Deletes the UDP flows that lead nowhere.
//!
//! A flow keeps its destination for as long as the client sends, even after that pod is gone. kube-proxy deletes such
//! flows only for the addresses that it knows.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use anyhow::{Context as _, Result, ensure};
use tokio::process::Command;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Flow {
    /// The address that clients send to.
    destination: Ipv4Addr,
    /// The address after NAT.
    backend: Ipv4Addr,
}

impl Flow {
    /// A line of conntrack(8) has the source and destination of the request, and then those of the reply.
    fn parse(line: &str) -> Option<Self> {
        let address =
            |key, index| line.split(' ').filter_map(|word| word.strip_prefix(key)).nth(index)?.parse().ok();
        Some(Self { destination: address("dst=", 0)?, backend: address("src=", 1)? })
    }
}

/// Deletes the flows to `port` of a forwarded address that do not end at one of the `endpoints`.
pub async fn delete_stale(
    port: u16,
    endpoints: &BTreeSet<Ipv4Addr>,
    is_forwarded: impl Fn(Ipv4Addr) -> bool,
) -> Result<()> {
    let conntrack = async |args: &[&str]| {
        let mut command = Command::new("conntrack");
        command.args(args).args(["--proto", "udp", "--orig-port-dst", &port.to_string()]);
        command.kill_on_drop(true).output().await.context("failed to run conntrack")
    };
    let listed = conntrack(&["--dump"]).await?;
    ensure!(listed.status.success(), "{}", String::from_utf8_lossy(&listed.stderr).trim());

    let flows: BTreeSet<_> =
        String::from_utf8_lossy(&listed.stdout).lines().filter_map(Flow::parse).collect();
    for Flow { destination, backend } in flows {
        if !endpoints.contains(&backend) && is_forwarded(destination) {
            let destination = destination.to_string();
            let backend = backend.to_string();
            // The exit code is 1 if the flow has just expired.
            conntrack(&["--delete", "--orig-dst", &destination, "--reply-src", &backend]).await?;
        }
    }
    Ok(())
}
