//! Gitea, with Git on this machine as the client, through the ingress.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use super::{back_up_and_verify, install, kill_pod, restore, secret_value, shell};
use crate::kubernetes::http::{Response, curl};
use crate::world::{SETTLE_TIMEOUT, TestCluster, poll_until};

const HOST: &str = "git.example.org";

pub(super) fn gitea(world: &TestCluster) {
    install(world, json!({ "git": entry() }));
    let client = Client::connect(world);
    client.create_repository("notes");
    client.push("notes", "first");
    kill_pod(world, "git-0");
    assert_eq!(client.read("notes"), "first");

    assert_eq!(client.request("/admin/notes.git/info/refs?service=git-upload-pack", &[]).status, 401);
    let sign_up = client.request("/user/sign_up", &["--data", "user_name=eve"]);
    assert_eq!(sign_up.status, 403, "{sign_up:?}");

    // A backup during a push has this file.
    let lock = "/data/gitea/repositories/admin/notes.git/refs/heads/main.lock";
    shell(world, "git-0", &format!("touch {lock}")).expect("the file is created");
    back_up_and_verify(world, "git");
    shell(world, "git-0", &format!("rm {lock}")).expect("the file is deleted");

    client.push("notes", "second");
    client.create_repository("later");
    assert_eq!(client.read("notes"), "second");
    restore(world, "git", "git-0");
    assert_eq!(client.read("notes"), "first");
    assert_eq!(client.api("/repos/admin/later", &[]).status, 404);
    client.push("notes", "third");
}

/// The blueprint entry that `Client` expects under the name `git`.
pub(super) fn entry() -> Value {
    json!({ "chart": "castrum/gitea", "values": { "host": HOST } })
}

/// Acts as Gitea's administrator. Each repository has one file, `message`.
pub(super) struct Client<'a> {
    world: &'a TestCluster,
    credentials: String,
    /// Maps `HOST` to the public agent, in the format of curl's `--resolve`.
    resolve: String,
}

impl<'a> Client<'a> {
    pub(super) fn connect(world: &'a TestCluster) -> Self {
        let credentials = format!("admin:{}", secret_value(world, "git", "GITEA_PASSWORD"));
        let client = Self { world, credentials, resolve: format!("{HOST}:80:{}", world.address("public-1")) };
        client.await_ingress();
        client
    }

    pub(super) fn create_repository(&self, name: &str) {
        self.post("/user/repos", &json!({ "name": name, "private": true, "auto_init": true }));
    }

    pub(super) fn post(&self, path: &str, body: &Value) {
        let response = self.api(path, &["--json", &body.to_string()]);
        assert!(response.is_success(), "{path}: {response:?}");
    }

    /// Clones the repository, commits `message`, and pushes it.
    pub(super) fn push(&self, repository: &str, message: &str) {
        self.check_out(repository);
        fs::write(self.world.dir().join("clone/message"), message).expect("the file is written");
        self.git(&["-C", "clone", "add", "message"]);
        self.git(&["-C", "clone", "commit", "--message", message]);
        self.git(&["-C", "clone", "push"]);
    }

    fn read(&self, repository: &str) -> String {
        self.check_out(repository);
        fs::read_to_string(self.world.dir().join("clone/message")).expect("the clone has the file")
    }

    fn check_out(&self, repository: &str) {
        let clone = self.world.dir().join("clone");
        if clone.exists() {
            fs::remove_dir_all(clone).expect("the previous clone is deleted");
        }
        self.await_ingress();
        self.git(&["clone", &format!("http://{}@{HOST}/admin/{repository}.git", self.credentials), "clone"]);
    }

    fn await_ingress(&self) {
        poll_until(SETTLE_TIMEOUT, "Gitea to answer through the ingress", || {
            self.api("/user", &[]).into_result()
        });
    }

    fn api(&self, path: &str, args: &[&str]) -> Response {
        self.request(&format!("/api/v1{path}"), &[&["--user", &self.credentials], args].concat())
    }

    fn request(&self, path: &str, args: &[&str]) -> Response {
        curl(self.world, &[&["--resolve", &self.resolve, &format!("http://{HOST}{path}")], args].concat())
    }

    fn git(&self, args: &[&str]) {
        let mut git = Command::new("git");
        git.envs([("GIT_CONFIG_GLOBAL", "/dev/null"), ("GIT_TERMINAL_PROMPT", "0"), ("no_proxy", "*")]);
        git.args(["-c", "user.name=Test", "-c", "user.email=test@example.org"]);
        git.args(["-c", &format!("http.curloptResolve={}", self.resolve)]);
        let output = git.args(args).current_dir(self.world.dir()).output().expect("git starts");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}
