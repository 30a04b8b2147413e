//! The specification of a bundle: a component's source, and the settings that decide which files the bundle holds.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::StackChoice;
use castrum_config::stack::{DebSource, Source, Stack, StackFiles};
use castrum_model::names::{ComponentName, Digest};

use super::ArtifactError;

/// A source, complete in itself.
#[derive(Debug, Clone, PartialEq)]
pub struct Order {
    /// The source as the stack declares it.
    pub source: Source,
    /// Packages that a node's operating system brings; they and what only they need stay out.
    pub provided: BTreeSet<String>,
    /// The text of a file source; empty for the others.
    pub content: String,
    /// The release that packages are taken from; `None`: the nodes' own. What is pinned stays pinned when another is named.
    pub release: Option<String>,
}

impl Order {
    /// What this is pinned by: another digest means that the component is resolved anew.
    pub fn digest(&self) -> Digest {
        // What the whole stack provides only matters to packages.
        let provided = matches!(self.source, Source::Deb(_)).then_some(&self.provided);
        let all = (&self.source, provided, &self.content);
        Digest::of(&serde_json::to_vec(&all).expect("an order is plain data"))
    }

    /// What is to be resolved from which release: one part, or two where some packages are always the nodes' own. Of what
    /// both bring, the first counts.
    pub(crate) fn parts(&self) -> Vec<Self> {
        let (Source::Deb(deb), Some(release)) = (&self.source, &self.release) else {
            return vec![self.clone()];
        };
        let also = deb.also.get(release).into_iter().flatten();
        let others = deb.packages.difference(&deb.native).chain(also).cloned().collect();
        let of = |packages| Source::Deb(DebSource { packages, ..deb.clone() });
        let provided = self.provided.union(&deb.native).cloned().collect();
        let rest = Self { source: of(others), provided, ..self.clone() };
        if deb.native.is_empty() {
            return vec![rest];
        }
        vec![Self { source: of(deb.native.clone()), release: None, ..self.clone() }, rest]
    }
}

/// The orders of all components of `stack` that have files; `files` is the stack's folder.
pub fn orders(
    stack: &Stack,
    files: &StackFiles,
    choice: &StackChoice,
) -> Result<BTreeMap<ComponentName, Order>, ArtifactError> {
    let mut orders = BTreeMap::new();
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
        orders.insert(name.clone(), Order { source, provided, content, release });
    }
    Ok(orders)
}
