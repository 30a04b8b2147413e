//! Tells the masters where to look for patch releases, so that they can raise an alert while no CLI runs.
//!
//! The mirrors depend on the machine that runs the CLI, so they must not be part of the nodes' manifests.

use std::time::Duration;

use castrum_artifacts::{Mirror, ResolvedSource};
use castrum_kube_api::keys::SYSTEM_NAMESPACE;
use castrum_kube_api::patches::{CONFIG_MAP, PatchSources, SOURCES_KEY, WATCHED_UNTIL_KEY};
use castrum_model::names::Timestamp;
use castrum_planner::desired::Desired;
use castrum_planner::record::Pins;
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_project::platform::PlatformSpec;
use castrum_software::kubernetes::ext::{ApiExt as _, ClientExt as _};
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::{Value, json};

use super::deadline::within;
use super::kubernetes::kubernetes;
use super::upstream::patches::followed_minor;

const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn publish_patch_sources(
    context: &Context,
    desired: &Desired,
    pins: &Pins,
) -> Result<(), Error> {
    if !context.has_kubernetes_api() {
        return Ok(());
    }
    let sources = patch_sources(context.platform(), desired, pins).await?;
    write(context, SOURCES_KEY, &json!(sources)).await
}

/// Silences the masters' alert, because `watch` installs the patches, or raises an alert of its own.
pub(crate) async fn announce_watch(context: &Context, until: Timestamp) -> Result<(), Error> {
    write(context, WATCHED_UNTIL_KEY, &json!(until)).await
}

/// Each key has its own field manager, so writing one keeps the other.
async fn write(context: &Context, key: &str, value: &Value) -> Result<(), Error> {
    let record = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": CONFIG_MAP },
        "data": { key: value.to_string() },
    });
    let request = async {
        let cluster = kubernetes(context).await?;
        let records = cluster.client.within::<ConfigMap>(SYSTEM_NAMESPACE);
        records.apply(CONFIG_MAP, &format!("castrum-{key}"), &record).await?;
        Ok(())
    };
    within(TIMEOUT, Box::pin(request)).await
}

/// Leaves out the versions that the blueprint fixes, and the mirrors that are directories of this machine.
async fn patch_sources(
    platform: PlatformSpec<'_>,
    desired: &Desired,
    pins: &Pins,
) -> Result<PatchSources, Error> {
    let mut sources = PatchSources::default();
    if platform.blueprint.is_offline() {
        return Ok(sources);
    }

    let used = desired.used_components();
    let follows_stack = followed_minor(platform, pins).is_some();
    let mut bundles: Vec<_> = pins.software.images.values().flat_map(|image| &image.layers).collect();
    for (name, spec) in platform.bundle_sources(pins)?.into_iter().filter(|(name, _)| used.contains(name)) {
        let Some(locked) = pins.components.get(&name) else { continue };
        bundles.push(locked);

        let ResolvedSource::Upstream(files) = spec.source else { continue };
        for file in files {
            let is_followed = file.version.is_none() || (follows_stack && platform.stack.is_versioned(&name));
            if is_followed && let Some(pin) = file.pin_in(&locked.packages) {
                sources.projects.insert(file.file.project.clone(), file.next_checksum_urls(&pin.version));
            }
        }
    }

    let mirror = Mirror::new(platform.blueprint.stack.debian_mirror.as_deref());
    for locked in bundles {
        let Some(url) = mirror.security_list_url(locked.release.as_deref(), pins.architecture).await else {
            break;
        };
        let is_deb = |path: &String| path.starts_with("pool/");
        for package in locked.packages.iter().filter(|package| package.path.as_ref().is_some_and(is_deb)) {
            let installed = sources.package_lists.entry(url.clone()).or_default();
            installed.entry(package.name.clone()).or_default().insert(package.version.clone());
        }
    }

    let is_remote = |url: &String| !url.starts_with("file:");
    sources.projects.retain(|_, urls| urls.iter().all(is_remote));
    sources.package_lists.retain(|url, _| is_remote(url));
    Ok(sources)
}
