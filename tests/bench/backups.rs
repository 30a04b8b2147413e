//! Measures backups: the pause of a pod, a first backup of 2 GiB, and the requests of a listing. Needs root.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use castrum_backup::{Keys, Store, backup_name, recovery, storage};
use castrum_model::backup::{Backup, BackupSettings, Consistency, Verification};
use castrum_model::manifest::ACTIVE_DIR;
use castrum_planner::record::ClusterRecord;
use castrum_tests::backups::{BUCKET_URL, Bucket, KEY_ID, SECRET, mount_pool, parse_backups};
use serde_json::{Value, json};

use crate::local_cluster::{Outcome, REPEATS, output_of, run, with_cluster};
use crate::process::status_field;

const LISTED: usize = 2_000;
const POOLS: [(&str, &str); 2] = [("agents-1", "xfs"), ("agents-2", "ext4")];
/// Creates 1,000 files. [`WRITER`] keeps changing the 100 that have 1 MiB each.
const BUSY: &str = "head -c 3686400 /dev/urandom | split -a 3 -b 4096 - idle; \
    head -c 104857600 /dev/urandom | split -b 1048576 - busy";
const LARGE: &str = "head -c 2G /dev/urandom | split -b 16M";
const WRITER: &str = "while :; do for file in /data/busy*; do [ ! -w $file ] || echo >>$file; done; busybox usleep 20000; done";

pub struct BackupCost {
    /// The longest pause in seconds, on XFS and on ext4.
    pub pauses: Vec<f64>,
    /// On XFS and on ext4.
    pub first_backups: Vec<FirstBackup>,
    pub listing_requests: f64,
}

pub struct FirstBackup {
    /// The wall time of `castrum backup create`, in seconds.
    pub command: f64,
    /// That of `restic init` and `restic backup`, from the same node to the same bucket.
    pub plain: f64,
    /// The peak of the anonymous memory of the controller, the workers and their children, in MiB.
    pub memory: f64,
}

pub fn cost(castrum: &Path) -> Outcome<BackupCost> {
    Ok(with_cluster(castrum, |dir| Project { castrum, dir }.measure())?.1)
}

struct Project<'a> {
    castrum: &'a Path,
    dir: &'a Path,
}

impl Project<'_> {
    fn measure(&self) -> Outcome<BackupCost> {
        let mut pauses = Vec::new();
        for (node, file_system) in POOLS {
            mount_pool(&self.root(node)?, file_system, "8G");
            pauses.push(self.longest_pause(node)?);
        }
        let sample = self.backups("list")?.pop().ok_or("there is no backup")?;
        let listing_requests = listing_requests(&sample)?;

        let master =
            self.output("kubectl -- get node/masters-1 --output=jsonpath={.status.addresses[0].address}")?;
        let bucket = Bucket::start(master.parse()?);
        let credential = tempfile::NamedTempFile::new()?;
        fs::write(&credential, format!("{KEY_ID}:{SECRET}"))?;
        let path = self.dir.join("cluster.yaml");
        let blueprint = fs::read_to_string(&path)?;
        fs::write(&path, format!("{blueprint}backup: {}\n", section(&bucket, credential.path())))?;

        let first_backups = self.output("apply --yes").and_then(|_| {
            POOLS.iter().map(|(node, _)| self.first_backup(node, &bucket)).collect::<Outcome<Vec<_>>>()
        });
        fs::write(path, blueprint)?;
        Ok(BackupCost { pauses, first_backups: first_backups?, listing_requests })
    }

    fn longest_pause(&self, node: &str) -> Outcome<f64> {
        self.start_pod(node, WRITER)?;
        self.in_volume(node, &format!("{BUSY}; chmod 666 busy*; sync -f ."))?;

        let mut longest = Duration::ZERO;
        for _ in 0..REPEATS {
            longest = longest.max(self.back_up()?);
        }
        self.delete_pod()?;
        Ok(longest.as_secs_f64())
    }

    fn first_backup(&self, node: &str, bucket: &Bucket) -> Outcome<FirstBackup> {
        self.start_pod(node, "exec catatonit -P")?;
        self.in_volume(node, &format!("{LARGE}; sync -f ."))?;

        let restic = format!(
            "AWS_ACCESS_KEY_ID={KEY_ID} AWS_SECRET_ACCESS_KEY={SECRET} RESTIC_PASSWORD=plain \
             {ACTIVE_DIR}/volume-backup/store/usr/bin/restic --repo s3:{}/backups/{node}",
            bucket.endpoint
        );
        let plain = self.in_volume(node, &format!("{restic} init; {restic} backup ."))?;
        self.in_volume(node, "sync")?;

        let roots = [self.root("masters-1")?, self.root(node)?];
        let mut memory: f64 = 0.0;
        let started = Instant::now();
        thread::scope(|scope| {
            let backup = scope.spawn(|| self.back_up().map_err(|error| error.to_string()));
            while !backup.is_finished() {
                memory = memory.max(roots.iter().map(|root| backup_memory(root)).sum());
                thread::sleep(Duration::from_millis(50));
            }
            backup.join().expect("the thread ends")
        })?;
        let command = started.elapsed().as_secs_f64();

        self.await_tests()?;
        self.delete_pod()?;
        Ok(FirstBackup { command, plain, memory })
    }

    /// The masters restore each first backup as a test, which would disturb the next measurement.
    fn await_tests(&self) -> Outcome<()> {
        for _ in 0..300 {
            if self.backups("list")?.iter().all(|backup| backup.verification != Verification::Readable) {
                return Ok(());
            }
            thread::sleep(Duration::from_secs(2));
        }
        Err("the masters have not tested the backup".into())
    }

    /// Returns the pause.
    fn back_up(&self) -> Outcome<Duration> {
        let created = self.backups("create --claim default/store")?;
        match created.first().and_then(Backup::claim).map(|claim| &claim.consistency) {
            Some(Consistency::Frozen { pause_millis }) => Ok(Duration::from_millis(*pause_millis)),
            other => Err(format!("the volume was not cloned: {other:?}").into()),
        }
    }

    fn start_pod(&self, node: &str, script: &str) -> Outcome<()> {
        let claim =
            json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "3Gi" } } });
        let pod = json!({
            "nodeSelector": { "castrum.internal/node": node },
            "terminationGracePeriodSeconds": 1,
            "volumes": [{ "name": "data", "persistentVolumeClaim": { "claimName": "store" } }],
            "containers": [{
                "name": "main",
                "image": "castrum.internal/system:1",
                "command": ["sh", "-ec", script],
                "volumeMounts": [{ "name": "data", "mountPath": "/data" }],
            }],
        });
        for (kind, spec) in [("PersistentVolumeClaim", claim), ("Pod", pod)] {
            let object =
                json!({ "apiVersion": "v1", "kind": kind, "metadata": { "name": "store" }, "spec": spec });
            fs::write(self.dir.join("object.json"), object.to_string())?;
            self.output("kubectl -- create --filename=object.json")?;
        }
        self.output("kubectl -- wait pod/store --for=condition=Ready --timeout=3m").map(drop)
    }

    fn delete_pod(&self) -> Outcome<()> {
        self.output("kubectl -- delete pod/store pvc/store").map(drop)
    }

    /// Runs a script as root in the pod's volume, and returns its wall time in seconds.
    fn in_volume(&self, node: &str, script: &str) -> Outcome<f64> {
        let volume = self.output("kubectl -- get pvc/store --output=jsonpath={.spec.volumeName}")?;
        let line = format!("sudo sh -ec 'cd /var/lib/castrum/volumes/{volume}/data; {script}'");
        run(self.castrum, self.dir, &["node", "ssh", node, "--", &line])
    }

    fn root(&self, node: &str) -> Outcome<PathBuf> {
        let record = ClusterRecord::from_text(&fs::read_to_string(self.dir.join(".castrum/state.json"))?)?;
        let path = format!("/var/lib/castrum/local/{}/here/machine/{node}/init.json", record.pins.cluster_id);
        let init: Value = serde_json::from_slice(&fs::read(path)?)?;
        Ok(format!("/proc/{}/root", init["pid"]).into())
    }

    fn backups(&self, line: &str) -> Outcome<Vec<Backup>> {
        Ok(parse_backups(&self.output(&format!("backup {line} -o json"))?))
    }

    fn output(&self, line: &str) -> Outcome<String> {
        output_of(self.castrum, self.dir, &line.split(' ').collect::<Vec<_>>())
    }
}

