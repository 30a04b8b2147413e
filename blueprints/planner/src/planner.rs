//! Computes the next round of a plan. The same input always gives the same plan.
//!
//! ```text
//! resources ──▶ machines ──▶ enrolled agents ──▶ artifacts on the masters ──▶ components in dependency order
//! ```
//!
//! Work that depends on a value that is not known yet is reported as blocked and is planned in a later round. A failed node
//! is reported, and work that does not depend on it continues.

use castrum_config::render::RenderError;
use castrum_model::names::Timestamp;

use crate::desired::Desired;
use crate::draft::Draft;
use crate::infra::{enrollment, removal, resources};
use crate::observed::Observed;
use crate::plan::{Action, EnsureStep, Plan, Step, StepReason};
use crate::rollout::manifests::RenderCache;
use crate::rollout::{self, artifacts, availability, keys};

/// Plans the next round. The cost is linear in the number of nodes.
pub fn plan(desired: &Desired, observed: &Observed, now: Timestamp) -> Result<Plan, RenderError> {
    Planner { rendered: RenderCache::disabled() }.plan(desired, observed, now)
}

/// Plans successive rounds and caches rendered manifests between them. The plans equal those of [`plan`].
#[derive(Debug, Default)]
pub struct Planner {
    pub(crate) rendered: RenderCache,
}

impl Planner {
    pub fn plan(
        &mut self,
        desired: &Desired,
        observed: &Observed,
        now: Timestamp,
    ) -> Result<Plan, RenderError> {
        let desired = &*desired.adjusted_to(observed);
        let mut draft = Draft::new(desired, observed, now);
        if enrollment::await_reboot(&mut draft) {
            return Ok(draft.finish());
        }

        resources::plan(&mut draft);
        let to_decommission = removal::plan(&mut draft);
        let node_states = enrollment::plan(&mut draft);
        keys::renew(&mut draft, &node_states);
        let uploads_stalled = artifacts::plan(&mut draft, &node_states);
        rollout::plan(&mut draft, &node_states, uploads_stalled, &to_decommission, &mut self.rendered)?;
        draft.detect_deadlock();
        let mut plan = draft.finish();
        for step in &mut plan.steps {
            step.warning = warning(step, desired, observed);
        }
        Ok(match &desired.only {
            Some(node) => availability::restrict_to_node(plan, node, desired.agent(node)),
            None => plan,
        })
    }
}

/// The warning for a step that creates or removes a machine, or resumes its unfinished creation.
fn warning(step: &Step, desired: &Desired, observed: &Observed) -> Option<String> {
    match &step.action {
        Action::Ensure(EnsureStep { path, .. }) => {
            let is_ready = observed.resources.get(path).is_some_and(|machine| machine.ready);
            let creates = !is_ready && step.reason != StepReason::PoweredOff;
            if creates { desired.warnings.get(path)?.create.clone() } else { None }
        }
        Action::Remove { path } => desired.warnings.get(path)?.remove.clone(),
        _ => None,
    }
}
