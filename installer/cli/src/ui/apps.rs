//! The endpoints that need only the Kubernetes API. With a kubeconfig, they are the only ones, and RBAC decides what
//! they return.

use axum::extract::{Query, State};
use axum::routing::get;
use axum::{Json, Router};
use castrum_engine::ops::{self, ApiAccess, KubeconfigChoice, LogQuery, UserAccess};
use castrum_project::error::Error;
use castrum_software::kubernetes::browse::{self, ContainerRun, KINDS, Kind};
use castrum_software::kubernetes::overview::overview;
use castrum_software::kubernetes::scope::Scope;
use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};

use super::worker::{Worker, outcome, run_as_user};
use crate::view::logs::collected_json;

const LOG_LINES: u32 = 300;

#[derive(Clone)]
pub enum Credentials {
    Keyring(Worker),
    Kubeconfig(KubeconfigChoice),
}

#[derive(Clone)]
pub struct Apps {
    pub credentials: Credentials,
    /// For a request that names none.
    pub namespace: Option<String>,
}

impl Apps {
    pub fn routes(self) -> Router {
        Router::new()
            .route("/api/account", get(account))
            .route("/api/objects", get(objects))
            .route("/api/problems", get(problems))
            .route("/api/container-log", get(container_log))
            .route("/api/logs", get(logs))
            .with_state(self)
    }
}

impl Credentials {
    async fn read<F>(self, operation: F) -> Json<Value>
    where
        F: AsyncFnOnce(ApiAccess) -> Result<Value, Error> + Send + 'static,
    {
        Json(match self {
            Self::Keyring(worker) => {
                worker
                    .run(async move |context, _| operation(ApiAccess::administrator(context).await?).await)
                    .await
            }
            Self::Kubeconfig(choice) => {
                run_as_user(choice, async move |user, _| operation(ApiAccess::User(user.into())).await).await
            }
        })
    }
}

/// The user of the kubeconfig. The data is null with the keyring.
async fn account(State(Apps { credentials, namespace }): State<Apps>) -> Json<Value> {
    let Credentials::Kubeconfig(choice) = credentials else { return Json(outcome(Ok(Value::Null))) };
    Json(run_as_user(choice, async move |user, _| describe_account(&user, namespace.as_deref()).await).await)
}

/// Fails if the user may see no namespace.
async fn describe_account(user: &UserAccess, namespace: Option<&str>) -> Result<Value, Error> {
    let namespaces = match user.scope(namespace).await? {
        Scope::All => None,
        Scope::Namespaces(names) => Some(names),
    };
    Ok(json!({ "user": user.user, "context": user.context, "namespaces": namespaces }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ObjectQuery {
    /// Separated by commas.
    kinds: String,
    namespace: Option<String>,
}

/// An [`outcome`] for each kind, because a user may be allowed to list only some.
async fn objects(State(apps): State<Apps>, Query(query): Query<ObjectQuery>) -> Json<Value> {
    let kinds: Vec<&Kind> = match query.kinds.split(',').map(find_kind).collect() {
        Ok(kinds) => kinds,
        Err(error) => return Json(outcome(Err(error))),
    };
    let namespace = query.namespace.or(apps.namespace);

    let lists = apps.credentials.read(async move |access| {
        let scope = access.scope(namespace).await?;
        let results = join_all(kinds.iter().map(|kind| kind.list(access.client(), &scope))).await;
        let outcomes =
            results.into_iter().map(|result| outcome(result.map(Value::from).map_err(Error::from)));
        Ok(kinds.iter().map(|kind| kind.id).zip(outcomes).collect())
    });
    lists.await
}

/// The unhealthy workloads, routes and claims, also outside the blueprint's releases.
async fn problems(State(Apps { credentials, namespace }): State<Apps>) -> Json<Value> {
    let found = credentials.read(async move |access| {
        let scope = access.scope(namespace).await?;
        let all = Box::pin(overview(access.client(), &scope)).await?;
        let objects = [all.workloads, all.routes, all.claims].into_iter().flatten();
        Ok(json!(objects.filter(|object| object.problem.is_some()).collect::<Vec<_>>()))
    });
    found.await
}

fn find_kind(id: &str) -> Result<&'static Kind, Error> {
    KINDS
        .iter()
        .find(|kind| kind.id == id)
        .ok_or_else(|| Error::usage(format!("the dashboard shows no `{id}`")))
}

async fn container_log(State(apps): State<Apps>, Query(run): Query<ContainerRun>) -> Json<Value> {
    apps.credentials
        .read(async move |access| Ok(json!(browse::container_log(access.client(), &run).await?)))
        .await
}

/// Searches the logs that the masters have collected. With the keyring, that works while the API is down.
async fn logs(State(apps): State<Apps>, Query(mut query): Query<LogQuery>) -> Json<Value> {
    if query.component.is_some() && query.selects_pods() {
        let error = Error::usage("a component has no namespace and no pod").hint("clear one of these fields");
        return Json(outcome(Err(error)));
    }

    query.lines = LOG_LINES;
    query.hide_own_access = query.component.is_none();

    Json(match apps.credentials {
        Credentials::Keyring(worker) => {
            let found = worker.run(async move |context, viewer| {
                Ok(collected_json(&ops::search_logs(context, viewer, &query).await?))
            });
            found.await
        }
        Credentials::Kubeconfig(choice) => {
            let found = run_as_user(choice, async move |user, viewer| {
                Ok(collected_json(&ops::search_logs_in_api(&user, viewer, &query).await?))
            });
            found.await
        }
    })
}
