//! Simulates users who share a cluster. Each has a checkout; they share only the state backend and the
//! simulated cloud.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

/// The S3 secret key, which must never appear in output or stored data.
pub const SECRET: &str = "the-secret-of-the-bucket";

type Environment = Vec<(&'static str, String)>;

/// The checkouts of all users and their shared simulated cloud.
pub struct Team {
    dir: TempDir,
    state: String,
    /// Additional variables for every command.
    pub environment: Environment,
}

impl Team {
    /// Creates a team whose blueprint has the fields `state` in its `state` section.
    pub fn new(state: &str) -> Self {
        Self {
            dir: tempfile::tempdir().expect("a directory"),
            state: state.to_owned(),
            environment: Vec::new(),
        }
    }

    /// Creates a team that uses the S3 emulator on `port` and leases of `lease` seconds.
    pub fn with_emulator(port: u16, lease: u32) -> Self {
        Self::new(&format!(
            "url: \"s3://clusters/small\", endpoint: \"http://127.0.0.1:{port}\", lease: {lease}s"
        ))
    }

    /// Creates a checkout that contains only the blueprint.
    pub fn checkout(&self, name: &str) -> Checkout {
        self.checkout_in(self.dir.path().join(name))
    }

    /// Creates a checkout with an identical blueprint but a separate simulated cloud. Unlike a real provider,
    /// the simulator cannot be used by a second process while the first is stopped in a call.
    pub fn checkout_with_own_simulator(&self, name: &str) -> Checkout {
        self.checkout_in(self.dir.path().join("elsewhere").join(name))
    }

    fn checkout_in(&self, dir: PathBuf) -> Checkout {
        fs::create_dir_all(&dir).expect("made");
        let blueprint = format!(
            "apiVersion: castrum/v1\nname: small\n\
             sites: {{ here: {{ provider: sim, settings: {{ state: ../world.json }} }} }}\n\
             groups:\n  masters: {{ role: master, count: 3 }}\n  agents: {{ role: agent, count: 2 }}\n\
             stack: {{ name: {}/../../blueprints/examples/stack }}\nstate: {{ {} }}\n",
            env!("CARGO_MANIFEST_DIR"),
            self.state
        );
        fs::write(dir.join("cluster.yaml"), blueprint).expect("written");
        Checkout { dir, environment: self.environment.clone() }
    }
}

/// One user's project directory.
pub struct Checkout {
    dir: PathBuf,
    environment: Environment,
}

impl Checkout {
    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_castrum"));
        command
            .args(args)
            .current_dir(&self.dir)
            .env_clear()
            .env("HOME", &self.dir)
            .env("PATH", "/usr/bin:/bin")
            .env("USER", self.dir.file_name().expect("a name"))
            .env("AWS_ACCESS_KEY_ID", "test-user")
            .env("AWS_SECRET_ACCESS_KEY", SECRET)
            .env("CASTRUM_KEYRING_PASSPHRASE", "of the whole team")
            .envs(self.environment.clone())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// Runs a command and waits for it to exit.
    pub fn run(&self, args: &[&str]) -> CommandOutput {
        CommandOutput::from(self.command(args).output().expect("castrum runs"))
    }

    /// Starts a command without waiting.
    pub fn spawn(&self, args: &[&str]) -> Running {
        Running(Some(self.command(args).spawn().expect("castrum runs")))
    }

    /// Like [`Self::spawn`], but standard error goes to the file `log`.
    pub fn spawn_logged(&self, args: &[&str]) -> Running {
        let log = fs::File::create(self.path("log")).expect("a file");
        Running(Some(self.command(args).stderr(log).spawn().expect("castrum runs")))
    }

    /// Waits until that file has `text`, and returns its content.
    #[track_caller]
    pub fn await_log(&self, text: &str) -> String {
        let until = Instant::now() + Duration::from_mins(1);
        loop {
            let log = read(&self.path("log"));
            if log.contains(text) {
                return log;
            }
            assert!(Instant::now() < until, "`{text}` is not in:\n{log}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// The path of `name` in the checkout.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// The lock file.
    pub fn lock(&self) -> String {
        read(&self.path("castrum.lock"))
    }
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The exit code and output of a finished command.
pub struct CommandOutput {
    pub code: i32,
    pub out: String,
    pub err: String,
}

impl From<Output> for CommandOutput {
    fn from(output: Output) -> Self {
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("UTF-8");
        let code = output.status.code().unwrap_or(-1);
        let ended = Self { code, out: text(output.stdout), err: text(output.stderr) };
        assert!(!ended.err.contains(SECRET) && !ended.out.contains(SECRET), "{}", ended.err);
        ended
    }
}

impl CommandOutput {
    /// Asserts the exit code, and that stderr contains all of `expected`.
    #[track_caller]
    pub fn assert(self, code: i32, expected: &[&str]) -> Self {
        assert_eq!(self.code, code, "{}", self.err);
        let missing: Vec<_> = expected.iter().filter(|text| !self.err.contains(**text)).collect();
        assert!(missing.is_empty(), "{missing:?} are not in:\n{}", self.err);
        self
    }
}

/// A running command, which is killed on drop.
pub struct Running(Option<Child>);

impl Running {
    fn child(&self) -> &Child {
        self.0.as_ref().expect("it runs")
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(self.child()), signal).expect("it exists");
    }

    /// Whether the process has exited.
    pub fn has_ended(&mut self) -> bool {
        self.0.as_mut().expect("it runs").try_wait().expect("the child process can be waited for").is_some()
    }

    /// Waits for the process to exit.
    pub fn wait(mut self) -> CommandOutput {
        CommandOutput::from(
            self.0.take().expect("it runs").wait_with_output().expect("the child process can be waited for"),
        )
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(mut child) = self.0.take() {
            child.kill().ok();
            child.wait().ok();
        }
    }
}
