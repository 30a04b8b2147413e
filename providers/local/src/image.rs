//! The node image: a root file system that `mmdebstrap` builds once per recipe, named by the recipe's digest.
//!
//! A build holds a lock and works in a temporary directory, which is renamed on completion. Concurrent
//! builders therefore build once, and a killed builder leaves only a directory that the next build clears.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use castrum_model::names::{Digest, ResourcePath};
use castrum_provider::{Change, EnsureRequest, ImageSpec, RemoveOutcome};
use serde::Serialize;

use crate::apt;
use crate::error::{self, Result};
use crate::process::run_with_input;
use crate::store::{DirLock, PRIVATE, Record, ResourceDetails, Store, write_file};

/// Runs inside the new root. It is part of the recipe, so changing it produces a new image.
const SETUP: &str = include_str!("image-setup.sh");

const PACKAGES: [&str; 11] = [
    "ca-certificates",
    "cloud-init",
    "dbus",
    "iproute2",
    "iputils-ping",
    "libpam-systemd",
    "netbase",
    "openssh-server",
    "procps",
    "sudo",
    "systemd-sysv",
];

/// Files that a root file system needs to boot as a node.
const NEEDED: [&str; 4] = ["sbin/init", "usr/bin/cloud-init", "usr/sbin/sshd", "usr/sbin/ip"];

const EXCLUDED_PATHS: [&str; 4] =
    ["/usr/share/man/*", "/usr/share/doc/*", "/usr/share/locale/*", "/usr/share/info/*"];

/// All inputs that determine an image's content.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Recipe {
    suite: String,
    architecture: &'static str,
    packages: &'static [&'static str],
    excluded_paths: &'static [&'static str],
    setup: &'static str,
}

impl Recipe {
    pub(crate) fn of(spec: &ImageSpec) -> Result<Self> {
        let suite = match spec.release.as_str() {
            "debian-12" => "bookworm".to_owned(),
            "debian-13" => "trixie".to_owned(),
            "host" => apt::host_suite()?,
            other => {
                let message = format!("provider `local` does not support release `{other}`");
                return Err(error::invalid(message, "use `debian-12`, `debian-13` or `host`"));
            }
        };
        let architecture = std::env::consts::ARCH;
        Ok(Self { suite, architecture, packages: &PACKAGES, excluded_paths: &EXCLUDED_PATHS, setup: SETUP })
    }

    /// Identifies the image, and names its directory in the cache.
    pub(crate) fn digest(&self) -> Digest {
        Digest::of(&serde_json::to_vec(self).expect("a recipe is plain data"))
    }
}

/// The root file system path of the image `digest`, which may not exist yet.
pub(crate) fn rootfs(cache: &Path, digest: &Digest) -> PathBuf {
    cache.join(digest.as_str()).join("rootfs")
}

/// Builds the image unless it is cached. Returns whether it was built.
pub(crate) fn ensure(cache: &Path, recipe: &Recipe) -> Result<bool> {
    let digest = recipe.digest();
    let done = cache.join(digest.as_str());
    if done.is_dir() {
        return Ok(false);
    }
    let work = cache.join(format!(".build-{digest}"));
    let lock = DirLock::acquire(&work)?;
    if done.is_dir() {
        lock.remove_dir()?;
        return Ok(false);
    }
    let tree = work.join("image");
    if tree.exists() {
        fs::remove_dir_all(&tree).map_err(error::file("clear", &tree))?;
    }
    fs::create_dir_all(&tree).map_err(error::file("create", &tree))?;
    tracing::info!(suite = recipe.suite, %digest, "building the node image");
    build(&work, &tree.join("rootfs"), recipe)?;
    write_contents(&tree)?;
    let dir = File::open(&tree).map_err(error::file("open", &tree))?;
    rustix::fs::syncfs(&dir).map_err(|errno| error::file("sync", &tree)(errno.into()))?;
    fs::rename(&tree, &done).map_err(error::file("rename", &tree))?;
    for file in ["setup.sh", "options"] {
        let _ = fs::remove_file(work.join(file));
    }
    lock.remove_dir()?;
    Ok(true)
}

