//! Resolves a stack's package names to exact versions, normally with two apt invocations for the whole stack.

use std::collections::BTreeMap;
use std::env;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use castrum_model::names::{ComponentName, Digest};
use castrum_model::package::LockedPackage;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};

use super::packages::{self, Paragraph, SelectedPackage};
use super::{Apt, ArtifactError, ArtifactSpec, Cache, ListFreshness, ResolvedSource, Result};

/// Maximum number of concurrent apt solver runs. Each is CPU-bound, and more bring no gain.
const SOLVERS: usize = 2;

/// Part of the cache key. Increment it whenever the same inputs start to resolve to different packages.
const FORMAT: u32 = 2;

/// The configuration items that name the files from which apt selects packages (apt.conf(5), "Directories").
const APT_INPUTS: [&str; 7] = [
    "Dir::Etc::main/f",
    "Dir::Etc::parts/d",
    "Dir::Etc::preferences/f",
    "Dir::Etc::preferencesparts/d",
    "Dir::Etc::sourcelist/f",
    "Dir::Etc::sourceparts/d",
    "Dir::State::lists/d",
];

/// The packages that apt selected, by name.
type Solution = BTreeMap<String, SelectedPackage>;

/// Pins the exact packages of each component, dependencies included, sorted by name. An archive is pinned
/// as one package if it has a version.
///
/// All packages of a Debian release are solved together, so all components get the same versions. If
/// components conflict, each one is solved separately. Solving takes seconds, so the result is cached until apt's
/// package lists or configuration change.
pub async fn resolve(
    apt: &Apt,
    cache: &Cache,
    specs: &BTreeMap<ComponentName, ArtifactSpec>,
    lists: ListFreshness,
) -> Result<BTreeMap<ComponentName, Vec<LockedPackage>>> {
    let mut releases: BTreeMap<Option<String>, BTreeMap<ComponentName, ArtifactSpec>> = BTreeMap::new();
    for (component, spec) in specs {
        let release = spec.release.clone().filter(|_| spec.is_deb());
        releases.entry(release).or_default().insert(component.clone(), spec.with_release_packages());
    }
    if !specs.values().any(ArtifactSpec::is_deb) {
        return resolve_parts(apt, cache, specs).await;
    }
    let mut inputs = Vec::from(apt.paths(cache, APT_INPUTS).await?);
    inputs.extend(env::var_os("APT_CONFIG").map(PathBuf::from));
    for release in releases.keys().flatten() {
        inputs.push(cache.release_dir(release)?.join("lists"));
    }
    if lists == ListFreshness::Cached
        && let Some(pinned) = cache.cached_result(&cache_key(apt, specs, &inputs))
    {
        return Ok(pinned);
    }
    let mut solvers = Vec::new();
    for (release, parts) in releases {
        solvers.push((apt.for_release(cache, release.as_deref(), lists).await?, parts));
    }
    // `for_release` may have downloaded package lists.
    let key = cache_key(apt, specs, &inputs);
    let mut pinned = BTreeMap::new();
    for (apt, parts) in solvers {
        pinned.extend(resolve_parts(&apt, cache, &parts).await?);
    }
    cache.record_result(&key, &pinned)?;
    Ok(pinned)
}

/// The digest of the specs, apt's options, and the state of the files `inputs` and of the files directly in them.
fn cache_key(apt: &Apt, specs: &BTreeMap<ComponentName, ArtifactSpec>, inputs: &[PathBuf]) -> Digest {
    let children = inputs.iter().filter_map(|path| path.read_dir().ok()).flatten().flatten();
    let state = |path: PathBuf| {
        let file = path.metadata().ok().filter(std::fs::Metadata::is_file)?;
        // Apt copies a list's modification time from the server, so only the change time shows every update.
        Some((path.display().to_string(), (file.ino(), file.len(), file.ctime(), file.ctime_nsec())))
    };
    let files = inputs.iter().cloned().chain(children.map(|entry| entry.path()));
    let files: BTreeMap<_, _> = files.filter_map(state).collect();
    let specs: Vec<_> = specs.iter().map(|(name, spec)| (name, spec.digest(), &spec.release)).collect();
    Digest::of_json(&("resolve", FORMAT, apt, specs, files))
}