fn section(bucket: &Bucket, credential: &Path) -> Value {
    json!({
        "to": BUCKET_URL,
        "endpoint": bucket.endpoint,
        "credentials": format!("file:{}", credential.display()),
        "schedule": "@monthly",
        "verify": "@monthly",
        "keep": { "last": 1 },
    })
}

/// The anonymous memory of a node's backup units, in MiB.
fn backup_memory(root: &Path) -> f64 {
    let lists = ["backup", "volume-backup"].map(|unit| {
        let path = root.join(format!("sys/fs/cgroup/system.slice/castrum-{unit}.service/cgroup.procs"));
        fs::read_to_string(path).unwrap_or_default()
    });
    lists.concat().lines().filter_map(|pid| status_field(pid.parse().ok()?, "RssAnon:").ok()).sum::<f64>()
        / 1024.0
}

/// The most requests that the calls of `backup list` send, while the last copies of `sample` arrive one by one.
fn listing_requests(sample: &Backup) -> Outcome<f64> {
    let bucket = Bucket::start(Ipv4Addr::LOCALHOST.into());
    let settings: BackupSettings = serde_json::from_value(section(&bucket, Path::new("unused")))?;
    let storage = storage::bucket(&settings, &format!("{KEY_ID}:{SECRET}"))?;
    let keys = Keys::parse(&"k".repeat(44))?;
    let open = || Store::new(Arc::clone(&storage), sample.cluster.clone(), keys.clone());

    let copies = (0..LISTED as u64).map(|number| {
        let taken_at = sample.taken_at.plus(number * 1_000);
        Backup {
            name: backup_name(&sample.subject(), taken_at),
            taken_at,
            key: keys.active_id(),
            ..sample.clone()
        }
    });
    let copies: Vec<_> = copies.collect();

    let runtime = tokio::runtime::Runtime::new()?;
    let writer = open();
    let mut stored = 0;
    let mut most: u32 = 0;
    for count in LISTED - 10..=LISTED {
        runtime.block_on(writer.commit_all(&copies[stored..count]))?;
        stored = count;

        let before = bucket.requests().len();
        runtime.block_on(recovery::clusters(&*storage))?;
        assert_eq!(runtime.block_on(open().list())?.backups.len(), count);
        most = most.max(u32::try_from(bucket.requests().len() - before)?);
    }
    Ok(f64::from(most))
}
