//! Manages the container images in the registries on the masters.

use std::collections::BTreeSet;
use std::path::Path;

use castrum_config::stack::KubernetesComponent;
use castrum_kube_api::images::StoredImage;
use castrum_model::names::{Digest, NodeName};
use castrum_planner::event::EventKind;
use castrum_planner::plan::{StepId, StepReason};
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_project::stack_features::require_component;
use castrum_software::recipe::{repository_and_tag, split_image};
use castrum_state::events::Events;
use futures_util::future::LocalBoxFuture;
use itertools::Itertools;
use schemars::JsonSchema;
use serde::Serialize;

use super::Software;
use super::images::{ImageBuilder, distinct};
use crate::access::environment::cache;
use crate::access::kube_calls::{DeleteImage, ListImages, MissingImages, PushImage};
use crate::access::master_command::Masters;
use crate::notifier::Notifier;

/// A file with an OCI archive. It may be temporary, and is kept until it is dropped.
pub(crate) type ArchiveFile = Box<dyn AsRef<Path>>;

/// An image that the cluster's registry must have.
pub(crate) struct RegistryImage<'a> {
    /// The repository, without the registry's host name.
    pub(crate) name: String,
    pub(crate) tag: String,
    /// The digest of the image's manifest.
    pub(crate) digest: Digest,
    /// Awaited only if a master lacks the image.
    pub(crate) archive: LocalBoxFuture<'a, Result<ArchiveFile, Error>>,
}

impl RegistryImage<'_> {
    fn reference(&self) -> String {
        format!("{}:{}@sha256:{}", self.name, self.tag, self.digest)
    }
}

/// Pushes the built images of packages to the masters that lack them.
pub(crate) async fn push_package_images(
    context: &Context,
    notifier: &dyn Notifier,
    software: &Software,
    events: &Events,
) -> Result<(), Error> {
    let recipes = software.recipes_of_chosen(&context.blueprint, &BTreeSet::new())?;
    let built = distinct(&recipes)?.into_iter().filter_map(|recipe| {
        let repository = repository_and_tag(&recipe.name);
        let (name, tag) = split_image(&repository)?;
        let pin = software.pins.images.get(&recipe.name)?;
        let archive = Box::pin(async move {
            let archive =
                ImageBuilder::new(&context.blueprint, &cache()?, events).archive(recipe, pin.clone()).await?;
            Ok(Box::new(archive) as ArchiveFile)
        });
        let digest = pin.digest.clone()?;
        Some(RegistryImage { name: name.to_owned(), tag: tag.to_owned(), digest, archive })
    });

    push_missing(context, notifier, built.collect(), events).await
}

/// Asks each reachable master once which of `images` it lacks, and pushes those.
pub(crate) async fn push_missing(
    context: &Context,
    notifier: &dyn Notifier,
    images: Vec<RegistryImage<'_>>,
    events: &Events,
) -> Result<(), Error> {
    if images.is_empty() {
        return Ok(());
    }

    let registry = Registry::connect(context, notifier).await?;
    let references = images.iter().map(RegistryImage::reference).collect();
    let missing = registry.masters.call(|_| true, &MissingImages(references)).await?;

    for image in images {
        let reference = image.reference();
        let lacks_image = |node: &NodeName| missing.get(node).is_some_and(|list| list.contains(&reference));
        if !missing.keys().any(lacks_image) {
            continue;
        }

        let id = StepId::PushImage { name: format!("{}:{}", image.name, image.tag) };
        events.emit(EventKind::StepStarted { id: id.clone(), reason: StepReason::ImageNotInRegistry });
        let archive = image.archive.await?;
        let pushed = registry.push(lacks_image, &image.name, &image.tag, (*archive).as_ref()).await?;
        if !pushed.reference.ends_with(&reference) {
            return Err(Error::other(format!("the registry stored `{reference}` as `{}`", pushed.reference))
                .hint("check that the stack's version of crane stores a manifest unchanged"));
        }

        let outcome = format!("stored on {}", pushed.masters.iter().join(", "));
        events.emit(EventKind::StepDone { id, outcome });
    }
    Ok(())
}

/// The registries of the reachable masters.
pub(crate) struct Registry<'a> {
    masters: Masters<'a>,
    size_mib: u64,
}

impl<'a> Registry<'a> {
    pub(crate) async fn connect(context: &'a Context, notifier: &'a dyn Notifier) -> Result<Self, Error> {
        let kubernetes = require_component(&context.stack, KubernetesComponent::Registry)?;
        let masters = Masters::connect(context, notifier).await?;
        Ok(Self { masters, size_mib: kubernetes.registry_size_mib(&context.blueprint.stack) })
    }

    /// The pushes that any master has, sorted.
    pub(crate) async fn list(&self) -> Result<Vec<StoredImage>, Error> {
        let lists = self.masters.call(|_| true, &ListImages).await?;
        Ok(push_history(lists.into_values().flatten().collect()))
    }

    /// `is_chosen` must select at least one of the masters.
    pub(crate) async fn push(
        &self,
        is_chosen: impl Fn(&NodeName) -> bool,
        name: &str,
        tag: &str,
        archive: &Path,
    ) -> Result<PushedImage, Error> {
        let call =
            PushImage { archive, name, tag, time: jiff::Timestamp::now(), registry_size_mib: self.size_mib };
        let digests = self.masters.call(is_chosen, &call).await?;

        let digest = digests.values().next().expect("at least one master succeeded");
        if digests.values().any(|other| other != digest) {
            return Err(Error::other("the masters computed different digests for the image")
                .hint("run `castrum apply` so that all masters run the same versions, then push again"));
        }
        let reference = format!("registry.castrum.internal/{name}:{tag}@{digest}");
        Ok(PushedImage { reference, masters: digests.into_keys().collect() })
    }

    /// Deletes `last` and the earlier pushes of its tag.
    pub(crate) async fn delete(&self, last: &StoredImage) -> Result<(), Error> {
        self.masters.call(|_| true, &DeleteImage(last)).await.map(drop)
    }
}

/// Sorts the pushes that masters have listed, drops repeated ones, and marks the superseded ones.
pub(crate) fn push_history(mut images: Vec<StoredImage>) -> Vec<StoredImage> {
    images.sort();
    // During an upgrade, masters can report different sizes for one push.
    images.dedup_by(|a, b| a.name == b.name && a.tag == b.tag && a.pushed == b.pushed);

    for pushes in images.chunk_by_mut(|a, b| a.name == b.name && a.tag == b.tag) {
        pushes.iter_mut().rev().skip(1).for_each(|earlier| earlier.superseded = true);
    }
    images
}

#[derive(Debug, Serialize, JsonSchema)]
pub struct PushedImage {
    /// The reference for workloads, with its digest.
    pub reference: String,
    /// The masters that stored the image. Empty for a push with a kubeconfig.
    pub masters: Vec<NodeName>,
}
