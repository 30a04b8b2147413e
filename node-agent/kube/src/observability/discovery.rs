//! The documents from which the API server and its clients learn the resources of a group.

use axum::routing::get;
use axum::{Json, Router};
use serde::Serialize;
use serde_json::json;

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
