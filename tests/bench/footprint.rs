//! Measures the release binaries: file size, idle memory and startup time.

use std::error::Error;
use std::fs;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use castrum_model::boot::{BOOT_FILE, BootConfig, TOKEN_FILE};
use castrum_model::names::{ClusterId, NodeName, Role};
use castrum_state::keyring::trust::unix_seconds;
use castrum_state::keyring::{Keyring, NodeIdentity};

use crate::process::status_field;

type Outcome<T> = Result<T, Box<dyn Error>>;

/// How long the node agent may take to accept connections.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The resource usage of an idle node agent.
#[derive(Debug, Clone, Copy)]
pub struct IdleUsage {
    /// The size of the binary, in MiB.
    pub file: f64,
    /// The resident memory of the process, in MiB.
    pub resident: f64,
    /// The number of threads.
    pub threads: f64,
}

/// Starts the node agent in a temporary directory, joined but without a manifest, and measures it idle.
pub fn agent(binary: &Path) -> Outcome<IdleUsage> {
    let root = tempfile::tempdir()?;
    let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
    join(binary, root.path(), port)?;
    let agent =
        Agent(Command::new(binary).arg("--root").arg(root.path()).arg("run").stderr(Stdio::null()).spawn()?);
    let begun = Instant::now();
    while TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err() {
        if begun.elapsed() > STARTUP_TIMEOUT {
            return Err("the agent did not accept connections in time".into());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    std::thread::sleep(Duration::from_secs(2));
    let field = |name| status_field(agent.0.id(), name);
    #[expect(clippy::cast_precision_loss, reason = "a few million bytes")]
    let file = fs::metadata(binary)?.len() as f64 / f64::from(1 << 20);
    Ok(IdleUsage { file, resident: field("VmRSS:")? / 1024.0, threads: field("Threads:")? })
}

struct Agent(Child);

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Enrolls a node without a master, as the CLI does over SSH.
fn join(binary: &Path, root: &Path, port: u16) -> Outcome<()> {
    let now = unix_seconds();
    let cluster: ClusterId = "0123456789ab".parse()?;
    let node: NodeName = "agents-1".parse()?;
    let mut keyring = Keyring::generate(cluster.clone(), now)?;
    let expires = now + 600;
    let token = keyring.offer_token(&node, 1, expires, now)?;
    let boot = BootConfig {
        format_version: BootConfig::FORMAT,
        cluster,
        node: node.clone(),
        role: Role::Agent,
        incarnation: 1,
        expires,
        masters: Vec::new(),
        ca: keyring.ca_pem(),
        verify_key: BASE64.encode(keyring.verifying_key().as_bytes()),
        agent: None,
        api_port: port,
        former_cas: Vec::new(),
        authorities: Vec::new(),
        verify_keys: Vec::new(),
    };
    write(&root.join(BOOT_FILE.trim_start_matches('/')), &boot.to_text())?;
    write(&root.join(TOKEN_FILE.trim_start_matches('/')), token.expose().as_str())?;
    let prepared = Command::new(binary).arg("--root").arg(root).args(["join", "prepare"]).output()?;
    let request = serde_json::from_slice(&prepared.stdout)?;
    let address = IpAddr::V4(Ipv4Addr::LOCALHOST);
    let identity = NodeIdentity { node, role: Role::Agent, addresses: vec![address] };
    let certificate = keyring.enroll(&request, &identity, now)?.pem;
    let mut accept = Command::new(binary);
    accept.arg("--root").arg(root).args(["join", "accept"]).stdin(Stdio::piped());
    let mut accept = accept.spawn()?;
    accept.stdin.take().ok_or("no stdin")?.write_all(certificate.as_bytes())?;
    if accept.wait()?.success() { Ok(()) } else { Err("the agent rejected its certificate".into()) }
}

fn write(path: &Path, text: &str) -> Outcome<()> {
    fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
    Ok(fs::write(path, text)?)
}

/// The fastest of ten `plan` runs for a three-node cluster, each in a new process, in milliseconds.
pub fn cold_plan(binary: &Path) -> Outcome<f64> {
    let dir = tempfile::tempdir()?;
    let blueprint = dir.path().join("cluster.yaml");
    fs::write(
        &blueprint,
        castrum_tests::cloud::with_example_stack(
            "apiVersion: castrum/v1\nname: three\nsites:\n  here: { provider: sim }\ngroups:\n  \
         masters: { role: master, count: 1 }\n  agents: { role: agent, count: 1 }\n  \
         public: { role: public-agent, count: 1 }\nstack: { name: kubernetes }\n",
        ),
    )?;
    let mut shortest = f64::INFINITY;
    for _ in 0..10 {
        let begun = Instant::now();
        let status = Command::new(binary)
            .arg("plan")
            .arg(&blueprint)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()?;
        shortest = shortest.min(begun.elapsed().as_secs_f64() * 1000.0);
        // Exit code 2 means that the plan has changes.
        if !matches!(status.code(), Some(0 | 2)) {
            return Err(format!("plan ended with {status}").into());
        }
    }
    Ok(shortest)
}
