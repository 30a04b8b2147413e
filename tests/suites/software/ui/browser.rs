//! Drives headless Chromium through the protocol at <https://www.w3.org/TR/webdriver2/>.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use crate::world::{RunningProcess, SETTLE_TIMEOUT, poll_until};

const TAB: &str = "\u{e004}";
pub const ENTER: &str = "\u{e007}";
pub const ESCAPE: &str = "\u{e00c}";

/// More than any page of the tests has.
const MAX_TAB_STOPS: usize = 80;

pub struct Browser {
    session: String,
    /// For a page to show a text.
    timeout: Duration,
    _driver: RunningProcess,
}

impl Browser {
    /// Opens the link that `castrum ui -o json` prints. Keeps its profile in `dir`.
    pub fn open_dashboard(server: &RunningProcess, dir: &Path) -> Self {
        let printed: Value = poll_until(SETTLE_TIMEOUT, "the link", || {
            let output = server.output(0);
            serde_json::from_str(&output.stdout).map_err(|_| output.tail())
        });
        let url = printed["url"].as_str().unwrap_or_else(|| panic!("no link in {printed}"));

        let browser = Self::start(dir);
        browser.post("url", &json!({ "url": url }));
        browser
    }

    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    fn start(dir: &Path) -> Self {
        let mut command = Command::new("chromedriver");
        command.arg("--port=0");
        let driver = RunningProcess::start(command, dir);
        let port: String = poll_until(SETTLE_TIMEOUT, "chromedriver to listen", || {
            let output = driver.output(0);
            let port =
                output.stdout.split_once("successfully on port ").and_then(|(_, rest)| rest.split_once('.'));
            port.map(|(port, _)| port.to_owned()).ok_or_else(|| output.tail())
        });
        let profile = format!("--user-data-dir={}", dir.join("chromium").display());
        // The tests run as root, for whom Chromium has no sandbox.
        let args = [
            "--headless",
            "--no-sandbox",
            "--disable-dev-shm-usage",
            "--no-proxy-server",
            "--window-size=1440,1000",
            &profile,
        ];
        let wanted =
            json!({ "goog:chromeOptions": { "args": args }, "goog:loggingPrefs": { "browser": "WARNING" } });
        let base = format!("http://127.0.0.1:{port}/session");
        let created = send("POST", &base, &json!({ "capabilities": { "alwaysMatch": wanted } }))
            .expect("Chromium starts");
        let session = format!("{base}/{}", created["sessionId"].as_str().expect("an id"));
        Self { session, timeout: SETTLE_TIMEOUT, _driver: driver }
    }

    #[track_caller]
    fn post(&self, path: &str, body: &Value) -> Value {
        send("POST", &format!("{}/{path}", self.session), body).expect(path)
    }

    /// The value of a JavaScript expression, or of the promise that it returns.
    #[track_caller]
    pub fn eval(&self, expression: &str) -> Value {
        self.post("execute/sync", &json!({ "script": format!("return {expression}"), "args": [] }))
    }

    pub fn press(&self, keys: &str) {
        let actions: Vec<_> = keys
            .chars()
            .flat_map(|key| ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key })))
            .collect();
        self.post(
            "actions",
            &json!({ "actions": [{ "type": "key", "id": "keyboard", "actions": actions }] }),
        );
    }

    #[track_caller]
    pub fn has_focus(&self, selector: &str) -> bool {
        self.eval(&format!("document.activeElement.matches({})", json!(selector))) == true
    }

    #[track_caller]
    pub fn tab_to(&self, selector: &str) {
        let is_reached = (0..MAX_TAB_STOPS).any(|_| {
            self.press(TAB);
            self.has_focus(selector)
        });
        assert!(is_reached, "the Tab key does not reach `{selector}`");
    }

    /// Waits until the visible text of the page's content has all of `texts`, with any spaces between words.
    #[track_caller]
    pub fn await_text(&self, texts: &[&str]) {
        self.await_text_in("main", texts);
    }

    /// Like `await_text`, for the first element that matches `selector`.
    #[track_caller]
    pub fn await_text_in(&self, selector: &str, texts: &[&str]) {
        poll_until(self.timeout, &format!("`{selector}` to show {texts:?}"), || {
            let shown = self.eval(&format!("document.querySelector({})?.innerText", json!(selector)));
            let shown = shown.as_str().unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ");
            if texts.iter().all(|text| shown.contains(text)) { Ok(()) } else { Err(shown) }
        });
    }

    /// Asserts that the console has no warning or error. Saves a screenshot if `CASTRUM_SCREENSHOTS` names a directory.
    #[track_caller]
    pub fn checkpoint(&self, name: &str) {
        if let Some(dir) = std::env::var_os("CASTRUM_SCREENSHOTS").map(PathBuf::from) {
            let image =
                send("GET", &format!("{}/screenshot", self.session), &json!({})).expect("a screenshot");
            let image = BASE64.decode(image.as_str().expect("a string")).expect("Base64");
            fs::create_dir_all(&dir)
                .and_then(|()| fs::write(dir.join(format!("{name}.png")), image))
                .expect("the file is written");
        }
        assert_eq!(
            self.post("se/log", &json!({ "type": "browser" })),
            json!([]),
            "the console is not empty at `{name}`"
        );
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = send("DELETE", &self.session, &json!({}));
    }
}

fn send(method: &str, url: &str, body: &Value) -> Result<Value, String> {
    let mut curl = Command::new("curl");
    curl.args([
        "--silent",
        "--show-error",
        "--fail-with-body",
        "--noproxy",
        "*",
        "--max-time",
        "300",
        "--request",
        method,
        url,
    ]);
    if method == "POST" {
        curl.args(["--json", &body.to_string()]);
    }
    let output = curl.output().map_err(|error| error.to_string())?;
    let response = serde_json::from_slice::<Value>(&output.stdout).ok().filter(|_| output.status.success());
    response.map(|mut response| response["value"].take()).ok_or_else(|| format!("{output:?}"))
}
