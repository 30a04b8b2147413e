//! The CNI configuration with which containerd connects new pods (<https://www.cni.dev/docs/spec/>).

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use castrum_kube_runtime::files::{rename_durably, replace_file};
use castrum_kube_runtime::json::contains;
use serde_json::{Value, json};

use super::desired::Network;

pub const CONFIG_DIRECTORY: &str = "/etc/cni/net.d";
pub const PLUGIN_DIRECTORY: &str = "/opt/cni/bin";
pub(super) const NETWORK_NAME: &str = "castrum";
pub(super) const VERSION: &str = "1.0.0";
/// It exists only after the component `containerd` has installed the plugins.
const CONTAINERD_SOCKET: &str = "/run/containerd/containerd.sock";
const FILE: &str = "10-castrum.conflist";

/// Two standard plugins, which the component `containerd` installs under a prefix.
const PTP: &str = "castrum-ptp";
const PORTMAP: &str = "castrum-portmap";

fn desired(network: &Network) -> Value {
    let ipam = json!({
        "type": "castrum-host-local",
        // A reboot ends all pods, so it must also free their addresses.
        "dataDir": "/run/castrum-ipam",
        "subnet": network.own_range,
        "routes": [{ "dst": "0.0.0.0/0" }],
    });
    let plugins = json!([
        { "type": PTP, "mtu": network.mtu, "ipam": ipam },
        { "type": PORTMAP, "capabilities": { "portMappings": true } },
    ]);
    json!({ "cniVersion": VERSION, "name": NETWORK_NAME, "plugins": plugins })
}

/// Whether `text` is the desired configuration, apart from other plugins. Service meshes append theirs to the file.
fn is_current(text: &str, desired: &Value) -> bool {
    let mut found: Value = serde_json::from_str(text).unwrap_or_default();
    if let Some(plugins) = found.get_mut("plugins").and_then(Value::as_array_mut) {
        // A plugin without a type is no valid addition, and so counts as drift.
        plugins.retain(|plugin| matches!(plugin["type"].as_str(), Some(PTP | PORTMAP) | None));
    }
    contains(&found, desired)
}

pub(super) fn ensure(network: &Network) -> Result<()> {
    let desired = desired(network);
    let path = Path::new(CONFIG_DIRECTORY).join(FILE);
    if fs::read_to_string(&path).is_ok_and(|text| is_current(&text, &desired)) {
        return Ok(());
    }

    tracing::info!("writing {}", path.display());
    fs::create_dir_all(CONFIG_DIRECTORY).with_context(|| format!("failed to create {CONFIG_DIRECTORY}"))?;
    replace_file(&path, &serde_json::to_string_pretty(&desired)?)
}

/// Copies the missing plugins from `source`, as the component `containerd` does when it starts.
pub(super) fn restore_plugins(source: &Path) -> std::io::Result<()> {
    let directory = Path::new(PLUGIN_DIRECTORY);
    for name in ["host-local", "loopback", "portmap", "ptp"] {
        let own = directory.join(format!("castrum-{name}"));
        if !own.exists() && Path::new(CONTAINERD_SOCKET).exists() {
            tracing::info!("restoring {}", own.display());
            fs::create_dir_all(directory)?;
            let staged = own.with_extension("new");
            fs::copy(source.join(name), &staged)?;
            rename_durably(&staged, &own)?;
            // This fails if other software has taken the usual name.
            let _ = fs::hard_link(&own, directory.join(name));
        }
    }
    Ok(())
}

/// Names the file that containerd uses instead of Castrum's, because its name sorts first, and the next step.
pub fn describe_override() -> Option<String> {
    let is_config = |path: &PathBuf| {
        path.extension()
            .is_some_and(|extension| ["conf", "conflist", "json"].iter().any(|known| extension == *known))
    };
    let first =
        fs::read_dir(CONFIG_DIRECTORY).ok()?.flatten().map(|entry| entry.path()).filter(is_config).min();
    let other = first.filter(|path| !path.ends_with(FILE))?;
    Some(format!("{} overrides Castrum's pod network; remove it if it is a leftover", other.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appended_plugin_stays_and_other_edits_are_drift() {
        let desired = desired(&Network {
            own_range: "10.1.0.0/24".parse().unwrap(),
            peers: Vec::new(),
            mtu: 1450,
            backend: crate::pod_network::desired::Backend::Vxlan,
        });
        let text = serde_json::to_string(&desired).unwrap();
        let appended =
            format!(r#"{},{{"type":"istio-cni","log_level":"info"}}]}}"#, text.strip_suffix("]}").unwrap());

        assert!(is_current(&text, &desired));
        assert!(is_current(&appended, &desired));
        assert!(!is_current(&text.replace("1450", "1500"), &desired));
        assert!(!is_current(&appended.replace(r#""type":"istio-cni","#, ""), &desired));
        assert!(!is_current("", &desired));
    }
}
