//! `plan` and `apply`.

use crate::access::environment::{is_simulated, lock_with_local_programs};
use crate::access::moved_hosts::follow_moved_hosts;
use crate::access::site_preflight::is_cloud;
use crate::change::execute::{ApplyOptions, ApplyResult, Request, checked_preview, converge, software_pins};
use crate::change::frontend::Frontend;
use crate::change::operation::Operation;
use crate::change::report::PlanReport;
use crate::change::safeguards::warn_without_keyring;
use crate::error::Error;
use crate::offline_bundle::OfflineBundle;
use crate::project::blueprint_edit::BlueprintEdit;
use crate::project::context::Context;
use crate::software::Software;

/// Computes what [`apply`] would do. An unsafe plan is returned too, so that it can be shown:
/// see [`PlanReport::check`].
pub async fn plan(
    context: &Context,
    frontend: &dyn Frontend,
    options: &ApplyOptions,
) -> Result<PlanReport, Error> {
    let mut lock = match &options.bundle {
        Some(path) => Some(OfflineBundle::load(context, path).await?.next_lock(context, frontend)?),
        None => lock_with_local_programs(context)?,
    };
    follow_moved_hosts(context, frontend, lock.as_mut()).await?;
    let software = Software::load(context, software_pins(lock.as_ref())).await?;
    let preview = checked_preview(context, frontend, lock.as_ref(), options.retry).await?;
    warn_without_keyring(context, frontend, &preview.observed)?;
    let plan = preview.plan(context, lock.as_ref())?;
    frontend.note(&context.release_mismatch_notes(lock.as_ref()));
    if lock.is_none() && !is_simulated(context) {
        for (site, _) in preview.sites.0.iter().filter(|(_, provider)| !is_cloud(provider.as_ref())) {
            frontend.note(&format!(
                "note: site `{site}` was not contacted, because the cluster does not exist yet; `castrum preflight` checks it\n"
            ));
        }
    }
    let software = software.plan(context, frontend, &preview, options.delete_volumes).await?;
    Ok(PlanReport { software, preflight: preview.cloud_preflight().await, ..plan })
}

/// Makes the cluster match its blueprint.
pub async fn apply(
    context: &Context,
    frontend: &dyn Frontend,
    options: ApplyOptions,
) -> Result<ApplyResult, Error> {
    let operation = Operation::begin(context, frontend, "apply")?;
    let (mut bundle, mut next) = (None, None);
    if let Some(path) = &options.bundle {
        let loaded = OfflineBundle::load(context, path).await?;
        loaded.import_node_image(context)?;
        next = Some(loaded.next_lock(context, frontend)?);
        bundle = Some(loaded);
    }
    converge(&operation, Request { options, next, bundle: bundle.as_ref(), ..Request::default() }).await
}

impl BlueprintEdit {
    /// Applies the edited blueprint. `verb` is the command's name in the journal and in the lock.
    pub async fn apply(
        &self,
        frontend: &dyn Frontend,
        verb: &'static str,
        options: ApplyOptions,
    ) -> Result<ApplyResult, Error> {
        let operation = Operation::begin(&self.context, frontend, verb)?;
        let edit = (self.after != self.before).then_some(self);
        converge(&operation, Request { options, edit, ..Request::default() }).await
    }
}
