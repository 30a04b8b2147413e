//! The specification of a bundle: a component's source, and the settings that decide which files the bundle holds.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::{SourceOverride, StackConfig};
use castrum_config::stack::{
    Component, DebSource, FileSource, OciImage, Source, Stack, StackFiles, TarballSource, UpstreamFile,
};
use castrum_model::names::{ComponentName, Digest};
use castrum_model::os::Architecture;
use castrum_model::package::LockedPackage;
use rattler_conda_types::{Channel, ChannelConfig, Subdir};
use serde::Serialize;

use super::{ArtifactError, Result, UpstreamSource, project_url};

const DEFAULT_CHANNEL: &str = "conda-forge";

/// All inputs needed to resolve and bundle one component.
#[derive(Debug, Clone, PartialEq)]
pub struct ArtifactSpec {
    pub source: ResolvedSource,
    pub architecture: Architecture,
    /// Archives whose files join those of Debian packages.
    pub extra: Vec<Archive>,
    /// Packages that the node's operating system provides. Bundles omit them and the dependencies that only
    /// they need.
    pub provided: BTreeSet<String>,
    /// Whether the stack expects no library from the node except glibc.
    pub self_contained: bool,
    /// The container image to pack the files into.
    pub image: Option<OciImage>,
    /// Whether the bundle is a layer of a container image, which brings its own C library and may have other layers.
    pub is_layer: bool,
    /// The Debian release to take packages from; `None` means the default suite. Changing it does not
    /// invalidate existing pins.
    pub release: Option<String>,
}

/// A component's source, with the blueprint's version, channel and overrides applied.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub enum ResolvedSource {
    Deb(DebSource),
    Archive(Archive),
    /// The caller pins each file with an [`UpstreamClient`](crate::UpstreamClient).
    Upstream(Vec<UpstreamSource>),
    /// A file of the stack, with its content.
    File(FileSource, String),
    /// A local program, by name. The caller adds it to the cache, and pins it as the only package.
    Program(String),
}

/// A tar archive or a conda package, and the files to take from it.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Archive {
    /// Not part of any digest, so that a change of mirror changes nothing in the cluster.
    #[serde(skip)]
    pub url: String,
    pub sha256: Digest,
    /// The name and version under which the lock file lists the archive, if it has a version.
    pub package: Option<(String, String)>,
    pub strip: u32,
    pub keep: BTreeSet<String>,
    /// Paths to move, from the path in the bundle to the path in the archive.
    pub files: BTreeMap<String, String>,
    /// The directory of the bundle that receives the archive's root.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub into: Option<String>,
    /// If the download is a single program, its path in the bundle.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub executable: Option<String>,
    /// Symlinks to create, from path to target.
    pub links: BTreeMap<String, String>,
}

impl Archive {
    /// All files of the archive at `url`.
    pub fn new(url: String, sha256: Digest) -> Self {
        let (keep, files, links) = Default::default();
        Self { url, sha256, package: None, strip: 0, keep, files, into: None, executable: None, links }
    }

    pub(crate) fn locked_package(&self) -> Option<LockedPackage> {
        let (name, version) = self.package.clone()?;
        let architecture = Architecture::Amd64.to_string();
        Some(LockedPackage { name, version, architecture, sha256: self.sha256.clone(), size: 0, path: None })
    }
}

impl ArtifactSpec {
    pub fn new(source: ResolvedSource) -> Self {
        Self {
            source,
            architecture: Architecture::default(),
            extra: Vec::new(),
            provided: BTreeSet::new(),
            self_contained: false,
            image: None,
            is_layer: false,
            release: None,
        }
    }

    /// The digest of the inputs that select the files. If the lock file has another, the pins are resolved again.
    pub fn digest(&self) -> Digest {
        let mut digest =
            Digest::of_json(&(&self.source, self.is_deb().then_some(&self.provided), &self.image));
        if !self.architecture.is_default() {
            digest = Digest::of_json(&(digest, self.architecture));
        }
        if self.extra.is_empty() { digest } else { Digest::of_json(&(digest, &self.extra)) }
    }

    /// Whether the bundle has files of a conda package or a tarball, which a stack or a blueprint names only for amd64.
    pub fn has_fixed_archive(&self) -> bool {
        matches!(self.source, ResolvedSource::Archive(_)) || !self.extra.is_empty()
    }

    pub fn is_deb(&self) -> bool {
        matches!(self.source, ResolvedSource::Deb(_))
    }

    /// The downloads other than Debian packages, for the pinned `packages`.
    pub(crate) fn archives(&self, packages: &[LockedPackage]) -> Vec<Archive> {
        match &self.source {
            ResolvedSource::Archive(archive) => vec![archive.clone()],
            ResolvedSource::Upstream(files) => {
                files.iter().filter_map(|file| Some(file.archive(file.pin_in(packages)?))).collect()
            }
            ResolvedSource::Deb(_) => self.extra.clone(),
            ResolvedSource::File(..) | ResolvedSource::Program(_) => Vec::new(),
        }
    }

    /// The lock file's entry for an archive that has a version. It is known without a download.
    pub fn archive_package(&self) -> Option<LockedPackage> {
        let ResolvedSource::Archive(archive) = &self.source else { return None };
        archive.locked_package()
    }

    /// The name of the local program that the bundle holds, if it holds one.
    pub fn program(&self) -> Option<&str> {
        let ResolvedSource::Program(name) = &self.source else { return None };
        Some(name)
    }

    /// The spec with the packages that `also` lists for its release.
    pub(crate) fn with_release_packages(&self) -> Self {
        let mut spec = self.clone();
        if let (ResolvedSource::Deb(deb), Some(release)) = (&mut spec.source, &self.release) {
            deb.packages.extend(deb.also.get(release).into_iter().flatten().cloned());
        }
        spec
    }
}

