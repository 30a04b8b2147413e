//! Adapts the programs in a bundle of another version of Castrum to the version that runs.
//!
//! The stack's templates belong to the CLI, and fit only the node programs of the same version.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_artifacts::{ArtifactSpec, Cache};
use castrum_model::names::ComponentName;
use castrum_planner::record::Pins;
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_project::pin::{Fetcher, PinError, pin_agent, pin_programs};
use castrum_software::{helm, kustomize};
use castrum_state::clock::SystemClock;
use castrum_state::events::Events;
use castrum_state::text::clean;

use super::BundleIndex;

/// Replaces the node agent and the components with a `program` source by those next to `castrum`. Needs no network.
pub(super) async fn use_installed(
    context: &Context,
    cache: &Cache,
    index: &mut BundleIndex,
) -> Result<(), Error> {
    let mut pins = context.record_or_new()?.pins;
    pins.stack = Some(index.stack.clone());
    pins.components.clone_from(&index.components);
    pins.agent_variants.clear();
    pins.select_architectures(&context.blueprint);

    let events = Events::new("bundle", Arc::new(SystemClock), Vec::new());
    let fetcher = Fetcher::new(&context.blueprint, cache, &events);
    let explain = |error: PinError| {
        Error::from(error).hint(format!(
            "Castrum {} created the bundle, so copy the nodes' programs of this version along with `castrum`",
            clean(&index.castrum_version)
        ))
    };

    let sources = context.platform().bundle_sources(&pins)?;
    pin_installed(fetcher, sources, &mut pins).await.map_err(explain)?;
    for (architecture, sources) in context.platform().variant_sources(&pins)? {
        let mut variants = pins.variants(architecture);
        pin_installed(fetcher, sources, &mut variants).await.map_err(explain)?;
        pins.set_variants(variants);
    }

    index.agent = pins.agent.expect("the node agent was pinned");
    index.agent_variants = pins.agent_variants;
    index.components = pins.components;
    Ok(())
}

async fn pin_installed(
    fetcher: Fetcher<'_>,
    mut sources: BTreeMap<ComponentName, ArtifactSpec>,
    pins: &mut Pins,
) -> Result<(), PinError> {
    sources.retain(|_, spec| spec.program().is_some());
    pin_agent(pins, fetcher.cache)?;
    pin_programs(&sources, pins, Some(fetcher.cache))?;
    fetcher.bundle_missing(&sources, pins, &BTreeSet::new()).await
}

/// Lets this and later commands run the bundle's builds of Helm and kubectl, while the cache lacks those of this version.
pub(super) fn substitute_tools(cache: &Cache, index: &BundleIndex) -> Result<(), Error> {
    for (own, bundled) in [(helm::package(), &index.helm), (kustomize::package(), &index.kustomize)] {
        if let Some(bundled) = bundled {
            cache.set_substitute(&own.sha256, bundled).map_err(PinError::from)?;
        }
    }
    Ok(())
}
