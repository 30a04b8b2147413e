//! Sets up a node before systemd runs. The outer stage creates the namespaces, and the inner stage (PID 1)
//! mounts the root file system.

use std::ffi::{CStr, CString};
use std::fs::{self, File};
use std::io::{self, BufRead, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use rustix::fs::CWD;
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, mount, mount_bind,
    mount_change, mount_remount, move_mount, open_tree, unmount,
};
use rustix::process::{pivot_root, setsid};
use rustix::thread::{CapabilitySet, UnshareFlags, remove_capability_from_bounding_set};

use crate::launch::{INIT_ARGUMENT, InitReport, NodeSpec};
use crate::process::Process;
use crate::store::write_atomically;
use crate::{reboot, sys};

/// Devices that a node shares with the host. One that the host lacks is skipped.
const DEVICES: [&str; 8] = ["null", "zero", "full", "random", "urandom", "tty", "fuse", "net/tun"];

/// Host-wide kernel settings that the kubelet exits on if it can neither find nor set these values. A node sees the
/// values in files of its own, and the host keeps its settings. See `setupKernelTunables` in Kubernetes'
/// `pkg/kubelet/cm/container_manager_linux.go`.
const KUBELET_SETTINGS: [(&str, &str); 6] = [
    ("vm/overcommit_memory", "1"),
    ("vm/panic_on_oom", "0"),
    ("kernel/panic", "10"),
    ("kernel/panic_on_oops", "1"),
    ("kernel/keys/root_maxkeys", "1000000"),
    ("kernel/keys/root_maxbytes", "25000000"),
];

/// The flags for file systems of the kernel, which hold no programs or devices.
const RESTRICTED: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV).union(MountFlags::NOEXEC);
const READ_ONLY: MountFlags = RESTRICTED.union(MountFlags::BIND).union(MountFlags::RDONLY);

/// Capabilities that are dropped because the node shares the host's kernel.
const DROPPED_CAPABILITIES: [CapabilitySet; 7] = [
    CapabilitySet::SYS_MODULE,
    CapabilitySet::SYS_RAWIO,
    CapabilitySet::SYS_TIME,
    CapabilitySet::MAC_ADMIN,
    CapabilitySet::MAC_OVERRIDE,
    CapabilitySet::WAKE_ALARM,
    CapabilitySet::SYSLOG,
];

/// Runs the node init stages if this binary was started as a node's init. Call it first in `main`, before
/// starting any thread.
///
/// If the result is `Some`, return that exit code from `main`.
pub fn maybe_run_node_init() -> Option<ExitCode> {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next()? != INIT_ARGUMENT {
        return None;
    }
    let done = match arguments.next()?.to_str()? {
        "adopt" => step("adopt the node", reboot::adopt(arguments.next()?.to_str()?)).map(drop),
        "watch" => step("read the machine", serde_json::from_str(arguments.next()?.to_str()?))
            .and_then(|machine| reboot::watch(machine).map_err(|failure| failure.message)),
        "outer" => outer(),
        "inner" => inner(),
        stage => Err(format!("unknown init stage `{stage}`")),
    };
    let Err(reason) = done else { return Some(ExitCode::SUCCESS) };
    // Ignore a failed write: it means that the parent has exited.
    let _ = send_report(&mut io::stdout(), &InitReport::Failed { reason });
    Some(ExitCode::FAILURE)
}

/// Adds the name of the failed action to an error.
fn step<T, E: std::fmt::Display>(action: &str, result: Result<T, E>) -> Result<T, String> {
    result.map_err(|error| format!("failed to {action}: {error}"))
}

