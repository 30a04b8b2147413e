//! Arguments of `kubeconfig` and `kubectl`, and the flags that select a kubeconfig.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use castrum_engine::ops::KubeconfigChoice;
use castrum_project::error::Error;
use clap::Args;

use super::Global;
use super::keys::parse_user;

const DAY: u32 = 86_400;
/// The API issues no token for a shorter time.
const MIN_TOKEN_TTL: u32 = 600;
const MAX_TOKEN_TTL: u32 = 365 * DAY;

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
        let is_implied = !global.has_blueprint() && KubeconfigChoice::default_exists();
        (is_requested || is_implied)
            .then(|| KubeconfigChoice { file: self.path.clone(), context: self.context.clone() })
    }
}

/// Arguments of `castrum kubeconfig`.
#[derive(Debug, Args)]
pub struct Kubeconfig {
    /// User from the blueprint, who gets a token (default: a certificate for an administrator, named after your login)
    #[arg(long, value_name = "NAME", value_parser = parse_user)]
    pub user: Option<String>,
    /// Lifetime: for a user 10m to 365d (default: 90d), and for an administrator at most 24h (default: 8h)
    #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
    pub ttl: Option<u32>,
    /// URL of the API (default: the cluster's stable address, or else a reachable master)
    #[arg(long, value_name = "URL", value_parser = parse_server)]
    pub server: Option<String>,
    /// File to write, or `-` for standard output (default: a file in `.castrum/`)
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
}

impl Kubeconfig {
    /// In seconds.
    pub fn lifetime(&self) -> Result<u32, Error> {
        match (&self.user, self.ttl) {
            (None, None) => Ok(8 * 3600),
            (Some(_), None) => Ok(90 * DAY),
            (None, Some(ttl @ ..=DAY)) | (Some(_), Some(ttl @ MIN_TOKEN_TTL..=MAX_TOKEN_TTL)) => Ok(ttl),
            (None, Some(_)) => Err(Error::usage(
                "an administrator's certificate lasts at most 24h, because it cannot be revoked",
            )
            .hint("for a token that lasts longer, pass `--user` with a user from the blueprint")),
            (Some(_), Some(_)) => Err(Error::usage("a token lasts from 10m to 365d").hint("change `--ttl`")),
        }
    }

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

fn parse_lifetime(text: &str) -> Result<u32, &'static str> {
    let days = text.strip_suffix('d').and_then(|days| days.parse::<u32>().ok()?.checked_mul(DAY));
    let seconds = days.or_else(|| castrum_config::document::duration(text)?.as_secs().try_into().ok());
    seconds.filter(|seconds| *seconds > 0).ok_or("use a duration such as `30m`, `8h` or `90d`")
}

fn parse_server(text: &str) -> Result<String, &'static str> {
    let is_valid = text.strip_prefix("https://").is_some_and(|rest| !rest.is_empty());
    is_valid.then(|| text.to_owned()).ok_or("use a URL such as `https://127.0.0.1:6443`")
}
