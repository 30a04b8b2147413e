//! Notices changes to nftables, as `nft monitor` does, so that an idle node need not list its rules.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rtnetlink::sys::{AsyncSocket as _, AsyncSocketExt as _, TokioSocket};
use rustix::io::Errno;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

/// From `linux/netlink.h`.
const NETLINK_NETFILTER: i32 = 12;
/// From `linux/netfilter/nfnetlink.h`.
const NFNLGRP_NFTABLES: u32 = 7;

/// Watches the tables or chains with certain names, including the changes of this process.
pub struct Monitor {
    has_changed: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl Monitor {
    /// Notifies `changed` after each change.
    pub fn start(names: &[&str], changed: Arc<Notify>) -> Self {
        // A name ends with NUL, and follows the upper byte of its attribute's type, which is 0 on little-endian CPUs.
        let patterns: Vec<_> = names.iter().map(|name| format!("\0{name}\0").into_bytes()).collect();
        let has_changed = Arc::new(AtomicBool::new(true));
        let flag = Arc::clone(&has_changed);
        let report = move || {
            flag.store(true, Ordering::Relaxed);
            changed.notify_one();
        };
        let task = tokio::spawn(async move {
            if let Err(error) = watch(&patterns, report).await {
                tracing::warn!("failed to monitor nftables: {error}");
            }
        });
        Self { has_changed, task }
    }

    /// Whether something may have changed since the last call. Always true once the watch has failed.
    pub fn take_change(&self) -> bool {
        self.has_changed.swap(false, Ordering::Relaxed) || self.task.is_finished()
    }
}

/// Returns only an error.
async fn watch(patterns: &[Vec<u8>], report: impl Fn()) -> io::Result<()> {
    let socket = TokioSocket::new(NETLINK_NETFILTER)?;
    socket.socket_ref().bind_auto()?;
    socket.socket_ref().add_membership(NFNLGRP_NFTABLES)?;
    // Something may have changed before the subscription.
    report();

    // Each event names its table and chain. A false match costs only one comparison, so the events are not parsed.
    loop {
        let may_have_changed = match socket.recv_from_full().await {
            Ok((events, _)) => {
                patterns.iter().any(|pattern| events.windows(pattern.len()).any(|bytes| bytes == pattern))
            }
            // The kernel has dropped events.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NOBUFS) => true,
            Err(error) => return Err(error),
        };
        if may_have_changed {
            report();
        }
    }
}
