//! Runs runc on a node without cgroup controllers, where it fails on every resource limit.
//!
//! containerd 1 leaves the limits out with `disable_cgroup`. containerd 2 has no such setting (containerd#10594).

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use serde_json::Value;

#[derive(clap::Args)]
pub struct Args {
    /// The path of runc
    runtime: PathBuf,
    #[arg(last = true)]
    arguments: Vec<String>,
}

/// Keeps the rules for devices, which need no controller.
fn remove_limits(path: &Path) -> Result<()> {
    let mut config: Value = serde_json::from_slice(&std::fs::read(path)?)?;
    if let Some(resources) = config.pointer_mut("/linux/resources").and_then(Value::as_object_mut) {
        resources.retain(|kind, _| kind == "devices");
    }
    Ok(std::fs::write(path, serde_json::to_vec(&config)?)?)
}

pub fn run(Args { runtime, arguments }: Args) -> Result<()> {
    if arguments.iter().any(|argument| argument == "update") {
        return Ok(());
    }
    if let Some(bundle) = arguments.iter().skip_while(|argument| *argument != "--bundle").nth(1) {
        let path = Path::new(bundle).join("config.json");
        remove_limits(&path).with_context(|| format!("failed to edit {}", path.display()))?;
    }
    Err(Command::new(&runtime).args(arguments).exec())
        .with_context(|| format!("failed to run {}", runtime.display()))
}
