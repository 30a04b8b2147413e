//! The scripts that implement CLI commands. Each is rendered for a node, usually a master, and runs there with `sh -eu` as root, in a
//! temporary directory.

use serde::{Deserialize, Serialize};

/// The script templates with which a component implements CLI commands.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct CommandScripts {
    /// For `castrum logs`: prints the newest `$LIMIT` collected log lines that match `$NODE`, `$COMPONENT`,
    /// `$NAMESPACE`, `$POD`, `$SINCE` (Unix seconds) and `$GREP`, as `TIME NODE SOURCE MESSAGE`. An empty variable matches
    /// every line. `TIME` is RFC 3339 in UTC, and is the same for a line on all masters. With `$HIDE_OWN_ACCESS`, it leaves
    /// out Castrum's own logins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub search_logs: Option<String>,
    /// For `castrum image push`: stores the image archive on standard input as `$NAME:$TAG`, and prints the reference for
    /// workloads. `$PUSHED` is the time of the push in Unix milliseconds, and is the same on all masters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub push_image: Option<String>,
    /// For `castrum apply`: reads one `NAME:TAG@sha256:DIGEST` per line from standard input, and prints the lines for which
    /// the master's registry does not have that tag with that digest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing_images: Option<String>,
    /// For `castrum image list`: prints a JSON list of all pushes, each with `name`, `tag`, `digest`, `bytes` and `pushed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub list_images: Option<String>,
    /// For `castrum image delete`: deletes the pushes of `$NAME:$TAG` up to the time `$PUSHED`, and frees their space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delete_image: Option<String>,
    /// For `castrum volume` and for plans that delete machines: reads a `StorageQuery` from standard input, and prints a
    /// `StorageReport`. `blueprints/model/src/volumes.rs` defines both JSON documents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inspect_volumes: Option<String>,
    /// For `castrum backup`, on any node: reads a `ResticRequest` from the first line of standard input, and then reaches the
    /// repository through standard input and output. `blueprints/model/src/restic.rs` defines the messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_restic: Option<String>,
}

/// Identifies one of the command scripts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandKind {
    SearchLogs,
    PushImage,
    MissingImages,
    ListImages,
    DeleteImage,
    InspectVolumes,
    RunRestic,
}

impl CommandKind {
    /// The key under `commands`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::SearchLogs => "searchLogs",
            Self::PushImage => "pushImage",
            Self::MissingImages => "missingImages",
            Self::ListImages => "listImages",
            Self::DeleteImage => "deleteImage",
            Self::InspectVolumes => "inspectVolumes",
            Self::RunRestic => "runRestic",
        }
    }
}

impl CommandScripts {
    pub fn templates(&self) -> impl Iterator<Item = &String> {
        [
            &self.search_logs,
            &self.push_image,
            &self.missing_images,
            &self.list_images,
            &self.delete_image,
            &self.inspect_volumes,
            &self.run_restic,
        ]
        .into_iter()
        .flatten()
    }

    pub fn template(&self, kind: CommandKind) -> Option<&String> {
        match kind {
            CommandKind::SearchLogs => self.search_logs.as_ref(),
            CommandKind::PushImage => self.push_image.as_ref(),
            CommandKind::MissingImages => self.missing_images.as_ref(),
            CommandKind::ListImages => self.list_images.as_ref(),
            CommandKind::DeleteImage => self.delete_image.as_ref(),
            CommandKind::InspectVolumes => self.inspect_volumes.as_ref(),
            CommandKind::RunRestic => self.run_restic.as_ref(),
        }
    }
}
