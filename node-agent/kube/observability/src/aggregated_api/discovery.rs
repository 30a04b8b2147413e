//! The documents from which the API server and its clients learn the resources of a group.

use axum::routing::get;
use axum::{Json, Router};
use castrum_kube_api::logs::{CLUSTER_RESOURCE, NAMESPACE_RESOURCE};
use castrum_kube_api::observability::{GROUP, VERSION};
use serde::Serialize;
use serde_json::json;

use super::reports;

pub const PORT: u16 = 6461;

/// Castrum's own group. Each resource also needs a route in [`run`], and RBAC rules in the stack.
pub const OBSERVABILITY: Group = Group {
    name: GROUP,
    version: VERSION,
    resources: &[
        reports::ROUTES,
        reports::VOLUMES,
        Resource { name: NAMESPACE_RESOURCE, kind: "LogLine", is_namespaced: true, verbs: &["list"] },
        Resource { name: CLUSTER_RESOURCE, kind: "ClusterLogLine", is_namespaced: false, verbs: &["list"] },
    ],
};

pub struct Group {
    pub name: &'static str,
    pub version: &'static str,
    pub resources: &'static [Resource],
}

#[derive(Serialize)]
pub struct Resource {
    /// The plural in the path.
    pub name: &'static str,
    pub kind: &'static str,
    #[serde(rename = "namespaced")]
    pub is_namespaced: bool,
    pub verbs: &'static [&'static str],
}

impl Group {
    pub fn api_version(&self) -> String {
        format!("{}/{}", self.name, self.version)
    }

    /// The start of the paths of the group's resources.
    pub fn path(&self) -> String {
        format!("/apis/{}", self.api_version())
    }
}

pub fn routes(groups: &[&Group]) -> Router {
    // The API server logs an error for each attempt until it gets a description.
    let description =
        json!({ "swagger": "2.0", "info": { "title": "Castrum", "version": "v1" }, "paths": {} });
    let mut router = Router::new().route("/openapi/v2", get(Json(description)));

    for group in groups {
        let list = json!({
            "apiVersion": "v1",
            "kind": "APIResourceList",
            "groupVersion": group.api_version(),
            "resources": group.resources,
        });
        router = router.route(&group.path(), get(Json(list)));
    }
    router
}
