//! Finds the chart of each release, and pins it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use castrum_artifacts::Cache;
use castrum_config::blueprint::Blueprint;
use castrum_config::software::{CATALOG, ChartRef, Release, ReleaseSource};
use castrum_model::names::ReleaseName;
use castrum_planner::lock::LockedChart;
use semver::{Version, VersionReq};

use super::chart::Chart;
use super::{compose, helm};
use crate::ops::{Error, ErrorClass};

pub type Charts = BTreeMap<ReleaseName, Arc<Chart>>;

/// Where the files of a release are, with its repository looked up.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Location {
    Catalog(String),
    Path(PathBuf),
    Manifests(PathBuf),
    Compose(PathBuf),
    /// The chart `name` in the Helm repository or OCI registry at `url`.
    Remote {
        url: String,
        name: String,
    },
}

impl Location {
    /// Looks up the repository of `source`, which must be the catalog or one of the blueprint's.
    pub fn of(source: &ReleaseSource, blueprint: &Blueprint, base_dir: &Path) -> Self {
        Self::in_repositories(source, &blueprint.repositories, base_dir)
    }

    /// Like [`Self::of`], with the URL or directory of each repository by name.
    pub fn in_repositories(
        source: &ReleaseSource,
        repositories: &BTreeMap<String, String>,
        base_dir: &Path,
    ) -> Self {
        let remote =
            |url: &str, name: &str| Self::Remote { url: url.trim_end_matches('/').into(), name: name.into() };
        match source {
            ReleaseSource::Manifests(path) => Self::Manifests(base_dir.join(path)),
            ReleaseSource::Compose(path) => Self::Compose(base_dir.join(path)),
            ReleaseSource::Chart(ChartRef::Path(path)) => Self::Path(base_dir.join(path)),
            ReleaseSource::Chart(ChartRef::Oci(url)) => {
                let (url, name) = url.rsplit_once('/').unwrap_or((url, ""));
                remote(url, name)
            }
            ReleaseSource::Chart(ChartRef::Repository { repository, name }) => {
                match repositories.get(repository) {
                    Some(url) if url.contains("://") => remote(url, name),
                    Some(dir) => Self::Path(base_dir.join(dir).join(name)),
                    None => Self::Catalog(name.clone()),
                }
            }
        }
    }

    /// Reads the chart without the network. Returns `None` for a remote chart.
    pub fn read(&self) -> Result<Option<Chart>, Error> {
        Ok(Some(match self {
            Self::Catalog(name) => Chart::built_in(name).ok_or_else(|| {
                let names = Chart::built_in_names().collect::<Vec<_>>().join(", ");
                Error::other(format!("the catalog has no package `{CATALOG}/{name}`"))
                    .hint(format!("its packages are {names}"))
            })?,
            Self::Path(path) => Chart::read(path)?,
            Self::Manifests(dir) => Chart::from_manifests(dir)?,
            Self::Compose(path) => compose::read(path)?,
            Self::Remote { .. } => return Ok(None),
        }))
    }
}

/// Whether `version` satisfies a constraint. As in Helm, a full version without an operator must match exactly.
pub fn satisfies(version: &str, constraint: Option<&str>) -> bool {
    let Some(constraint) = constraint else { return true };
    let parse = |text: &str| Version::parse(text.trim_start_matches('v'));
    let Ok(parsed) = parse(version) else { return version == constraint };
    if let Ok(exact) = parse(constraint) {
        return parsed == exact;
    }
    ranges(constraint).flatten().any(|range| range.matches(&parsed))
}

/// Whether [`satisfies`] understands `text`.
pub fn is_constraint(text: &str) -> bool {
    ranges(text).all(|range| range.is_some())
}

/// The alternatives of a constraint. An invalid one is `None`.
fn ranges(constraint: &str) -> impl Iterator<Item = Option<VersionReq>> {
    constraint.split("||").map(|range| {
        let range = range.trim().trim_start_matches('v');
        let bare =
            range.starts_with(|first: char| first.is_ascii_digit()) && !range.contains(['x', 'X', '*']);
        VersionReq::parse(&format!("{}{range}", if bare { "~" } else { "" })).ok()
    })
}

/// Returns the chart of a release and its pin. A remote chart stays at `pinned` while that satisfies the blueprint;
/// otherwise the newest matching version is downloaded. `local` is the chart if it was already read.
pub async fn resolve(
    release: &Release,
    location: &Location,
    local: Option<&Arc<Chart>>,
    pinned: Option<&LockedChart>,
    cache: &Cache,
    channel: Option<&str>,
) -> Result<(Arc<Chart>, LockedChart), Error> {
    let pin = |chart: Arc<Chart>, source, sha256| {
        let version = chart.metadata.version.clone();
        (chart, LockedChart { source, version, sha256 })
    };
    let Location::Remote { url, name } = location else {
        let chart = local.expect("validation has read every local chart");
        return Ok(pin(Arc::clone(chart), release.source.to_string(), chart.digest()));
    };
    let (source, wanted) = (format!("{url}/{name}"), release.version.as_deref());
    let pinned = pinned.filter(|pinned| pinned.source == source && satisfies(&pinned.version, wanted));
    let sha256 = match pinned {
        Some(pinned) if cache.blob(&pinned.sha256).is_some() => pinned.sha256.clone(),
        _ => {
            helm::pull(cache, channel, url, name, pinned.map(|pinned| pinned.version.as_str()).or(wanted))
                .await?
        }
    };
    if let Some(pinned) = pinned.filter(|pinned| pinned.sha256 != sha256) {
        let LockedChart { version, sha256: expected, .. } = pinned;
        let text = format!(
            "version {version} of `{source}` has the digest {sha256}, but the lock file pins {expected}"
        );
        return Err(Error::new(ErrorClass::Refused, text).hint(
            "the publisher replaced this version; if you trust the new content, run `castrum upgrade`",
        ));
    }
    Ok(pin(Arc::new(Chart::read(&cache.blob_path(&sha256))?), source, sha256))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraints_have_the_meaning_that_helm_gives_them() {
        for constraint in
            ["1.2.3", "v1.2.3", "1.2", "1", "1.x", "^1.0.0", "~1.2.0", ">=1.0, <2", "0.x || 1.x"]
        {
            assert!(satisfies("v1.2.3", Some(constraint)), "{constraint}");
        }
        for constraint in ["1.2.0", "1.1", "2.x", ">1.2.3", "latest"] {
            assert!(!satisfies("1.2.3", Some(constraint)), "{constraint}");
        }
    }
}
