//! Receives this node's rules from a master, and applies them to the pods that run here.
//!
//! The table stays in place while this role or the masters are down. Running pods then keep their last rules.

use std::cell::RefCell;
use std::hash::{BuildHasher as _, RandomState};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use castrum_kube_runtime::controller::Controller;
use castrum_kube_runtime::files::read_text;
use castrum_kube_runtime::server::HEARTBEAT;
use castrum_kube_runtime::status::describe;
use castrum_kube_runtime::tls::TlsFiles;
use ipnet::Ipv4Net;
use itertools::Itertools;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::rules::NodeRules;
use super::ruleset::{self, LocalPod};
use super::server::PORT;
use crate::nft::{Ruleset, Table};
use crate::pod_network::attachments;

const SILENCE_TIMEOUT: Duration = HEARTBEAT.saturating_mul(3);
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(clap::Args)]
pub struct Args {
    /// The name of this Node
    #[arg(long)]
    node: String,
    /// The range that contains the pod ranges of all nodes
    #[arg(long)]
    pod_cidr: Ipv4Net,
    /// A file with the address of each master
    #[arg(long)]
    masters: PathBuf,
    #[command(flatten)]
    tls: TlsFiles,
}

struct Subscription<'a> {
    args: &'a Args,
    http: reqwest::Client,
    changed: Arc<Notify>,
    rules: RefCell<Option<NodeRules>>,
    /// Why no master is connected.
    problem: RefCell<Option<String>>,
}

impl Subscription<'_> {
    async fn run(&self) -> Result<()> {
        let order = RandomState::new();
        loop {
            let text = read_text(&self.args.masters)?;

            for master in text.split_whitespace().sorted_by_key(|master| order.hash_one(master)) {
                if let Err(error) = self.follow(master).await {
                    let problem =
                        format!("no network policies arrive from {master}:{PORT}: {}", describe(&error));
                    if self.problem.replace(Some(problem.clone())).is_none() {
                        tracing::warn!("{problem}");
                    }
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn follow(&self, master: &str) -> Result<()> {
        let request = self.http.get(format!("https://{master}:{PORT}/nodes/{}", self.args.node));
        let mut response = timeout(SILENCE_TIMEOUT, request.send()).await??.error_for_status()?;

        let mut line = Vec::new();
        while let Some(chunk) = timeout(SILENCE_TIMEOUT, response.chunk()).await?? {
            for byte in chunk {
                if byte != b'\n' {
                    line.push(byte);
                } else if !line.is_empty() {
                    self.rules.replace(Some(serde_json::from_slice(&std::mem::take(&mut line))?));
                    self.problem.take();
                    self.changed.notify_one();
                }
            }
        }
        bail!("the master closed the connection")
    }

    fn ruleset(&self, pods: &[LocalPod]) -> Option<Ruleset> {
        Some(ruleset::desired(self.rules.borrow().as_ref()?, pods, self.args.pod_cidr))
    }

    /// A lost connection is no fault of this node until a pod needs rules.
    fn check(&self, pods: &[LocalPod]) -> Result<()> {
        match (&*self.rules.borrow(), &*self.problem.borrow()) {
            (None, None) => bail!("no master has sent the network policies yet"),
            (None, Some(problem)) => bail!("{problem}"),
            (Some(rules), Some(problem)) if pods.iter().any(|pod| !rules.pods.contains_key(&pod.uid)) => {
                bail!("new pods have no connectivity, because {problem}")
            }
            (Some(_), _) => Ok(()),
        }
    }
}

fn local_pods() -> Vec<LocalPod> {
    let pods = attachments::of_all_networks().filter_map(|attachment| {
        Some(LocalPod {
            uid: attachment.argument("K8S_POD_UID").to_owned(),
            interface: attachment.host_interface()?,
            address: attachment.address()?,
        })
    });
    pods.sorted().collect()
}

pub async fn run(args: Args) -> Result<()> {
    let controller = Controller::default();
    let mut table = Table::new(controller.trigger());
    // After a boot, pods may start before a master answers.
    if local_pods().is_empty() {
        table.ensure(ruleset::desired(&NodeRules::default(), &[], args.pod_cidr)).await?;
    }

    let subscription = Subscription {
        args: &args,
        http: args.tls.client()?,
        changed: controller.trigger(),
        rules: RefCell::default(),
        problem: RefCell::default(),
    };
    let reconcile = async || {
        let pods = local_pods();
        if let Some(desired) = subscription.ruleset(&pods) {
            table.ensure(desired).await?;
        }
        subscription.check(&pods)
    };
    tokio::select! {
        result = controller.run(reconcile) => result,
        result = subscription.run() => result,
        result = attachments::watch(controller.trigger()) => result.context("failed to watch for new pods"),
    }
}
