//! Gives a test a network namespace with no route out. The namespace has a name, so that a kept cluster stays reachable.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::thread;

use castrum_artifacts::{Cache, Mirror, artifact_specs};
use castrum_config::blueprint::StackConfig;
use castrum_config::stack::Stack;
use castrum_config::stacks;
use castrum_image::{Recipe, Target};
use castrum_model::os::{Architecture, RELEASE};
use castrum_provider_local::LocalOptions;
use castrum_software::helm;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::process::shell;
use super::{TestCluster, block_on};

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
}

/// Caches the node image, Helm and the packages of the default stack, so that `apply` needs no network.
pub fn fill_caches() {
    let cache = Cache::open(Cache::default_root()).expect("the cache");
    let recipe = Recipe::new(RELEASE, Architecture::HOST, Target::Container).expect("a recipe");

    let files = stacks::files("kubernetes").expect("a built-in stack");
    let stack = Stack::read(&files).expect("a valid stack");
    let config = StackConfig::default();
    let mut specs =
        artifact_specs(&stack, &files, &config, &stack.version, Architecture::HOST).expect("the sources");
    specs.retain(|_, spec| spec.program().is_none());

    thread::scope(|threads| {
        threads.spawn(|| LocalOptions::default().images().build(&recipe, &|_| ()).expect("the node image"));

        let mirror = Mirror::for_specs(None, &specs);
        block_on(mirror.resolve_and_fetch(&cache, &specs, &|_| ())).expect("the packages");
        block_on(helm::program(&cache, &config)).expect("Helm");
    });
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
