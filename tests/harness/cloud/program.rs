//! Finds and starts the executables under test.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use castrum_model::names::ClusterId;
use castrum_model::settings::Settings;
use castrum_provider::{CallTimeouts, Executable, Failure, Hello, ProcessProvider};

use super::Cloud;
use crate::cluster::site;

/// The CLI: `CASTRUM_BIN`, or the one that `make build` installs.
pub fn castrum() -> PathBuf {
    std::env::var_os("CASTRUM_BIN").map_or_else(|| crate::binary_path("castrum"), PathBuf::from)
}

/// The provider's executable, which is beside the CLI.
pub fn provider_executable(cloud: Cloud) -> PathBuf {
    let path = castrum().with_file_name(format!("castrum-provider-{cloud}"));
    assert!(path.is_file(), "`{}` does not exist: run `make lint-{cloud}`", path.display());
    path
}

/// Writes a script into `dir` that runs the provider with `environment`, and returns its path. If `environment` has
/// `CASTRUM_TEST_LOG`, the provider's log goes to that file.
pub fn write_wrapper(cloud: Cloud, dir: &Path, environment: &BTreeMap<String, String>) -> PathBuf {
    let quoted = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
    // The developer's own credentials would take precedence over those in a test's home directory.
    let mut text = "#!/bin/sh\nunset GOOGLE_APPLICATION_CREDENTIALS\n".to_owned();
    for (name, value) in environment {
        writeln!(text, "export {name}={}", quoted(value)).expect("writing to a `String` cannot fail");
    }
    text += "[ -z \"$CASTRUM_TEST_LOG\" ] || exec 2>> \"$CASTRUM_TEST_LOG\"\n";
    let executable = quoted(&provider_executable(cloud).to_string_lossy());
    writeln!(text, "exec {executable} \"$@\"").expect("writing to a `String` cannot fail");
    let path = dir.join(format!("castrum-provider-{cloud}"));
    write_executable(&path, &text);
    path
}

/// Writes an executable through a child process. A concurrently forked process would inherit our write
/// descriptor, and a file that is open for writing cannot be executed.
fn write_executable(path: &Path, text: &str) {
    let script = "cat > \"$0\" && chmod 755 \"$0\"";
    let mut shell =
        Command::new("sh").args(["-c", script]).arg(path).stdin(Stdio::piped()).spawn().expect("sh runs");
    let mut input = shell.stdin.take().expect("a pipe");
    input.write_all(text.as_bytes()).expect("`sh` reads the script");
    drop(input);
    assert!(shell.wait().expect("sh ends").success(), "failed to write `{}`", path.display());
}

/// Starts the provider `program` for a cluster, and performs the handshake.
pub async fn start_provider(
    cloud: Cloud,
    program: &Path,
    cluster: &ClusterId,
    settings: &Settings,
) -> Result<ProcessProvider, Failure> {
    let hello = Hello::new(cluster.clone(), site(), settings.clone());
    ProcessProvider::start(Executable::at(cloud.name(), program), hello, CallTimeouts::default()).await
}
