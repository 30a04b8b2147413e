//! Creates, starts and removes machines, with their disks, seeds, veth pairs and cgroups.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use castrum_model::names::{Digest, ResourceKind, ResourcePath};
use castrum_provider::{Change, EnsureRequest, Failure, MachineSpec, RemoveOutcome, ResourceSpec, now};
use ipnet::Ipv4Net;

use crate::cgroup::Cgroup;
use crate::error::{self, Result};
use crate::image;
use crate::launch::{NodeSpec, launch};
use crate::network::link_name;
use crate::reboot::WatchedMachine;
use crate::store::{DirLock, MachineDetails, Record, ResourceDetails, Store};
use crate::{cidr, ip, power, preflight, seed};

/// The node's data directory, which container engines also use. Their overlays cannot be nested in the node's
/// overlay, so this is a bind mount.
const DATA: &str = "/var/lib/castrum";

/// Creates the machine if needed and starts it.
pub(crate) fn ensure(store: &Store, request: &EnsureRequest, spec: &MachineSpec) -> Result<(Change, Record)> {
    let lock = DirLock::acquire(&store.dir(&request.path)?)?;
    let old = store.read(&request.path)?;
    if let Some(old) = &old {
        reject_image_change(old, request)?;
        if old.complete {
            return update_and_start(store, request, old.clone());
        }
    } else {
        reject_unrecorded_content(&store.dir(&request.path)?)?;
    }
    let record = match old.map_or_else(|| write_initial_record(store, request, spec), Ok) {
        Ok(record) => record,
        Err(error) => {
            // Clean up the locked directory, which is all that was created so far.
            store.erase(&request.path, lock)?;
            return Err(error);
        }
    };
    let record = create_disk(store, request, record, spec)?;
    start(store, &record)?;
    Ok((Change::Created, record))
}

/// Removes the machine with everything that belongs to it.
pub(crate) fn remove(store: &Store, path: &ResourcePath) -> Result<RemoveOutcome> {
    let lock = DirLock::existing(&store.dir(path)?)?;
    let has_record = store.read(path)?.is_some();
    if !has_record && lock.is_some() {
        reject_unrecorded_content(&store.dir(path)?)?;
    }
    let had_cgroup = Cgroup::of(&store.cluster, path)?.dir().exists();
    tear_down(store, path)?;
    let Some(lock) = lock else {
        return Ok(if had_cgroup { RemoveOutcome::Removed } else { RemoveOutcome::Absent });
    };
    store.erase(path, lock)?;
    Ok(RemoveOutcome::Removed)
}

/// Starts a stopped machine. Does nothing if it is running or paused.
pub(crate) fn start(store: &Store, record: &Record) -> Result<()> {
    let ResourceDetails::Machine(details) = &record.details else { return Err(not_a_machine(&record.path)) };
    let cgroup = Cgroup::of(&store.cluster, &record.path)?;
    let dir = store.dir(&record.path)?;
    if power::init(&cgroup, &dir).is_some() {
        return Ok(());
    }

    preflight::raise_inotify_limit()?;
    cgroup.kill()?;
    // Start from a new cgroup. The old one still has the cgroups of the last boot's pods, and no process can join it
    // once the node's systemd has enabled controllers for its children.
    cgroup.remove()?;
    cgroup.create()?;
    ip::delete(&details.veth)?;

    let spec = node_spec(store, record, details, &cgroup)?;
    let watched = WatchedMachine {
        state_root: store.options.state_root.clone(),
        image_cache: store.options.image_cache.clone(),
        cluster: store.cluster.clone(),
        path: record.path.clone(),
    };
    let started =
        launch(&store.options.launcher, &watched, &spec, |pid| create_veth(store, record, details, pid));
    if started.is_err() {
        cgroup.kill()?;
        ip::delete(&details.veth)?;
    }
    started.map(|_| ())
}

pub(crate) fn not_a_machine(path: &ResourcePath) -> Failure {
    error::invalid(format!("`{path}` is not a machine"), "name a machine")
}

fn update_and_start(store: &Store, request: &EnsureRequest, mut record: Record) -> Result<(Change, Record)> {
    let mut change = Change::Unchanged;
    if record.spec != request.spec {
        record.spec = request.spec.clone();
        store.write(&record)?;
        change = Change::Changed;
    }
    let cgroup = Cgroup::of(&store.cluster, &record.path)?;
    if power::init(&cgroup, &store.dir(&record.path)?).is_none() {
        start(store, &record)?;
        change = Change::Changed;
    }
    Ok((change, record))
}

