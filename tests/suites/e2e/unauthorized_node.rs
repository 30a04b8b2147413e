//! Simulates an unauthorized machine that has the node agent and a boot config, and asks a master to join.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use castrum_model::boot::{BOOT_FILE, BootConfig, TOKEN_FILE};
use castrum_model::trust::node_dns;
use castrum_model::wire::JoinResponse;

use crate::world::{RunningProcess, TestCluster, castrum_binary, ok_if, poll_fast_until};

/// Longer than a master ever delays its response to a join request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(50);

/// An unauthorized machine, simulated by a directory that serves as its root file system.
pub struct RogueNode<'w> {
    world: &'w TestCluster,
    root: PathBuf,
    name: String,
}

impl<'w> RogueNode<'w> {
    /// Creates a machine that claims to be `boot.node` and presents `token`.
    pub fn new(world: &'w TestCluster, name: &str, boot: &BootConfig, token: &str) -> Self {
        let root = world.dir().join(format!("rogue-{name}"));
        let rogue = Self { world, root, name: name.to_owned() };
        rogue.write(BOOT_FILE, &boot.to_text());
        rogue.write(TOKEN_FILE, token);
        rogue
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.root.join(path.trim_start_matches('/'));
        fs::create_dir_all(path.parent().expect("a directory")).expect("a directory");
        fs::write(path, text).expect("a file");
    }

    /// Sends a join request to the first master, which responds once a CLI run has decided on it.
    pub fn request_join(&self) -> PendingJoin {
        let mut agent = Command::new(castrum_binary().with_file_name("castrum-agent"));
        agent.arg("--root").arg(&self.root).args(["join", "prepare"]).stdin(Stdio::null());
        let request = agent.output().expect("the agent runs");
        assert!(request.status.success(), "{}", String::from_utf8_lossy(&request.stderr));
        let body = self.root.join("request.json");
        let ca = self.root.join("ca.pem");
        fs::write(&body, &request.stdout).expect("a request");
        fs::write(&ca, self.world.trust().ca_pem()).expect("a certificate");
        let host = node_dns(&"masters-1".parse().expect("a valid name"));
        let port = BootConfig::PORT;
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--show-error", "--noproxy", "*", "--max-time", "40", "--cacert"]).arg(&ca);
        curl.arg("--resolve").arg(format!("{host}:{port}:{}", self.world.address("masters-1")));
        curl.args(["--header", "Content-Type: application/json", "--data-binary"]);
        curl.arg(format!("@{}", body.display())).arg(format!("https://{host}:{port}/v1/join"));
        PendingJoin { name: self.name.clone(), curl: RunningProcess::start(curl, self.world.dir()) }
    }
}

/// A join request that is waiting for its response.
pub struct PendingJoin {
    name: String,
    curl: RunningProcess,
}

impl PendingJoin {
    /// Calls `run` until the request is answered, asserts that it was refused, and returns the reason. The
    /// first run may start before the request arrives.
    pub fn await_refusal(mut self, run: impl Fn()) -> String {
        poll_fast_until(RESPONSE_TIMEOUT, "an answer", || {
            run();
            ok_if(self.curl.has_ended())
        });
        let ran = self.curl.wait(RESPONSE_TIMEOUT);
        let answer = serde_json::from_str::<JoinResponse>(&ran.stdout);
        match answer {
            Ok(JoinResponse::Refused { reason }) => reason,
            answer => {
                panic!("the machine with the {} token was not refused: {answer:?}\n{}", self.name, ran.tail())
            }
        }
    }
}
