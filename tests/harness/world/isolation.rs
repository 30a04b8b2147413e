//! Gives a test a network namespace with no route out. The namespace has a name, so that a kept cluster stays reachable.

use std::fs::{self, File};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::thread;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::json;

use super::TestCluster;
use super::process::shell;

impl TestCluster {
    /// Moves this thread into the project's network namespace, with all threads and processes that it starts later.
    pub fn isolate_network(&self) {
        if namespace(&self.dir).is_none() {
            shell(r#"ip netns add "$(basename "$1")""#, &[&self.dir]);
        }
        enter(&self.dir);

        let routes = shell("ip link set lo up; ip route show default", &[]);
        assert!(routes.is_empty(), "the namespace has a route out: {routes}");
    }

    /// Downloads everything that the blueprint needs now, by creating an offline bundle. That contacts no node.
    pub fn fill_caches(&self) {
        let dir = tempfile::tempdir_in(&self.dir).expect("a directory");
        let key = dir.path().join("key");
        let bundle = dir.path().join("bundle");
        let signer = shell(r#"ssh-keygen -q -t ed25519 -N '' -f "$1"; cat "$1.pub""#, &[&key]);

        let blueprint = fs::read(self.blueprint()).expect("a blueprint");
        self.set("bundle.signers", json!([signer.trim()]));
        self.run_ok(&[
            "bundle",
            "create",
            "--key",
            &key.to_string_lossy(),
            "--out",
            &bundle.to_string_lossy(),
        ]);
        fs::write(self.blueprint(), blueprint).expect("the file is written");
    }
}

/// The file of the project's network namespace, if it has one.
pub(super) fn namespace(project: &Path) -> Option<PathBuf> {
    let path = Path::new("/run/netns").join(project.file_name()?);
    path.exists().then_some(path)
}

/// Runs `work` in the project's network namespace, if it has one. The calling thread stays in its own.
pub(super) fn run_inside<T: Send>(project: &Path, work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|threads| {
        let inside = threads.spawn(|| {
            enter(project);
            work()
        });
        inside.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

pub(super) fn delete_namespace(project: &Path) {
    if namespace(project).is_some() {
        shell(r#"ip netns delete "$(basename "$1")""#, &[project]);
    }
}

fn enter(project: &Path) {
    let Some(path) = namespace(project) else { return };

    let file = File::open(path).expect("the namespace");
    move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network)).expect("the thread moves");
}
