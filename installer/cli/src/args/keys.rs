//! Arguments of `keys`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{Approval, PlanApproval};

/// Subcommands of `castrum keys`.
#[derive(Debug, Subcommand)]
pub enum Keys {
    /// List the cluster's keys, the nodes' certificates and the administrators
    List,
    /// Replace all keys with new ones while the cluster keeps running
    Rotate(PlanApproval),
    /// Re-encrypt the keyring with a new passphrase or key, also in the backup store
    ///
    /// The new passphrase is read from `CASTRUM_KEYRING_NEW_PASSPHRASE`, or from the file named by
    /// `CASTRUM_KEYRING_NEW_PASSPHRASE_FILE`. If neither is set, a new key is generated.
    Reseal(Approval),
    /// Print the secret code that opens the keyring and the backups on another machine
    RecoveryCode {
        /// Read the code from standard input instead, and save it on this machine
        #[arg(long)]
        enter: bool,
    },
    /// Issue a short-lived client certificate for the admin router
    AdminCert(AdminCert),
}

/// Arguments of `castrum keys admin-cert`.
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
