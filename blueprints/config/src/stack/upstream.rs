//! The releases that the projects of a stack publish themselves. They serve every version that has no package.

use std::collections::BTreeMap;

use castrum_model::names::ComponentName;
use castrum_model::os::Architecture;
use semver::{Version, VersionReq};
use serde::{Deserialize, Serialize};

use super::{Component, Stack, StackDocument, VersionRule, minor_of, release_of};
use crate::blueprint::StackConfig;
use crate::url::is_download_url;

/// Where a stack's projects publish their releases, and which versions work together.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Upstream {
    /// The projects, by name. The one without a `version` has the version of the stack.
    pub projects: BTreeMap<String, UpstreamProject>,
    /// The path, below the URL of that project, of the file that names the newest patch release of `{minor}`.
    pub newest_patch: String,
    /// The minor versions of the stack, oldest first. The last entry's requirements also apply to later versions.
    pub minor_versions: Vec<MinorVersion>,
}

/// A project that publishes programs with their checksums.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct UpstreamProject {
    /// The URL below which all releases are. A blueprint can name a mirror of it.
    pub url: String,
    /// The path of the file with the SHA-256 of `{path}` in `{version}`: the bare digest, or the output of `sha256sum`.
    pub checksums: String,
    /// The Go module, without a suffix such as `/v2`, under which vulnerability databases list the project.
    pub go_module: Option<String>,
    /// The default version.
    pub version: Option<String>,
    /// The versions that work with the stack's templates, such as `>=3.5.24, <3.7`.
    pub supported: Option<String>,
    /// How the project signs its releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signature: Option<ReleaseSignature>,
}

/// The signature of a project's releases.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ReleaseSignature {
    /// The kind of signature.
    pub format: SignatureFormat,
    /// The path of the file that `format` needs, with `{version}` and `{path}`.
    pub file: String,
    /// The identities in Sigstore's certificates, with `{version}`, or the fingerprints of PGP's signing keys in upper case.
    pub signers: Vec<String>,
    /// The identity provider in Sigstore's certificates.
    pub issuer: Option<String>,
    /// The first signed version.
    pub since: Option<String>,
}

impl ReleaseSignature {
    pub fn applies_to(&self, version: &str) -> bool {
        self.since.as_deref().and_then(release_of) <= release_of(version)
    }
}

/// A kind of signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum SignatureFormat {
    /// `file` with the suffixes `.sig` and `.cert` is the output of `cosign sign-blob`.
    Cosign,
    /// `file` is a Sigstore bundle with an in-toto statement.
    Attestation,
    /// The checksum file has a cleartext signature, and lists a tar of the sources. `file` is the armored keyring in that tar.
    Pgp,
}

/// The support period and the requirements of one minor version of a stack.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct MinorVersion {
    /// `MAJOR.MINOR`.
    pub version: String,
    /// The last day with security fixes, as `YYYY-MM-DD`.
    pub end_of_life: String,
    /// The versions of other projects that this version needs, such as `>=2.2` or `~1.7.28 || >=2.1.5`.
    #[serde(default)]
    pub requires: BTreeMap<String, String>,
}

/// One file of an upstream release.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct UpstreamFile {
    /// A key of `upstream.projects`.
    pub project: String,
    /// The package of the component's `source` that this file replaces. The lock file lists the file under that name.
    pub package: String,
    /// The path below the project's URL, with `{version}`, and `{arch}` for `amd64` or `arm64`.
    pub path: String,
    /// The project's own names for `{arch}`, such as `amd64: x86_64`.
    #[serde(default, skip_serializing)]
    pub arch_names: BTreeMap<String, String>,
    /// For a program that is not in an archive, its path in the bundle.
    pub executable: Option<String>,
    /// How many leading path parts of the archive are dropped.
    #[serde(default)]
    pub strip: u32,
    /// The files to take, from the path in the bundle to the path in the archive after `strip`.
    #[serde(default)]
    pub files: BTreeMap<String, String>,
}

impl UpstreamFile {
    /// The file with `{arch}` replaced.
    #[must_use]
    pub fn for_architecture(&self, architecture: Architecture) -> Self {
        let name = self.arch_names.get(architecture.as_str()).map_or(architecture.as_str(), String::as_str);
        Self { path: self.path.replace("{arch}", name), ..self.clone() }
    }

    pub fn path_in(&self, version: &str) -> String {
        self.path.replace("{version}", version)
    }
}

impl Upstream {
    /// The name of the project that has the version of the stack.
    pub fn main_project(&self) -> Option<&str> {
        self.projects.iter().find(|(_, project)| project.version.is_none()).map(|(name, _)| name.as_str())
    }

