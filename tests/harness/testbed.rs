//! Runs a test inside a testbed of `tests/emulators/vm/testbed.sh`, which has a private libvirtd and emulated BMCs.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

/// The testbed around this process.
pub struct Testbed {
    /// Deleted with the testbed.
    pub dir: PathBuf,
}

impl Testbed {
    /// Starts a testbed with the arguments of `testbed.sh up`, and repeats the calling test inside it.
    ///
    /// Returns the testbed to that inner run. The outer run gets `None` once the inner run has passed.
    pub fn enter(arguments: &str) -> Option<Self> {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        if let Some(dir) = env::var_os("TESTBED") {
            return Some(Self { dir: dir.into() });
        }
        let test = std::thread::current().name().expect("a test thread has the test's name").to_owned();
        let owner = std::process::id().to_string();
        let name = format!("test-{owner}-{}", NUMBER.fetch_add(1, Ordering::Relaxed));
        let script = || Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("emulators/vm/testbed.sh"));
        let dir = output(script().args(["up", &name, "--owner", &owner]).args(arguments.split_whitespace()));

        let mut inner = script();
        inner.args(["run", &name]).arg(env::current_exe().expect("the path of the test binary"));
        inner.args(["--exact", &test, "--include-ignored", "--nocapture"]).stdin(Stdio::null());
        // A file, because a process that the test leaves behind would keep a pipe open.
        let log = Path::new(dir.trim()).join("test.log");
        let file = std::fs::File::create(&log).expect("a log file");
        let status = inner.stdout(file.try_clone().expect("a second handle")).stderr(file).status();
        let passed = status.is_ok_and(|status| status.success());
        let printed = String::from_utf8_lossy(&std::fs::read(log).unwrap_or_default()).into_owned();
        println!("{printed}");
        if !passed {
            let logs = "cd \"$0\"; tail -n 30 logs/*.log servers/*.console 2>/dev/null; true";
            println!("{}", output(Command::new("sh").args(["-c", logs, dir.trim()])));
        }
        output(script().args(["down", &name]));
        assert!(passed && printed.contains("1 passed"), "the test failed inside its testbed");
        None
    }

    /// Runs a shell script in the testbed's directory, and returns its output. Panics if the script fails.
    #[track_caller]
    pub fn shell(&self, script: &str) -> String {
        output(Command::new("bash").args(["-euc", script]).current_dir(&self.dir)).trim().to_owned()
    }
}

#[track_caller]
fn output(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().expect("the command starts");
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success(),
        "{command:?} failed\n{stdout}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    stdout
}
