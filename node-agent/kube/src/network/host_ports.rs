//! Restores the `hostPort` rules of running pods after another program has flushed the ruleset.
//!
//! The plugin `portmap` writes these rules only when a pod starts. containerd caches the arguments of that call, and
//! repeating it changes nothing while the rules exist.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use super::cni::{NETWORK_NAME, PLUGIN_DIRECTORY, VERSION};

/// The format is `cachedInfo` in `libcni/api.go` of the CNI project.
const CACHE: &str = "/var/lib/cni/results";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Attachment {
    network_name: String,
    container_id: String,
    if_name: String,
    capability_args: RuntimeConfig,
    result: Value,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RuntimeConfig {
    port_mappings: Vec<Value>,
}

#[derive(Deserialize)]
struct Interface {
    sandbox: Option<PathBuf>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PluginInput<'a> {
    cni_version: &'a str,
    name: &'a str,
    runtime_config: &'a RuntimeConfig,
    prev_result: &'a Value,
}

impl Attachment {
    /// The pod's network namespace, if it still exists. The cache outlives a reboot.
    fn namespace(&self) -> Option<PathBuf> {
        let interfaces = Vec::<Interface>::deserialize(self.result.get("interfaces")?).ok()?;
        interfaces.into_iter().filter_map(|interface| interface.sandbox).find(|path| path.exists())
    }

    async fn restore(&self) -> Result<()> {
        let Some(namespace) = self.namespace() else { return Ok(()) };
        let input = serde_json::to_vec(&PluginInput {
            cni_version: VERSION,
            name: NETWORK_NAME,
            runtime_config: &self.capability_args,
            prev_result: &self.result,
        })?;

        let mut command = Command::new(format!("{PLUGIN_DIRECTORY}/castrum-portmap"));
        command.env("CNI_COMMAND", "ADD").env("CNI_PATH", PLUGIN_DIRECTORY).env("CNI_NETNS", namespace);
        command.env("CNI_CONTAINERID", &self.container_id).env("CNI_IFNAME", &self.if_name);
        let mut plugin = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        plugin.stdin.take().context("the plugin has no input")?.write_all(&input).await?;

        let output = plugin.wait_with_output().await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
        Ok(())
    }
}

pub async fn restore() -> Result<()> {
    let files = std::fs::read_dir(CACHE).into_iter().flatten().flatten();
    let attachments =
        files.filter_map(|file| serde_json::from_slice::<Attachment>(&std::fs::read(file.path()).ok()?).ok());

    let mut outcome = Ok(());
    for attachment in attachments {
        if attachment.network_name == NETWORK_NAME && !attachment.capability_args.port_mappings.is_empty() {
            outcome = outcome.and(attachment.restore().await);
        }
    }
    outcome.context("failed to restore the hostPorts of a pod")
}
