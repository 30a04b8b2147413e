//! Azurite, Microsoft's emulator of Azure Blob Storage.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

pub const ACCOUNT: &str = "team";
/// The account key, in Base64.
pub const KEY: &str = "dGhlLWtleS1vZi10aGUtYWNjb3VudA==";

/// A running Azurite (`azurite.py`) with the container `clusters`.
pub struct Azurite {
    child: Child,
    pub endpoint: String,
}

impl Azurite {
    pub fn start() -> Self {
        let mut child = Command::new("python3")
            .args(["-c", include_str!("azurite.py")])
            .arg(Path::new(env!("CARGO_TARGET_TMPDIR")).join("azurite"))
            .args([ACCOUNT, KEY])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("Python runs");
        let mut line = String::new();
        BufReader::new(child.stdout.take().expect("a pipe")).read_line(&mut line).expect("a line");
        let port: u16 = line.trim().parse().expect("the emulator should print its port");
        Self { child, endpoint: format!("http://127.0.0.1:{port}") }
    }
}

impl Drop for Azurite {
    fn drop(&mut self) {
        // `wait` closes the standard input, at whose end the emulator exits.
        self.child.wait().ok();
    }
}
