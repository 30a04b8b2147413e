//! Arguments of `kubeconfig` and `kubectl`, and the flags that select a kubeconfig.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use castrum_engine::ops::KubeconfigChoice;
use clap::Args;

use super::keys::{parse_ttl, parse_user};
use super::{DEFAULT_BLUEPRINT, Global};

/// The flags of a command that also works without the blueprint and the keyring.
#[derive(Debug, Clone, Default, Args)]
pub struct KubeconfigFlags {
    /// Use this kubeconfig instead of the blueprint and the keyring (default without a blueprint: kubectl's)
    #[arg(id = "kubeconfig", long = "kubeconfig", value_name = "FILE")]
    pub path: Option<PathBuf>,
    /// Use this context of the kubeconfig (default: its current one)
    #[arg(long, value_name = "NAME")]
    pub context: Option<String>,
}

impl KubeconfigFlags {
    /// `None` if the command uses the blueprint and the keyring.
    pub fn choice(&self, global: &Global) -> Option<KubeconfigChoice> {
        let is_requested = self.path.is_some() || self.context.is_some();
        let has_blueprint = global.file != Path::new(DEFAULT_BLUEPRINT) || global.file.exists();
        let is_implied = !has_blueprint && KubeconfigChoice::default_exists();
        (is_requested || is_implied)
            .then(|| KubeconfigChoice { file: self.path.clone(), context: self.context.clone() })
    }
}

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