fn outer() -> Result<(), String> {
    let mut lines = io::stdin().lock().lines();
    let text = lines.next().ok_or("no spec was given")?.map_err(|error| error.to_string())?;
    let spec: NodeSpec = step("read the spec", serde_json::from_str(&text))?;

    step("leave the session", setsid())?;
    step("join the cgroup", fs::write(spec.cgroup.join("cgroup.procs"), "0"))?;
    let namespaces = UnshareFlags::NEWPID
        | UnshareFlags::NEWUTS
        | UnshareFlags::NEWIPC
        | UnshareFlags::NEWNET
        | UnshareFlags::NEWCGROUP;
    step("create namespaces", sys::unshare(namespaces))?;
    disable_ipv6();

    let pid = i32::try_from(std::process::id()).map_err(|error| error.to_string())?;
    step("report", send_report(&mut io::stdout(), &InitReport::Ready { pid }))?;
    if !matches!(lines.next(), Some(Ok(line)) if line == "go") {
        return Err("the launch was cancelled".to_owned());
    }

    let mut child = Command::new("/proc/self/exe")
        .args([INIT_ARGUMENT, "inner"])
        .stdin(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .map_err(|error| format!("failed to start PID 1: {error}"))?;
    let init = i32::try_from(child.id()).ok().and_then(Process::of).ok_or("PID 1 exited immediately")?;
    if let Some(mut stdin) = child.stdin.take() {
        step("hand over the spec", stdin.write_all(text.as_bytes()))?;
    }

    let json = serde_json::to_vec(&init).map_err(|error| error.to_string())?;
    step("record the pid", write_atomically(&spec.pid_file, &json).map_err(|failure| failure.message))?;
    step("report", send_report(&mut io::stdout(), &InitReport::Started { init }))
}

/// Disables IPv6. The network has no IPv6 routers, and systemd-networkd would wait for one.
fn disable_ipv6() {
    for file in ["all/accept_ra", "default/accept_ra"] {
        let _ = fs::write(Path::new("/proc/sys/net/ipv6/conf").join(file), "0");
    }
    // The veth interface that is added later inherits this setting; loopback keeps its address. Kernels
    // without IPv6 have no such file.
    let _ = fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1");
}

fn inner() -> Result<(), String> {
    let spec: NodeSpec = step("read the spec", serde_json::from_reader(io::stdin().lock()))?;
    // `exec` closes this descriptor, so end of file tells the parent that systemd has started.
    let pipe = rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stdout(), 3);
    let mut report = File::from(step("keep the report pipe", pipe)?);
    let Err(reason) = become_node(&spec);
    let _ = send_report(&mut report, &InitReport::Failed { reason: reason.clone() });
    Err(reason)
}

fn become_node(spec: &NodeSpec) -> Result<!, String> {
    step("set the host name", rustix::system::sethostname(spec.hostname.as_bytes()))?;

    // Use a mount namespace separate from the outer stage's: `pivot_root` affects every process in it.
    step("create a mount namespace", sys::unshare(UnshareFlags::NEWNS))?;
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    step("make mounts private", mount_change("/", private))?;

    mount_root(spec)?;
    mount_kernel(&spec.root)?;
    make_devices(&spec.root)?;
    mount_tmpfs(&spec.root.join("run"), c"mode=755")?;
    protect_host(&spec.root)?;

    let mounts = open_bind_sources(spec)?;
    enter(&spec.root)?;
    attach_bind_mounts(mounts)?;

    for capability in DROPPED_CAPABILITIES {
        step("drop a capability", remove_capability_from_bounding_set(capability))?;
    }

    let null = step("open /dev/null", File::options().read(true).write(true).open("/dev/null"))?;
    let null = OwnedFd::from(null);
    step("redirect stdin", rustix::stdio::dup2_stdin(&null))?;
    step("redirect stdout", rustix::stdio::dup2_stdout(&null))?;
    step("redirect stderr", rustix::stdio::dup2_stderr(&null))?;

    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let error = Command::new("/sbin/init")
        .env_clear()
        .env("container", "castrum")
        .env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
        .exec();
    Err(format!("failed to run /sbin/init: {error}"))
}

fn mount_root(spec: &NodeSpec) -> Result<(), String> {
    let lower = spec.lower.display();
    let upper = spec.upper.display();
    let work = spec.work.display();
    let options = format!("lowerdir={lower},upperdir={upper},workdir={work}");
    let options = step("build the overlay options", CString::new(options))?;
    step("mount the root", mount("overlay", &spec.root, "overlay", MountFlags::empty(), options.as_c_str()))
}

fn mount_kernel(root: &Path) -> Result<(), String> {
    step("mount /proc", mount("proc", root.join("proc"), "proc", RESTRICTED, None))?;
    // Read-only, so that udev in the node stays off.
    step("mount /sys", mount("sysfs", root.join("sys"), "sysfs", RESTRICTED | MountFlags::RDONLY, None))?;
    let cgroup = root.join("sys/fs/cgroup");
    let delegated = mount("cgroup2", &cgroup, "cgroup2", RESTRICTED, c"nsdelegate");
    step("mount the cgroup", delegated.or_else(|_| mount("cgroup2", &cgroup, "cgroup2", RESTRICTED, None)))
}

