//! Renders the cloud-init user data that configures a new machine on first boot.
//!
//! The only secret in it is the one-time join token. A node that the CLI enrolls over SSH uses the token only
//! to authenticate its host keys. All other nodes also get the configuration to fetch the node agent from the
//! artifact store and to join. The document is serialized as JSON, which is valid YAML, so no custom quoting
//! is needed.

use std::collections::BTreeMap;

use castrum_model::boot::{AGENT_UNIT_FILE, BOOT_FILE, BootConfig, LOGIN_USER, TOKEN_FILE};
use castrum_model::names::{NodeName, ResourceKind, ResourcePath};
use castrum_model::resource::{MachineSpec, ObservedResource};
use castrum_model::settings::Settings;
use castrum_model::trust::{HOST_KEY_PROOF_SCRIPT, JoinToken};
use serde::{Deserialize, Serialize};
use serde_json::json;

pub const AGENT_UNIT: &str = include_str!("user_data/castrum-agent.service");

/// The script that mounts additional disks.
pub const DISKS_SCRIPT: &str = include_str!("user_data/disks.py");

/// The script that grows file systems with their disks.
pub const GROW_SCRIPT: &str = include_str!("user_data/grow_disks.py");

/// Ends with the command line, to which the mount points of the data disks are appended.
const GROW_SERVICE: &str = include_str!("user_data/grow-disks.service");
const GROW_TIMER: &str = include_str!("user_data/grow-disks.timer");
const GROW_SCRIPT_FILE: &str = "/var/lib/castrum/grow-disks.py";
const FETCH_AGENT: &str = include_str!("user_data/fetch_agent.py");
const HOST_KEYS_SCRIPT_FILE: &str = "/var/lib/castrum/host-keys.py";
const FETCH_AGENT_FILE: &str = "/var/lib/castrum/fetch-agent.py";
const DISKS_SCRIPT_FILE: &str = "/var/lib/castrum/disks.py";
const DISKS_FILE: &str = "/var/lib/castrum/disks.json";

/// The keys that a group's `cloudInit` cannot set: those that Castrum sets, and those that would undo them.
pub(crate) const RESERVED_KEYS: [&str; 10] = [
    "hostname",
    "preserve_hostname",
    "manage_etc_hosts",
    "locale",
    "ssh_genkeytypes",
    "ssh_pwauth",
    "fqdn",
    "ssh_keys",
    "merge_how",
    "merge_type",
];
/// The lists of Castrum that a group's `cloudInit` extends.
pub(crate) const APPENDED_KEYS: [&str; 3] = ["users", "write_files", "runcmd"];
/// The size limit of a group's `cloudInit`, in bytes of JSON.
pub(crate) const EXTRA_LIMIT: usize = 2048;

/// A volume, and where the machine mounts it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootDisk {
    pub volume: String,
    /// An absolute path.
    pub mount: String,
}

/// The machine's additional disks whose volume resource exists. Empty for a provider without volume
/// resources, which creates the disks with the machine.
pub fn disks(
    machine: &ResourcePath,
    spec: &MachineSpec,
    observed: &BTreeMap<ResourcePath, ObservedResource>,
) -> Vec<BootDisk> {
    let path =
        |name: &String| ResourcePath { kind: ResourceKind::Volume, name: name.clone(), ..machine.clone() };
    let pairs = spec.attached.volumes.iter().zip(&spec.disks);
    let disks = pairs.filter_map(|(name, disk)| {
        let volume = observed.get(&path(name))?.id.clone();
        Some(BootDisk { volume, mount: disk.mount.clone() })
    });
    disks.collect()
}

/// The inputs for rendering user data.
#[derive(Debug)]
pub struct UserDataInputs<'a> {
    pub node: &'a NodeName,
    /// The public key lines that may log in.
    pub authorized_keys: Vec<String>,
    pub token: &'a JoinToken,
    pub disks: Vec<BootDisk>,
    /// The configuration for a machine that fetches the node agent itself. `None` if the CLI installs it over
    /// SSH.
    pub boot_config: Option<&'a BootConfig>,
    /// The validated `cloudInit` of the node's group.
    pub extra: Option<&'a Settings>,
}

