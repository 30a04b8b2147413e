//! Configures the device with `wg`, which speaks to both the kernel's module and wireguard-go (wg(8)).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Error, Result, anyhow, ensure};
use castrum_model::wireguard::{PORT, PublicKey};
use ipnet::Ipv4Net;
use itertools::Itertools;
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags};
use rtnetlink::{Handle, LinkUnspec};
use tokio::process::Command;

use super::keys::Keys;
use super::saved::Endpoints;
use super::topology::DirectPeer;
use super::tunnel::DEVICE;
use crate::pod_network::device::find as find_link;

/// Shorter than the time for which common NATs keep an idle UDP flow.
const KEEPALIVE_SECONDS: u32 = 25;
/// The time after which WireGuard discards the keys of a handshake (its paper, section 6.1).
const SESSION_LIFETIME: Duration = Duration::from_mins(3);
const LINK_CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub struct Device {
    programs: PathBuf,
}

/// The output of `wg show DEVICE dump`, without the private key.
#[derive(Debug, Default, PartialEq)]
struct Dump {
    public_key: Option<PublicKey>,
    port: Option<u16>,
    peers: BTreeMap<PublicKey, ConfiguredPeer>,
}

#[derive(Debug, PartialEq)]
struct ConfiguredPeer {
    endpoint: Option<SocketAddr>,
    allowed: BTreeSet<Ipv4Net>,
    /// Whether there was a handshake, but too long ago for its session to exist.
    has_expired: bool,
}

impl Dump {
    fn parse(text: &str, now: SystemTime) -> Self {
        let mut dump = Self::default();
        for line in text.lines() {
            match line.split('\t').collect::<Vec<_>>()[..] {
                [_private_key, public_key, port, _mark] => {
                    dump.public_key = public_key.parse().ok();
                    dump.port = port.parse().ok();
                }
                [key, _preshared_key, endpoint, allowed, handshake, ..] => {
                    let allowed = allowed.split(',').filter_map(|range| range.parse().ok()).collect();
                    let handshake =
                        handshake.parse().ok().filter(|seconds| *seconds > 0).map(Duration::from_secs);
                    let has_expired =
                        handshake.is_some_and(|at| SystemTime::UNIX_EPOCH + at + SESSION_LIFETIME < now);
                    let peer = ConfiguredPeer { endpoint: endpoint.parse().ok(), allowed, has_expired };
                    dump.peers.extend(key.parse().ok().map(|key| (key, peer)));
                }
                _ => {}
            }
        }
        dump
    }

    /// The arguments of `wg set` that lead to `peers`. Unchanged peers are left out, so they keep their sessions.
    fn changes(&self, peers: &BTreeMap<PublicKey, DirectPeer>, saved: &Endpoints) -> Vec<String> {
        let removal = |key: &PublicKey| ["peer".to_owned(), key.to_string(), "remove".to_owned()];
        let mut arguments = Vec::new();
        for key in self.peers.keys().filter(|key| !peers.contains_key(*key)) {
            arguments.extend(removal(key));
        }

        for (key, peer) in peers {
            let mut configured = self.peers.get(key);
            let current = configured.and_then(|configured| configured.endpoint);
            // WireGuard refuses a handshake that is dated before the peer's last one, so it locks out a peer whose clock went back.
            // It forgets that date only with the peer.
            let is_recreated =
                configured.take_if(|configured| configured.has_expired && !peer.answers).is_some();
            if is_recreated {
                arguments.extend(removal(key));
            }

            let mut options = Vec::new();
            if configured.is_none_or(|configured| configured.allowed != peer.allowed) {
                options.push(("allowed-ips", peer.allowed.iter().join(",")));
            }
            if configured.is_none() && peer.is_remote {
                options.push(("persistent-keepalive", KEEPALIVE_SECONDS.to_string()));
            }

            // A peer's packets replace its endpoint with their source. That is only wrong if it never answers there.
            let endpoint = match peer.endpoint {
                Some(address) if current.is_none() || !peer.answers => Some((address, PORT).into()),
                _ => current.or_else(|| saved.get(&peer.name).copied()),
            };
            if let Some(endpoint) = endpoint.filter(|endpoint| is_recreated || Some(*endpoint) != current) {
                options.push(("endpoint", endpoint.to_string()));
            }

            if !options.is_empty() {
                arguments.extend(["peer".to_owned(), key.to_string()]);
                arguments.extend(options.into_iter().flat_map(|(name, value)| [name.to_owned(), value]));
            }
        }
        arguments
    }
}

impl Device {
    pub fn new(programs: &Path) -> Self {
        Self { programs: programs.to_owned() }
    }

    /// Runs wireguard-go if the device is not the kernel's. Returns when that ends or the device is replaced. The unit then restarts,
    /// and creates the device again.
    pub async fn run(&self) -> Error {
        let attributes = Path::new("/sys/class/net").join(DEVICE);
        if attributes.join("tun_flags").exists() {
            tracing::info!("the kernel has no WireGuard, so wireguard-go carries the traffic");
            let mut command = Command::new(self.programs.join("wireguard-go"));
            // Unlike `--foreground`, the variable also hides a banner that says that the kernel has WireGuard.
            command.arg(DEVICE).env("WG_PROCESS_FOREGROUND", "1");
            return match command.kill_on_drop(true).status().await {
                Ok(status) => anyhow!("wireguard-go has ended with {status}"),
                Err(error) => Error::from(error).context("failed to start wireguard-go"),
            };
        }

        while attributes.exists() {
            tokio::time::sleep(LINK_CHECK_INTERVAL).await;
        }
        anyhow!("another program has deleted the device {DEVICE}")
    }

