//! Measures the move of a volume of 2 GiB. Needs root.

use std::fs;
use std::path::Path;

use castrum_model::manifest::ACTIVE_DIR;

use crate::local_cluster::{Outcome, median, output_of, run, with_cluster};

const MOVES: usize = 3;
/// The pod logs the time at which it starts and stops.
const STORE: &str = r#"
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
          command: [sh, -c, "log() { busybox date +%s >>/data/times; }; log; trap 'log; exit' TERM; catatonit -P & wait"]
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 3Gi}}}}
"#;

/// Wall times in seconds.
#[derive(Debug, Clone, Copy)]
pub struct MoveCost {
    /// The median of `castrum volume move`.
    pub command: f64,
    /// The median of a copy, a flush and a checksum pass by rsync within one node, and so without encryption.
    pub plain: f64,
    /// The longest time between the stop of the pod and the start of its replacement.
    pub downtime: f64,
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

    let times = kubectl(&["exec", "store-0", "--", "busybox", "cat", "/data/times"])?;
    let times: Vec<f64> = times.lines().skip(1).map(str::parse).collect::<Result<_, _>>()?;
    let downtime = times
        .chunks_exact(2)
        .map(|pair| pair[1] - pair[0])
        .reduce(f64::max)
        .ok_or("the pod never stopped")?;
    Ok(MoveCost { command: median(command), plain: median(plain), downtime })
}
