//! Resolves, builds and pins the container images that packages declare in `castrum.yaml`.

use std::collections::{BTreeMap, BTreeSet};

use castrum_artifacts::{
    ArtifactError, Cache, ContainerImage, ImageArchive, Layer, ListFreshness, cached_bundle,
};
use castrum_config::blueprint::Blueprint;
use castrum_model::names::{ComponentName, Digest};
use castrum_model::os::Architecture;
use castrum_planner::event::EventKind;
use castrum_planner::plan::{StepId, StepReason};
use castrum_planner::record::{LockedComponent, LockedContainerImage};
use castrum_project::error::{Error, ErrorClass};
use castrum_project::pin::{Fetcher, pin_bundle};
use castrum_software::recipe::{ImagePins, ImageRecipe, REGISTRY, repository_and_tag};
use castrum_state::events::Events;
use itertools::Itertools;

/// Resolves and builds images in the local cache.
pub struct ImageBuilder<'a> {
    pub cache: &'a Cache,
    /// The conda channel, if it is not the default one.
    pub channel: Option<&'a str>,
    /// The blueprint's Debian mirror.
    pub mirror: Option<&'a str>,
    pub events: &'a Events,
}

impl<'a> ImageBuilder<'a> {
    pub fn new(blueprint: &'a Blueprint, cache: &'a Cache, events: &'a Events) -> Self {
        let stack = &blueprint.stack;
        Self { cache, channel: stack.channel.as_deref(), mirror: stack.debian_mirror.as_deref(), events }
    }

    /// Pins the new and changed recipes, removes the pins without a recipe, and builds the images that are neither cached nor `unneeded`.
    /// Fails if a rebuilt image differs from its pin. Needs no network if all layers are pinned and cached.
    pub async fn pin(
        &self,
        recipes: &[ImageRecipe],
        pins: &mut ImagePins,
        unneeded: &BTreeSet<Digest>,
    ) -> Result<(), Error> {
        let recipes = distinct(recipes)?;
        pins.retain(|name, _| recipes.iter().any(|recipe| recipe.name == *name));
        let new: Vec<_> =
            recipes.iter().copied().filter(|recipe| recipe.current_pin(pins).is_none()).collect();
        pins.extend(self.resolve(&new, ListFreshness::Cached).await?);
        for recipe in recipes {
            let pin = pins.get_mut(&recipe.name).expect("every recipe is resolved");
            if pin.digest.as_ref().is_none_or(|digest| !unneeded.contains(digest)) {
                self.build(recipe, pin).await?;
            }
        }
        Ok(())
    }

    /// Resolves `recipes` against fresh package lists, and replaces the pins whose packages changed with unbuilt ones.
    /// Downloads no packages.
    pub async fn resolve_newest(&self, recipes: &[ImageRecipe], pins: &mut ImagePins) -> Result<(), Error> {
        let inputs = |pin: &LockedContainerImage| {
            let packages =
                pin.layers.iter().flat_map(LockedComponent::builds).flat_map(|layer| &layer.packages);
            (pin.recipe.clone(), packages.map(|package| package.sha256.clone()).collect::<Vec<_>>())
        };
        for (name, newest) in self.resolve(&distinct(recipes)?, ListFreshness::Fresh).await? {
            if pins.get(&name).is_none_or(|pin| inputs(pin) != inputs(&newest)) {
                pins.insert(name, newest);
            }
        }
        Ok(())
    }

    /// Writes the OCI archive of a pinned image, which is built first unless it is cached.
    pub async fn archive(
        &self,
        recipe: &ImageRecipe,
        mut pin: LockedContainerImage,
    ) -> Result<ImageArchive, Error> {
        self.build(recipe, &mut pin).await?;
        let reference = format!("{REGISTRY}/{}", repository_and_tag(&recipe.name));
        let archive = assemble(&pin.layers, &recipe.architectures, self.cache)
            .and_then(|image| image.archive(self.cache, &reference));
        archive.map_err(|error| failure(format!("failed to pack the image `{}`", recipe.name), &error))
    }

