//! Image resources: each records that this cluster uses a root file system in the shared image cache.

use castrum_image::{Recipe, Target};
use castrum_model::names::ResourcePath;
use castrum_provider::{Change, EnsureRequest, ImageSpec, Progress, RemoveOutcome};

use crate::error::Result;
use crate::store::{DirLock, Record, ResourceDetails, Store};

pub(crate) fn recipe(store: &Store, spec: &ImageSpec) -> Result<Recipe> {
    let recipe = Recipe::new(&spec.release, spec.architecture, Target::Container)?;
    Ok(recipe.with_packages(store.options.packages.clone()))
}

/// Builds the shared image unless it is cached, and records that this cluster uses it.
pub(crate) fn ensure_resource(
    store: &Store,
    request: &EnsureRequest,
    spec: &ImageSpec,
    progress: &Progress,
) -> Result<(Change, Record)> {
    let recipe = recipe(store, spec)?;
    let cache = store.options.images();
    let _lock = DirLock::acquire(&store.dir(&request.path)?)?;
    let old = store.read(&request.path)?;
    let mut record =
        store.new_record(request, old.as_ref(), ResourceDetails::Image { digest: recipe.digest() });
    if old.as_ref() == Some(&record) && cache.locate(&recipe.digest()).exists() {
        return Ok((Change::Unchanged, record));
    }
    // A build takes minutes, so write the record first. If the process is killed, the resource can still be
    // found and removed.
    record.complete = false;
    store.write(&record)?;
    cache.build(&recipe, &|activity| progress.report(activity))?;
    record.complete = true;
    store.write(&record)?;
    Ok((if old.is_some() { Change::Changed } else { Change::Created }, record))
}

/// Removes this cluster's record of the image. The cached image stays for other clusters.
pub(crate) fn remove_resource(store: &Store, path: &ResourcePath) -> Result<RemoveOutcome> {
    let Some(lock) = DirLock::existing(&store.dir(path)?)? else { return Ok(RemoveOutcome::Absent) };
    store.read(path)?;
    store.erase(path, lock)?;
    Ok(RemoveOutcome::Removed)
}
