//! The sources of components' files, and the versions of a stack.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ComponentName, Digest, is_label};
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use super::{Component, Stack, StackDocument, minor_of, release_of};
use crate::url::is_download_url;

/// Where a component's files come from.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub enum Source {
    /// Debian packages with their library closure.
    Deb(DebSource),
    /// A conda package, pinned by the stack's `packages` or `versions`. Its dependencies are not included.
    Conda(CondaSource),
    /// An archive from a URL, pinned by its digest.
    Tarball(TarballSource),
    /// A file in the stack directory.
    File(FileSource),
    /// The name of a program that is installed next to `castrum`. The bundle has it as `bin/NAME`.
    Program(String),
}

/// Debian packages, extracted side by side.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct DebSource {
    /// The packages to include, with their dependencies, except those that the stack lists as `provided`.
    pub packages: BTreeSet<String>,
    /// The Debian release to take the packages from, unless the blueprint names one. Defaults to the release that
    /// the nodes run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<String>,
    /// Additional dependencies to exclude.
    #[serde(default)]
    pub without: BTreeSet<String>,
    /// Additional packages, keyed by the distribution release that needs them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub also: BTreeMap<String, BTreeSet<String>>,
    /// Symlinks to create in the bundle, from path to target. Maintainer scripts, which would create them,
    /// are not run.
    #[serde(default)]
    pub links: BTreeMap<String, String>,
    /// Only paths under these prefixes are kept; empty: all.
    #[serde(default)]
    pub keep: BTreeSet<String>,
    /// Paths under these prefixes are dropped.
    #[serde(default)]
    pub drop: BTreeSet<String>,
}

/// The files of one conda package.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct CondaSource {
    /// The name of the package.
    pub package: String,
    /// Only paths under these prefixes are kept; empty: all.
    #[serde(default)]
    pub keep: BTreeSet<String>,
}

/// One build of a conda package for `linux-64`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct CondaPackage {
    /// The file name in the channel: `NAME-VERSION-BUILD.conda` or `NAME-VERSION-BUILD.tar.bz2`.
    pub file: String,
    /// The digest of the file.
    pub sha256: Digest,
}

/// A tar archive or a conda package from a URL.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct TarballSource {
    /// An `https://`, `http://` or `file://` URL without credentials or a query. The content is verified against the digest.
    pub url: String,
    /// The digest of the archive as it is served.
    pub sha256: Digest,
    /// How many leading path parts are dropped.
    #[serde(default)]
    pub strip: u32,
    /// Only `files` and the paths under these prefixes are kept. If both are empty, everything is kept.
    #[serde(default)]
    pub keep: BTreeSet<String>,
    /// Files or directories to move, from the path in the bundle to the path in the archive after `strip`.
    #[serde(default)]
    pub files: BTreeMap<String, String>,
}

/// A file in the stack directory.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct FileSource {
    /// The path relative to the stack directory.
    pub path: String,
    /// The destination path in the component's store directory.
    pub target: String,
    /// Whether the file is executable.
    #[serde(default)]
    pub executable: bool,
}

/// A container image with one layer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct OciImage {
    /// The reference under which a container runtime imports the image, with its tag.
    pub name: String,
    /// The program and its arguments.
    pub entrypoint: Vec<String>,
    /// The user that runs the program, as `UID:GID`.
    pub user: String,
}

impl DebSource {
    /// The names in `packages`, which may be written as `name=version`.
    pub fn package_names(&self) -> impl Iterator<Item = &str> {
        self.packages.iter().filter_map(|package| package.split('=').next())
    }
}

impl CondaPackage {
    /// The version in the file name; `None` if that is not the file name of the package `name`.
    pub fn version(&self, name: &str) -> Option<&str> {
        let stem = self.file.strip_suffix(".conda").or_else(|| self.file.strip_suffix(".tar.bz2"))?;
        let (version, build) = stem.strip_prefix(name)?.strip_prefix('-')?.split_once('-')?;
        (!build.contains('-') && !stem.contains('/')).then_some(version)
    }
}

