//! Finds the pods that mount a volume, and their cgroups. The node's own state is exact, while the API can be behind.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use castrum_kube_runtime::files::unless_missing;
use rustix::fs::OFlags;
use serde::Deserialize;

use super::disks;
use super::location::FileLocation;
use super::tree::{FileId, file_id};

/// Nodes have cgroup v2, whose freezer needs no controller.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";
/// A pod's cgroup is at most at the third level, unless the kubelet has a `cgroupRoot`.
const MAX_CGROUP_DEPTH: usize = 6;
/// Has the OCI bundle of each container, under the container's ID.
const CONTAINER_BUNDLES: &str = "/run/containerd/io.containerd.runtime.v2.task/k8s.io";
/// The kubelet's plugins for volumes that have no `PersistentVolume`, and whose names a tenant chooses.
const EPHEMERAL_PLUGINS: [&str; 5] = ["configmap", "downward-api", "empty-dir", "projected", "secret"];

/// The pods for which the kubelet has mounted any of some volumes.
#[derive(PartialEq)]
pub struct Pods {
    pub uids: BTreeSet<String>,
    /// Together they have all processes that can reach the volumes.
    pub cgroups: BTreeSet<PathBuf>,
}

impl Pods {
    pub fn mounting(locations: &[FileLocation]) -> Result<Self> {
        let mounts = disks::host_mounts()?;
        let uids: BTreeSet<_> = kubelet_mounts(&mounts)
            .filter(|mount| locations.iter().any(|location| mount.is_of(location)))
            .map(|mount| mount.pod_uid.to_owned())
            .collect();

        let all = subtree(Path::new(CGROUP_ROOT), MAX_CGROUP_DEPTH);
        let mut cgroups = BTreeSet::new();
        for uid in &uids {
            match all.iter().find(|cgroup| is_pod_cgroup(cgroup, uid)) {
                Some(cgroup) => cgroups.extend([cgroup.clone()]),
                None => cgroups.extend(container_cgroups(uid)?),
            }
        }
        Ok(Self { uids, cgroups })
    }

    /// The files that the pods have opened with `O_DIRECT`.
    pub fn direct_files(&self) -> BTreeSet<FileId> {
        let cgroups = self.cgroups.iter().flat_map(|cgroup| subtree(cgroup, MAX_CGROUP_DEPTH));
        let pids: String =
            cgroups.flat_map(|cgroup| fs::read_to_string(cgroup.join("cgroup.procs"))).collect();

        let mut files = BTreeSet::new();
        for process in pids.lines().map(|pid| Path::new("/proc").join(pid)) {
            for descriptor in fs::read_dir(process.join("fdinfo")).into_iter().flatten().flatten() {
                if open_flags(&descriptor.path()).is_some_and(|flags| flags.contains(OFlags::DIRECT))
                    && let Ok(metadata) = process.join("fd").join(descriptor.file_name()).metadata()
                {
                    files.insert(file_id(&metadata));
                }
            }
        }
        files
    }
}

fn open_flags(fdinfo: &Path) -> Option<OFlags> {
    let text = fs::read_to_string(fdinfo).ok()?;
    let flags = text.lines().find_map(|line| line.strip_prefix("flags:"))?;
    u32::from_str_radix(flags.trim(), 8).ok().map(OFlags::from_bits_retain)
}

pub fn mount_point(pod_uid: &str, volume: &str) -> Result<PathBuf> {
    let mounts = disks::host_mounts()?;
    let mount = kubelet_mounts(&mounts).find(|mount| mount.pod_uid == pod_uid && mount.volume == volume);
    Ok(mount.with_context(|| format!("{volume} is not mounted"))?.path.into())
}

struct KubeletMount<'a> {
    /// The line of `mountinfo`.
    line: &'a str,
    /// Ends with `POD_UID/volumes/kubernetes.io~PLUGIN/VOLUME`. The CSI plugin appends `/mount`.
    path: &'a str,
    pod_uid: &'a str,
    volume: &'a str,
}

impl KubeletMount<'_> {
    fn is_of(&self, location: &FileLocation) -> bool {
        match location {
            FileLocation::LocalVolume(volume) => disks::is_pod_mount(self.line, volume),
            FileLocation::PodMount { volume, .. } => self.volume == volume,
            FileLocation::Images => false,
        }
    }
}

fn kubelet_mounts(mountinfo: &str) -> impl Iterator<Item = KubeletMount<'_>> {
    mountinfo.lines().filter_map(|line| {
        let path = line.split(' ').nth(4)?;
        let (pod, rest) = path.split_once("/volumes/kubernetes.io~")?;
        let (plugin, volume) = rest.split_once('/')?;
        let volume = volume.trim_suffix("/mount");
        let mount = KubeletMount { line, path, pod_uid: pod.rsplit('/').next()?, volume };
        (!EPHEMERAL_PLUGINS.contains(&plugin)).then_some(mount)
    })
}

