//! How a component's data is backed up, as data: scripts of the stack, rendered for the master that runs them.
//!
//! Each is run by `sh -eu` as root, in a scratch folder of its own that is removed when it ends, however it ends.

use serde::{Deserialize, Serialize};

/// The scripts by which a component's data is backed up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct BackupScripts {
    /// The package whose version tells the form of the data; the stack's own version does if left out.
    #[serde(default)]
    pub engine: Option<String>,
    /// The template of the script that writes a consistent copy of the data to the file `snapshot`, and on one line of
    /// standard output what is in it, as a JSON object.
    pub take: String,
    /// The template of the script that reads such a copy from standard input, brings it to life beside what runs, and
    /// writes what it found in it, as the other does.
    pub verify: String,
    /// The template of the script that lays such a copy down in the place of a node's data, while its process does not run.
    /// It is given the path of the copy and the id of the restore, keeps what was there, and may be run again.
    pub restore: String,
}

/// One of the scripts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScriptKind {
    /// Takes a copy of the data.
    Take,
    /// Tries a copy.
    Verify,
    /// Lays a copy down.
    Restore,
}

impl BackupScripts {
    /// The paths of all templates.
    pub fn templates(&self) -> [&String; 3] {
        [&self.take, &self.verify, &self.restore]
    }

    /// The path of one template.
    pub fn template(&self, kind: ScriptKind) -> &str {
        match kind {
            ScriptKind::Take => &self.take,
            ScriptKind::Verify => &self.verify,
            ScriptKind::Restore => &self.restore,
        }
    }
}
