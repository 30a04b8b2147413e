//! Asks the clouds what they will bill for the resources of a plan.

use std::collections::BTreeMap;

use castrum_model::names::{ResourceKind, SiteName};
use castrum_planner::plan::{EnsureStep, Forecast};
use castrum_reconcile::Sites;
use schemars::JsonSchema;
use serde::Serialize;

use crate::access::site_preflight::is_cloud;
use crate::finding::PlanFinding;

/// Identical items that a cloud charges for.
#[derive(Debug, Clone, Serialize, JsonSchema)]
pub struct BilledItem {
    pub site: SiteName,
    /// One item, such as `machine of type t3.medium`.
    pub description: String,
    /// For each item, the name of its resource.
    pub resources: Vec<String>,
}

/// An existing network gets its NAT gateways with the first private machine.
fn may_add_items(step: &EnsureStep) -> bool {
    step.create || step.path.kind == ResourceKind::Network
}

/// Returns the items, and a finding for each cloud that could not be asked.
pub(super) async fn billed_items(sites: &Sites, forecast: &Forecast) -> (Vec<BilledItem>, Vec<PlanFinding>) {
    let mut all = Vec::new();
    let mut findings = Vec::new();
    for (site, provider) in sites.0.iter().filter(|(_, provider)| is_cloud(provider.as_ref())) {
        let steps = forecast.ensure_steps().filter(|step| step.path.site == *site && may_add_items(step));
        let resources: BTreeMap<_, _> = steps.map(|step| (&step.path, step.spec.clone())).collect();
        if resources.is_empty() {
            continue;
        }

        let (paths, specs): (Vec<_>, Vec<_>) = resources.into_iter().unzip();
        let items = provider.billing(&specs).await.unwrap_or_else(|failure| {
            // Preflight reports the lasting causes, such as an unknown machine type.
            if failure.class.is_retryable() {
                findings.push(PlanFinding::BillingUnknown { site: site.clone(), cause: failure.message });
            }
            Vec::new()
        });
        let mut by_description: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (path, descriptions) in paths.into_iter().zip(items) {
            for description in descriptions {
                by_description.entry(description).or_default().push(path.name.clone());
            }
        }
        for (description, resources) in by_description {
            all.push(BilledItem { site: site.clone(), description, resources });
        }
    }
    (all, findings)
}
