//! Freezes pods for a limited time. See "cgroup.freeze" in <https://docs.kernel.org/admin-guide/cgroup-v2.html>.
//!
//! If the worker hangs or dies, a timer process thaws the pods. If both die, the unit's `ExecStopPost` does. Neither can thaw a
//! later freeze: the cgroups stay locked until the timer has exited, and systemd starts no worker before `ExecStopPost` ends.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use castrum_kube_runtime::status::runtime_directory;
use tempfile::NamedTempFile;

use crate::volumes::location::FileLocation;
use crate::volumes::pods::Pods;

/// Thaws the cgroups in its arguments after `$0` seconds, or as soon as its input is closed.
const TIMER: &str = r#"timeout "$0" cat; for cgroup; do echo 0 >"$cgroup/cgroup.freeze"; done"#;

/// Pods or their files have changed during the freeze. Another attempt may succeed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Disturbed(pub &'static str);

#[derive(Debug, thiserror::Error)]
#[error("the pods would be frozen for more than {0:?}")]
pub struct TooSlow(pub Duration);

const PODS_CHANGED: Disturbed = Disturbed("a pod or container has started or ended during the freeze");

/// Dropping this value thaws the pods.
pub struct Freeze {
    pub started: Instant,
    max_pause: Duration,
    locations: Vec<FileLocation>,
    pods: Pods,
    timer: Child,
    _record: NamedTempFile,
    _locks: Vec<File>,
}

impl Freeze {
    /// Returns once every process has stopped. Each has then finished its last system call, unless that only waits.
    pub fn begin(locations: &[FileLocation], max_pause: Duration) -> Result<Self> {
        let pods = Pods::mounting(locations)?;
        let locks = pods.cgroups.iter().map(|cgroup| lock(cgroup)).collect::<Result<_>>()?;
        let record = NamedTempFile::new_in(runtime_directory()?)?;
        fs::write(&record, serde_json::to_vec(&pods.cgroups)?)?;

        let started = Instant::now();
        let timer = Command::new("sh")
            .args(["-c", TIMER, &max_pause.as_secs_f64().to_string()])
            .args(&pods.cgroups)
            .stdin(Stdio::piped())
            .spawn()
            .context("failed to start the timer that thaws the pods")?;
        let locations = locations.to_vec();
        let freeze = Self { started, max_pause, locations, pods, timer, _record: record, _locks: locks };

        for cgroup in &freeze.pods.cgroups {
            freeze.check_time()?;
            fs::write(cgroup.join("cgroup.freeze"), "1").context(Disturbed("failed to freeze a pod"))?;
        }
        for cgroup in &freeze.pods.cgroups {
            while !has_line(cgroup, "cgroup.events", "frozen 1")? {
                freeze.check_time()?;
                sleep(Duration::from_millis(1));
            }
        }
        Ok(freeze)
    }

    pub fn check_time(&self) -> Result<()> {
        ensure!(self.started.elapsed() < self.max_pause, TooSlow(self.max_pause));
        Ok(())
    }

    /// Fails unless the same pods mount the volumes, and have been frozen all the time.
    pub fn verify(&self) -> Result<()> {
        self.check_time()?;
        ensure!(Pods::mounting(&self.locations).context(PODS_CHANGED)? == self.pods, PODS_CHANGED);
        // `cgroup.events` would flicker whenever the process of a probe joins the cgroup, where it freezes at once.
        for cgroup in &self.pods.cgroups {
            ensure!(has_line(cgroup, "cgroup.freeze", "1")?, Disturbed("a pod was thawed early"));
        }
        Ok(())
    }
}

impl Drop for Freeze {
    fn drop(&mut self) {
        thaw(&self.pods.cgroups);
        // This closes the timer's input first.
        let _ = self.timer.wait();
    }
}

fn lock(cgroup: &Path) -> Result<File> {
    let directory = File::open(cgroup).context(PODS_CHANGED)?;
    let is_ours = directory.try_lock().is_ok() && has_line(cgroup, "cgroup.freeze", "0")?;
    ensure!(is_ours, Disturbed("another backup or program has frozen a pod"));
    Ok(directory)
}

fn has_line(cgroup: &Path, file: &str, line: &str) -> Result<bool> {
    Ok(fs::read_to_string(cgroup.join(file)).context(PODS_CHANGED)?.lines().any(|own| own == line))
}

fn thaw<'a>(cgroups: impl IntoIterator<Item = &'a PathBuf>) {
    for cgroup in cgroups {
        // The pod may be gone.
        let _ = fs::write(cgroup.join("cgroup.freeze"), "0");
    }
}

/// The unit's runtime directory has a record of each freeze. Nothing was frozen yet if the record is incomplete.
pub fn thaw_recorded() -> Result<()> {
    for record in fs::read_dir(runtime_directory()?)? {
        let cgroups: Vec<PathBuf> = serde_json::from_slice(&fs::read(record?.path())?).unwrap_or_default();
        thaw(&cgroups);
    }
    Ok(())
}