impl Component {
    /// The package whose version is the component's version: the one that `changes.versions` names, or else a
    /// listed one, preferably with the component's `name` in it.
    pub fn main_package<'a>(&'a self, name: &'a ComponentName) -> &'a str {
        let listed = match &self.source {
            Some(Source::Deb(deb)) => {
                let named = deb.package_names().find(|package| package.contains(name.as_str()));
                named.or_else(|| deb.package_names().next())
            }
            Some(Source::Conda(conda)) => Some(conda.package.as_str()),
            Some(Source::Program(program)) => Some(program.as_str()),
            Some(Source::Tarball(_) | Source::File(_)) | None => None,
        };
        self.changes.versions.as_ref().map(|rule| rule.package.as_str()).or(listed).unwrap_or(name.as_str())
    }
}

impl Stack {
    /// The keys of `versions`, oldest first.
    pub fn available_versions(&self) -> Vec<&str> {
        self.versions.keys().map(String::as_str).sorted_by_key(|version| version_numbers(version)).collect()
    }

    /// The version that `apply` installs: the `pinned` one if it satisfies the blueprint's `requested` version, or
    /// else the newest. `None` if the stack has no such version. A result without a patch number stands for
    /// upstream's newest patch release.
    pub fn current_version<'a>(
        &'a self,
        requested: Option<&'a str>,
        pinned: Option<&'a str>,
    ) -> Option<&'a str> {
        let pinned = pinned.filter(|pinned| requested.is_none_or(|requested| satisfies(pinned, requested)));
        let pinned = if self.versions.is_empty() { None } else { pinned };
        match pinned {
            Some(pinned) if self.is_upstream_version(pinned) => Some(pinned),
            Some(pinned) => self.versions.get_key_value(pinned).map(|(version, _)| version.as_str()),
            None => self.newest_version(requested, None),
        }
    }

    /// The newest version that needs no upstream release.
    pub fn packaged_version(&self) -> &str {
        self.available_versions().pop().unwrap_or(&self.version)
    }

    /// The version that `upgrade` installs: the newest that satisfies `requested`. Without a request, it is the next one
    /// on the way from the `pinned` version to the stack's default. A cluster that runs an upstream release follows
    /// upstream, so the result then has no patch number.
    pub fn newest_version<'a>(
        &'a self,
        requested: Option<&'a str>,
        pinned: Option<&'a str>,
    ) -> Option<&'a str> {
        let Some(requested) = requested else {
            return Some(pinned.map_or(self.version.as_str(), |pinned| self.next_towards_default(pinned)));
        };

        let follows_upstream = pinned
            .is_some_and(|pinned| self.is_upstream_version(pinned) && without_patch(pinned) == requested);
        if follows_upstream || self.is_upstream_version(requested) {
            return Some(requested);
        }
        self.newest_packaged(requested)
    }

    /// Never a downgrade, and skips none of upstream's minor versions.
    fn next_towards_default<'a>(&'a self, pinned: &'a str) -> &'a str {
        let is_upstream = self.is_upstream_version(pinned);
        if release_of(pinned) > release_of(&self.version) {
            if is_upstream {
                return without_patch(pinned);
            }
            return if self.versions.contains_key(pinned) { pinned } else { &self.version };
        }

        let minor = |version: &str| release_of(version).as_ref().map(minor_of);
        let mut minors = self.upstream.minor_versions.iter().map(|minor| minor.version.as_str());
        match minors.find(|next| minor(pinned) < minor(next) && minor(next) < minor(&self.version)) {
            None => &self.version,
            Some(next) if is_upstream => next,
            Some(next) => self.newest_packaged(next).unwrap_or(next),
        }
    }

    pub(super) fn newest_packaged(&self, requested: &str) -> Option<&str> {
        self.available_versions().into_iter().rfind(|version| satisfies(version, requested))
    }

    /// The conda package `name` in `version` of the stack.
    pub fn conda_package(&self, version: &str, name: &str) -> Option<&CondaPackage> {
        self.packages.get(name).or_else(|| self.versions.get(version)?.get(name))
    }

    /// Whether the stack's version selects the files of `component`.
    pub fn is_versioned(&self, component: &ComponentName) -> bool {
        let source = self.components.get(component).and_then(|component| component.source.as_ref());
        matches!(source, Some(Source::Conda(conda)) if !self.packages.contains_key(&conda.package))
    }
}

