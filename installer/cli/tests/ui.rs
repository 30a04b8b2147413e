//! `castrum ui` on a simulated cluster, without a browser: access control and every endpoint.

mod program;

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use program::castrum;

const BLUEPRINT: &str = "\
apiVersion: castrum/v1
name: small
sites: { here: { provider: sim } }
groups:
  masters: { role: master, count: 1 }
  agents: { role: agent, count: 2 }
";
const TIMEOUT: Duration = Duration::from_mins(2);

struct Dashboard {
    server: Child,
    dir: tempfile::TempDir,
    host: String,
    /// The bearer token: that of the link, until `signed_in` replaces it with the session.
    key: String,
}

struct Response {
    status: u16,
    headers: String,
    body: BufReader<TcpStream>,
}

impl Response {
    /// The next line of the body.
    fn json(&mut self) -> Value {
        let mut line = String::new();
        self.body.read_line(&mut line).expect("a line");
        serde_json::from_str(&line).unwrap_or_else(|error| panic!("status {}: {error}: {line}", self.status))
    }

    fn next_matching(&mut self, accept: impl Fn(&Value) -> bool) -> Value {
        std::iter::repeat_with(|| self.json()).take(60).find(accept).expect("one of 60 results matches")
    }
}

impl Dashboard {
    fn start() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        fs::write(dir.path().join("cluster.yaml"), BLUEPRINT).expect("written");
        let mut command = command_in(dir.path(), env!("CARGO_BIN_EXE_castrum"));
        let mut server =
            command.args(["ui", "-o", "json"]).stdout(Stdio::piped()).spawn().expect("castrum starts");
        let stdout = server.stdout.take().expect("a pipe");
        let printed = serde_json::Deserializer::from_reader(stdout).into_iter::<Value>().next();
        let printed = printed.expect("a document").expect("JSON");
        let url = printed["url"].as_str().and_then(|url| url.strip_prefix("http://"));
        let (host, token) = url.and_then(|url| url.split_once("/#token=")).expect("a link");
        Self { server, dir, host: host.to_owned(), key: token.to_owned() }
    }

    fn signed_in() -> Self {
        let mut dashboard = Self::start();
        let session = dashboard.send("POST /api/session", "").json();
        session["session"].as_str().expect("a session").clone_into(&mut dashboard.key);
        dashboard
    }

    fn apply(&self) {
        let ran = castrum(self.dir.path(), &["apply", "--yes"]);
        assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
    }

    fn send(&self, request: &str, body: &str) -> Response {
        self.send_as(&self.host, &self.key, request, body)
    }

    /// Uses HTTP/1.0, whose responses are not chunked.
    fn send_as(&self, host: &str, key: &str, request: &str, body: &str) -> Response {
        let mut stream = TcpStream::connect(&self.host).expect("a connection");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        let text = format!(
            "{request} HTTP/1.0\r\nHost: {host}\r\nAuthorization: Bearer {key}\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(text.as_bytes()).expect("the request is sent");
        let mut body = BufReader::new(stream);
        let mut headers = String::new();
        while body.read_line(&mut headers).expect("a header") > "\r\n".len() {}
        let status = headers.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status");
        Response { status, headers, body }
    }

    fn get(&self, path: &str) -> Value {
        self.send(&format!("GET /api/{path}"), "").json()
    }

    fn preview(&self, form: &Value) -> Response {
        self.send("POST /api/preview", &form.to_string())
    }
}

impl Drop for Dashboard {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

/// A command with `dir` as its working and home directory, and no other environment variables.
fn command_in(dir: &Path, program: &str) -> Command {
    let mut command = Command::new(program);
    command.current_dir(dir).env_clear().env("HOME", dir);
    command
}

fn shop_form(values: &Value) -> Value {
    json!({ "chart": "castrum/app", "name": "shop", "values": values })
}

#[track_caller]
fn assert_contains(value: &Value, text: &str) {
    assert!(value.to_string().contains(text), "`{text}` is not in {value:#}");
}

/// The name and the contents of every file.
fn files(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let mut all = Vec::new();
    for path in fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path()) {
        if path.is_dir() {
            all.extend(files(&path));
        } else {
            all.push((path.display().to_string(), fs::read(&path).expect("a file")));
        }
    }
    all.sort();
    all
}

#[test]
fn token_opens_one_session_and_nothing_else() {
    let dashboard = Dashboard::start();
    assert!(dashboard.host.starts_with("127.0.0.1:"));
    assert_eq!(dashboard.send_as(&dashboard.host, "guess", "POST /api/session", "").status, 401);
    let mut opened = dashboard.send("POST /api/session", "");
    assert!(!opened.headers.contains("cookie"), "{}", opened.headers);
    let session = opened.json()["session"].as_str().expect("a session").to_owned();
    assert_eq!(dashboard.send("POST /api/session", "").status, 401, "the token worked twice");
    let paths = [
        "watch?topics=backups",
        "nodes/agents-1",
        "runs/1",
        "account",
        "objects?kinds=pods",
        "container-log?namespace=a&pod=b&container=c",
        "logs",
        "packages",
        "package?chart=castrum/app",
    ];
    for request in paths.map(|path| format!("GET /api/{path}")) {
        let status = |key: &str| dashboard.send_as(&dashboard.host, key, &request, "").status;
        assert_eq!([status(""), status(&dashboard.key), status(&session)], [401, 401, 200], "{request}");
    }
    assert_eq!(dashboard.preview(&json!({ "chart": "castrum/valkey", "name": "cache" })).status, 401);
}