    /// The entry that applies to `version` of the stack. `None` if the version is too old.
    pub fn minor_version(&self, version: &str) -> Option<&MinorVersion> {
        self.minor_versions.iter().rfind(|minor| release_of(&minor.version) <= release_of(version))
    }

    /// A requirement that `version` of a declared `project` does not meet in `stack_version`.
    pub fn unmet_requirement(&self, stack_version: &str, project: &str, version: &Version) -> Option<&str> {
        let of_minor = self.minor_version(stack_version).and_then(|minor| minor.requires.get(project));
        let mut requirements =
            of_minor.into_iter().chain(&self.projects[project].supported).map(String::as_str);
        requirements
            .find(|text| alternatives(text).is_ok_and(|all| !all.iter().any(|range| range.matches(version))))
    }
}

/// Parses a requirement, whose ranges are separated by `||`.
fn alternatives(requirement: &str) -> Result<Vec<VersionReq>, semver::Error> {
    requirement.split("||").map(VersionReq::parse).collect()
}

impl Stack {
    /// Whether `version`, which may lack its patch number, can come only from upstream.
    pub fn is_upstream_version(&self, version: &str) -> bool {
        self.newest_packaged(version).is_none() && self.upstream.minor_version(version).is_some()
    }

    /// Whether the component `name` takes its `upstream` files in place of its `source`.
    pub fn uses_upstream(&self, name: &ComponentName, choice: &StackConfig, version: &str) -> bool {
        let is_selected = |file: &UpstreamFile| {
            self.is_upstream_version(version) || choice.component_versions.contains_key(&file.project)
        };
        !choice.sources.contains_key(name.as_str()) && self.components[name].upstream.iter().any(is_selected)
    }
}

/// The next version on the way from `installed` to `target`, which is never a downgrade. A package with a `rule`
/// migrates its data, so it enters another minor version only if it `may_migrate`.
pub fn next_version(
    installed: Version,
    target: Version,
    rule: Option<&VersionRule>,
    may_migrate: bool,
) -> Version {
    let rule = match rule {
        Some(rule) if minor_of(&installed) < minor_of(&target) => rule,
        _ => return installed.max(target),
    };
    match rule.missing_patch(&installed) {
        Some(patch) => patch,
        None if may_migrate => target,
        None => installed,
    }
}

pub(super) fn check(upstream: &Upstream, findings: &mut Vec<String>) {
    let mut report = |text: String| findings.push(format!("stack.yaml: `upstream` {text}"));
    let Upstream { projects, minor_versions, .. } = upstream;
    if *upstream != Upstream::default()
        && projects.values().filter(|project| project.version.is_none()).count() != 1
    {
        report("needs exactly one project without a `version`".to_owned());
    }
    for (name, project) in projects {
        if !is_download_url(&project.url) {
            report(format!("has an invalid `url` for `{name}`"));
        }
        if project.version.as_ref().is_some_and(|version| Version::parse(version).is_err()) {
            report(format!("has a `version` for `{name}` that is not `MAJOR.MINOR.PATCH`"));
        }
    }

    let mut previous = None;
    for MinorVersion { version, .. } in minor_versions {
        let parsed = Version::parse(&format!("{version}.0")).ok();
        if parsed <= previous {
            report(format!(
                "has the minor version `{version}`, which is not `MAJOR.MINOR` or is out of order"
            ));
        }
        previous = parsed;
    }

    let supported = projects.iter().filter_map(|(name, project)| Some((name, project.supported.as_ref()?)));
    for (name, requirement) in supported.chain(minor_versions.iter().flat_map(|minor| &minor.requires)) {
        if !projects.contains_key(name) || alternatives(requirement).is_err() {
            report(format!("has the invalid requirement `{name}: {requirement}`"));
        }
    }
}

/// `listed` has the packages of the component's source.
pub(super) fn check_files(
    component: &Component,
    listed: &[&str],
    document: &StackDocument,
    report: &mut impl FnMut(&str),
) {
    for UpstreamFile { project, package, executable, files, .. } in &component.upstream {
        if !document.upstream.projects.contains_key(project) {
            report(&format!("`upstream` names the undeclared project `{project}`"));
        }
        if !listed.contains(&package.as_str()) {
            report(&format!("`upstream` replaces the package `{package}`, which `source` does not list"));
        }
        if executable.is_some() != files.is_empty() {
            report(&format!("`upstream` needs either `executable` or `files` for `{package}`"));
        }
        for path in executable.iter().chain(files.keys()).filter(|path| !super::source::is_plain_path(path)) {
            report(&format!("`upstream` has `{path}`, which is not a relative path without `.` and `..`"));
        }
    }
}
