//! An S3 emulator (moto) that each test starts and stops.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::{Duration, Instant};

/// A running S3 emulator (`peer.py`).
pub struct S3Emulator {
    child: Child,
    /// The emulator exits when this pipe closes.
    _stdin: Option<ChildStdin>,
    pub port: u16,
}

impl S3Emulator {
    /// Starts the emulator. If it cannot start, the test fails instead of being skipped.
    pub fn start() -> Self {
        let workspace = Path::new(env!("CARGO_MANIFEST_DIR"))
            .ancestors()
            .find(|dir| dir.join("Cargo.lock").exists())
            .expect("the workspace");
        let mut child = Command::new("bash")
            .arg(workspace.join("installer/cli/tests/state/peer.sh"))
            .arg(Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("moto-venv"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("bash runs");
        let mut line = String::new();
        BufReader::new(child.stdout.take().expect("a pipe")).read_line(&mut line).expect("a line");
        let port = line
            .trim()
            .parse()
            .expect("the emulator should print its port; run `peer.sh` manually to see why it failed");
        Self { _stdin: child.stdin.take(), child, port }
    }

    /// Calls the emulator's control endpoint `/-/<path>` and returns the response body.
    pub fn control(&self, path: &str) -> String {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).expect("the emulator is listening");
        write!(stream, "GET /-/{path} HTTP/1.0\r\n\r\n").expect("asked");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("an answer");
        let (head, body) = answer.split_once("\r\n\r\n").expect("head and body");
        assert!(head.contains(" 200 "), "{path}: {answer}");
        body.to_owned()
    }

    /// The content of all stored objects, by key.
    pub fn dump(&self) -> BTreeMap<String, String> {
        serde_json::from_str(&self.control("dump")).expect("JSON")
    }

    /// The current content of `lease.json`.
    pub fn lease_json(&self) -> serde_json::Value {
        serde_json::from_str(&self.dump()["small/lease.json"]).expect("JSON")
    }

    /// Waits until the emulator holds back a request.
    pub fn wait_for_held_request(&self) {
        let until = Instant::now() + Duration::from_secs(30);
        while self.control("waiting") == "0" {
            assert!(Instant::now() < until, "no request was held back");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

impl Drop for S3Emulator {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}
