//! The methods through which a [`Context`] reaches its infrastructure. Its own methods contact nothing but the state.

use castrum_planner::desired::Desired;
use castrum_planner::observed::Observed;
use castrum_planner::record::ClusterRecord;
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_reconcile::Sites;
use castrum_reconcile::fleet::Bastions;

use super::bastions::site_bastions;
use super::sites::SiteOpener;

pub(crate) trait ClusterAccess {
    fn bastions(&self, record: &ClusterRecord) -> &Bastions;

    /// See [`SiteOpener::open_all`].
    async fn sites(&self, record: &ClusterRecord) -> Result<Sites, Error>;

    /// The providers and the desired cluster, with placeholders for anything that `record` does not pin yet.
    async fn resolve(&self, record: Option<ClusterRecord>) -> Result<(Sites, Desired), Error>;

    /// The desired cluster, and the resources that its providers list. Contacts no node agent.
    async fn observe_sites(&self, record: &ClusterRecord) -> Result<(Desired, Observed), Error>;
}

impl ClusterAccess for Context {
    fn bastions(&self, record: &ClusterRecord) -> &Bastions {
        self.bastions.get_or_init(|| site_bastions(&self.blueprint, &self.base_dir, record))
    }

    async fn sites(&self, record: &ClusterRecord) -> Result<Sites, Error> {
        SiteOpener { context: self, record }.open_all().await
    }

    async fn resolve(&self, record: Option<ClusterRecord>) -> Result<(Sites, Desired), Error> {
        let record = self.platform().record_with_placeholders(record);
        let sites = self.sites(&record).await?;
        let desired = self.desired(&record, &sites)?;
        Ok((sites, desired))
    }

    async fn observe_sites(&self, record: &ClusterRecord) -> Result<(Desired, Observed), Error> {
        let (sites, desired) = self.resolve(Some(record.clone())).await?;
        Ok((desired, Observed { resources: sites.observe().await.resources, ..Observed::default() }))
    }
}

/// The cluster that the blueprint describes, with placeholders for anything that is not pinned yet.
pub async fn desired_cluster(context: &Context) -> Result<Desired, Error> {
    let (_, desired) = context.resolve(context.record()?).await?;
    Ok(desired)
}
