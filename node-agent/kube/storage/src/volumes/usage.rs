//! The metrics of volumes. A node reports only the bytes in each of its directories. The masters report whose volume that
//! is and its size, and a rule of Prometheus joins the two by node. So a node cannot misreport another's volume.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Result;
use castrum_kube_runtime::files::replace_file;
use castrum_kube_runtime::status::describe;
use tokio::time::{sleep, timeout};

use super::disks::{self, CopyState, Inventory};
use super::trash;

/// The node exporter serves the files in this directory.
const METRICS_FILE: &str = "/run/castrum/metrics/volumes.prom";
const INTERVAL: Duration = Duration::from_mins(1);
/// A volume is measured again after this multiple of the time that `du` took, so one with many files is measured rarely.
const PAUSE_FACTOR: u32 = 200;
/// The longest that one volume delays the others.
const MEASURE_TIMEOUT: Duration = Duration::from_mins(5);

struct Measurement {
    bytes: Option<u64>,
    due: Instant,
}

/// Keeps the node's file of metrics current.
pub async fn export(disks: &[PathBuf]) -> Result<()> {
    let mut measurements = BTreeMap::new();
    loop {
        if let Err(error) = update(disks, &mut measurements).await {
            tracing::warn!("failed to measure the volumes: {}", describe(&error));
        }
        sleep(INTERVAL).await;
    }
}

async fn update(disks: &[PathBuf], measurements: &mut BTreeMap<String, Measurement>) -> Result<()> {
    let inventory = Inventory::read(disks)?;
    let _ = timeout(MEASURE_TIMEOUT, trash::measure(&inventory)).await;

    measurements.retain(|name, _| inventory.get(CopyState::Active, name).is_some());
    for (name, directory) in inventory.in_state(CopyState::Active) {
        if measurements.get(name).is_none_or(|last| last.due <= Instant::now()) {
            measurements.insert(name.clone(), measure(directory).await);
        }
    }

    let series = measurements.iter().filter_map(|(name, last)| {
        Some(format!("castrum_volume_used_bytes{{volume={name:?}}} {}\n", last.bytes?))
    });
    let path = Path::new(METRICS_FILE);
    fs::create_dir_all(path.with_file_name(""))?;
    replace_file(path, &series.collect::<String>())
}

async fn measure(directory: &Path) -> Measurement {
    let started = Instant::now();
    let bytes = timeout(MEASURE_TIMEOUT, disks::disk_usage(directory, &[])).await.ok().flatten();
    Measurement { bytes, due: started + started.elapsed() * PAUSE_FACTOR }
}
