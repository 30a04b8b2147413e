//! Searches logs, output, state files and command lines for the cluster's secrets.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep};
use std::time::Duration;

use crate::world::{RunOutput, TestCluster};

/// Minimum length of a secret. Shorter strings would match by accident.
const MIN_SECRET_LEN: usize = 20;

/// Records the command lines of all processes on this machine, including those inside nodes.
pub struct CommandLineRecorder {
    stop: Arc<AtomicBool>,
    watcher: JoinHandle<BTreeSet<String>>,
}

impl CommandLineRecorder {
    /// Starts recording in a background thread.
    pub fn start() -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let watcher = std::thread::spawn(move || {
            let mut seen = BTreeSet::new();
            while !stopped.load(Ordering::Relaxed) {
                record_command_lines(&mut seen);
                sleep(Duration::from_millis(50));
            }
            seen
        });
        Self { stop, watcher }
    }

    /// Stops recording, and returns all distinct command lines.
    pub fn finish(self) -> BTreeSet<String> {
        self.stop.store(true, Ordering::Relaxed);
        self.watcher.join().expect("the watcher ends")
    }
}

fn record_command_lines(seen: &mut BTreeSet<String>) {
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Ok(line) = fs::read(entry.path().join("cmdline")) else { continue };
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        if !line.is_empty() && !seen.contains(&line) {
            seen.insert(line);
        }
    }
}

/// The secrets of a cluster, each with a name to report it by.
pub struct ClusterSecrets {
    secrets: Vec<(String, String)>,
}

impl ClusterSecrets {
    /// Reads every secret from its proper location.
    pub fn collect(world: &TestCluster) -> Self {
        let mut collected = Self { secrets: Vec::new() };
        for node in world.nodes() {
            let user_data = world.ssh(node, "sudo cat /var/lib/cloud/seed/nocloud/user-data");
            collected.add_join_token(node, &user_data);
            collected.add_pem_key(
                &format!("key of {node}"),
                &world.ssh(node, "sudo cat /var/lib/castrum/pki/node.key"),
            );
        }
        let keyring = world.keyring().open().expect("the keyring opens");
        collected.add_pem_key("SSH key of the CLI", &keyring.ssh_key_openssh().expect("a key"));
        let unlock = world.dir().join("config/castrum/keys").join(world.id().as_str());
        let unlock = fs::read_to_string(unlock).expect("the key beside the keyring");
        collected.secrets.push(("key of the keyring".to_owned(), unlock.trim().to_owned()));
        assert!(
            collected.secrets.len() >= world.nodes().len() * 2 + 2,
            "{} secrets",
            collected.secrets.len()
        );
        assert!(
            collected.secrets.iter().all(|(_, secret)| secret.len() >= MIN_SECRET_LEN),
            "a secret is too short to look for"
        );
        collected
    }

    fn add_join_token(&mut self, node: &str, user_data: &str) {
        let yaml: serde_json::Value =
            serde_json::from_str(user_data.trim_start_matches("#cloud-config\n")).expect("user-data is JSON");
        let files = yaml["write_files"].as_array().expect("files");
        let file =
            files.iter().find(|file| file["path"] == castrum_model::boot::TOKEN_FILE).expect("a token");
        let token = file["content"].as_str().expect("a text").trim();
        self.secrets.push((format!("join token of {node}"), token.to_owned()));
    }

    /// Adds a distinctive fragment of a PEM private key.
    fn add_pem_key(&mut self, name: &str, pem: &str) {
        let body = pem.lines().filter(|line| !line.starts_with("-----"));
        let line = body.max_by_key(|line| line.len()).expect("a body").trim();
        // The beginning of a key is the same for all keys of its kind.
        self.secrets.push((name.to_owned(), line[line.len() / 2..].to_owned()));
    }

    /// Asserts that no secret appears in logs, command output, state files or command lines.
    pub fn assert_not_leaked(&self, world: &TestCluster, apply_output: &RunOutput, argv: &BTreeSet<String>) {
        assert!(
            argv.iter().any(|line| line.contains("castrum-agent run")),
            "the nodes' processes were not seen"
        );
        let read = |name: &str| fs::read_to_string(world.dir().join(name)).expect("a file of the project");
        let status = world.start(&["status", "--output", "json"]).wait(Duration::from_mins(2));
        let watched = world.watch();
        let mut sources = vec![
            ("the journal".to_owned(), read(".castrum/journal.jsonl")),
            ("castrum.lock".to_owned(), read("castrum.lock")),
            ("the state".to_owned(), read(".castrum/state.json")),
            ("the output of `apply`".to_owned(), format!("{}{}", apply_output.stdout, apply_output.stderr)),
            ("command lines".to_owned(), argv.iter().cloned().collect::<Vec<_>>().join("\n")),
            ("the status".to_owned(), status.stdout),
            ("the masters' watch responses".to_owned(), serde_json::to_string(&watched).expect("JSON")),
        ];
        for node in world.nodes() {
            sources.push((
                format!("the log of {node}"),
                world.ssh(node, "sudo journalctl --no-pager --output=cat"),
            ));
            let read_state = "sudo sh -c 'cat /var/lib/castrum/state.json /run/castrum/status.json /var/lib/castrum/manifests/* 2>/dev/null; true'";
            sources.push((format!("the state files of {node}"), world.ssh(node, read_state)));
        }
        for (source, text) in &sources {
            self.assert_not_in(source, text);
        }
    }

    pub fn assert_not_in(&self, source: &str, text: &str) {
        assert!(!text.is_empty(), "{source} is empty, so nothing was checked");
        for (name, secret) in &self.secrets {
            assert!(!text.contains(secret.as_str()), "the {name} is in {source}");
        }
    }
}