async fn resolve_parts(
    apt: &Apt,
    cache: &Cache,
    specs: &BTreeMap<ComponentName, ArtifactSpec>,
) -> Result<BTreeMap<ComponentName, Vec<LockedPackage>>> {
    let solved = solve_all(apt, cache, specs).await?;
    let described = describe(apt, cache, &solved).await?;
    let mut solutions: BTreeMap<Option<ComponentName>, BTreeMap<String, Paragraph>> = BTreeMap::new();
    for (component, solution) in solved {
        let paragraphs = solutions.entry(component).or_default();
        for choice in solution.into_values() {
            let found = described.get(&choice).ok_or_else(|| no_digest(&choice.name, &choice.version))?;
            paragraphs.insert(choice.name, found.clone());
        }
    }
    let mut pinned = BTreeMap::new();
    for (component, spec) in specs {
        let mut packages = Vec::from_iter(spec.archive_package());
        let solution = solutions.get(&Some(component.clone())).or_else(|| solutions.get(&None));
        if let (ResolvedSource::Deb(deb), Some(solution)) = (&spec.source, solution) {
            let roots: Vec<String> = deb.package_names().map(str::to_owned).collect();
            let missing = |detail| ArtifactError::Unsatisfiable { packages: roots.join(" "), detail };
            let found = packages::closure(solution, &roots, &spec.provided).map_err(missing)?;
            packages = found.into_values().map(to_locked_package).collect::<Result<_>>()?;
        }
        pinned.insert(component.clone(), packages);
    }
    Ok(pinned)
}

/// Returns one joint solution under the key `None`, or one per component if their packages conflict.
async fn solve_all(
    apt: &Apt,
    cache: &Cache,
    specs: &BTreeMap<ComponentName, ArtifactSpec>,
) -> Result<BTreeMap<Option<ComponentName>, Solution>> {
    let mut requested: Vec<(ComponentName, Vec<String>)> = Vec::new();
    for (component, spec) in specs {
        if let ResolvedSource::Deb(deb) = &spec.source {
            requested.push((component.clone(), deb.packages.iter().cloned().collect()));
        }
    }
    if requested.is_empty() {
        return Ok(BTreeMap::new());
    }
    let mut all: Vec<String> = requested.iter().flat_map(|(_, packages)| packages.clone()).collect();
    all.sort_unstable();
    all.dedup();
    match solve(apt, cache, &all).await {
        Err(ArtifactError::Unsatisfiable { .. }) if requested.len() > 1 => {
            let each = requested.into_iter().map(|(component, packages)| async move {
                solve(apt, cache, &packages).await.map(|solution| (Some(component), solution))
            });
            stream::iter(each).buffer_unordered(SOLVERS).try_collect().await
        }
        result => result.map(|solution| BTreeMap::from([(None, solution)])),
    }
}

async fn solve(apt: &Apt, cache: &Cache, packages: &[String]) -> Result<Solution> {
    let printed = apt.solve(cache, packages).await?;
    let choices = printed.lines().filter_map(packages::parse_uri_line);
    Ok(choices.map(|choice| (choice.name.clone(), choice)).collect())
}

/// Fetches the control paragraph of every solved package with one `apt-cache show`.
async fn describe(
    apt: &Apt,
    cache: &Cache,
    solved: &BTreeMap<Option<ComponentName>, Solution>,
) -> Result<BTreeMap<SelectedPackage, Paragraph>> {
    let mut specs: Vec<String> =
        solved.values().flat_map(BTreeMap::values).map(SelectedPackage::spec).collect();
    specs.sort_unstable();
    specs.dedup();
    if specs.is_empty() {
        return Ok(BTreeMap::new());
    }
    let shown = apt.show(cache, &specs).await?;
    let mut described = BTreeMap::new();
    for paragraph in packages::parse_paragraphs(&shown) {
        // Two archives may have different builds of the same version. The size identifies the build that apt
        // selected.
        let Paragraph { name, version, arch, size, .. } = paragraph.clone();
        described.entry(SelectedPackage { name, version, arch, size }).or_insert(paragraph);
    }
    Ok(described)
}

pub(crate) fn to_locked_package(paragraph: &Paragraph) -> Result<LockedPackage> {
    let Paragraph { name, version, arch: architecture, size, sha256, path, .. } = paragraph.clone();
    let sha256 = sha256.parse().map_err(|_| no_digest(&name, &version))?;
    Ok(LockedPackage { name, version, architecture, sha256, size, path: Some(path) })
}

fn no_digest(name: &str, version: &str) -> ArtifactError {
    ArtifactError::NoDigest { name: name.to_owned(), version: version.to_owned() }
}
