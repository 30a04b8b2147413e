//! Pushes container images to the registries on the masters.

use std::collections::BTreeSet;
use std::path::Path;

use castrum_config::stack::CommandKind;
use castrum_model::names::{Digest, NodeName};
use castrum_planner::event::EventKind;
use castrum_planner::plan::{StepId, StepReason};
use castrum_software::recipe::{repository_and_tag, split_image};
use castrum_state::events::Events;
use castrum_state::text::clean;
use futures_util::future::LocalBoxFuture;
use schemars::JsonSchema;
use serde::Serialize;

use super::Software;
use super::images::{ImageBuilder, distinct};
use crate::access::environment::cache;
use crate::access::master_command::{Masters, open};
use crate::error::Error;
use crate::notifier::Notifier;
use crate::project::context::Context;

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
    let recipes = software.recipes_of_chosen(context, &BTreeSet::new())?;
    let built = distinct(&recipes)?.into_iter().filter_map(|recipe| {
        let repository = repository_and_tag(&recipe.name);
        let (name, tag) = split_image(&repository)?;
        let pin = software.pins.images.get(&recipe.name)?;
        let archive = Box::pin(async move {
            let archive = ImageBuilder::new(context, &cache()?, events).archive(recipe, pin.clone()).await?;
            Ok(Box::new(archive) as ArchiveFile)
        });
        Some(RegistryImage {
            name: name.to_owned(),
            tag: tag.to_owned(),
            digest: pin.digest.clone()?,
            archive,
        })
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

    let masters = Masters::connect(context, notifier, CommandKind::MissingImages).await?;
    let list: String = images.iter().map(|image| image.reference() + "\n").collect();
    let missing = masters.run(CommandKind::MissingImages, |_| true, &[], || Ok(list.as_str().into())).await?;

    for image in images {
        let reference = image.reference();
        let lacks_image = |node: &NodeName| {
            missing.get(node).is_some_and(|list| list.lines().any(|line| line == reference))
        };
        if !missing.keys().any(lacks_image) {
            continue;
        }

        let id = StepId::PushImage { name: format!("{}:{}", image.name, image.tag) };
        events.emit(EventKind::StepStarted { id: id.clone(), reason: StepReason::ImageNotInRegistry });
        let archive = image.archive.await?;
        let pushed = push(&masters, lacks_image, &image.name, &image.tag, (*archive).as_ref()).await?;
        if !pushed.reference.trim_end().ends_with(&reference) {
            return Err(Error::other(format!("the registry stored `{reference}` as `{}`", pushed.reference))
                .hint("check that the stack's `pushImage` command stores the manifest unchanged"));
        }

        let names: Vec<_> = pushed.masters.iter().map(NodeName::as_str).collect();
        events.emit(EventKind::StepDone { id, outcome: format!("stored on {}", names.join(", ")) });
    }
    Ok(())
}

/// `is_chosen` must select at least one of the masters.
pub(crate) async fn push(
    masters: &Masters<'_>,
    is_chosen: impl Fn(&NodeName) -> bool,
    name: &str,
    tag: &str,
    archive: &Path,
) -> Result<PushedImage, Error> {
    let pushed = jiff::Timestamp::now().as_millisecond().to_string();
    let variables = [("NAME", name), ("TAG", tag), ("PUSHED", pushed.as_str())];
    let outputs = masters.run(CommandKind::PushImage, is_chosen, &variables, || open(Some(archive))).await?;
    let reference = outputs.values().next().expect("at least one master succeeded");
    if outputs.values().any(|other| other != reference) {
        return Err(Error::other("the masters computed different digests for the image")
            .hint("run `castrum apply` so that all masters run the same versions, then push again"));
    }
    Ok(PushedImage { reference: clean(reference), masters: outputs.keys().cloned().collect() })
}

#[derive(Debug, Serialize, JsonSchema)]
pub struct PushedImage {
    /// The reference for workloads, with its digest.
    pub reference: String,
    /// The masters that stored the image.
    pub masters: Vec<NodeName>,
}