    /// Resolves the layers of all `recipes` together, and returns unbuilt pins.
    async fn resolve(&self, recipes: &[&ImageRecipe], freshness: ListFreshness) -> Result<ImagePins, Error> {
        let Self { cache, channel, mirror, events } = *self;
        if recipes.is_empty() {
            return Ok(ImagePins::new());
        }
        let failed = |error| {
            let names = recipes.iter().map(|recipe| format!("`{}`", recipe.name)).join(", ");
            failure(format!("failed to resolve the packages of the images {names}"), &error)
        };
        let fetcher = Fetcher { mirror, cache, events };
        let key = |layer: &Layer| layer_name(&Digest::of_json(layer).as_str()[..32]);
        let mut resolved = BTreeMap::new();
        for &architecture in recipes.iter().flat_map(|recipe| &recipe.architectures).collect::<BTreeSet<_>>()
        {
            let built = recipes.iter().filter(|recipe| recipe.architectures.contains(&architecture));
            let layers = built.flat_map(|recipe| &recipe.layers);
            let specs = layers.map(|layer| layer.spec(channel, architecture).map(|spec| (key(layer), spec)));
            let specs: BTreeMap<_, _> = specs.collect::<Result<_, _>>().map_err(failed)?;
            let reason = StepReason::ImageLayers { count: specs.len() };
            let step = fetcher.resolve_step(StepId::ResolveImages, reason, specs, freshness);
            resolved.insert(architecture, step.await.map_err(failed)?);
        }

        let pins = recipes.iter().map(|recipe| {
            let locked = |layer| {
                let mut builds = recipe
                    .architectures
                    .iter()
                    .map(|architecture| (*architecture, resolved[architecture][&key(layer)].clone()));
                let (_, first) = builds.next().expect("a recipe has an architecture");
                LockedComponent { variants: builds.collect(), ..first }
            };
            let layers = recipe.layers.iter().map(locked).collect();
            (recipe.name.clone(), LockedContainerImage { recipe: recipe.digest(), layers, digest: None })
        });
        Ok(pins.collect())
    }

    /// Builds the layers that are not cached, and pins or verifies the image's digest.
    async fn build(&self, recipe: &ImageRecipe, pin: &mut LockedContainerImage) -> Result<(), Error> {
        let Self { cache, channel, events, .. } = *self;
        let name = &recipe.name;
        let mut layers = pin.layers.clone();
        let failed = |error| failure(format!("failed to build the image `{name}`"), &error);

        // A new pin names no bundles yet, but the cache may have them from another cluster.
        for (layer, declared) in layers.iter_mut().zip(&recipe.layers) {
            for &architecture in &recipe.architectures {
                let build = build_for(layer, architecture);
                let spec = declared.spec(channel, architecture).map_err(failed)?;
                if build.bundle.is_none()
                    && let Some(bundle) = cached_bundle(cache, &spec, &build.packages)
                {
                    pin_bundle(build, bundle, cache);
                }
            }
        }

        if !layers.iter().flat_map(LockedComponent::builds).all(|layer| is_cached(layer, cache)) {
            let id = StepId::BuildImage { name: name.clone() };
            events.emit(EventKind::StepStarted { id: id.clone(), reason: StepReason::UncachedImage });
            for &architecture in &recipe.architectures {
                self.build_layers(recipe, architecture, &mut layers).await.map_err(failed)?;
            }
            let bytes: u64 = layers.iter().flat_map(|layer| &layer.bundle).map(|bundle| bundle.size).sum();
            events.emit(EventKind::StepDone { id, outcome: format!("{} MiB", bytes >> 20) });
        }

        // The first use of a layer decompresses and hashes it.
        let cache = cache.clone();
        let architectures = recipe.architectures.clone();
        let task = tokio::task::spawn_blocking(move || {
            assemble(&layers, &architectures, &cache).map(|image| (image.digest(), layers))
        });
        let cancelled = |_| ArtifactError::Cancelled { artifact: name.clone() };
        let (built, layers) =
            task.await.map_err(cancelled).and_then(|assembled| assembled).map_err(failed)?;

        if let Some(pinned) = pin.digest.as_ref().filter(|pinned| **pinned != built) {
            let message =
                format!("the image `{name}` has the digest {built}, but the lock file pins {pinned}");
            return Err(Error::new(ErrorClass::Preflight, message).hint(format!(
                "the pinned image was built by another version of Castrum; to rebuild it, remove `{name}` from the lock file"
            )));
        }

        (pin.layers, pin.digest) = (layers, Some(built));
        Ok(())
    }

