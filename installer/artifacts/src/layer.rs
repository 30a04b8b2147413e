//! The layers of the container images that packages declare. A layer is built as a bundle, because a `tar.zst` is a
//! valid OCI layer.

use std::collections::BTreeSet;

use castrum_config::stack::DebSource;
use castrum_model::names::{Digest, is_label};
use castrum_model::os::Architecture;
use rattler_conda_types::Subdir;
use serde::{Deserialize, Serialize};

use super::spec::conda_url;
use super::{Archive, ArtifactSpec, ResolvedSource, Result, paths};

/// The source of one layer's files.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub enum Layer {
    /// Debian packages with all of their dependencies, except those in `without`.
    Deb(DebSource),
    /// One conda package without its dependencies.
    Conda(CondaLayer),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CondaLayer {
    #[serde(default)]
    subdir: CondaSubdir,
    /// `NAME-VERSION-BUILD.conda` or `NAME-VERSION-BUILD.tar.bz2`.
    file: String,
    sha256: Digest,
    /// Only the package's paths under these prefixes are kept; empty: all.
    #[serde(default)]
    keep: BTreeSet<String>,
    /// The directory of the image that receives the files.
    #[serde(default = "default_directory")]
    into: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
enum CondaSubdir {
    #[default]
    #[serde(rename = "linux-64")]
    Linux64,
    #[serde(rename = "noarch")]
    NoArch,
}

fn default_directory() -> String {
    "usr/local".to_owned()
}

impl Layer {
    /// Checks the fields that become paths or URLs, because any chart can declare a layer.
    pub fn check(&self) -> Result<(), String> {
        match self {
            Self::Deb(deb) => check_deb(deb),
            Self::Conda(conda) if conda.name_and_version().is_none() => {
                Err("`file` must be `NAME-VERSION-BUILD` with `.conda` or `.tar.bz2`".to_owned())
            }
            Self::Conda(conda) if conda.into.split('/').any(|part| matches!(part, "" | "." | "..")) => {
                Err("`into` must be a relative path without `.` and `..`, such as `opt/app`".to_owned())
            }
            Self::Conda(_) => Ok(()),
        }
    }

    pub fn exists_for(&self, architecture: Architecture) -> bool {
        architecture == Architecture::Amd64
            || !matches!(self, Self::Conda(CondaLayer { subdir: CondaSubdir::Linux64, .. }))
    }

    /// The spec of the layer's bundle. `channel` is the blueprint's conda channel.
    pub fn spec(&self, channel: Option<&str>, architecture: Architecture) -> Result<ArtifactSpec> {
        let spec = match self {
            Self::Deb(deb) => ArtifactSpec {
                provided: deb.without.clone(),
                release: deb.release.clone(),
                ..ArtifactSpec::new(ResolvedSource::Deb(DebSource { release: None, ..deb.clone() }))
            },
            Self::Conda(conda) => ArtifactSpec::new(ResolvedSource::Archive(conda.archive(channel)?)),
        };
        Ok(ArtifactSpec { is_layer: true, architecture, ..spec })
    }
}

impl CondaLayer {
    fn name_and_version(&self) -> Option<(String, String)> {
        let stem = self.file.strip_suffix(".conda").or_else(|| self.file.strip_suffix(".tar.bz2"))?;
        let (name, version) = stem.rsplit_once('-')?.0.rsplit_once('-')?;
        has_only(stem, "._+!-").then(|| (name.to_owned(), version.to_owned()))
    }

    fn archive(&self, channel: Option<&str>) -> Result<Archive> {
        let subdir = match self.subdir {
            CondaSubdir::Linux64 => Subdir::Linux64,
            CondaSubdir::NoArch => Subdir::NoArch,
        };
        let into = paths::merged_usr(&self.into);
        Ok(Archive {
            package: self.name_and_version(),
            keep: self.keep.iter().map(|path| format!("{into}/{path}")).collect(),
            into: Some(into),
            ..Archive::new(conda_url(channel, subdir, &self.file)?, self.sha256.clone())
        })
    }
}

fn check_deb(deb: &DebSource) -> Result<(), String> {
    let is_package =
        |text: &str| text.starts_with(|c: char| c.is_ascii_alphanumeric()) && has_only(text, ".+-=:~");
    if let Some(package) = deb.packages.iter().find(|package| !is_package(package)) {
        return Err(format!(
            "`{}` is not a Debian package's `NAME` or `NAME=VERSION`",
            package.escape_debug()
        ));
    }
    if deb.packages.is_empty() {
        return Err("`packages` is empty".to_owned());
    }
    if deb.release.as_ref().is_some_and(|release| !is_label(release)) {
        return Err("`release` must be the name of a Debian release, such as `trixie`".to_owned());
    }
    if !deb.also.is_empty() {
        return Err("`also` applies only to the components of a stack".to_owned());
    }
    Ok(())
}

/// Whether `text` consists of ASCII letters, digits and `punctuation`.
fn has_only(text: &str, punctuation: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}