fn reject_image_change(old: &Record, request: &EnsureRequest) -> Result<()> {
    let image = |spec: &ResourceSpec| match spec {
        ResourceSpec::Machine(machine) => machine.image.clone(),
        _ => None,
    };
    if image(&old.spec) != image(&request.spec) {
        let message = format!("the image of machine `{}` cannot be changed", old.path);
        return Err(error::invalid(message, "replace the machine"));
    }
    Ok(())
}

/// Fails if `dir`, which has no record, has content. A record is written first, so that content is not ours.
fn reject_unrecorded_content(dir: &Path) -> Result<()> {
    let entries = fs::read_dir(dir).map_err(error::file("list", dir))?;
    if entries.flatten().any(|entry| entry.file_name() != "record.new") {
        return Err(error::not_owned(&format!("directory `{}`, which has no record,", dir.display())));
    }
    Ok(())
}

/// Allocates the machine's names and address and writes its record, before anything is created.
fn write_initial_record(store: &Store, request: &EnsureRequest, spec: &MachineSpec) -> Result<Record> {
    // Lock the site, so that two machines cannot take the same address.
    let _address_lock = DirLock::acquire(&store.site_dir())?;

    let image = image_of(store, spec)?;
    let network = store.records(ResourceKind::Network)?.into_iter().next().map(|record| record.details);
    let Some(ResourceDetails::Network { bridge, range, .. }) = network else {
        return Err(Failure::not_ready(format!("site `{}` has no network yet", store.site)));
    };
    let address = match store.options.addresses.get(&spec.node) {
        Some(address) => *address,
        None => free_address(store, &request.path, range)?,
    };

    let created_at = now();
    let seed = format!("{}\0{}\0{}", store.cluster, request.path, created_at.0);
    let details = ResourceDetails::Machine(MachineDetails {
        image,
        bridge,
        veth: link_name("cv-", &store.cluster, &request.path),
        mac: mac_of(store, &request.path),
        address,
        prefix: range.prefix_len(),
        gateway: store.options.outbound.then(|| cidr::bridge_address(range)),
        incarnation: format!("i-{}", Digest::of(seed.as_bytes()).short()),
    });
    let record = Record { created_at, complete: false, ..store.new_record(request, None, details) };
    store.write(&record)?;
    Ok(record)
}

fn image_of(store: &Store, spec: &MachineSpec) -> Result<Digest> {
    let images = store.records(ResourceKind::Image)?;
    let is_match = |record: &&Record| spec.image.as_ref().is_none_or(|name| record.path.name == *name);
    let found = images.iter().find(is_match).map(|record| &record.details);
    match found {
        Some(ResourceDetails::Image { digest }) => Ok(digest.clone()),
        _ => Err(Failure::not_ready(format!("the image of node `{}` is not built yet", spec.node))),
    }
}

fn free_address(store: &Store, path: &ResourcePath, range: Ipv4Net) -> Result<Ipv4Addr> {
    let machines = store.records(ResourceKind::Machine)?;
    let is_taken = |address: &Ipv4Addr| {
        machines.iter().filter(|record| record.path != *path).any(
            |record| matches!(&record.details, ResourceDetails::Machine(details) if details.address == *address),
        )
    };
    cidr::node_addresses(range).find(|address| !is_taken(address)).ok_or_else(|| {
        error::exhausted(format!("range {range} has no free address left"), "give the site a larger `cidr`")
    })
}

/// A locally administered MAC address, derived from the cluster and the machine's path so that it is stable.
fn mac_of(store: &Store, path: &ResourcePath) -> String {
    let digest = Digest::of(format!("mac\0{}\0{path}", store.cluster).as_bytes());
    let pairs: Vec<&str> = (0..5).map(|pair| &digest.as_str()[pair * 2..pair * 2 + 2]).collect();
    format!("02:{}", pairs.join(":"))
}

/// Creates the machine's overlay and data directories and its seed, discarding an interrupted call's work.
fn create_disk(
    store: &Store,
    request: &EnsureRequest,
    mut record: Record,
    spec: &MachineSpec,
) -> Result<Record> {
    let ResourceDetails::Machine(details) = &record.details else { return Err(not_a_machine(&record.path)) };
    let Some(user_data) = &request.user_data else {
        let message = format!("cannot create machine `{}` without user data", record.path);
        return Err(error::invalid(message, "plan again"));
    };

    tear_down(store, &record.path)?;
    store.clear(&record.path)?;

    let dir = store.dir(&record.path)?;
    let disks = disk_dirs(&dir, spec)?;
    let seed_dir = Path::new("upper/var/lib/cloud/seed/nocloud");
    let subdirs = ["root", "work", "data", "upper/var/lib/castrum", "upper/etc"].map(Path::new);
    for subdir in subdirs.into_iter().chain([seed_dir]) {
        create_dirs(&dir, subdir)?;
    }
    for (source, _) in disks {
        create_dirs(&dir, source.trim_prefix(&dir))?;
    }

    seed::write(&dir.join("upper"), spec.node.as_str(), details, user_data)?;
    record.complete = true;
    store.write(&record)?;
    Ok(record)
}

