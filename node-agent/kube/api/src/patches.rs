//! Tells the masters where the patch releases of the installed versions would appear.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// In the system namespace. Only the CLI writes it.
pub const CONFIG_MAP: &str = "patch-sources";
/// A [`PatchSources`].
pub const SOURCES_KEY: &str = "sources";
/// The Unix time in milliseconds until which `watch` installs or reports the patch releases itself.
pub const WATCHED_UNTIL_KEY: &str = "watched-until";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PatchSources {
    /// For each upstream project, the URLs of which one exists if the project has a newer patch release.
    pub projects: BTreeMap<String, Vec<String>>,
    /// For the URL of each `Packages.xz` of Debian's security archive, the installed versions of each package.
    pub package_lists: BTreeMap<String, InstalledVersions>,
}

pub type InstalledVersions = BTreeMap<String, BTreeSet<String>>;
