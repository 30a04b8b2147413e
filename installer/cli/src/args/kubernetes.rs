//! Arguments of `kubeconfig` and `kubectl`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::Args;

use super::keys::{parse_ttl, parse_user};

/// Arguments of `castrum kubeconfig`.
#[derive(Debug, Args)]
pub struct Kubeconfig {
    /// User from the blueprint (default: an administrator, named after your login)
    #[arg(long, value_name = "NAME", value_parser = parse_user)]
    pub user: Option<String>,
    /// Lifetime, such as 30m or 8h; at most 24h, because a certificate cannot be revoked
    #[arg(long, value_name = "DURATION", default_value = "8h", value_parser = parse_ttl)]
    pub ttl: u32,
    /// URL of the API (default: the cluster's stable address, or else a reachable master)
    #[arg(long, value_name = "URL", value_parser = parse_server)]
    pub server: Option<String>,
    /// File to write, or `-` for standard output (default: a file in `.castrum/`)
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
}

impl Kubeconfig {
    pub fn is_to_stdout(&self) -> bool {
        self.out.as_deref() == Some(Path::new("-"))
    }
}

/// Arguments of `castrum kubectl`.
#[derive(Debug, Args)]
pub struct Kubectl {
    /// URL of the API (default: the cluster's stable address, or else a reachable master)
    #[arg(long, value_name = "URL", value_parser = parse_server)]
    pub server: Option<String>,
    /// Arguments for kubectl; put `--` before them if the first one is a flag
    #[arg(trailing_var_arg = true, required = true, value_name = "ARGS")]
    pub arguments: Vec<OsString>,
}

fn parse_server(text: &str) -> Result<String, &'static str> {
    let is_valid = text.strip_prefix("https://").is_some_and(|rest| !rest.is_empty());
    is_valid.then(|| text.to_owned()).ok_or("use a URL such as `https://127.0.0.1:6443`")
}