/// Creates each directory of the relative path `below` in `dir`, with mode 755 regardless of the umask.
fn create_dirs(dir: &Path, below: &Path) -> Result<()> {
    let mut path = dir.to_owned();
    for part in below.components() {
        path.push(part);
        match fs::create_dir(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
            created => created.map_err(error::file("create", &path))?,
        }
        let mode = fs::Permissions::from_mode(0o755);
        fs::set_permissions(&path, mode).map_err(error::file("change", &path))?;
    }
    Ok(())
}

/// The host directories that back the machine's data disks, with their mount points in the node.
fn disk_dirs(dir: &Path, spec: &MachineSpec) -> Result<Vec<(PathBuf, PathBuf)>> {
    let bind_mount = |(number, disk): (usize, &castrum_model::resource::Disk)| {
        let mount_point = PathBuf::from(&disk.mount);
        let plain =
            mount_point.is_absolute() && mount_point.components().all(|part| part.as_os_str() != "..");
        if !plain {
            let message = format!("a disk of node `{}` cannot be mounted at `{}`", spec.node, disk.mount);
            return Err(error::invalid(message, "use an absolute path without `..`"));
        }
        Ok((dir.join("disks").join(number.to_string()), mount_point))
    };
    spec.disks.iter().enumerate().map(bind_mount).collect()
}

fn node_spec(store: &Store, record: &Record, details: &MachineDetails, cgroup: &Cgroup) -> Result<NodeSpec> {
    let ResourceSpec::Machine(spec) = &record.spec else { return Err(not_a_machine(&record.path)) };
    let lower = image_dir(store, details)?;
    let dir = store.dir(&record.path)?;
    let mut binds = vec![(dir.join("data"), PathBuf::from(DATA))];
    binds.extend(disk_dirs(&dir, spec)?);
    for (source, _) in &binds {
        create_dirs(&dir, source.trim_prefix(&dir))?;
    }
    Ok(NodeSpec {
        hostname: spec.node.to_string(),
        cgroup: cgroup.dir().to_owned(),
        lower,
        upper: dir.join("upper"),
        work: dir.join("work"),
        root: dir.join("root"),
        binds,
        pid_file: dir.join("init.json"),
    })
}

/// The image's root file system, rebuilt if the cache was cleared.
fn image_dir(store: &Store, details: &MachineDetails) -> Result<PathBuf> {
    let cache = &store.options.image_cache;
    let digest = &details.image;
    let rootfs = store.options.images().locate(digest).rootfs();
    if rootfs.is_dir() {
        return Ok(rootfs);
    }
    for record in store.records(ResourceKind::Image)? {
        if let ResourceSpec::Image(spec) = &record.spec
            && record.details == (ResourceDetails::Image { digest: digest.clone() })
            && let recipe = image::recipe(store, spec)?
            && recipe.digest() == *digest
        {
            store.options.images().build(&recipe, &|activity| eprintln!("{activity}"))?;
            return Ok(rootfs);
        }
    }
    let message = format!("image {} is no longer in `{}`", digest.short(), cache.display());
    Err(error::invalid(message, "replace the machine"))
}

fn create_veth(store: &Store, record: &Record, details: &MachineDetails, pid: i32) -> Result<()> {
    let veth = &details.veth;
    let bridge = &details.bridge;
    let alias = ip::alias(&store.cluster, &record.path);
    ip::batch(&[
        format!("link add {veth} type veth peer name eth0 address {} netns {pid}", details.mac),
        format!("link set dev {veth} alias \"{alias}\""),
        format!("link set dev {veth} addrgenmode none master {bridge} up"),
    ])
}

/// Kills the machine and removes its cgroup and veth pair. The names are derived, so no record is needed.
fn tear_down(store: &Store, path: &ResourcePath) -> Result<()> {
    let cgroup = Cgroup::of(&store.cluster, path)?;
    if cgroup.dir().exists() {
        cgroup.kill()?;
        cgroup.remove()?;
    }
    let veth = link_name("cv-", &store.cluster, path);
    match ip::link(&veth)? {
        Some(link) if link.ifalias.is_some() && !link.belongs_to(&store.cluster, path) => {
            Err(error::not_owned(&format!("link `{veth}`")))
        }
        Some(_) => ip::delete(&veth).map(|_| ()),
        None => Ok(()),
    }
}
