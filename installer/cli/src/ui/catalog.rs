//! The catalog's form. A request can name only a chart that the search lists, and cannot refer to secrets, so it
//! cannot make the server read a file, an environment variable or a URL of its choice.

use std::path::Path;

use axum::Json;
use axum::extract::{Query, State};
use castrum_engine::ops::{self, ApplyOptions, Frontend, NewRelease};
use castrum_project::context::ChartRepositories;
use castrum_project::error::Error;
use itertools::Itertools;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::worker::{Worker, error_json};
use crate::view::Opts;
use crate::view::plan::plan_text;
use crate::view::style::shell_word;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Form {
    chart: String,
    name: String,
    namespace: Option<String>,
    #[serde(default)]
    needs: Vec<String>,
    #[serde(default)]
    values: Map<String, Value>,
}

#[derive(Deserialize)]
pub struct PackageQuery {
    chart: String,
}

pub async fn packages(State(worker): State<Worker>) -> Json<Value> {
    let found = worker.run_in_real_time(async |context, viewer| {
        Ok(json!(ops::search_packages(Some(context.repositories()), viewer, "").await?))
    });
    Json(found.await)
}

pub async fn package(State(worker): State<Worker>, Query(query): Query<PackageQuery>) -> Json<Value> {
    let details = worker.run_in_real_time(async move |context, viewer| {
        require_listed(context.repositories(), viewer, &query.chart).await?;
        Ok(json!(ops::describe_package(Some(context.repositories()), &query.chart, None).await?))
    });
    Json(details.await)
}

/// The change to the blueprint, its plan, and the command that makes it. Writes nothing.
pub async fn preview(State(worker): State<Worker>, Json(form): Json<Form>) -> Json<Value> {
    let chart = form.chart.clone();
    let listed = worker
        .run_in_real_time(async move |context, viewer| {
            require_listed(context.repositories(), viewer, &chart).await.map(Value::from)
        })
        .await;
    if listed.get("error").is_some() {
        return Json(listed);
    }
    let preview = worker.run(async move |context, viewer| {
        let (name, entry) = form.entry(context.repositories())?;
        let edit = ops::install_edit(context, &name, &entry)?;
        let plan = ops::plan(&edit.context, viewer, ApplyOptions::default()).await?;
        let opts = Opts { width: 0, color: false, verbose: false, now: plan.now };
        Ok(json!({
            "diff": edit.diff(),
            "plan": plan_text(&plan, &opts),
            "refusal": plan.check().err().as_ref().map(error_json),
            "command": form.command(context.project.blueprint_path()),
        }))
    });
    Json(preview.await)
}

async fn require_listed(
    repositories: ChartRepositories<'_>,
    frontend: &dyn Frontend,
    chart: &str,
) -> Result<(), Error> {
    let listed = ops::search_packages(Some(repositories), frontend, "").await?;
    if listed.iter().any(|package| package.chart == chart) {
        return Ok(());
    }
    Err(Error::usage(format!("`{chart}` is not in the catalog"))
        .hint("add its repository to the blueprint, or use `castrum package install`"))
}

impl Form {
    /// The name and the entry that [`Self::command`] adds to the blueprint.
    fn entry(&self, repositories: ChartRepositories<'_>) -> Result<(String, Value), Error> {
        let release = NewRelease {
            chart: &self.chart,
            name: Some(&self.name),
            namespace: self.namespace.as_deref(),
            needs: &self.needs,
            values: &self.assignments(),
            ..NewRelease::default()
        };
        release.entry(repositories)
    }

    /// The values as arguments of `--set`.
    fn assignments(&self) -> Vec<String> {
        self.values.iter().map(|(key, value)| format!("{key}={value}")).collect()
    }

    fn command(&self, blueprint: &Path) -> String {
        let mut options = vec![("--file", blueprint.display().to_string()), ("--name", self.name.clone())];
        options.extend(self.namespace.iter().map(|namespace| ("--namespace", namespace.clone())));
        options.extend(self.needs.iter().map(|release| ("--needs", release.clone())));
        options.extend(self.assignments().into_iter().map(|pair| ("--set", pair)));
        let options = options.iter().map(|(option, value)| format!("{option} {}", shell_word(value)));
        let start = format!("castrum package install {}", shell_word(&self.chart));
        std::iter::once(start).chain(options).join(" \\\n  ")
    }
}
