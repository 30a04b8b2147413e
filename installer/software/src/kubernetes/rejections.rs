//! Asks the API in a dry run whether it accepts the objects of a change.

use castrum_config::software::Release;
use castrum_planner::diff::{ObjectAction, ObjectChange};
use castrum_state::text::clean;
use futures_util::{StreamExt as _, stream};
use http::StatusCode;
use itertools::Itertools as _;
use kube::api::{Patch, PatchParams, PostParams};
use kube::core::{Request, Status};
use serde_json::Value;

use super::diff::{CONCURRENT_OBJECTS, Comparison};
use super::manifest::{display_name, name_of, string};
use super::ownership::HELM;
use super::releases::Revision;
use crate::Deployment;
use crate::secrets::KnownSecrets;

/// These answers say nothing about the object. For example, its namespace may not exist yet.
const INCONCLUSIVE: [StatusCode; 3] =
    [StatusCode::NOT_FOUND, StatusCode::CONFLICT, StatusCode::TOO_MANY_REQUESTS];

impl Comparison<'_> {
    /// A warning for each of the `changed` objects that the API rejects. That is no error, because a hook or an earlier step
    /// of the run may remove the cause.
    pub async fn rejections(&self, deployment: &Deployment, changed: &[ObjectChange]) -> Vec<String> {
        let values = self.revision.map_or(&Value::Null, Revision::values);
        let secrets = &KnownSecrets::new(deployment, values, self.installed().iter().chain(self.next));

        let warnings = stream::iter(self.next).map(|declared| async move {
            let name = display_name(declared);
            let change = changed.iter().find(|other| other.object == name)?;
            if change.action == ObjectAction::Delete
                || self.is_prepared(declared, changed)
                || self.is_freed(declared, deployment).await
            {
                return None;
            }

            let is_new = change.action == ObjectAction::Create;
            let causes = self.rejection(declared, is_new, &deployment.release).await?;
            let cause = causes.iter().map(|cause| without_objects(&secrets.redact(cause))).join("; ");
            let action = self.change.action.as_str();
            Some(clean(&format!("the API rejects {name}, so the {action} is likely to fail: {cause}")))
        });
        warnings.buffered(CONCURRENT_OBJECTS).collect::<Vec<_>>().await.into_iter().flatten().collect()
    }

    /// Whether the run first reverts edits of the object, resizes its claims, or changes its CRD.
    fn is_prepared(&self, declared: &Value, changed: &[ObjectChange]) -> bool {
        let definitions = self.next.iter().filter(|other| other["spec"]["names"]["kind"] == declared["kind"]);
        self.change.edited.contains(&display_name(declared))
            || self.resizes().iter().any(|resize| resize.object == display_name(declared))
            || definitions.map(display_name).any(|name| changed.iter().any(|change| change.object == name))
    }

    /// Why the API rejects the write that Helm would send. `None` if it accepts it, or cannot tell yet.
    async fn rejection(&self, declared: &Value, is_new: bool, release: &Release) -> Option<Vec<String>> {
        let [version, kind] = ["/apiVersion", "/kind"].map(|field| string(declared, field));
        // Helm unpacks lists, and a needed release may install the CRD.
        let must_be_served = !kind.ends_with("List") && release.needs.is_empty();
        if must_be_served && self.discovery.resource(version, kind).await.ok()?.is_none() {
            return Some(vec![format!(
                "it has no kind `{kind}` in `{version}`; if a release installs that, add it to `needs`"
            )]);
        }

        let api = self.discovery.api_of(declared, &self.change.namespace).await.ok()??;
        let collection = Request::new(api.resource_url());
        let name = name_of(declared);
        let params = PatchParams::apply(HELM).dry_run();
        let apply = collection.patch(name, &params.clone().force(), &Patch::Apply(declared));
        let mut status = self.failure_of(apply.ok()?).await?;

        // A client-side apply tolerates unknown and duplicate fields.
        if !release.server_side_apply {
            let request = if is_new {
                collection
                    .create(&PostParams { dry_run: true, field_manager: None }, declared.to_string().into())
            } else {
                collection.patch(name, &params, &Patch::Merge(declared))
            };
            status = self.failure_of(request.ok()?).await?;
        }
        (!self.creates_missing_object(&status.message)).then(|| causes(status))
    }

    async fn failure_of(&self, request: http::Request<Vec<u8>>) -> Option<Status> {
        match self.client.request::<Value>(request).await {
            Err(kube::Error::Api(status)) if INCONCLUSIVE.iter().all(|code| *code != status.code) => {
                Some(*status)
            }
            _ => None,
        }
    }

    /// Whether `message` reports the lack of an object of this release, such as a pod's service account.
    fn creates_missing_object(&self, message: &str) -> bool {
        self.next.iter().map(name_of).any(|name| {
            message.contains(&format!("\"{name}\" not found"))
                || message.contains(&format!("name {name} was found"))
        })
    }
}

/// One text for each invalid field, or else the message.
fn causes(status: Status) -> Vec<String> {
    let causes = status.details.map_or_default(|details| details.causes);
    if causes.is_empty() || causes.iter().any(|cause| cause.field.is_empty()) {
        return vec![status.message];
    }
    causes.iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect()
}

/// The API quotes or compares whole objects.
fn without_objects(cause: &str) -> String {
    let Some((before, quoted)) = cause.split_once('{') else { return cause.to_owned() };
    format!("{before}{{...}}{}", quoted.rsplit_once('}').map_or("", |(_, after)| after))
}