    async fn build_layers(
        &self,
        recipe: &ImageRecipe,
        architecture: Architecture,
        layers: &mut [LockedComponent],
    ) -> Result<(), ArtifactError> {
        let Self { cache, channel, mirror, events } = *self;
        let mut layers: Vec<_> = layers.iter_mut().map(|layer| build_for(layer, architecture)).collect();
        let name_at = |index: usize| layer_name(&(index + 1).to_string());
        let mut specs = BTreeMap::new();
        let mut locked = BTreeMap::new();
        for (index, layer) in layers.iter().enumerate().filter(|(_, layer)| !is_cached(layer, cache)) {
            specs.insert(name_at(index), recipe.layers[index].spec(channel, architecture)?);
            locked.insert(name_at(index), (**layer).clone());
        }
        let mut bundles = Fetcher { mirror, cache, events }.build_bundles(&specs, &locked).await?;
        for (index, layer) in layers.iter_mut().enumerate() {
            if let Some(bundle) = bundles.remove(&name_at(index)) {
                pin_bundle(layer, bundle, cache);
            }
        }
        Ok(())
    }
}

pub(super) fn for_cluster(recipe: &ImageRecipe, blueprint: &Blueprint) -> Result<ImageRecipe, Error> {
    recipe.for_cluster(blueprint).ok_or_else(|| {
        Error::refused(format!(
            "the image `{}` exists only for amd64, and the cluster has no such node",
            recipe.name
        ))
        .hint("add a group of amd64 agents, or remove the release")
    })
}

/// The pin of `layer` for one of its recipe's architectures.
fn build_for(layer: &mut LockedComponent, architecture: Architecture) -> &mut LockedComponent {
    if layer.variants.contains_key(&architecture) {
        layer.variants.entry(architecture).or_default()
    } else {
        layer
    }
}

/// One recipe for each name.
pub(super) fn distinct(recipes: &[ImageRecipe]) -> Result<Vec<&ImageRecipe>, Error> {
    let mut by_name = BTreeMap::new();
    for recipe in recipes {
        if by_name.insert(&recipe.name, recipe).is_some_and(|other| other.layers != recipe.layers) {
            return Err(Error::other(format!(
                "two packages declare the image `{}` with different layers",
                recipe.name
            ))
            .hint("rename one of the images in its `castrum.yaml`, or use the same version of both charts"));
        }
    }
    Ok(by_name.into_values().collect())
}

fn is_cached(layer: &LockedComponent, cache: &Cache) -> bool {
    layer.bundle.as_ref().is_some_and(|bundle| cache.blob(&bundle.digest).is_some())
}

/// Layers are resolved and built as if they were components.
fn layer_name(id: &str) -> ComponentName {
    format!("layer-{id}").parse().expect("at most 32 hexadecimal digits make a valid name")
}

fn assemble(
    layers: &[LockedComponent],
    architectures: &[Architecture],
    cache: &Cache,
) -> Result<ContainerImage, ArtifactError> {
    architectures.iter().try_fold(ContainerImage::default(), |image, architecture| {
        let builds = layers.iter().map(|layer| layer.variants.get(architecture).unwrap_or(layer));
        let bundles: Vec<_> = builds.clone().filter_map(|layer| layer.bundle.clone()).collect();
        let packages: Vec<_> = builds.flat_map(|layer| layer.packages.clone()).collect();
        image.with_layers(*architecture, cache, &bundles, &packages)
    })
}

