//! The workload of one scenario, with a backup directory of its own.

use std::fs;
use std::path::{Path, PathBuf};

use castrum_model::backup::Backup;
use serde_json::{Value, json};

use super::{EXT4_NODE, XFS_NODE, records, run};
use crate::kubernetes::workloads::SYSTEM_IMAGE;
use crate::volumes::POOL;
use crate::world::TestCluster;

pub const IDLE: &str = "exec catatonit -P";

/// A `StatefulSet` with one pod. Dropping this value deletes it and its claims.
pub struct App<'a> {
    world: &'a TestCluster,
    name: &'a str,
    /// The name of the claim at `/data`.
    pub claim: String,
}

impl<'a> App<'a> {
    pub fn start(world: &'a TestCluster, name: &'a str, node: &str, script: &str) -> Self {
        Self::start_with(world, name, Some(node), script, &["data"])
    }

    pub fn start_with(
        world: &'a TestCluster,
        name: &'a str,
        node: Option<&str>,
        script: &str,
        volumes: &[&str],
    ) -> Self {
        let labels = json!({ "app": name });
        let claim =
            json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } });
        let claims: Value =
            volumes.iter().map(|name| json!({ "metadata": { "name": name }, "spec": claim })).collect();
        let mounts: Value =
            volumes.iter().map(|name| json!({ "name": name, "mountPath": format!("/{name}") })).collect();
        let pod = json!({
            "nodeSelector": node.map(|node| json!({ "castrum.internal/node": node })),
            "terminationGracePeriodSeconds": 1,
            "containers": [{
                "name": "main",
                "image": SYSTEM_IMAGE,
                "command": ["sh", "-ec", script],
                "env": [{ "name": "PASSWORD", "value": "of-the-owner" }],
                "volumeMounts": mounts,
            }],
        });
        world.apply_object(&json!({
            "apiVersion": "apps/v1",
            "kind": "StatefulSet",
            "metadata": { "name": name, "labels": labels },
            "spec": {
                "selector": { "matchLabels": labels },
                "template": { "metadata": { "labels": labels }, "spec": pod },
                "volumeClaimTemplates": claims,
            },
        }));

        let app = Self { world, name, claim: format!("data-{name}-0") };
        app.await_ready();
        app
    }

    #[track_caller]
    pub fn await_ready(&self) {
        let fields = "{.status.containerStatuses[0].ready}{.metadata.deletionTimestamp}";
        self.world.await_field(&format!("pod/{}-0", self.name), fields, "true");
    }

    pub fn pod_field(&self, path: &str) -> String {
        self.world.kubectl_line(&format!("get pod/{}-0 --output=jsonpath={{{path}}}", self.name))
    }

    pub fn stop(&self) {
        self.world.kubectl_line(&format!("scale statefulset/{} --replicas=0", self.name));
        self.world.kubectl_line(&format!("wait --for=delete --timeout=3m pod/{}-0", self.name));
    }

    /// Does not wait for the pod.
    pub fn resume(&self) {
        self.world.kubectl_line(&format!("scale statefulset/{} --replicas=1", self.name));
    }

    #[track_caller]
    pub fn exec(&self, script: &str) -> String {
        self.world.kubectl(&["exec", &format!("{}-0", self.name), "--", "sh", "-ec", script])
    }

    pub fn write(&self, text: &str) {
        self.exec(&format!("printf {text} >/data/file"));
    }

    #[track_caller]
    pub fn read(&self) -> String {
        self.exec("busybox cat /data/file")
    }

    pub fn files(&self) -> PathBuf {
        files_of(self.world, &self.claim)
    }

    /// Sets `castrum.internal/KEY` on the claim.
    pub fn annotate(&self, key: &str, value: &str) {
        let annotation = format!("castrum.internal/{key}={value}");
        self.world.kubectl(&["annotate", "--overwrite", "pvc", &self.claim, &annotation]);
    }

    #[track_caller]
    pub fn back_up(&self, flags: &str) -> Backup {
        let line = format!("create --to {} --claim default/{} {flags}", self.name, self.claim);
        let mut created = records(self.world, &line);
        assert_eq!(created.len(), 1, "{created:#?}");
        created.remove(0)
    }

    /// Oldest first.
    #[track_caller]
    pub fn backups(&self) -> Vec<Backup> {
        records(self.world, &format!("list --from {}", self.name))
    }

    #[track_caller]
    pub fn verify(&self, backup: &Backup, code: i32, text: &str) {
        run(self.world, &format!("backup verify --from {} {}", self.name, backup.name), code, text);
    }

    #[track_caller]
    pub fn restore(&self, arguments: &str, code: i32, text: &str) {
        run(self.world, &format!("backup restore --yes --from {} {arguments}", self.name), code, text);
    }

    /// The files of the app's repositories with their sizes, from the smallest to the largest.
    pub fn stored_files(&self) -> Vec<(u64, PathBuf)> {
        let mut files = files_below(&repositories(self.world, self.name));
        files.sort();
        files
    }

    pub fn stored_bytes(&self) -> u64 {
        self.stored_files().iter().map(|(size, _)| size).sum()
    }
}

impl Drop for App<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let described = self.world.try_kubectl_line("describe pods,persistentvolumeclaims");
            eprintln!("{}", described.unwrap_or_else(|error| error));
            if std::env::var_os("CASTRUM_KEEP_FAILED").is_some() {
                return;
            }
        }

        let line =
            format!("delete statefulsets,persistentvolumeclaims --wait=false --selector=app={}", self.name);
        let _ = self.world.try_kubectl_line(&line);
    }
}

/// The path on this machine of a claim's local volume.
#[track_caller]
pub fn files_of(world: &TestCluster, claim: &str) -> PathBuf {
    let volume = world.kubectl(&["get", "pvc", claim, "--output=jsonpath={.spec.volumeName}"]);
    let paths = [XFS_NODE, EXT4_NODE].map(|node| world.root(node).join(format!(".{POOL}/{volume}/data")));
    paths.into_iter().find(|path| path.exists()).expect("an agent has the volume")
}

/// The parent of the restic repositories in the directory `store`.
pub fn repositories(world: &TestCluster, store: &str) -> PathBuf {
    world.dir().join(format!("{store}/cluster-{}/restic", world.id()))
}

fn files_below(path: &Path) -> Vec<(u64, PathBuf)> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| files_below(&entry.expect("an entry").path())).collect(),
        Err(_) => vec![(path.metadata().expect("a file").len(), path.to_owned())],
    }
}