/// A cgroup and its descendants, each before its children.
fn subtree(cgroup: &Path, depth: usize) -> Vec<PathBuf> {
    let mut cgroups = vec![cgroup.to_owned()];
    for entry in fs::read_dir(cgroup).into_iter().flatten().flatten() {
        if depth > 0 && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            cgroups.extend(subtree(&entry.path(), depth - 1));
        }
    }
    cgroups
}

/// Knows the names of the kubelet's drivers `cgroupfs` and `systemd`.
fn is_pod_cgroup(cgroup: &Path, uid: &str) -> bool {
    let name = cgroup.file_stem().unwrap_or_default().to_string_lossy();
    name.rsplit_once("pod").is_some_and(|(_, own)| own.replace('_', "-") == uid)
}

/// The part of `config.json` in an OCI bundle that tells the container's volumes.
#[derive(Deserialize)]
struct ContainerConfig {
    mounts: Vec<ContainerMount>,
}

#[derive(Deserialize)]
struct ContainerMount {
    #[serde(default)]
    source: String,
}

/// On a node without cgroup controllers, pods have no cgroups. Runc still gives one to each container.
fn container_cgroups(pod_uid: &str) -> Result<Vec<PathBuf>> {
    let pod_directory = format!("/pods/{pod_uid}/");
    let mut cgroups = Vec::new();
    for bundle in fs::read_dir(CONTAINER_BUNDLES).context("failed to list the containers")? {
        let bundle = bundle?;
        let Some(pid) = read_unless_gone(&bundle.path().join("init.pid"))? else { continue };
        let Some(config) = read_unless_gone(&bundle.path().join("config.json"))? else { continue };
        if !config.contains(&pod_directory) {
            continue;
        }

        let ContainerConfig { mounts } = serde_json::from_str(&config)?;
        if mounts.iter().any(|mount| mount.source.contains(&pod_directory))
            && let Some(membership) = read_unless_gone(&Path::new("/proc").join(pid.trim()).join("cgroup"))?
        {
            let cgroup = container_cgroup(&membership, &bundle.file_name().to_string_lossy());
            ensure!(cgroup.is_some(), "a container of the pod has no cgroup of its own");
            cgroups.extend(cgroup);
        }
    }
    Ok(cgroups)
}

/// Finds the cgroup that is named after a container in `/proc/PID/cgroup` of its first process.
fn container_cgroup(membership: &str, id: &str) -> Option<PathBuf> {
    let own = Path::new(membership.lines().find_map(|line| line.strip_prefix("0::/"))?);
    let outermost = own.ancestors().take_while(|cgroup| cgroup.to_string_lossy().contains(id)).last()?;
    Some(Path::new(CGROUP_ROOT).join(outermost))
}

fn read_unless_gone(path: &Path) -> Result<Option<String>> {
    unless_missing(fs::read_to_string(path)).with_context(|| format!("failed to read {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_pod_of_a_volume_is_found_and_no_other() {
        let mounts = "\
1 0 8:1 / /var/lib/kubelet/pods/a/volumes/kubernetes.io~csi/disk/mount rw
2 0 8:1 / /var/lib/kubelet/pods/b/volumes/kubernetes.io~csi/disk/mount rw
3 0 0:9 / /var/lib/kubelet/pods/c/volumes/kubernetes.io~empty-dir/disk rw
4 0 8:2 /castrum-volumes/pvc-1/data /var/lib/kubelet/pods/d/volumes/kubernetes.io~local-volume/pvc-1 rw";
        let pods = |location| -> String {
            kubelet_mounts(mounts).filter(|mount| mount.is_of(&location)).map(|mount| mount.pod_uid).collect()
        };

        assert_eq!(pods(FileLocation::PodMount { pod_uid: "a".into(), volume: "disk".into() }), "ab");
        assert_eq!(pods(FileLocation::LocalVolume("pvc-1".into())), "d");
    }

    #[test]
    fn only_the_cgroup_of_the_pod_or_container_is_chosen() {
        let names =
            ["kubepods/pod1-2", "kubepods.slice/kubepods-pod1_2.slice", "kubepods.slice", "pod1-2/abc"];
        assert_eq!(names.map(|name| is_pod_cgroup(Path::new(name), "1-2")), [true, true, false, false]);

        let nested = container_cgroup("1:cpu:/\n0::/k8s.io/abc/init.scope\n", "abc");
        assert_eq!(nested, Some("/sys/fs/cgroup/k8s.io/abc".into()));
        assert_eq!(container_cgroup("0::/system.slice/containerd.service\n", "abc"), None);
    }
}