/// Whether `version` is `requested`, or a patch release of it.
fn satisfies(version: &str, requested: &str) -> bool {
    version.strip_prefix(requested).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// The `MAJOR.MINOR` of a `MAJOR.MINOR.PATCH`.
pub fn without_patch(version: &str) -> &str {
    version.rsplit_once('.').map_or(version, |(minor, _)| minor)
}

pub(super) fn is_plain_path(path: &str) -> bool {
    !path.split('/').any(|part| matches!(part, "" | "." | ".."))
}

/// Parses `MAJOR.MINOR.PATCH`.
fn version_numbers(version: &str) -> Option<[u32; 3]> {
    version.split('.').map(|part| part.parse().ok()).collect::<Option<Vec<u32>>>()?.try_into().ok()
}

/// Checks `version`, `packages` and `versions`.
pub(super) fn check_versions(document: &StackDocument, findings: &mut Vec<String>) {
    let StackDocument { version, packages, versions, .. } = document;
    let mut report = |text: String| findings.push(format!("stack.yaml: {text}"));
    let is_upstream = document.upstream.minor_versions.iter().any(|minor| satisfies(version, &minor.version));
    if !versions.is_empty() && !versions.contains_key(version) && !is_upstream {
        report(format!("`version` is {version}, which is not in `versions` or `upstream.minorVersions`"));
    }
    for (version, own) in versions {
        if version_numbers(version).is_none() {
            report(format!("`versions` has the key `{version}`, which is not `MAJOR.MINOR.PATCH`"));
        }
        for name in own.keys().filter(|name| packages.contains_key(*name)) {
            report(format!("the package `{name}` is in both `packages` and version {version}"));
        }
    }
    for (name, package) in packages.iter().chain(versions.values().flatten()) {
        if package.version(name).is_none() {
            report(format!("`{}` is not `{name}-VERSION-BUILD` with `.conda` or `.tar.bz2`", package.file));
        }
    }
}

pub(super) fn check(component: &Component, document: &StackDocument, report: &mut impl FnMut(&str)) {
    let mut listed = Vec::new();
    match &component.source {
        Some(Source::Deb(deb)) => {
            listed.extend(deb.package_names());
            if deb.release.as_ref().is_some_and(|release| !is_label(release)) {
                report("`release` must be the name of a Debian release, such as `trixie`");
            }
        }
        Some(Source::Conda(CondaSource { package, .. })) => {
            listed.push(package.as_str());
            let versions = &document.versions;
            let is_versioned = !versions.is_empty() && versions.values().all(|own| own.contains_key(package));
            if !is_versioned && !document.packages.contains_key(package) {
                report(&format!(
                    "the conda package `{package}` must be in `packages` or in each of `versions`"
                ));
            }
        }
        Some(Source::Tarball(tarball)) if !is_download_url(&tarball.url) => {
            report("`url` must be an `https://`, `http://` or `file:///` URL without credentials or a query");
        }
        Some(Source::Tarball(tarball)) => {
            for path in tarball.files.keys().filter(|path| !is_plain_path(path)) {
                report(&format!(
                    "`files` has the key `{path}`, which is not a relative path without `.` and `..`"
                ));
            }
        }
        None if component.image.is_some() => report("has an `image`, but no `source`"),
        Some(Source::Program(program)) if !is_label(program) => {
            report("`program` must be a file name of lowercase letters, digits and `-`");
        }
        Some(Source::File(_) | Source::Program(_)) | None => {}
    }

    for (package, files) in &component.conda_files {
        listed.push(package);
        let is_kept =
            |path: &String| matches!(&component.source, Some(Source::Deb(deb)) if deb.keep.contains(path));
        if !document.packages.contains_key(package) || !files.keys().all(is_kept) {
            report(&format!(
                "`condaFiles.{package}` needs an entry in `packages`, and a `deb` source that keeps its paths"
            ));
        }
    }
    super::upstream::check_files(component, &listed, document, report);

    let mut patches = component.changes.versions.iter().flat_map(|rule| &rule.upgrade_from);
    if let Some(version) = patches.find(|version| version_numbers(version).is_none()) {
        report(&format!("`upgradeFrom` has `{version}`, which is not `MAJOR.MINOR.PATCH`"));
    }
    if let Some(rule) = &component.changes.versions
        && !listed.contains(&rule.package.as_str())
    {
        report(&format!("`changes` refers to the package `{}`, which is not in `packages`", rule.package));
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use super::*;

    /// A stack with these versions, of which 1.9.2 is the default.
    fn read(versions: &[&str], package: &str) -> Result<Stack, String> {
        let mut text = format!(
            "apiVersion: castrum.stack/v2\nname: a\nversion: 1.9.2\ndescription: A.\ncomponents:\n  a: {{category: \
             storage, description: A., roles: [master], source: {{conda: {{package: {package}}}}}}}\nversions:\n"
        );
        for version in versions {
            let sha256 = "a".repeat(64);
            writeln!(text, "  {version}: {{p: {{file: p-{version}-h0.conda, sha256: {sha256}}}}}").unwrap();
        }
        Stack::read(&[("stack.yaml".to_owned(), text)].into()).map_err(|error| error.to_string())
    }

    #[test]
    fn apply_keeps_the_pinned_version_and_upgrade_takes_the_newest() {
        let stack = read(&["1.1.0", "1.9.2", "1.9.10", "1.10.0"], "p").unwrap();
        for (requested, pinned, current, newest) in [
            (None, None, Some("1.9.2"), Some("1.9.2")),
            (None, Some("1.1.0"), Some("1.1.0"), Some("1.9.2")),
            (None, Some("1.10.0"), Some("1.10.0"), Some("1.10.0")),
            (None, Some("1.8.0"), None, Some("1.9.2")),
            (Some("1.9"), Some("1.9.2"), Some("1.9.2"), Some("1.9.10")),
            (Some("1.9"), Some("1.1.0"), Some("1.9.10"), Some("1.9.10")),
            (Some("1.9.2"), Some("1.9.10"), Some("1.9.2"), Some("1.9.2")),
            (Some("1.1"), Some("1.10.0"), Some("1.1.0"), Some("1.1.0")),
            (Some("1.2"), None, None, None),
        ] {
            let found = (stack.current_version(requested, pinned), stack.newest_version(requested, pinned));
            assert_eq!(found, (current, newest), "{requested:?} with {pinned:?} pinned");
        }
    }

    #[test]
    fn upgrade_approaches_an_upstream_default_one_minor_version_at_a_time() {
        let stack = Stack::read(&crate::stacks::files("kubernetes").unwrap()).unwrap();
        assert_eq!(stack.current_version(None, None), Some("1.37"));

        for (pinned, next) in [
            ("1.32.3", "1.33.4"),
            ("1.33.13", "1.34"),
            ("1.34.3", "1.35"),
            ("1.36.4", "1.37"),
            ("1.37.0", "1.37"),
            ("1.37.2", "1.37"),
            ("1.99.1", "1.99"),
        ] {
            assert_eq!(stack.current_version(None, Some(pinned)), Some(pinned));
            assert_eq!(stack.newest_version(None, Some(pinned)), Some(next), "{pinned}");
        }
    }

    #[test]
    fn default_version_and_conda_packages_must_be_listed() {
        assert!(read(&["1.1.0"], "p").unwrap_err().contains("1.9.2, which is not in `versions`"));
        assert!(read(&["1.9.2"], "q").unwrap_err().contains("the conda package `q` must be in"));
    }
}
