//! Selects the version of Kubernetes for a suite: the packaged one, or the default from the mirror in `CASTRUM_TEST_UPSTREAM`.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use castrum_artifacts::UPSTREAM_MIRROR;
use castrum_tests::stack::packaged_version;

use super::{RunningProcess, SETTLE_TIMEOUT, TestCluster, poll_until};

/// The directory in `CASTRUM_TEST_UPSTREAM`. A relative path starts at the workspace, where `make` runs.
pub(super) fn upstream_directory() -> Option<PathBuf> {
    let value = std::env::var_os("CASTRUM_TEST_UPSTREAM").filter(|value| !value.is_empty())?;
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("").join(value);
    assert!(
        dir.join("kubernetes").is_dir(),
        "CASTRUM_TEST_UPSTREAM must have a directory for each upstream project, but `{}` lacks `kubernetes`",
        dir.display()
    );
    Some(dir)
}

/// The `stack.version` for a test's blueprint. `None` selects the default.
pub fn test_version() -> Option<String> {
    upstream_directory().is_none().then(packaged_version)
}

/// Adds [`test_version`] to a YAML blueprint.
pub fn with_test_version(blueprint: &str) -> String {
    let Some(version) = test_version() else { return blueprint.to_owned() };
    if let Some((before, after)) = blueprint.split_once("\nstack: {") {
        return format!("{before}\nstack: {{ version: {version},{after}");
    }

    let (before, after) = blueprint.split_once("\nstack:\n").unwrap_or((blueprint.trim_end(), ""));
    format!("{before}\nstack:\n  version: {version}\n{after}")
}

/// Serves a directory with upstream's layout, at the same loopback address in each network namespace that asks for it.
pub struct UpstreamMirror {
    dir: PathBuf,
    address: SocketAddr,
    servers: Mutex<Vec<RunningProcess>>,
}

impl UpstreamMirror {
    pub fn new(dir: PathBuf) -> Self {
        let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|listener| listener.local_addr());
        Self { dir, address: free.expect("a port"), servers: Mutex::default() }
    }

    /// Starts a server unless this thread's network namespace has one. Its output goes to `logs`.
    fn url(&self, logs: &Path) -> String {
        let mut servers = self.servers.lock().expect("an earlier server has started");
        let connect = || TcpStream::connect(self.address).map_err(|error| error.to_string());

        if connect().is_err() {
            let mut command = Command::new("python3");
            command.args(["-m", "http.server", "--bind=127.0.0.1", &self.address.port().to_string()]);
            command.arg("--directory").arg(&self.dir);
            servers.push(RunningProcess::start(command, logs));
            poll_until(SETTLE_TIMEOUT, "the mirror", connect);
        }
        format!("http://{}", self.address)
    }
}

impl TestCluster {
    /// The variable that points a `castrum` in this thread's network namespace at the test's mirror, if it has one.
    pub fn upstream_environment(&self) -> Option<(&'static str, String)> {
        Some((UPSTREAM_MIRROR, self.upstream.as_ref()?.url(&self.dir)))
    }
}