/// Ensures an image resource: the shared image, and the record that this cluster uses it.
pub(crate) fn ensure_resource(
    store: &Store,
    request: &EnsureRequest,
    spec: &ImageSpec,
) -> Result<(Change, Record)> {
    let recipe = Recipe::of(spec)?;
    let _lock = DirLock::acquire(&store.dir(&request.path)?)?;
    let old = store.read(&request.path)?;
    let mut record =
        store.new_record(request, old.as_ref(), ResourceDetails::Image { digest: recipe.digest() });
    if old.as_ref() == Some(&record) && !ensure(&store.options.image_cache, &recipe)? {
        return Ok((Change::Unchanged, record));
    }
    // A build takes minutes, so write the record first. If the process is killed, the resource can still be
    // found and removed.
    record.complete = false;
    store.write(&record)?;
    ensure(&store.options.image_cache, &recipe)?;
    record.complete = true;
    store.write(&record)?;
    Ok((if old.is_some() { Change::Changed } else { Change::Created }, record))
}

/// Removes this cluster's record of the image. The cached image stays for other clusters.
pub(crate) fn remove_resource(store: &Store, path: &ResourcePath) -> Result<RemoveOutcome> {
    let Some(lock) = DirLock::existing(&store.dir(path)?)? else { return Ok(RemoveOutcome::Absent) };
    store.read(path)?;
    store.erase(path, lock)?;
    Ok(RemoveOutcome::Removed)
}

fn build(work: &Path, root: &Path, recipe: &Recipe) -> Result<()> {
    let (sources, apt_options) = (apt::host_sources(&recipe.suite)?, apt::host_options()?);
    let (setup, options) = (work.join("setup.sh"), work.join("options"));
    write_file(&setup, recipe.setup, 0o755)?;
    // The options may hold a proxy password.
    write_file(&options, apt_options, PRIVATE)?;
    // The sources may hold credentials, so they go through a pipe.
    let mut command = command(recipe, &setup, &options, root);
    if let Err(stderr) = run_with_input(&mut command, &sources).map_err(error::spawn("mmdebstrap"))? {
        let lines: Vec<&str> = stderr.lines().filter(|line| !line.trim().is_empty()).collect();
        return Err(error::command("mmdebstrap", &lines[lines.len().saturating_sub(6)..].join("; ")));
    }
    match NEEDED.iter().find(|file| fs::symlink_metadata(root.join(file)).is_err()) {
        None => Ok(()),
        Some(file) => Err(error::command("mmdebstrap", &format!("the image has no `/{file}`"))),
    }
}

/// Runs `mmdebstrap` in a pid namespace that dies with this process, so that a killed build leaves no
/// processes or mounts.
fn command(recipe: &Recipe, setup: &Path, options: &Path, root: &Path) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL"]);
    command.args(["unshare", "--mount", "--pid", "--fork", "--kill-child=KILL", "--mount-proc"]);
    command.args(["mmdebstrap", "--quiet", "--variant=minbase", "--mode=root", "--format=directory"]);
    command.arg(format!("--include={}", recipe.packages.join(",")));
    command.args(["--aptopt=APT::Install-Recommends \"false\"", "--aptopt=Acquire::Languages \"none\""]);
    command.arg(format!("--aptopt={}", options.display()));
    command.args(recipe.excluded_paths.iter().map(|path| format!("--dpkgopt=path-exclude={path}")));
    command.arg("--dpkgopt=force-unsafe-io");
    command.arg(format!("--customize-hook={}", setup.display()));
    command.arg(&recipe.suite).arg(root).arg("-");
    command.env("LC_ALL", "C").env_remove("APT_CONFIG");
    command
}

/// Writes the image's package versions to a file next to its root file system.
fn write_contents(tree: &Path) -> Result<()> {
    let root = tree.join("rootfs");
    let output = Command::new("dpkg-query")
        .arg(format!("--admindir={}", root.join("var/lib/dpkg").display()))
        .args(["--show", "--showformat=${Package} ${Version}\n"])
        .stdin(Stdio::null())
        .output()
        .map_err(error::spawn("dpkg-query"))?;
    let list = tree.join("packages");
    fs::write(&list, output.stdout).map_err(error::file("write", &list))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_digest_depends_on_the_release() {
        let digest = |release: &str| Recipe::of(&ImageSpec { release: release.to_owned() }).unwrap().digest();
        assert_eq!(digest("debian-12"), digest("debian-12"));
        assert_ne!(digest("debian-12"), digest("debian-13"));
        assert!(Recipe::of(&ImageSpec { release: "windows-95".to_owned() }).is_err());
    }
}
