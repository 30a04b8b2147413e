//! Access to sysfs and to the programs of the initramfs.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::error::{Context as _, Error};

const KERNEL_LOG_LINES: usize = 15;

/// Runs a program and returns its standard output.
pub fn run(program: &str, args: &[&str]) -> Result<String, Error> {
    let action = format!("run `{program} {}`", args.join(" "));
    let output = Command::new(program).args(args).output().context(&action)?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let cause = stderr.lines().last().map_or_else(|| output.status.to_string(), str::to_owned);
        return Err(Error::Failed { action, cause });
    }
    Ok(String::from_utf8_lossy_owned(output.stdout))
}

/// The `KEY=VALUE` lines that a program prints. Empty if the program fails.
pub fn properties(program: &str, args: &[&str]) -> BTreeMap<String, String> {
    let output = run(program, args).unwrap_or_default();
    let pairs = output.lines().filter_map(|line| line.split_once('='));
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// The last lines of the kernel log, without the kernel arguments: the base URL gives access to the seed.
pub fn kernel_log() -> Vec<String> {
    let log = run("dmesg", &[]).unwrap_or_default();
    let lines: Vec<_> = log.lines().filter(|line| !line.contains("castrum.url")).collect();
    lines[lines.len().saturating_sub(KERNEL_LOG_LINES)..].iter().map(|&line| line.to_owned()).collect()
}

/// The value of a sysfs attribute, unless it is missing or empty.
pub fn attribute(dir: &Path, name: &str) -> Option<String> {
    let value = fs::read_to_string(dir.join(name)).ok()?;
    Some(value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// The sorted names of the entries of `dir` for which `include` is true.
pub fn list(dir: &Path, include: impl Fn(&Path) -> bool) -> Result<Vec<String>, Error> {
    let entries = fs::read_dir(dir).context(format_args!("read {}", dir.display()))?.flatten();
    let included = entries.filter(|entry| include(&entry.path()));
    let mut names: Vec<_> = included.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    Ok(names)
}

/// Calls `probe` until it returns a value or `timeout` has passed.
pub fn wait_for<T>(timeout: Duration, mut probe: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + timeout;
    loop {
        let value = probe();
        if value.is_some() || Instant::now() >= deadline {
            return value;
        }
        sleep(Duration::from_millis(250));
    }
}