fn failure(message: String, cause: &ArtifactError) -> Error {
    Error::from_error(ErrorClass::Preflight, cause).with_hints(cause.hint()).context(message)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::Arc;

    use castrum_planner::event::Event;

    use super::*;
    use castrum_software::chart::parse_document;
    use castrum_state::clock::SystemClock;
    use castrum_state::events::Listener;

    struct ForbidBuilds;

    impl Listener for ForbidBuilds {
        fn on_event(&mut self, event: &Event) {
            assert!(!matches!(event.kind, EventKind::StepStarted { id: StepId::BuildImage { .. }, .. }));
        }
    }

    fn recipe(name: &str, layer: &str) -> Result<ImageRecipe, String> {
        parse_document(&format!("{{name: \"{name}\", value: image, layers: [{layer}]}}"))
    }

    #[test]
    fn recipes_with_unsafe_fields_are_rejected() {
        let conda = |fields: &str| format!("{{conda: {{sha256: {}, {fields}}}}}", "a".repeat(64));
        recipe("team/app:1", "{deb: {release: trixie, packages: [libstdc++6, \"a=1:2~b\"]}}").unwrap();
        for (name, layer, expected) in [
            ("app", "{deb: {packages: [a]}}", "`NAME:TAG`"),
            ("../app:1", "{deb: {packages: [a]}}", "`NAME:TAG`"),
            ("app:1", "", "at least one layer"),
            ("app:1", "{deb: {packages: [./a.deb]}}", "`./a.deb` is not"),
            ("app:1", "{deb: {packages: [a], release: ../a}}", "`release` must be"),
            ("app:1", "{deb: {packages: [a], also: {trixie: [b]}}}", "`also` applies only"),
            ("app:1", &conda("file: ../a-1-0.conda"), "`file` must be"),
            ("app:1", &conda("file: a-1-0.conda, into: ../a"), "`into` must be"),
        ] {
            let error = recipe(name, layer).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[tokio::test]
    async fn pinned_image_needs_only_its_layers_and_must_keep_its_digest() {
        let dir = tempfile::tempdir().unwrap();
        let mut tar = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o755);
        header.set_size(1);
        tar.append_data(&mut header, "bin/app", b"x".as_slice()).unwrap();
        let package = tar.into_inner().unwrap();
        let channel_dir = dir.path().join("channel");
        fs::create_dir_all(channel_dir.join("noarch")).unwrap();
        fs::write(channel_dir.join("noarch/app-1-0.tar.bz2"), &package).unwrap();
        let sha256 = Digest::of(&package);
        let channel = format!("file://{}", channel_dir.display());
        let app = |into: &str| {
            let fields = format!("subdir: noarch, file: app-1-0.tar.bz2, sha256: \"{sha256}\", into: {into}");
            recipe("app:1", &format!("{{conda: {{{fields}}}}}")).unwrap()
        };
        let events = Events::new("test", Arc::new(SystemClock), Vec::new());
        let caches = ["online", "offline"].map(|name| Cache::open(dir.path().join(name)).unwrap());
        let [online, offline] = caches.each_ref().map(|cache| ImageBuilder {
            cache,
            channel: Some(&channel),
            mirror: None,
            events: &events,
        });

        let mut pins = ImagePins::new();
        online.pin(&[app("opt"), app("opt")], &mut pins, &BTreeSet::new()).await.unwrap();
        let reference = app("opt").reference(&pins).unwrap();
        assert!(reference.starts_with("registry.castrum.internal/castrum/app:1@sha256:"), "{reference}");
        assert_eq!(app("usr").reference(&pins), None);

        fs::remove_dir_all(channel_dir).unwrap();
        let built = pins.clone();
        let layer = pins["app:1"].layers[0].bundle.clone().unwrap();
        let unneeded = BTreeSet::from_iter(pins["app:1"].digest.clone());
        offline.pin(&[app("opt")], &mut pins, &unneeded).await.unwrap();
        offline.pin(&[app("opt")], &mut pins, &BTreeSet::new()).await.unwrap_err();
        offline.cache.import_file(&online.cache.blob_path(&layer.digest)).unwrap();
        offline.resolve_newest(&[app("opt")], &mut pins).await.unwrap();
        offline.pin(&[app("opt")], &mut pins, &BTreeSet::new()).await.unwrap();
        assert_eq!(pins, built);

        let events = &Events::new("test", Arc::new(SystemClock), vec![Box::new(ForbidBuilds)]);
        let mut other_cluster = ImagePins::new();
        ImageBuilder { events, ..online }
            .pin(&[app("opt")], &mut other_cluster, &BTreeSet::new())
            .await
            .unwrap();
        assert_eq!(other_cluster, built);

        let error = online.pin(&[app("opt"), app("usr")], &mut pins, &BTreeSet::new()).await.unwrap_err();
        assert!(error.message.contains("different layers"), "{error}");
        pins.get_mut("app:1").unwrap().digest = Some(Digest::of(b"other"));
        let error = online.pin(&[app("opt")], &mut pins, &BTreeSet::new()).await.unwrap_err();
        assert!(error.message.contains("but the lock file pins"), "{error}");
        online.pin(&[], &mut pins, &BTreeSet::new()).await.unwrap();
        assert!(pins.is_empty());
    }
}