/// Returns the spec of each component that has a source, for `version` of `stack`. `files` is the content of the
/// stack directory.
pub fn artifact_specs(
    stack: &Stack,
    files: &StackFiles,
    choice: &StackConfig,
    version: &str,
    architecture: Architecture,
) -> Result<BTreeMap<ComponentName, ArtifactSpec>> {
    let self_contained = stack.provided.iter().all(|name| name == "libc6" || !name.starts_with("lib"));
    let mut specs = BTreeMap::new();
    for (name, component) in &stack.components {
        let Some(declared) = &component.source else { continue };
        let source = match (choice.sources.get(name.as_str()), declared) {
            (Some(archive), _) => ResolvedSource::Archive(override_archive(name, component, archive)),
            (None, _) if stack.uses_upstream(name, choice, version) => {
                let resolve = |file| upstream_source(stack, choice, version, file, architecture);
                ResolvedSource::Upstream(component.upstream.iter().map(resolve).collect())
            }
            (None, Source::Deb(deb)) => ResolvedSource::Deb(DebSource { release: None, ..deb.clone() }),
            (None, Source::Conda(conda)) => ResolvedSource::Archive(Archive {
                keep: conda.keep.clone(),
                ..conda_archive(stack, choice, version, &conda.package)?
            }),
            (None, Source::Tarball(tarball)) => {
                let TarballSource { url, sha256, strip, keep, files } = tarball.clone();
                ResolvedSource::Archive(Archive { strip, keep, files, ..Archive::new(url, sha256) })
            }
            (None, Source::Program(program)) => ResolvedSource::Program(program.clone()),
            (None, Source::File(file)) => {
                let missing = || ArtifactError::NoFile { component: name.clone(), path: file.path.clone() };
                ResolvedSource::File(file.clone(), files.get(&file.path).ok_or_else(missing)?.clone())
            }
        };

        let mut provided = stack.provided.clone();
        let mut release = None;
        if let Source::Deb(deb) = declared {
            provided.extend(deb.without.iter().cloned());
            release = choice.release_of(name.as_str(), deb.release.as_deref()).map(str::to_owned);
        }

        let mut extra = Vec::new();
        if matches!(source, ResolvedSource::Deb(_)) {
            for (package, files) in &component.conda_files {
                let archive = conda_archive(stack, choice, version, package)?;
                extra.push(Archive { files: files.clone(), ..archive });
            }
        }

        let spec = ArtifactSpec {
            source,
            architecture,
            extra,
            provided,
            self_contained,
            image: component.image.clone(),
            is_layer: false,
            release,
        };
        specs.insert(name.clone(), spec);
    }
    Ok(specs)
}

fn upstream_source(
    stack: &Stack,
    choice: &StackConfig,
    version: &str,
    file: &UpstreamFile,
    architecture: Architecture,
) -> UpstreamSource {
    let project = &stack.upstream.projects[&file.project];
    let url = project_url(&file.project, &project.url, &choice.mirrors);
    UpstreamSource {
        version: match project.version {
            Some(_) => choice.component_versions.get(&file.project).cloned(),
            None => Some(version.to_owned()),
        },
        is_mirror: url != project.url.trim_end_matches('/'),
        url,
        checksums: project.checksums.clone(),
        signature: project.signature.clone(),
        file: file.for_architecture(architecture),
        architecture,
    }
}

fn conda_archive(stack: &Stack, choice: &StackConfig, version: &str, name: &str) -> Result<Archive> {
    let missing = || ArtifactError::NoCondaPackage { name: name.to_owned(), version: version.to_owned() };
    let pinned = stack.conda_package(version, name).ok_or_else(missing)?;
    let package = Some((name.to_owned(), pinned.version(name).ok_or_else(missing)?.to_owned()));
    let url = conda_url(choice.channel.as_deref(), Subdir::Linux64, &pinned.file)?;
    Ok(Archive { package, ..Archive::new(url, pinned.sha256.clone()) })
}

/// The URL of a package's `file` in `channel`, which is a name or a URL.
pub(crate) fn conda_url(channel: Option<&str>, subdir: Subdir, file: &str) -> Result<String> {
    // The root directory is only used for relative paths, which a blueprint cannot contain.
    let config = ChannelConfig::default_with_root_dir("/".into());
    let channel = Channel::from_str(channel.unwrap_or(DEFAULT_CHANNEL), &config);
    let directory = channel.map_err(|_| ArtifactError::InvalidChannel)?.platform_url(subdir);
    Ok(format!("{directory}{file}"))
}

/// The blueprint's archive, reduced to the paths that the component's own source would provide.
fn override_archive(name: &ComponentName, component: &Component, archive: &SourceOverride) -> Archive {
    let SourceOverride { url, sha256, version, strip, files } = archive.clone();
    let (keep, links) = match component.source.clone() {
        Some(Source::Deb(deb)) => (deb.keep, deb.links),
        Some(Source::Conda(conda)) => (conda.keep, BTreeMap::new()),
        Some(Source::Tarball(tarball)) => {
            (tarball.keep.into_iter().chain(tarball.files.into_keys()).collect(), BTreeMap::new())
        }
        Some(Source::File(file)) => ([file.target].into(), BTreeMap::new()),
        Some(Source::Program(program)) => ([format!("bin/{program}")].into(), BTreeMap::new()),
        None => Default::default(),
    };
    let package = version.map(|version| (component.main_package(name).to_owned(), version));
    Archive { url, sha256, package, strip, keep, files, into: None, executable: None, links }
}
