//! Arguments of `keys` and `admin-cert`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{Approval, BlueprintOption};

/// Arguments of `castrum keys`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Keys {
    /// The subcommand. Without one, the keys are listed.
    #[command(subcommand)]
    pub command: Option<KeysCommand>,
    #[command(flatten)]
    pub blueprint: BlueprintOption,
}

/// Subcommands of `castrum keys`.
#[derive(Debug, Subcommand)]
pub enum KeysCommand {
    /// Replace all keys with new ones while the cluster keeps running
    Rotate(KeysChange),
    /// Re-encrypt the keyring with a new passphrase or key, which future backups also use
    ///
    /// The new passphrase is read from `CASTRUM_KEYRING_NEW_PASSPHRASE`, or from the file named by
    /// `CASTRUM_KEYRING_NEW_PASSPHRASE_FILE`. If neither is set, a new key is generated.
    Reseal(KeysChange),
}

/// Arguments of `castrum keys rotate` and `castrum keys reseal`.
#[derive(Debug, Args)]
pub struct KeysChange {
    #[command(flatten)]
    pub blueprint: BlueprintOption,
    #[command(flatten)]
    pub approval: Approval,
}

impl Keys {
    pub fn file(&self) -> &std::path::Path {
        match &self.command {
            None => &self.blueprint.file,
            Some(KeysCommand::Rotate(args) | KeysCommand::Reseal(args)) => &args.blueprint.file,
        }
    }
}

/// Arguments of `castrum admin-cert`.
#[derive(Debug, Args)]
pub struct AdminCert {
    /// Directory for admin.crt, admin.key and ca.crt; existing files are replaced
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
    /// Name of the person, used as the certificate's common name
    #[arg(long, value_name = "NAME", default_value = "admin", value_parser = parse_user)]
    pub user: String,
    /// Lifetime, such as 30m or 8h; at most 24h, because a certificate cannot be revoked
    #[arg(long, value_name = "DURATION", default_value = "8h", value_parser = parse_ttl)]
    pub ttl: u32,
    #[command(flatten)]
    pub blueprint: BlueprintOption,
}

/// A common name has at most 64 characters (RFC 5280, appendix A.1).
pub(super) fn parse_user(text: &str) -> Result<String, &'static str> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "._-@+:".contains(c);
    let valid = (1..=64).contains(&text.len()) && text.chars().all(allowed);
    valid.then(|| text.to_owned()).ok_or("use 1 to 64 letters, digits or characters of `._-@+:`")
}

pub(super) fn parse_ttl(text: &str) -> Result<u32, &'static str> {
    let seconds = castrum_config::document::seconds(text).filter(|seconds| *seconds > 0);
    seconds.ok_or("use a duration from 1s to 24h, such as `30m` or `8h`")
}
