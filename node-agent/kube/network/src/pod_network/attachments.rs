//! Finds the running pods, and repairs their network.
//!
//! CNI plugins write a pod's route and `hostPort` rules only when the pod starts. containerd caches the arguments and the
//! result of that call.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use ipnet::Ipv4Net;
use itertools::Itertools;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::sync::Notify;

use super::cni::{NETWORK_NAME, PLUGIN_DIRECTORY, VERSION};
use super::kube_proxy::iptables;

/// The format is `cachedInfo` in `libcni/api.go` of the CNI project.
const CACHE: &str = "/var/lib/cni/results";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Attachment {
    network_name: String,
    container_id: String,
    if_name: String,
    cni_args: Vec<(String, String)>,
    capability_args: RuntimeConfig,
    result: Value,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RuntimeConfig {
    #[serde(default)]
    port_mappings: Vec<Value>,
}

#[derive(Deserialize)]
struct Interface {
    name: String,
    sandbox: Option<PathBuf>,
}

impl Attachment {
    /// The pod's network namespace, if it still exists. The cache outlives a reboot.
    fn namespace(&self) -> Option<PathBuf> {
        self.interfaces().filter_map(|interface| interface.sandbox).find(|path| path.exists())
    }

    pub fn address(&self) -> Option<Ipv4Addr> {
        Some(Ipv4Net::deserialize(self.result.pointer("/ips/0/address")?).ok()?.addr())
    }

    /// The name of the node's end of the veth pair.
    pub fn host_interface(&self) -> Option<String> {
        Some(self.interfaces().find(|interface| interface.sandbox.is_none())?.name)
    }

    fn interfaces(&self) -> impl Iterator<Item = Interface> {
        self.result.get("interfaces").and_then(|list| Vec::deserialize(list).ok()).into_iter().flatten()
    }

    /// One of the values that containerd has passed to the plugins, or an empty string.
    pub fn argument(&self, key: &str) -> &str {
        self.cni_args.iter().find(|(name, _)| name == key).map_or("", |(_, value)| value)
    }

    /// `NAMESPACE/NAME`.
    fn pod(&self) -> String {
        ["K8S_POD_NAMESPACE", "K8S_POD_NAME"].map(|key| self.argument(key)).join("/")
    }

    /// Repeats the call of `portmap`, which changes nothing while the rules exist.
    async fn restore_host_ports(&self) -> Result<()> {
        let Some(namespace) = self.namespace() else { return Ok(()) };
        let request = json!({
            "cniVersion": VERSION,
            "name": NETWORK_NAME,
            "runtimeConfig": self.capability_args,
            "prevResult": self.result,
        });

        let mut command = Command::new(format!("{PLUGIN_DIRECTORY}/castrum-portmap"));
        command.env("CNI_COMMAND", "ADD").env("CNI_PATH", PLUGIN_DIRECTORY).env("CNI_NETNS", namespace);
        command.env("CNI_CONTAINERID", &self.container_id).env("CNI_IFNAME", &self.if_name);
        let mut plugin = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let input = request.to_string();
        plugin.stdin.take().context("the plugin has no input")?.write_all(input.as_bytes()).await?;

        let output = plugin.wait_with_output().await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
        Ok(())
    }
}

/// The attachments of the pods that run on this node.
pub fn running() -> Vec<Attachment> {
    of_all_networks().filter(|attachment| attachment.network_name == NETWORK_NAME).collect()
}

/// Like [`running`], but includes the pods that a plugin such as Multus has attached under its own name.
pub fn of_all_networks() -> impl Iterator<Item = Attachment> {
    let files = std::fs::read_dir(CACHE).into_iter().flatten().flatten();
    let attachments =
        files.filter_map(|file| serde_json::from_slice::<Attachment>(&std::fs::read(file.path()).ok()?).ok());
    attachments.filter(|attachment| attachment.namespace().is_some())
}

/// Notifies `attached` whenever a pod gets its network, which is before its containers start. Returns only an error.
pub async fn watch(attached: Arc<Notify>) -> Result<()> {
    let descriptor = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
    // The descriptor is read like a pipe.
    let mut events = pipe::Receiver::from_owned_fd_unchecked(descriptor)?;
    loop {
        // The deletion of the directory ends the watch, and is an event too.
        std::fs::create_dir_all(CACHE)?;
        inotify::add_watch(&events, CACHE, WatchFlags::CLOSE_WRITE | WatchFlags::MOVED_TO)?;
        attached.notify_one();
        ensure!(events.read(&mut [0; 4096]).await? > 0, "the kernel has ended the watch");
    }
}

/// Fails if a pod has an address outside `range`. A Node that is deleted and registers again gets another range.
pub fn check_range(attachments: &[Attachment], range: Ipv4Net) -> Result<()> {
    let outside = attachments
        .iter()
        .filter(|attachment| attachment.address().is_some_and(|address| !range.contains(&address)));
    let pods = outside.map(Attachment::pod).join(", ");
    ensure!(
        pods.is_empty(),
        "the Node's pod range has changed to {range}; delete these pods, which other nodes cannot reach: {pods}"
    );
    Ok(())
}

/// Whether the rule exists through which packets reach the `hostPort` rules, or no pod needs it. After a flush, kube-proxy may
/// restore its own rules before anything has noticed that they were gone.
pub async fn reach_host_ports(attachments: &[Attachment]) -> Result<bool> {
    if attachments.iter().all(|attachment| attachment.capability_args.port_mappings.is_empty()) {
        return Ok(true);
    }
    let check = "--check PREROUTING --match addrtype --dst-type LOCAL --jump CNI-HOSTPORT-DNAT";
    Ok(iptables("nat", &check.split(' ').collect_vec()).await? == Some(0))
}

pub async fn restore_host_ports(attachments: &[Attachment]) -> Result<()> {
    let mut outcome = Ok(());
    for attachment in attachments {
        if !attachment.capability_args.port_mappings.is_empty() {
            outcome = outcome.and(attachment.restore_host_ports().await);
        }
    }
    outcome.context("failed to restore the hostPorts of a pod")
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    #[test]
    fn pod_from_an_earlier_range_is_named() {
        let attachments: [Attachment; 1] = from_yaml(
            "
- networkName: castrum
  containerId: c
  ifName: eth0
  cniArgs: [[K8S_POD_NAMESPACE, shop], [K8S_POD_NAME, web]]
  capabilityArgs: {}
  result: {interfaces: [{name: veth1}, {name: eth0, sandbox: /run/netns/a}], ips: [{address: 10.1.2.3/24}]}",
        );
        let check = |range: &str| check_range(&attachments, range.parse().unwrap());

        assert_eq!(attachments[0].host_interface().unwrap(), "veth1");
        check("10.1.2.0/24").unwrap();
        assert!(check("10.1.3.0/24").unwrap_err().to_string().ends_with(": shop/web"));
    }
}