pub fn user_data(input: &UserDataInputs<'_>) -> String {
    let file =
        |path: &str, mode: &str, text: &str| json!({ "path": path, "permissions": mode, "content": text });
    let mut files = vec![
        file(TOKEN_FILE, "0600", &input.token.expose()),
        file(HOST_KEYS_SCRIPT_FILE, "0600", HOST_KEY_PROOF_SCRIPT),
    ];
    let mut commands = vec![json!(["python3", HOST_KEYS_SCRIPT_FILE, TOKEN_FILE])];

    if !input.disks.is_empty() {
        files.push(file(DISKS_SCRIPT_FILE, "0600", DISKS_SCRIPT));
        files.push(file(DISKS_FILE, "0600", &json!(input.disks).to_string()));
        commands.push(json!(["python3", DISKS_SCRIPT_FILE, DISKS_FILE]));
    }

    let mounts = input.disks.iter().map(|disk| disk.mount.as_str());
    let service: Vec<_> = std::iter::once(GROW_SERVICE.trim_end()).chain(mounts).collect();
    files.push(file(GROW_SCRIPT_FILE, "0600", GROW_SCRIPT));
    files.push(file("/etc/systemd/system/grow-disks.service", "0644", &(service.join(" ") + "\n")));
    files.push(file("/etc/systemd/system/grow-disks.timer", "0644", GROW_TIMER));
    commands.push(json!(["systemctl", "enable", "--now", "--no-block", "--no-reload", "grow-disks.timer"]));

    if let Some(boot) = input.boot_config {
        files.push(file(BOOT_FILE, "0600", &boot.to_text()));
        files.push(file(AGENT_UNIT_FILE, "0644", AGENT_UNIT));
        files.push(file(FETCH_AGENT_FILE, "0600", FETCH_AGENT));
        commands.push(json!(["python3", FETCH_AGENT_FILE, BOOT_FILE]));
    }

    let mut document = json!({
        "hostname": input.node,
        "preserve_hostname": false,
        "manage_etc_hosts": "localhost",
        // Skips the slow locale generation. The schema of cloud-init 22.4 (Debian 12) requires a string here.
        "locale": "false",
        "ssh_genkeytypes": ["ed25519"],
        "ssh_pwauth": false,
        "users": [{
            "name": LOGIN_USER,
            "gecos": "Castrum",
            "shell": "/bin/bash",
            "lock_passwd": true,
            "sudo": "ALL=(ALL) NOPASSWD:ALL",
            "ssh_authorized_keys": input.authorized_keys,
        }],
        "write_files": files,
        "runcmd": commands,
    });

    for (key, value) in input.extra.into_iter().flatten() {
        match (document[key].as_array_mut(), value.as_array()) {
            (Some(own), Some(added)) => own.extend_from_slice(added),
            _ => document[key] = value.clone(),
        }
    }

    format!("#cloud-config\n{document}\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use castrum_model::boot::USER_DATA_LIMIT;
    use castrum_model::manifest::Peer;
    use castrum_model::names::{Digest, Role};

    fn boot() -> BootConfig {
        BootConfig {
            format_version: BootConfig::FORMAT,
            cluster: "0123456789ab".parse().expect("an id"),
            node: "agents-1".parse().expect("a name"),
            role: Role::Agent,
            incarnation: 1,
            expires: 2_000_000_000,
            masters: (1..=7)
                .map(|n| Peer::new(format!("masters-{n}").parse().expect("a name"), [10, 0, 0, n].into()))
                .collect(),
            ca: "x".repeat(900),
            verify_key: "y".repeat(44),
            agent: Some(Digest::of(b"agent")),
            api_port: BootConfig::PORT,
            former_cas: Vec::new(),
            authorities: Vec::new(),
            verify_keys: Vec::new(),
        }
    }

    #[test]
    fn large_user_data_is_yaml_that_fits_the_limit_of_every_cloud() {
        let token = JoinToken::parse(&"ab".repeat(32)).expect("a token");
        let boot = boot();
        let node = "agents-1".parse().expect("a name");
        let keys = vec!["ssh-ed25519 AAAA".to_owned(); 8];
        let disks = (1..=8).map(|number| BootDisk {
            // Azure has the longest IDs.
            volume: format!("/subscriptions/{number:0200}"),
            mount: format!("/srv/disk-{number}"),
        });
        let text = user_data(&UserDataInputs {
            node: &node,
            authorized_keys: keys,
            token: &token,
            disks: disks.collect(),
            boot_config: Some(&boot),
            extra: None,
        });
        let yaml: serde_json::Value = serde_saphyr::from_str(&text).expect("user-data is YAML");
        assert_eq!(yaml["hostname"], "agents-1");
        assert_eq!(yaml["locale"], "false", "cloud-init's schema rejects a boolean");
        assert_eq!(yaml["write_files"].as_array().map(Vec::len), Some(10));
        assert!(text.contains(&format!("{GROW_SCRIPT_FILE} /run/grow-disks / /srv/disk-1 /srv/disk-2 ")));
        assert!(text.len() < USER_DATA_LIMIT, "{} bytes", text.len());
    }

    #[test]
    fn extra_lists_are_appended_and_every_own_key_is_protected() {
        let token = JoinToken::parse(&"ab".repeat(32)).expect("a token");
        let node = "masters-1".parse().expect("a name");
        let render = |extra: Option<&Settings>| -> serde_json::Value {
            let authorized_keys = Vec::new();
            let disks = Vec::new();
            let inputs = UserDataInputs {
                node: &node,
                authorized_keys,
                token: &token,
                disks,
                boot_config: None,
                extra,
            };
            serde_saphyr::from_str(&user_data(&inputs)).expect("user-data is YAML")
        };
        let mut expected = render(None);
        for key in expected.as_object().expect("a map").keys() {
            assert!(RESERVED_KEYS.iter().chain(&APPENDED_KEYS).any(|known| known == key), "{key}");
        }
        expected["runcmd"].as_array_mut().expect("a list").push(json!("date"));
        expected["timezone"] = json!("UTC");
        let extra = [("runcmd".to_owned(), json!(["date"])), ("timezone".to_owned(), json!("UTC"))].into();
        assert_eq!(render(Some(&extra)), expected);
    }

    #[test]
    fn ssh_enrolled_node_gets_only_the_join_token() {
        let token = JoinToken::parse(&"ab".repeat(32)).expect("a token");
        let node = "masters-1".parse().expect("a name");
        let text = user_data(&UserDataInputs {
            node: &node,
            authorized_keys: Vec::new(),
            token: &token,
            disks: Vec::new(),
            boot_config: None,
            extra: None,
        });
        assert!(
            !text.contains(DISKS_FILE) && !text.contains(BOOT_FILE) && !text.contains("BEGIN CERTIFICATE")
        );
        assert!(text.contains(&*token.expose()));
    }
}
