//! The scripts that implement CLI commands. Each is rendered for a master, and runs there with `sh -eu` as root, in a
//! temporary directory.

use serde::{Deserialize, Serialize};

/// The script templates with which a component implements CLI commands.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct CommandScripts {
    /// For `castrum logs`: prints the newest `$LIMIT` collected log lines that match `$NODE`, `$COMPONENT`,
    /// `$NAMESPACE`, `$POD`, `$SINCE` (Unix seconds) and `$GREP`, as `TIME NODE SOURCE MESSAGE`. An empty variable matches
    /// every line. `TIME` is RFC 3339 in UTC, and is the same for a line on all masters. With `$HIDE_OWN_ACCESS`, it leaves
    /// out Castrum's own logins.
    pub search_logs: Option<String>,
}

/// Identifies one of the command scripts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandKind {
    SearchLogs,
}

impl CommandKind {
    /// The key under `commands`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::SearchLogs => "searchLogs",
        }
    }
}

impl CommandScripts {
    pub fn templates(&self) -> impl Iterator<Item = &String> {
        self.search_logs.iter()
    }

    pub fn template(&self, kind: CommandKind) -> Option<&String> {
        match kind {
            CommandKind::SearchLogs => self.search_logs.as_ref(),
        }
    }
}
