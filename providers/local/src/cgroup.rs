//! One cgroup (v2) per node, used to list, freeze and kill the node's processes.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use backon::BlockingRetryable as _;
use castrum_image::if_exists;
use castrum_model::names::{ClusterId, ResourcePath, SiteName};
use castrum_provider::Failure;
use castrum_provider::poll::retry_delays;
use rustix::event::{PollFd, PollFlags, poll};

use crate::error::{self, Result};
use crate::process::{Process, wait_for_exit};
use crate::store::remove_empty_dirs;

/// How long the kernel may take to freeze or kill a node's processes, or to release the cgroup.
const CGROUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The cgroup of one node. Its directory may not exist yet.
#[derive(Debug, Clone)]
pub(crate) struct Cgroup {
    mount: PathBuf,
    dir: PathBuf,
}

impl Cgroup {
    pub(crate) fn of(cluster: &ClusterId, path: &ResourcePath) -> Result<Self> {
        let mount = mount_point()?;
        let dir = site_dir(&mount, cluster, &path.site).join(&path.name);
        Ok(Self { mount, dir })
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Creates the cgroup and enables the host's v2 controllers in its ancestors.
    pub(crate) fn create(&self) -> Result<()> {
        for attempt in 0.. {
            match fs::create_dir_all(&self.dir) {
                Ok(()) => break,
                // Retry, because a concurrent removal of another cluster may delete an empty parent.
                Err(error) if error.kind() == io::ErrorKind::NotFound && attempt < 100 => {}
                Err(error) => return Err(error::file("create", &self.dir)(error)),
            }
        }
        let mut parent = self.mount.clone();
        for part in self.dir.strip_prefix(&self.mount).unwrap_or(Path::new("")).components() {
            enable_controllers(&parent);
            parent.push(part);
        }
        Ok(())
    }

    /// The node's PID 1, if it runs.
    pub(crate) fn init(&self) -> Option<Process> {
        processes_below(&self.dir).into_iter().find(|process| process.is_namespace_init())
    }

    pub(crate) fn contains(&self, process: Process) -> bool {
        let ours = self.dir.trim_prefix(&self.mount);
        let text = read(Path::new(&format!("/proc/{}/cgroup", process.pid)));
        let theirs = text.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
        Path::new(theirs).starts_with(ours)
    }

    pub(crate) fn is_frozen(&self) -> bool {
        read(&self.dir.join("cgroup.freeze")).trim() == "1"
    }

    /// Freezes or thaws every process of the node, and waits up to `CGROUP_TIMEOUT` for completion.
    pub(crate) fn freeze(&self, frozen: bool) -> Result<()> {
        let value = if frozen { "1" } else { "0" };
        self.write("cgroup.freeze", value)?;
        self.wait_event(&format!("frozen {value}"))
    }

    /// Kills every process of the node, frozen or not, and waits up to `CGROUP_TIMEOUT` until they are gone.
    pub(crate) fn kill(&self) -> Result<()> {
        if !self.dir.exists() {
            return Ok(());
        }
        let init = self.init().and_then(Process::open);
        self.write("cgroup.kill", "1")?;
        self.wait_empty()?;
        // Also wait for PID 1, which leaves its cgroup before it has reaped all other processes.
        if let Some(init) = init {
            wait_for_exit(&init, CGROUP_TIMEOUT);
        }
        Ok(())
    }

    pub(crate) fn wait_empty(&self) -> Result<()> {
        self.wait_event("populated 0")
    }

    /// Removes the empty cgroup, its descendants, and any parents that become empty.
    pub(crate) fn remove(&self) -> Result<()> {
        // The cgroup stays busy briefly after its last process exits.
        (|| remove_tree(&self.dir))
            .retry(retry_delays(Duration::from_millis(5), CGROUP_TIMEOUT))
            .when(|error| error.kind() == io::ErrorKind::ResourceBusy)
            .call()
            .map_err(error::file("remove", &self.dir))?;

        remove_empty_dirs(self.dir.ancestors().skip(1).take_while(|parent| *parent != self.mount));
        Ok(())
    }

    fn write(&self, file: &str, value: &str) -> Result<()> {
        let file = self.dir.join(file);
        fs::write(&file, value).map_err(error::file("write", &file))
    }

    /// Waits until `cgroup.events` contains `line` or the cgroup is gone. Fails after `CGROUP_TIMEOUT`.
    fn wait_event(&self, line: &str) -> Result<()> {
        let path = self.dir.join("cgroup.events");
        let deadline = Instant::now() + CGROUP_TIMEOUT;
        loop {
            let Ok(events) = File::open(&path) else { return Ok(()) };
            if read(&path).lines().any(|text| text == line) {
                return Ok(());
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                let message =
                    format!("cgroup `{}` did not reach `{line}` in {CGROUP_TIMEOUT:?}", self.dir.display());
                return Err(Failure::not_ready(message));
            }
            // The short timeout covers a change between the read and the `poll`.
            let limit = left.min(Duration::from_millis(50)).try_into().unwrap_or_default();
            let _ = poll(&mut [PollFd::new(&events, PollFlags::PRI)], Some(&limit));
        }
    }
}

pub(crate) fn nodes_with_cgroup(cluster: &ClusterId, site: &SiteName) -> Result<Vec<String>> {
    let dir = site_dir(&mount_point()?, cluster, site);
    Ok(subdirs(&dir).into_iter().filter_map(|dir| Some(dir.file_name()?.to_str()?.to_owned())).collect())
}

/// The parent cgroup of all of the nodes of `cluster`.
pub(crate) fn cluster_dir(cluster: &ClusterId) -> Result<PathBuf> {
    Ok(mount_point()?.join("castrum").join(cluster.as_str()))
}

/// All live processes in `dir` and below it.
pub(crate) fn processes_below(dir: &Path) -> Vec<Process> {
    let mut found: Vec<Process> =
        read(&dir.join("cgroup.procs")).lines().filter_map(|pid| Process::of(pid.parse().ok()?)).collect();
    for child in subdirs(dir) {
        found.extend(processes_below(&child));
    }
    found
}

/// The cgroup v2 mount point, on unified and on hybrid hosts.
pub(crate) fn mount_point() -> Result<PathBuf> {
    let path = Path::new("/proc/self/mountinfo");
    let mounts = fs::read_to_string(path).map_err(error::file("read", path))?;
    let hint = "run `mkdir -p /sys/fs/cgroup/unified && mount -t cgroup2 cgroup2 /sys/fs/cgroup/unified`";
    find_mount(&mounts).ok_or_else(|| error::unsuitable_host("cgroup v2 is not mounted", hint))
}

fn find_mount(mountinfo: &str) -> Option<PathBuf> {
    mountinfo.lines().find_map(|line| {
        let (front, back) = line.split_once(" - ")?;
        let kind = back.split(' ').next()?;
        (kind == "cgroup2").then(|| front.split(' ').nth(4).map(PathBuf::from))?
    })
}

fn site_dir(mount: &Path, cluster: &ClusterId, site: &SiteName) -> PathBuf {
    mount.join("castrum").join(cluster.as_str()).join(site.as_str())
}

fn enable_controllers(dir: &Path) {
    for controller in read(&dir.join("cgroup.controllers")).split_ascii_whitespace() {
        if ["cpu", "cpuset", "io", "memory", "pids"].contains(&controller)
            && let Err(error) = fs::write(dir.join("cgroup.subtree_control"), format!("+{controller}"))
        {
            // Carry on: nodes still run, but resource limits inside them are not enforced.
            eprintln!("failed to enable the cgroup controller {controller} in `{}`: {error}", dir.display());
        }
    }
}

fn remove_tree(dir: &Path) -> io::Result<()> {
    for child in subdirs(dir) {
        remove_tree(&child)?;
    }
    if_exists(fs::remove_dir(dir)).map(drop)
}

fn subdirs(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
    let dirs = entries.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    dirs.map(|entry| entry.path()).collect()
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_v2_mount_is_found_on_unified_and_hybrid_hosts() {
        let pure = "25 30 0:22 / /sys/fs/cgroup rw,nosuid shared:9 - cgroup2 cgroup2 rw,nsdelegate\n";
        let hybrid = "32 31 0:29 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n\
                      41 31 0:38 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw\n";
        assert_eq!(find_mount(pure), Some("/sys/fs/cgroup".into()));
        assert_eq!(find_mount(hybrid), Some("/sys/fs/cgroup/unified".into()));
        assert_eq!(find_mount("22 27 0:21 / /proc rw - proc proc rw\n"), None);
    }
}
