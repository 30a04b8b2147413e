//! Keeps the node's firewall loaded. The stack renders the rules, and the masters send the addresses of the nodes.
//!
//! Two tables have the same rules. The ordinary one outlasts this process. The locked one belongs to an `nft` process, so
//! `nft flush ruleset` skips it (nft(8), "Table flags"). This role does not use the API.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use castrum_kube_runtime::controller::Controller;
use castrum_kube_runtime::files::replace_file;
use ipnet::Ipv4Net;
use itertools::Itertools;
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};

use crate::nft::Monitor;
use crate::peers::{self, PORT, Peers, Subscription};

const TABLE: &str = "castrum-firewall";
/// The rules that admit the last known peers. `chains.nft` includes the file, also at boot.
const PEER_RULES: &str = "/var/lib/castrum/firewall/peers.nft";

#[derive(clap::Args)]
pub struct Args {
    /// The directory with `table.nft` and `locked.nft`
    #[arg(long)]
    config: PathBuf,
    /// A file with the address and the endpoint of each master
    #[arg(long)]
    masters: PathBuf,
    #[command(flatten)]
    peers: peers::PeerArgs,
}

#[derive(Default)]
struct Tables {
    /// The ordinary table as `nft` listed it after the last load. `None` if a load is due.
    loaded: Option<Vec<u8>>,
    owner: Option<Child>,
    /// The same listing from when `owner` started.
    locked: Vec<u8>,
}

impl Tables {
    /// Replaces one table after the other, so that one of them is always in force.
    async fn load(&mut self, config: &Path) -> Result<()> {
        self.loaded = None;
        let output = nft().arg("--file").arg(config.join("table.nft")).output().await?;
        ensure!(output.status.success(), "nft failed: {}", String::from_utf8_lossy(&output.stderr).trim());
        let listing = list_table().await?;
        ensure!(!listing.is_empty(), "another program has deleted the table `inet {TABLE}`");

        // `systemctl restart nftables` flushes twice. The second flush must still find the locked table.
        let has_owner = self.owner.as_mut().is_some_and(|owner| matches!(owner.try_wait(), Ok(None)));
        if has_owner && listing == self.locked {
            self.loaded = Some(listing);
            return Ok(());
        }

        if let Some(mut previous) = self.owner.take() {
            // The process may have ended already.
            let _ = previous.kill().await;
        }

        // Linux before 5.12 has no locked tables. `nft` then logs an error and keeps running.
        let mut owner = nft().arg("--interactive").stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
        let command = format!("include \"{}\"\n", config.join("locked.nft").display());
        owner.stdin.as_mut().expect("stdin is a pipe").write_all(command.as_bytes()).await?;

        *self = Self { loaded: Some(listing.clone()), owner: Some(owner), locked: listing };
        Ok(())
    }

    async fn are_intact(&mut self, monitor: &Monitor) -> Result<bool> {
        let (Some(loaded), Some(owner)) = (&self.loaded, &mut self.owner) else { return Ok(false) };
        let is_unchanged = !monitor.take_change() || *loaded == list_table().await?;
        Ok(is_unchanged && owner.try_wait()?.is_none())
    }
}

fn nft() -> Command {
    let mut command = Command::new("nft");
    // An interactive `nft` saves `.nft.history` in the home directory, or in `/` if it has none.
    command.env("HOME", "/nonexistent").kill_on_drop(true);
    command
}

/// Empty if the table does not exist.
async fn list_table() -> Result<Vec<u8>> {
    Ok(nft().args(["list", "table", "inet", TABLE]).output().await?.stdout)
}

pub async fn run(args: Args) -> Result<()> {
    let controller = Controller::default();
    let monitor = Monitor::start(&[TABLE], controller.trigger());
    let subscription = Subscription::new(&args.peers, controller.trigger())?;
    let mut tables = Tables::default();

    let reconcile = async || {
        let saved = fs::read_to_string(PEER_RULES).ok();
        let rules = subscription
            .with_lists(|lists| if lists.is_empty() { saved.clone() } else { Some(rules(lists)) });
        let rules = rules.with_context(|| {
            format!("no master has sent the nodes' addresses; check that its port {PORT}/tcp is open")
        })?;
        if saved.as_ref() != Some(&rules) {
            tables.loaded = None;
            replace_file(Path::new(PEER_RULES), &rules)?;
        }

        if !tables.are_intact(&monitor).await? {
            tables.load(&args.config).await.context("failed to load the firewall")?;
        }
        Ok(())
    };
    tokio::select! {
        result = controller.run(reconcile) => result,
        () = subscription.run(&args.masters) => Ok(()),
    }
}

/// Extends the stack's chains to admit the machines that any of `lists` has.
fn rules(lists: &[&Peers]) -> String {
    let chain = |name: &str, select: fn(&Peers) -> &Vec<Ipv4Net>| {
        let ranges = Ipv4Net::aggregate(&lists.iter().copied().flat_map(select).copied().collect());
        if ranges.is_empty() {
            return String::new();
        }
        format!("chain {name} {{ ip saddr {{ {} }} accept; }}\n", ranges.iter().join(", "))
    };

    let admits_other_sites = lists.iter().any(|peers| peers.admits_other_sites);
    chain("from_node_address", |peers| &peers.cluster)
        + &chain("from_masters", |peers| &peers.masters)
        + &chain("exempt", |peers| &peers.hypervisors)
        + if admits_other_sites { "chain from_other_site { accept; }\n" } else { "" }
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    #[test]
    fn outdated_master_does_not_shut_out_a_new_node() {
        let old: Peers = from_yaml("{cluster: [10.0.0.2/32], masters: [], hypervisors: []}");
        let new: Peers = from_yaml("{cluster: [10.0.0.2/31], masters: [], hypervisors: []}");
        assert_eq!(rules(&[&new, &old]), "chain from_node_address { ip saddr { 10.0.0.2/31 } accept; }\n");
    }
}
