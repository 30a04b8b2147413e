//! The specification of a bundle: a component's source, and the settings that decide which files the bundle holds.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::StackConfig;
use castrum_config::stack::{DebSource, Source, Stack, StackFiles};
use castrum_model::names::{ComponentName, Digest};

use super::ArtifactError;

/// All inputs needed to resolve and bundle one component.
#[derive(Debug, Clone, PartialEq)]
pub struct ArtifactSpec {
    /// The source as the stack declares it.
    pub source: Source,
    /// Packages that the node's operating system provides. Bundles omit them and the dependencies that only
    /// they need.
    pub provided: BTreeSet<String>,
    /// The content of a file source; empty for other sources.
    pub content: String,
    /// The Debian release to take packages from; `None` means the nodes' release. Changing it does not
    /// invalidate existing pins.
    pub release: Option<String>,
}

impl ArtifactSpec {
    /// The digest of all fields but `release`. If the lock file has another, the pins are resolved again.
    pub fn digest(&self) -> Digest {
        // The provided packages affect only Debian package sources.
        let provided = matches!(self.source, Source::Deb(_)).then_some(&self.provided);
        Digest::of_json(&(&self.source, provided, &self.content))
    }

    /// Splits the spec by Debian release. Returns two specs if some packages are `native`, that is, must come
    /// from the nodes' release; otherwise one. If both resolve a package, the first spec's version is used.
    pub(crate) fn split_by_release(&self) -> Vec<Self> {
        let (Source::Deb(deb), Some(release)) = (&self.source, &self.release) else {
            return vec![self.clone()];
        };
        let also = deb.also.get(release).into_iter().flatten();
        let others = deb.packages.difference(&deb.native).chain(also).cloned().collect();
        let source_for = |packages| Source::Deb(DebSource { packages, ..deb.clone() });
        let provided = self.provided.union(&deb.native).cloned().collect();
        let rest = Self { source: source_for(others), provided, ..self.clone() };
        if deb.native.is_empty() {
            return vec![rest];
        }
        vec![Self { source: source_for(deb.native.clone()), release: None, ..self.clone() }, rest]
    }
}

/// Returns the spec of each component of `stack` that has a source. `files` is the content of the stack
/// directory.
pub fn artifact_specs(
    stack: &Stack,
    files: &StackFiles,
    choice: &StackConfig,
) -> Result<BTreeMap<ComponentName, ArtifactSpec>, ArtifactError> {
    let mut artifact_specs = BTreeMap::new();
    for (name, component) in &stack.components {
        let Some(source) = &component.source else { continue };
        let (mut provided, mut content) = (stack.provided.clone(), String::new());
        match source {
            Source::Deb(deb) => provided.extend(deb.without.iter().cloned()),
            Source::Tarball(_) => {}
            Source::File(file) => {
                let missing = || ArtifactError::NoFile { component: name.clone(), path: file.path.clone() };
                files.get(&file.path).ok_or_else(missing)?.clone_into(&mut content);
            }
        }
        let release = choice.release_of(name.as_str()).filter(|_| matches!(source, Source::Deb(_)));
        let (source, release) = (source.clone(), release.map(str::to_owned));
        artifact_specs.insert(name.clone(), ArtifactSpec { source, provided, content, release });
    }
    Ok(artifact_specs)
}
