//! Starts the AWS emulator for a test and controls its proxy over HTTP.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The region of all tests.
pub const REGION: &str = "eu-central-1";
/// The timeout of a request to the proxy.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);

/// An AWS emulator with its own account. The process exits when this value is dropped or the thread that
/// started it ends.
pub struct Emulator {
    child: Child,
    port: u16,
}

/// An API call that the emulator received.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ApiCall {
    /// The sequence number, starting at 1.
    pub nth: usize,
    /// The API action.
    pub action: String,
    /// The caller's access key.
    pub access_key: String,
    /// The attempt number, as reported by the caller.
    pub attempt: u32,
    /// The idempotency token (`ClientToken`) of the call, if any.
    pub token: Option<String>,
    /// The HTTP status of the response, or `refused`, `lost` or `dropped`.
    pub outcome: Option<Value>,
}

impl ApiCall {
    /// Whether the call is read-only.
    pub fn is_read_only(&self) -> bool {
        self.action.starts_with("Describe") || self.action.starts_with("Get")
    }
}

/// The call at which the proxy is paused.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct PausedCall {
    /// The call's number.
    pub nth: usize,
    /// The API action.
    pub action: String,
    /// The phase of the call: `before` it is executed, after its `effect`, or after its `answer` was sent.
    pub moment: String,
}

/// The directory of the proxy's scripts and tests.
fn scripts_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("emulators/aws")
}