fn mount_tmpfs(target: &Path, options: &CStr) -> Result<(), String> {
    step("mount a tmpfs", mount("tmpfs", target, "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, options))
}

fn make_devices(root: &Path) -> Result<(), String> {
    let dev = root.join("dev");
    step("mount /dev", mount("tmpfs", &dev, "tmpfs", MountFlags::NOSUID, c"mode=755"))?;

    for name in DEVICES {
        let source = Path::new("/dev").join(name);
        let mount_point = dev.join(name);
        if !source.exists() {
            continue;
        }
        step("create a device", mount_point.parent().map_or(Ok(()), fs::create_dir_all))?;
        step("create a device", File::create(&mount_point))?;
        step("mount a device", mount_bind(&source, &mount_point))?;
    }

    for dir in ["pts", "shm"] {
        step("create a directory in /dev", fs::create_dir(dev.join(dir)))?;
    }
    let options = c"newinstance,ptmxmode=0666,mode=620,gid=5";
    let flags = MountFlags::NOSUID | MountFlags::NOEXEC;
    step("mount /dev/pts", mount("devpts", dev.join("pts"), "devpts", flags, options))?;
    mount_tmpfs(&dev.join("shm"), c"mode=1777")?;

    for (name, link_target) in [
        ("ptmx", "pts/ptmx"),
        // The kubelet exits without `/dev/kmsg`, but a node must not read or write the host's kernel log.
        ("kmsg", "null"),
        ("fd", "/proc/self/fd"),
        ("stdin", "/proc/self/fd/0"),
        ("stdout", "/proc/self/fd/1"),
        ("stderr", "/proc/self/fd/2"),
    ] {
        step("link a device", symlink(link_target, dev.join(name)))?;
    }
    Ok(())
}

/// Makes the host's kernel settings read-only in the node, except for the node's own network settings.
fn protect_host(root: &Path) -> Result<(), String> {
    let settings = root.join("proc/sys");
    let network = settings.join("net");
    step("protect /proc/sys", mount_bind(&settings, &settings))?;
    step("protect /proc/sys/net", mount_bind(&network, &network))?;
    step("protect /proc/sys", mount_remount(&settings, READ_ONLY, c""))?;
    // A new boot id on every start makes journald and reboot detection see a new boot.
    let boot_id = step("generate a boot id", fs::read_to_string("/proc/sys/kernel/random/uuid"))?;
    cover_setting(root, "kernel/random/boot_id", boot_id.trim())?;
    for (name, value) in KUBELET_SETTINGS.into_iter().filter(|(name, _)| settings.join(name).exists()) {
        cover_setting(root, name, value)?;
    }
    let trigger = root.join("proc/sysrq-trigger");
    if trigger.exists() {
        step("protect sysrq", mount_bind(&trigger, &trigger))?;
        step("protect sysrq", mount_remount(&trigger, READ_ONLY, c""))?;
    }
    Ok(())
}

/// Mounts a read-only file that holds `value` over the kernel setting `name`, a path below `/proc/sys`.
fn cover_setting(root: &Path, name: &str, value: &str) -> Result<(), String> {
    let file = root.join(format!("run/castrum-{}", name.replace('/', "-")));
    let target = root.join("proc/sys").join(name);
    let action = format!("cover /proc/sys/{name}");
    step(&action, fs::write(&file, format!("{value}\n")))?;
    step(&action, mount_bind(&file, &target))?;
    step(&action, mount_remount(&target, READ_ONLY, c""))
}

/// Opens the bind mount sources while host paths are still visible.
fn open_bind_sources(spec: &NodeSpec) -> Result<Vec<(OwnedFd, &Path)>, String> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let take =
        |(source, _): &(PathBuf, PathBuf)| step("open a data directory", open_tree(CWD, source, flags));
    spec.binds.iter().map(|bind| Ok((take(bind)?, bind.1.as_path()))).collect()
}

/// Attaches the bind mounts after `pivot_root`, so that a symbolic link in the node cannot point them outside
/// it.
fn attach_bind_mounts(mounts: Vec<(OwnedFd, &Path)>) -> Result<(), String> {
    for (dir, target) in mounts {
        step("create the mount point of a data directory", fs::create_dir_all(target))?;
        let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
        step("mount a data directory", move_mount(&dir, c"", CWD, target, flags))?;
    }
    Ok(())
}

fn enter(root: &Path) -> Result<(), String> {
    let old = PathBuf::from("mnt");
    step("enter the root", rustix::process::chdir(root))?;
    step("create the mount point of the old root", fs::create_dir_all(&old))?;
    step("enter the root", pivot_root(".", &old))?;
    step("enter the root", rustix::process::chdir("/"))?;
    step("leave the old root", unmount("/mnt", UnmountFlags::DETACH))?;
    // Use shared propagation, as on a booted machine. Otherwise mounts that systemd creates for a unit, such
    // as credentials, do not reach the unit.
    let shared = MountPropagationFlags::SHARED | MountPropagationFlags::REC;
    step("share mounts within the node", mount_change("/", shared))
}

fn send_report(to: &mut impl Write, message: &InitReport) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    to.write_all(&line)?;
    to.flush()
}
