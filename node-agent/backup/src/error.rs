//! The errors of this crate. None contains a key or a credential.

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a record from after a key rotation is unreadable with the keyring from before it.
pub(crate) const KEY_MISSING: &str = "its record needs a backup key that this keyring lacks";
const USE_CURRENT_KEYRING: &str = "use the keyring from after the last key rotation";

#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    #[error("failed to access the backup store `{location}`: {cause}")]
    Storage { location: String, cause: String, fix: Option<&'static str> },
    #[error("the credential for `{location}` is not valid; expected {expected}")]
    Credential { location: String, expected: &'static str },
    #[error(
        "`{location}` belongs to a restored or rebuilt cluster: its epoch is {stored}, and this cluster's is {own}"
    )]
    Fenced { location: String, own: u64, stored: u64 },
    #[error("backup `{name}` not found in `{location}`")]
    Missing { name: String, location: String },
    #[error("backup `{name}` is damaged: {cause}")]
    Damaged { name: String, cause: String },
    #[error("cannot tell which backup is the newest, because `{name}` is unreadable: {cause}")]
    NewestUnknown { name: String, cause: String },
    #[error("the keyring lacks the backup key `{id}`")]
    UnknownKey { id: String },
    /// A component's script has exited with an error.
    #[error("{message}")]
    ScriptFailed { message: String, hint: Option<String> },
    /// A component's script could not be run to its end. That says nothing about the data.
    #[error("{message}")]
    ScriptInterrupted { message: String, hint: Option<String> },
    #[error("{0}")]
    Invalid(String),
}

impl Error {
    pub(crate) fn storage(location: &str, cause: impl Into<String>) -> Self {
        Self::Storage { location: location.to_owned(), cause: cause.into(), fix: None }
    }

    pub(crate) fn damaged(name: &str, cause: impl Into<String>) -> Self {
        Self::Damaged { name: name.to_owned(), cause: cause.into() }
    }

    pub fn hint(&self) -> Option<String> {
        let hint: &str = match self {
            Self::Storage { fix: Some(fix), .. } => fix,
            Self::Storage { location, .. } if location.contains("://") => {
                "check the bucket's URL, endpoint and region, and that its credential may list, read, write and delete"
            }
            Self::Storage { .. } => {
                "check the directory's permissions and the free disk space, and try again"
            }
            Self::Credential { .. } => {
                "correct the variable or file that `backup.credentials` names, and run `castrum apply`"
            }
            Self::Fenced { .. } => {
                "finish the restore with `castrum apply`, or the rebuild with `castrum backup restore --all`; \
                 if these machines were replaced, shut them down"
            }
            Self::Missing { .. } => "run `castrum backup list` to see the available backups",
            Self::Damaged { cause, .. } | Self::NewestUnknown { cause, .. } if cause == KEY_MISSING => {
                USE_CURRENT_KEYRING
            }
            Self::Damaged { .. } => {
                "create a new backup or use an older one; this one would not restore the original data"
            }
            Self::NewestUnknown { name, .. } => {
                &format!("name a backup from `castrum backup list`, or run `castrum backup delete {name}`")
            }
            Self::UnknownKey { .. } => USE_CURRENT_KEYRING,
            Self::ScriptFailed { hint, .. } | Self::ScriptInterrupted { hint, .. } => hint.as_deref()?,
            Self::Invalid(_) => return None,
        };
        Some(hint.to_owned())
    }
}
