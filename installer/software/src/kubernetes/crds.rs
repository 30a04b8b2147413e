//! Installs and upgrades the CRDs in a chart's `crds` directories. Helm itself never upgrades them.

use std::time::Duration;

use castrum_planner::software::ReleaseChange;
use futures_util::future::try_join;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::api::{has_condition, parse, string};
use super::objects::AnyObject;
use super::releases::Revision;
use super::{Kubernetes, POLL_INTERVAL};
use crate::chart::{Chart, documents, parse_document};
use crate::helm::{self, StagedChart};
use crate::{Deployment, Error, Reporter};

const ESTABLISH_TIMEOUT: Duration = Duration::from_mins(1);
/// A CRD's field manager is this prefix and the name of the release that installed it.
const MANAGER_PREFIX: &str = "castrum/";
/// Names the one release that may upgrade a CRD. An uninstalled owner stays among the field managers.
const OWNER_ANNOTATION: &str = "castrum.internal/release";

impl Kubernetes {
    /// Leaves a CRD alone that someone else has installed, because an older schema deletes fields of existing objects.
    pub(super) async fn apply_crds(
        &self,
        change: &ReleaseChange,
        deployment: &Deployment,
        report: Reporter<'_>,
    ) -> Result<(), Error> {
        let rendered = self.render_crds(change, deployment).await?;
        let _alone = self.crd_lock.lock().await;
        for document in &rendered {
            let definition: Value = parse_document(document)
                .map_err(|cause| Error::other(format!("a CRD is not valid: {cause}")))?;
            if definition["kind"] != "CustomResourceDefinition" {
                continue;
            }
            let name = string(&definition, "/metadata/name");
            let path = format!("/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{name}");
            if let Some(owner) = self.other_owner(&path, change.name.as_str()).await? {
                report(format!("leaving the CRD `{name}` as it is, because {owner} installed it"));
                continue;
            }

            let establish = async {
                let mut current =
                    self.api.apply(&path, &format!("{MANAGER_PREFIX}{}", change.name), document).await?;
                self.api
                    .patch(
                        &path,
                        &json!({ "metadata": { "annotations": { OWNER_ANNOTATION: change.name } } }),
                    )
                    .await?;
                while !has_condition(&current, "Established") {
                    sleep(POLL_INTERVAL).await;
                    current = self.api.get(&path).await?;
                }
                Ok::<(), Error>(())
            };
            let late = |_| Error::other(format!("the API did not start serving the CRD `{name}`"));
            timeout(ESTABLISH_TIMEOUT, establish).await.map_err(late)??;
        }
        Ok(())
    }

    /// Unlike `helm show crds`, this omits the subcharts that the release's values disable.
    async fn render_crds(
        &self,
        change: &ReleaseChange,
        deployment: &Deployment,
    ) -> Result<Vec<String>, Error> {
        let mut files = deployment.chart.files.clone();
        if !files.keys().any(|path| path.starts_with("crds/") || path.starts_with("charts/")) {
            return Ok(Vec::new());
        }
        // A template may fail until the CRDs exist. Packed subcharts may need the partials.
        files.retain(|path, _| !is_template(path) || path.contains("/_"));
        let chart = StagedChart::new(&Chart::new(&change.chart, files)?)?;

        let values = Value::from(deployment.values.clone()).to_string();
        let render = async |flag: &str| {
            let mut command = self.template(change).await?;
            command.arg(chart.path()).args([flag, "--values=-"]);
            helm::run(command, values.as_bytes()).await
        };

        // The templates of packed subcharts remain, and Helm installs the CRDs among them itself.
        let (all, templates) = try_join(render("--include-crds"), render("--include-crds=false")).await?;
        let count = documents(&all).count().saturating_sub(documents(&templates).count());
        // Helm prints the `crds` directories first.
        Ok(documents(&all).take(count).map(str::to_owned).collect())
    }

    /// Describes the owner of the CRD at `path`, unless that is `release` or a release that has been uninstalled.
    async fn other_owner(&self, path: &str, release: &str) -> Result<Option<String>, Error> {
        let Some(AnyObject { metadata }) = parse(&self.api.get(path).await?)? else { return Ok(None) };
        let annotated = ["meta.helm.sh/release-name", OWNER_ANNOTATION]
            .iter()
            .find_map(|key| metadata.annotations.get(*key));
        let manager =
            || metadata.managed_fields.iter().find_map(|fields| fields.manager.strip_prefix(MANAGER_PREFIX));
        let Some(owner) = annotated.map(String::as_str).or_else(manager) else {
            return Ok(Some("another tool".to_owned()));
        };

        let is_other = owner != release
            && Revision::latest(&self.api, None).await?.iter().any(|revision| revision.release() == owner);
        Ok(is_other.then(|| format!("the release `{owner}`")))
    }
}

fn is_template(path: &str) -> bool {
    path.split('/').any(|directory| directory == "templates")
}