    /// Brings the device up with `mtu` bytes, and returns its index.
    pub async fn ensure_link(&self, netlink: &Handle, mtu: u32) -> Result<u32> {
        let link = find_link(netlink, DEVICE).await?.context("the device is missing")?;
        if !link.header.flags.contains(LinkFlags::Up) || !link.attributes.contains(&LinkAttribute::Mtu(mtu)) {
            let settings = LinkUnspec::new_with_ifindex(link.header.index).mtu(mtu).up();
            netlink.link().set(settings.build()).execute().await.context("failed to bring the device up")?;
        }
        Ok(link.header.index)
    }

    /// Makes `peers` the only peers, and returns the current endpoints of those that have no fixed one.
    pub async fn ensure_peers(
        &self,
        keys: &Keys,
        peers: &BTreeMap<PublicKey, DirectPeer>,
        saved: &Endpoints,
    ) -> Result<Endpoints> {
        let dump = Dump::parse(&self.wg(["show", DEVICE, "dump"], Stdio::null()).await?, SystemTime::now());
        if dump.public_key.as_ref() != Some(&keys.current) || dump.port != Some(PORT) {
            let file = Keys::current_file().display().to_string();
            self.wg(["set", DEVICE, "listen-port", &PORT.to_string(), "private-key", &file], Stdio::null())
                .await?;
        }

        let changes = dump.changes(peers, saved);
        if !changes.is_empty() {
            self.wg(["set", DEVICE].into_iter().chain(changes.iter().map(String::as_str)), Stdio::null())
                .await?;
        }

        let roaming = peers.iter().filter(|(_, peer)| peer.endpoint.is_none());
        let endpoints = roaming.filter_map(|(key, peer)| {
            let current = dump.peers.get(key).and_then(|configured| configured.endpoint);
            Some((peer.name.clone(), current.or_else(|| saved.get(&peer.name).copied())?))
        });
        Ok(endpoints.collect())
    }

    pub async fn generate_key(&self) -> Result<String> {
        self.wg(["genkey"], Stdio::null()).await
    }

    pub async fn public_key(&self, private_key_file: &Path) -> Result<PublicKey> {
        Ok(self.wg(["pubkey"], File::open(private_key_file)?.into()).await?.trim().parse()?)
    }

    async fn wg<'a>(&self, arguments: impl IntoIterator<Item = &'a str>, input: Stdio) -> Result<String> {
        let mut command = Command::new(self.programs.join("wg"));
        let output = command.args(arguments).stdin(input).output().await.context("failed to run `wg`")?;
        ensure!(output.status.success(), "`wg` failed: {}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(String::from_utf8(output.stdout)?)
    }
}

#[cfg(test)]
mod tests {
    use castrum_model::wireguard::Report;

    use super::*;

    fn key(name: &str) -> PublicKey {
        Report::assumed(&name.parse().unwrap(), 0).public_key
    }

    fn peer(name: &str, allowed: &str, endpoint: Option<[u8; 4]>) -> (PublicKey, DirectPeer) {
        let peer = DirectPeer {
            name: name.parse().unwrap(),
            endpoint: endpoint.map(Into::into),
            is_remote: endpoint.is_none(),
            answers: true,
            allowed: [allowed.parse().unwrap()].into(),
        };
        (key(name), peer)
    }

    #[test]
    fn only_changed_peers_are_set() {
        let dump = Dump::parse(
            &format!(
                "secret\t{}\t51820\toff\n\
             {}\t(none)\t10.0.0.2:51820\t10.0.0.2/32\t0\t0\t0\toff\n\
             {}\t(none)\t(none)\t(none)\t0\t0\t0\toff\n",
                key("own"),
                key("same"),
                key("removed")
            ),
            SystemTime::now(),
        );
        assert_eq!((&dump.public_key, dump.port), (&Some(key("own")), Some(PORT)));

        let peers = [peer("same", "10.0.0.2/32", Some([10, 0, 0, 2])), peer("new", "192.168.1.5/32", None)];
        let saved = [("new".parse().unwrap(), "198.51.100.7:40000".parse().unwrap())].into();
        assert_eq!(
            dump.changes(&peers.into(), &saved).join(" "),
            format!(
                "peer {} remove peer {} allowed-ips 192.168.1.5/32 persistent-keepalive 25 endpoint 198.51.100.7:40000",
                key("removed"),
                key("new")
            )
        );
    }

    #[test]
    fn silent_peer_is_recreated_once_after_its_session_has_expired() {
        let changes = |handshake: u64, answers| {
            let line =
                format!("{}\t(none)\t198.51.100.7:40000\t192.168.1.5/32\t{handshake}\t0\t0\t25", key("far"));
            let (key, peer) = peer("far", "192.168.1.5/32", None);
            let dump = Dump::parse(&line, SystemTime::UNIX_EPOCH + Duration::from_secs(1000));
            dump.changes(&[(key, DirectPeer { answers, ..peer })].into(), &Endpoints::new()).join(" ")
        };

        assert_eq!([changes(900, false), changes(0, false), changes(700, true)], ["", "", ""]);
        assert_eq!(
            changes(700, false),
            format!(
                "peer {0} remove peer {0} allowed-ips 192.168.1.5/32 persistent-keepalive 25 endpoint 198.51.100.7:40000",
                key("far")
            )
        );
    }
}