/// The Python interpreter of the emulator's virtual environment, which is installed on first use.
pub fn python() -> PathBuf {
    let output = Command::new(scripts_dir().join("../../scripts/venv.sh"))
        .args([crate::target_dir().join("moto-venv"), scripts_dir().join("requirements.txt")])
        .output()
        .expect("tests/scripts/venv.sh starts");
    assert!(
        output.status.success(),
        "failed to install the emulator: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    PathBuf::from(String::from_utf8(output.stdout).expect("a path").trim())
}

/// Builds a command that runs a script from `tests/emulators/aws` with the emulator's interpreter.
pub(super) fn script(name: &str) -> Command {
    let mut command = Command::new(python());
    command.arg("-B").arg(scripts_dir().join(name));
    command
}

impl Emulator {
    /// Starts an emulator and waits until it listens. The calling thread must outlive the emulator.
    pub fn start() -> Self {
        let mut child = script("proxy.py").stdout(Stdio::piped()).spawn().expect("the emulator starts");
        let mut line = String::new();
        let stdout = child.stdout.take().expect("a pipe");
        BufReader::new(stdout).read_line(&mut line).expect("the emulator prints its port");
        Self { port: line.trim().parse().expect("a port"), child }
    }

    /// Runs the proxy's own tests. Returns whether they passed, and their output.
    pub fn test_proxy() -> (bool, String) {
        let tested = script("test_proxy.py").output().expect("the proxy's tests start");
        (tested.status.success(), String::from_utf8_lossy(&tested.stderr).into_owned())
    }

    /// The endpoint URL.
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    async fn send(&self, method: &str, path: &str, headers: &str, body: &str) -> (u16, String) {
        let exchange = async {
            let mut stream = TcpStream::connect(("127.0.0.1", self.port)).await?;
            let length = body.len();
            let request = format!(
                "{method} {path} HTTP/1.1\r\nHost: peer\r\nConnection: close\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
            );
            stream.write_all(request.as_bytes()).await?;
            let mut response = Vec::new();
            stream.read_to_end(&mut response).await?;
            std::io::Result::Ok(String::from_utf8_lossy(&response).into_owned())
        };
        let response = timeout(REQUEST_TIMEOUT, exchange)
            .await
            .expect("the emulator responds in time")
            .expect("the emulator is reachable");
        let (head, body) = response.split_once("\r\n\r\n").expect("an HTTP response");
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status");
        (status, body.to_owned())
    }

    async fn control(&self, method: &str, endpoint: &str, payload: &Value) -> Value {
        let body = if payload.is_null() { String::new() } else { payload.to_string() };
        let (status, text) = self.send(method, &format!("/_control/{endpoint}"), "", &body).await;
        assert_eq!(status, 200, "{text}");
        serde_json::from_str(&text).expect("JSON from the proxy")
    }

    /// Calls one of the `/_test/` endpoints that all cloud emulators have.
    pub async fn test(&self, endpoint: &str, body: Value) -> Value {
        let (status, text) = self.send("POST", &format!("/_test/{endpoint}"), "", &body.to_string()).await;
        assert_eq!(status, 200, "{text}");
        serde_json::from_str(&text).expect("JSON from the proxy")
    }

    /// The calls since the call log was last cleared.
    pub async fn calls(&self) -> Vec<ApiCall> {
        serde_json::from_value(self.control("GET", "calls", &Value::Null).await).expect("calls")
    }

    /// Clears the call log.
    pub async fn clear_calls(&self) {
        self.control("DELETE", "calls", &Value::Null).await;
    }

    /// Adds faults, in the format of `tests/emulators/aws/proxylib/faults.py`.
    pub async fn faults(&self, faults: Value) {
        self.control("POST", "faults", &faults).await;
    }

    /// Sets the proxy's quotas, delays and random seed. `tests/emulators/aws/proxy.py` lists the keys.
    pub async fn settings(&self, settings: Value) {
        self.control("POST", "settings", &settings).await;
    }

    /// Removes all faults, rate limits and stale reads.
    pub async fn clear_faults(&self) {
        self.control("DELETE", "faults", &Value::Null).await;
        self.settings(json!({ "buckets": false, "forbidden": [], "stale_ms": 0 })).await;
    }

    /// Resumes the proxy. The paused call gets no response.
    pub async fn resume(&self) {
        self.control("POST", "release", &Value::Null).await;
    }

    /// Pauses the proxy at every phase of every call until [`Self::resume`].
    pub async fn single_step(&self) {
        self.control("POST", "watch", &Value::Null).await;
    }

    /// Waits up to `seconds` for the proxy to pause, and returns the paused call.
    pub async fn paused_call(&self, seconds: u64) -> Option<PausedCall> {
        let paused = self.control("GET", &format!("paused?{seconds}"), &Value::Null).await;
        serde_json::from_value(paused).expect("a paused call or null")
    }

    /// Continues to the next pause point.
    pub async fn next(&self) {
        self.control("POST", "on", &Value::Null).await;
    }

    /// Saves a snapshot of the account and the services' state, and returns its id. Equal states get the same
    /// id.
    pub async fn snapshot(&self) -> u64 {
        self.control("POST", "copy", &Value::Null).await.as_u64().expect("a number")
    }

    /// Restores a snapshot of the account.
    pub async fn restore(&self, snapshot: u64) {
        self.control("POST", "restore", &json!({ "state": snapshot })).await;
    }

    /// Dumps all resources of the account, as the API describes them.
    pub async fn account(&self) -> String {
        pretty(&self.control("GET", "account", &Value::Null).await)
    }

    /// Dumps the account without provider-generated values, so that equivalent accounts give the same text.
    pub async fn normalized_account(&self) -> String {
        pretty(&self.control("GET", "account?named", &Value::Null).await)
    }

    /// The ids of the EC2 objects that are tagged with this resource path and part.
    pub async fn labelled(&self, path: &str, part: &str) -> Vec<String> {
        let account = self.control("GET", "account", &Value::Null).await;
        let tags = account["DescribeTags"]["tagSet"].as_array().cloned().unwrap_or_default();
        let with = |key: &str, value: &str| -> BTreeSet<String> {
            let matching = tags.iter().filter(|tag| tag["key"] == key && tag["value"] == value);
            matching.filter_map(|tag| tag["resourceId"].as_str().map(str::to_owned)).collect()
        };
        (&with("castrum-resource", path) & &with("castrum-part", part)).into_iter().collect()
    }

    /// Calls an API as another user of the account. Panics if the call fails.
    pub async fn call(&self, service: &str, action: &str, fields: &[(&str, &str)]) -> String {
        let version = if service == "ec2" { "2016-11-15" } else { "2015-12-01" };
        let mut form = format!("Action={action}&Version={version}");
        for (name, value) in fields {
            write!(form, "&{name}={}", escaped(value)).expect("writing to a `String` cannot fail");
        }
        let headers = format!(
            "Content-Type: application/x-www-form-urlencoded\r\nAuthorization: AWS4-HMAC-SHA256 \
             Credential=TESTUSER/20260101/{REGION}/{service}/aws4_request, SignedHeaders=host, Signature=0\r\n"
        );
        let (status, text) = self.send("POST", "/", &headers, &form).await;
        assert_eq!(status, 200, "{action}: {text}");
        text
    }
}

impl Drop for Emulator {
    fn drop(&mut self) {
        let ended = self.child.kill().and_then(|()| self.child.wait());
        if let Err(error) = ended {
            eprintln!("failed to stop the emulator: {error}");
        }
    }
}

fn pretty(value: &Value) -> String {
    serde_json::to_string_pretty(value).expect("JSON")
}

fn escaped(text: &str) -> String {
    let mut escaped = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            escaped.push(char::from(byte));
        } else {
            write!(escaped, "%{byte:02X}").expect("writing to a `String` cannot fail");
        }
    }
    escaped
}
