//! Makes kube-proxy restore its rules after `iptables --flush`.
//!
//! kube-proxy notices only that its empty canary chains were deleted, and a flush deletes no chain. Services would stay
//! unreachable until its next full sync (kubernetes/kubernetes#129128).

use std::sync::Arc;

use anyhow::{Context as _, Result};
use tokio::process::Command;
use tokio::sync::Notify;

use crate::nft::Monitor;

const CANARY: &str = "KUBE-PROXY-CANARY";
/// For each table, one of kube-proxy's jumps: its chain, comment and target (`pkg/proxy/iptables/proxier.go`).
const JUMPS: [[&str; 4]; 2] = [
    ["nat", "OUTPUT", "kubernetes service portals", "KUBE-SERVICES"],
    ["filter", "FORWARD", "kubernetes forwarding rules", "KUBE-FORWARD"],
];
/// The exit code of `iptables --check` for a missing rule. If the target does not exist either, the code is 2.
const MISSING_RULE: i32 = 1;

/// Returns the exit code.
pub(super) async fn iptables(table: &str, args: &[&str]) -> Result<Option<i32>> {
    let output =
        Command::new("iptables").args(["--table", table]).args(args).kill_on_drop(true).output().await;
    Ok(output.context("failed to run iptables")?.status.code())
}

/// The jumps of kube-proxy. They are checked only after a change to their chains.
pub struct Jumps {
    monitor: Monitor,
    were_intact: bool,
}

impl Jumps {
    pub fn watch(changed: Arc<Notify>) -> Self {
        Self { monitor: Monitor::start(&JUMPS.map(|[_, chain, ..]| chain), changed), were_intact: false }
    }

    /// Returns whether the rules were intact. They also count as intact if kube-proxy has never written any.
    pub async fn resync_if_flushed(&mut self) -> Result<bool> {
        if self.monitor.take_change() || !self.were_intact {
            // A check that fails or is cancelled is repeated.
            self.were_intact = false;
            self.were_intact = check_and_resync().await?;
        }
        Ok(self.were_intact)
    }
}

async fn check_and_resync() -> Result<bool> {
    for [table, chain, comment, target] in JUMPS {
        let check = ["--check", chain, "--match", "comment", "--comment", comment, "--jump", target];
        if iptables(table, &check).await? == Some(MISSING_RULE) {
            tracing::info!("the table {table} was flushed; asking kube-proxy for a full sync");
            for table in ["nat", "filter", "mangle"] {
                iptables(table, &["--delete-chain", CANARY]).await?;
            }
            return Ok(false);
        }
    }
    Ok(true)
}
