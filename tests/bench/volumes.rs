//! Measures the move of a volume of 2 GiB, and how the downtime depends on the size. Needs root.

use std::fs;
use std::path::Path;

use castrum_model::manifest::ACTIVE_DIR;

use crate::local_cluster::{Outcome, median, output_of, run, with_cluster};

const MOVES: usize = 3;
/// Keeps a node's copies out of the page cache, as if they were much larger than its memory.
const EVICT_FROM_PAGE_CACHE: &str = "sudo systemd-run sh -c 'while sleep 0.5; do \
    find /var/lib/castrum/volume-data -name x?? -exec dd if={} iflag=nocache count=0 status=none \\; ; done'";
/// The pod logs the time at which it starts and stops. Before it stops, it overwrites `/data/changed` if that exists.
const STORE: &str = r"
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: store}
spec:
  selector: {matchLabels: {app: store}}
  template:
    metadata: {labels: {app: store}}
    spec:
      containers:
        - name: main
          image: castrum.internal/system:1
          command:
            - sh
            - -c
            - |
              log() { busybox cut -d' ' -f1 /proc/uptime >>/data/times; }
              change() { [ ! -e /data/changed ] || busybox head -c 52428800 /dev/urandom >/data/changed; }
              log
              trap 'change; log; exit' TERM
              catatonit -P &
              wait
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 9Gi}}}}
";

/// Wall times in seconds.
#[derive(Debug, Clone, Copy)]
pub struct MoveCost {
    /// The median of `castrum volume move`.
    pub command: f64,
    /// The median of a copy, a flush and a checksum pass by rsync within one node, and so without encryption.
    pub plain: f64,
    /// The longest time between the stop of the pod and the start of its replacement.
    pub downtime: f64,
    /// The median downtimes for 1 GiB and 8 GiB outside the page cache, of which 50 MiB change.
    pub cold_downtimes: [f64; 2],
}

pub fn cost(castrum: &Path) -> Outcome<MoveCost> {
    Ok(with_cluster(castrum, |dir| measure(castrum, dir))?.1)
}

fn measure(castrum: &Path, dir: &Path) -> Outcome<MoveCost> {
    let kubectl = |args: &[&str]| output_of(castrum, dir, &[&["kubectl", "--"], args].concat());
    fs::write(dir.join("store.yaml"), STORE)?;
    kubectl(&["apply", "--filename=store.yaml"])?;
    kubectl(&["rollout", "status", "statefulset/store", "--timeout=3m"])?;

    let on_node = |script: &str| {
        let node = kubectl(&["get", "pod/store-0", "--output=jsonpath={.spec.nodeName}"])?;
        let line = format!("sudo sh -ec 'cd /var/lib/castrum/volumes/*/data; {script}'");
        run(castrum, dir, &["node", "ssh", &node, "--", &line])
    };
    on_node("head -c 2G /dev/urandom | split -b 16M; sync -f .")?;

    let rsync = format!("{ACTIVE_DIR}/local-volumes/store/usr/bin/rsync --archive . /var/tmp/copy");
    let mut plain = Vec::new();
    let mut command = Vec::new();
    for _ in 0..MOVES {
        plain.push(on_node(&format!("{rsync}; sync -f .; {rsync} --checksum"))?);
        on_node("rm -r /var/tmp/copy; sync -f .")?;
        command.push(run(castrum, dir, &["volume", "move", "data-store-0", "--yes"])?);
    }

    let last_downtimes = || -> Outcome<Vec<f64>> {
        let times = kubectl(&[
            "exec",
            "store-0",
            "--",
            "busybox",
            "tail",
            "-n",
            &(2 * MOVES).to_string(),
            "/data/times",
        ])?;
        let times: Vec<f64> = times.lines().map(str::parse).collect::<Result<_, _>>()?;
        Ok(times.as_chunks::<2>().0.iter().map(|pair| pair[1] - pair[0]).collect())
    };
    let downtime = last_downtimes()?.into_iter().reduce(f64::max).ok_or("the pod never stopped")?;

    for node in kubectl(&["get", "nodes", "--output=jsonpath={.items[*].metadata.name}"])?.split_whitespace()
    {
        run(castrum, dir, &["node", "ssh", node, "--", EVICT_FROM_PAGE_CACHE])?;
    }
    let cold_downtime = |gibibytes: u32| -> Outcome<f64> {
        on_node(&format!(
            "rm x*; head -c {gibibytes}G /dev/urandom | split -b 512M; touch changed; sync -f ."
        ))?;
        for _ in 0..MOVES {
            run(castrum, dir, &["volume", "move", "data-store-0", "--yes"])?;
        }
        Ok(median(last_downtimes()?))
    };
    let cold_downtimes = [cold_downtime(1)?, cold_downtime(8)?];
    Ok(MoveCost { command: median(command), plain: median(plain), downtime, cold_downtimes })
}
