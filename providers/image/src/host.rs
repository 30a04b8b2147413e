//! Runs programs and reads files on this host, and converts the errors to provider failures.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};

use castrum_model::names::Digest;
use castrum_provider::{Failure, FailureClass};
use sha2::{Digest as _, Sha256};

/// How many lines from the end of a failed program's error output appear in the failure.
const ERROR_LINES: usize = 6;

/// Returns a `map_err` adapter that reports `failed to ACTION PATH: CAUSE`.
pub fn file_error(action: &'static str, path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| {
        let class = match error.kind() {
            io::ErrorKind::PermissionDenied => FailureClass::Denied,
            io::ErrorKind::StorageFull => FailureClass::Exhausted,
            io::ErrorKind::NotFound => FailureClass::Invalid,
            _ => FailureClass::Transient,
        };
        Failure::new(class, format!("failed to {action} `{}`: {error}", path.display()))
    }
}

/// Runs `command` with a short `input` on its standard input, and returns its standard output.
pub fn run(command: &mut Command, input: &str) -> Result<String, Failure> {
    let program = command.get_program().to_string_lossy().into_owned();
    let spawn_error = |error: io::Error| {
        Failure::unsupported(format!("failed to run `{program}`: {error}"))
            .with_hint(format!("install {}", package_of(&program)))
    };
    command.env("LC_ALL", "C").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(spawn_error)?;
    if let Some(mut stdin) = child.stdin.take() {
        // If the program exits without reading its input, its exit status explains more than the broken pipe.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output().map_err(spawn_error)?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy_owned(output.stdout));
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let lines: Vec<&str> = stderr.lines().filter(|line| !line.trim().is_empty()).collect();
    let cause = lines[lines.len().saturating_sub(ERROR_LINES)..].join("; ");
    Err(Failure::transient(format!("`{program}` failed: {cause}")))
}

fn package_of(program: &str) -> String {
    match program {
        "qemu-img" => "the Debian package `qemu-utils`".to_owned(),
        _ => format!("the package that provides `{program}`"),
    }
}

/// The SHA-256 digest of a file.
pub fn sha256_of(path: &Path) -> Result<Digest, Failure> {
    let mut file = File::open(path).map_err(file_error("open", path))?;
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; 1 << 20];
    loop {
        match file.read(&mut buffer).map_err(file_error("read", path))? {
            0 => return Ok(Digest::from_bytes(hasher.finalize().into())),
            length => hasher.update(&buffer[..length]),
        }
    }
}

/// Turns a `NotFound` error into `None`.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Identifies this host by a hash of its machine ID (machine-id(5) forbids exposing the ID), or else by its host name.
pub fn host_identity() -> String {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default().trim().to_owned();
    match read("/etc/machine-id") {
        id if id.is_empty() => format!("host {}", read("/proc/sys/kernel/hostname")),
        id => format!("host {}", Digest::of(format!("castrum\0{id}").as_bytes()).short()),
    }
}
