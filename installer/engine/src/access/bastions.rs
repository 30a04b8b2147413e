//! The bastions of a cluster's sites. All connections of one command share one SSH session to each.

use std::path::Path;
use std::sync::Arc;

use castrum_config::blueprint::Blueprint;
use castrum_model::names::SiteName;
use castrum_planner::record::ClusterRecord;
use castrum_project::providers::SSH_POOL;
use castrum_provider::Failure;
use castrum_provider_ssh::SshOptions;
use castrum_reconcile::fleet::Bastions;
use castrum_state::text::chain;
use castrum_transport::Bastion;

use crate::finding::PlanFinding;
use crate::notifier::Notifier;

/// The bastions of the declared sites, and of the former sites in `record`. Connects to none of them.
pub(super) fn site_bastions(blueprint: &Blueprint, base_dir: &Path, record: &ClusterRecord) -> Bastions {
    let declared = blueprint.sites.iter().map(|(name, site)| (name, &site.bastion));
    let former = record.pins.former_sites(blueprint).map(|(name, site)| (name, &site.bastion));
    let bastions = declared.chain(former).filter_map(|(site, host)| {
        let host = host.as_ref()?;
        let route = SshOptions::from_environment(base_dir.to_owned()).and_then(|options| options.route(host));
        Some((site.clone(), Arc::new(Bastion::new(host.address.clone(), route, SSH_POOL.clone()))))
    });
    bastions.collect()
}

/// Logs in to the site's bastion, if it has one. Returns the failure, which always has a hint.
pub(crate) async fn bastion_failure(bastions: &Bastions, site: &SiteName) -> Option<Failure> {
    let error = bastions.get(site)?.session().await.err()?;
    let hint = error.hint().unwrap_or_else(|| format!("check `sites.{site}.bastion`"));
    Some(Failure::denied(chain(&error)).with_hint(hint))
}

/// Warns about each bastion that cannot be used. Otherwise the nodes behind it would be unreachable for no visible reason.
pub(crate) async fn warn_about_bastions(bastions: &Bastions, notifier: &dyn Notifier) {
    for site in bastions.keys() {
        if let Some(Failure { message, hint, .. }) = bastion_failure(bastions, site).await {
            notifier.show(&[PlanFinding::UnusableBastion { site: site.clone(), message, hint }]);
        }
    }
}