#[test]
fn only_loopback_names_get_the_embedded_files() {
    let dashboard = Dashboard::signed_in();
    for host in ["attacker.example", "localhost.attacker.example:80", "127.0.0.1.attacker.example"] {
        for request in ["GET /", "GET /api/packages"] {
            assert_eq!(dashboard.send_as(host, &dashboard.key, request, "").status, 421, "{host} {request}");
        }
    }
    let page = dashboard.send_as("localhost:8000", "", "GET /", "");
    assert_eq!(page.status, 200);
    assert!(page.headers.contains("content-security-policy: default-src 'none'"), "{}", page.headers);
    for request in ["GET /cluster.yaml", "GET /../mod.rs", "GET //etc/passwd"] {
        assert_eq!(dashboard.send(request, "").status, 404, "{request}");
    }
}

#[test]
fn endpoints_show_the_cluster_and_change_nothing() {
    let dashboard = Dashboard::signed_in();
    dashboard.apply();
    let project = || {
        let read = |name: &str| fs::read(dashboard.dir.path().join(name)).expect("a file");
        (read("cluster.yaml"), read("castrum.lock"), files(&dashboard.dir.path().join(".castrum")))
    };
    let before = project();

    let status = dashboard.get("watch?topics=status");
    assert_eq!(status["data"]["progress"], "converged", "{status:#}");
    assert_eq!(dashboard.get("nodes/agents-2")["data"]["healthy"], true);
    assert_contains(&dashboard.get("nodes/agents-3")["error"], "declares no node");
    let run = dashboard.get("watch?topics=run")["data"]["shown"].take();
    assert_contains(&run["events"], "pod-probe on agents-2 is healthy");
    assert_eq!(dashboard.get(&format!("runs/{}", run["run"].as_str().expect("an id")))["data"]["shown"], run);
    assert_eq!(dashboard.get("watch?topics=software")["data"], json!([]));
    assert_eq!(dashboard.get("watch?topics=backups")["data"]["items"], json!([]));
    for path in ["watch?topics=usage", "watch?topics=alerts", "logs?grep=error", "objects?kinds=pods"] {
        assert_contains(&dashboard.get(path)["error"], "simulated nodes");
    }
    assert_contains(&dashboard.get("objects?kinds=pods,secrets")["error"], "shows no `secrets`");
    assert_eq!(dashboard.get("account"), json!({ "data": null }));
    assert_contains(&dashboard.get("packages")["data"], "castrum/postgresql");
    assert_eq!(dashboard.get("package?chart=castrum/app")["data"]["schema"]["required"], json!(["image"]));

    let form = shop_form(&json!({ "image": "shop:1", "env": { "A": "it's 1" } }));
    let preview = dashboard.preview(&form).json();
    assert_contains(&preview["data"]["diff"], "castrum/app");
    assert!(project() == before, "a request changed the project");

    // The command must make the change that the preview showed.
    let command = preview["data"]["command"].as_str().expect("a command");
    let script = format!("castrum() {{ \"$0\" \"$@\" --dry-run; }}; {command}");
    let mut shell = command_in(dashboard.dir.path(), "sh");
    let ran = shell.args(["-c", &script, env!("CARGO_BIN_EXE_castrum")]).output().expect("sh starts");
    for line in preview["data"]["diff"].as_str().expect("a diff").lines().filter(|line| line.starts_with('+'))
    {
        assert!(String::from_utf8_lossy(&ran.stdout).contains(line), "`{line}` is missing: {ran:?}");
    }
}

#[test]
fn form_reports_wrong_values_and_reads_no_local_data() {
    let dashboard = Dashboard::signed_in();
    let form = shop_form(&json!({ "image": "shop:1", "replicas": "many" }));
    assert_contains(&dashboard.preview(&form).json()["error"]["findings"], "replicas");
    for chart in ["./.castrum", "/etc", "oci://registry.example/chart"] {
        assert_contains(&dashboard.get(&format!("package?chart={chart}"))["error"], "is not in the catalog");
        assert_contains(
            &dashboard.preview(&json!({ "chart": chart, "name": "shop" })).json()["error"],
            "is not in the catalog",
        );
    }
    let form = json!({ "chart": "castrum/postgresql", "name": "db", "secrets": { "password": "env:HOME" } });
    assert_eq!(dashboard.preview(&form).status, 422);
}

#[test]
fn open_page_follows_an_apply_and_the_blueprint() {
    let dashboard = Dashboard::signed_in();
    let mut status = dashboard.send("GET /api/watch?topics=status", "");
    assert_eq!(status.json()["data"]["nodes"][0]["machine"], "absent");
    dashboard.apply();
    status.next_matching(|result| result["data"]["progress"] == "converged");

    let write = |text: String| fs::write(dashboard.dir.path().join("cluster.yaml"), text).expect("written");
    write(BLUEPRINT.replace("count: 2", "count: two"));
    status.next_matching(|result| {
        result["error"]["findings"].as_str().is_some_and(|text| text.contains("count: two"))
    });
    write(BLUEPRINT.replace("count: 2", "count: 3"));
    status.next_matching(|result| result["data"]["nodes"][3]["name"] == "agents-3");
}

#[test]
fn stopped_node_is_diagnosed() {
    let dashboard = Dashboard::signed_in();
    dashboard.apply();
    assert!(castrum(dashboard.dir.path(), &["node", "power", "off", "agents-2", "--yes"]).status.success());

    let result = dashboard.get("watch?topics=diagnoses");
    let [diagnosis] = &result["data"].as_array().expect("a list")[..] else { panic!("{result:#}") };
    assert_eq!([&diagnosis["node"], &diagnosis["cause"]], ["agents-2", "machine-off"]);

    let status = dashboard.get("watch?topics=status");
    let cause = &status["data"]["cause_rows"][0];
    assert_eq!([&cause["title"], &cause["next"]], ["agents-2: its machine is powered off", "castrum apply"]);
}
