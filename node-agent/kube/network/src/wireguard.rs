//! Carries all traffic between nodes through WireGuard. Nodes keep their addresses, so policy routing selects that traffic.
//!
//! ```text
//! masters' list ──▶ saved list ─┐
//! pod ranges ───────────────────┼──▶ Topology ──▶ peers of the device, routes, nftables
//! probes ───────────────────────┘
//! ```
//!
//! This role does not use the API. It starts from its saved files, before Kubernetes.

mod device;
mod keys;
mod probes;
mod routes;
mod rules;
mod saved;
mod topology;
pub(crate) mod tunnel;

use std::net::Ipv4Addr;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use castrum_kube_runtime::controller::Controller;
use castrum_kube_runtime::files::replace_file;
use castrum_model::names::NodeName;
use castrum_model::wireguard::{PORT, PathCondition, PeerList, REPORT_FILE, Report};
use rtnetlink::Handle;

use crate::nft::Table;
use crate::peers::{self, Subscription};
use crate::pod_network::device::uplink;
use crate::pod_network::pod_ranges;
use device::Device;
use keys::Keys;
use probes::Prober;
use saved::Saved;
use topology::Topology;
pub use tunnel::Args;
use tunnel::device_mtu;

struct Tunnel<'a> {
    args: &'a Args,
    netlink: Handle,
    device: &'a Device,
    subscription: &'a Subscription<'a>,
    prober: &'a Prober,
    keys: Keys,
    saved: Saved,
    table: Table,
    /// The serial of the last list that was put into effect completely.
    applied_serial: u64,
    report: Option<Report>,
    was_connected: bool,
}

impl Tunnel<'_> {
    async fn reconcile(&mut self) -> Result<()> {
        // A full disk must not keep a removed node connected.
        let saved = self.subscription.with_lists(|lists| {
            let mut offered = lists.iter().filter_map(|peers| peers.wireguard.as_ref());
            offered.try_for_each(|list| self.saved.update_list(list))
        });

        let configured = self.configure().await;
        self.write_report()?;
        configured.and(saved)?;
        self.check_paths()
    }

    async fn configure(&mut self) -> Result<()> {
        let args = self.args;
        let list = &self.saved.list;
        let pod_ranges = pod_ranges::read();
        if list.is_active {
            self.table.ensure(rules::desired(list, &pod_ranges, args)).await?;
        }

        let own = list.nodes.get(&args.node).and_then(|own| own.key.as_ref());
        ensure!(
            own.is_some_and(|key| self.keys.contains(key)),
            "no master lists this node's WireGuard key; run `castrum apply`, and check that the masters' port {}/tcp is open",
            peers::PORT
        );
        self.keys.activate(own)?;

        let uplink = uplink(&self.netlink, args.address).await?;
        let mtu = device_mtu(uplink.mtu);
        let index = self.device.ensure_link(&self.netlink, mtu).await?;
        self.prober.follow(list, &args.node, mtu);

        let topology = Topology::new(list, &args.node, &pod_ranges, &self.prober.paths());
        let endpoints = self.device.ensure_peers(&self.keys, &topology.peers, &self.saved.endpoints).await?;
        if list.is_active {
            routes::ensure(&self.netlink, index, args, &topology.routes).await?;
        }

        self.applied_serial = list.serial;
        let is_active = list.is_active;
        self.saved.update_endpoints(endpoints)?;
        if is_active {
            routes::check(&self.netlink, index, args.address, &topology.routes).await?;
        }
        Ok(())
    }

    fn write_report(&mut self) -> Result<()> {
        let report = Report {
            public_key: self.keys.newest().clone(),
            serial: self.applied_serial,
            paths: self.prober.findings(),
        };
        if self.report.as_ref() != Some(&report) {
            replace_file(Path::new(REPORT_FILE), &serde_json::to_string(&report)?)?;
            self.report = Some(report);
        }
        Ok(())
    }

    /// Fails if masters run, but none is reached through the tunnel. A single broken path is left to the report, because it
    /// may be the fault of the other node.
    fn check_paths(&mut self) -> Result<()> {
        let paths = self.prober.paths();
        let running = running_masters(&self.saved.list, &self.subscription.connected_masters());
        let mut conditions: Vec<_> =
            running.iter().filter_map(|name| Some((name, paths.get(name)?.fault))).collect();
        conditions.sort_by_key(|(_, fault)| (fault.is_some(), *fault != Some(PathCondition::Untested)));

        match conditions.first() {
            None => {}
            Some((_, None)) => self.was_connected = true,
            Some((_, Some(PathCondition::Untested))) if self.was_connected => {}
            Some((master, Some(PathCondition::Untested))) => {
                bail!("{master} has not answered through the tunnel yet")
            }
            Some((master, Some(PathCondition::DropsLargePackets))) => {
                bail!("the MTU of the path to {master} is too low for the tunnel: only small packets arrive")
            }
            Some((master, Some(_))) => {
                bail!(
                    "{master} answers over TCP, but not through the tunnel; allow {PORT}/udp to the masters"
                )
            }
        }
        Ok(())
    }
}

fn running_masters(list: &PeerList, connected: &[Ipv4Addr]) -> Vec<NodeName> {
    let running = list.nodes.iter().filter(|(_, node)| node.is_master() && connected.contains(&node.address));
    running.map(|(name, _)| name.clone()).collect()
}

/// Lets systemd start the units that wait for this one (`sd_notify(3)`).
fn notify_ready() -> Result<()> {
    let path = std::env::var_os("NOTIFY_SOCKET").context("$NOTIFY_SOCKET is not set")?;
    UnixDatagram::unbound()?.send_to(b"READY=1", path).context("failed to notify systemd")?;
    Ok(())
}

pub async fn run(args: Args) -> Result<()> {
    let controller = Controller::default();
    let saved = Saved::read()?;
    let mut table = Table::new(controller.trigger());
    if saved.list.is_active {
        table.ensure(rules::desired(&saved.list, &pod_ranges::read(), &args)).await?;
    }
    notify_ready()?;

    let (connection, netlink, _) = rtnetlink::new_connection().context("failed to open a netlink socket")?;
    tokio::spawn(connection);
    let device = Device::new(&args.programs);
    let subscription = Subscription::new(&args.peers, controller.trigger())?;
    let prober = Prober::new(args.address, controller.trigger())?;
    let mut tunnel = Tunnel {
        keys: Keys::load(&device, &args.peers.tls).await?,
        args: &args,
        netlink,
        device: &device,
        subscription: &subscription,
        prober: &prober,
        saved,
        table,
        applied_serial: 0,
        report: None,
        was_connected: false,
    };

    tokio::select! {
        result = controller.run(async || tunnel.reconcile().await) => result,
        error = device.run() => Err(error),
        () = subscription.run(&args.masters) => Ok(()),
        () = prober.run() => Ok(()),
        () = pod_ranges::watch(controller.trigger()) => Ok(()),
    }
}
