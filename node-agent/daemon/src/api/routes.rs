//! The routes of [`castrum_model::wire`], their authorization and their handlers.
//!
//! Handlers take the raw [`Body`] and read it only after the caller is authorized.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::http::StatusCode;
use axum::middleware::{map_request, map_request_with_state};
use axum::response::{IntoResponse, NoContent, Response};
use axum::routing::{get, post, put};
use axum::{Extension, Json, Router};
use bytes::Bytes;
use castrum_agent_core::renewal::MAX_CLOCK_SKEW_MS;
use castrum_model::manifest::{Peer, SignedManifest};
use castrum_model::names::{ComponentName, Digest, NodeName, Role};
use castrum_model::wire::{
    Certificates, JoinResponse, ProbeResponse, PublishResponse, RenewalRequest, StateCopy,
    parse_relayed_status,
};
use hyper::header::CONTENT_TYPE;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::caller::Caller;
use super::error::{ErrorResponse, Result};
use super::{Context, body};
use crate::clock::wall_clock;
use crate::error::chain;
use crate::identity::join::host_keys;
use crate::preflight::peers::handle_probe;
use crate::relay::Relay;
use crate::renewal::issuer::issue;
use crate::sync::lock;

/// The limit for a body that holds only a keyword, in bytes.
const SMALL_BODY: usize = 256;
/// How a 403 response describes the callers that pass [`Caller::is_member`].
const MEMBER: &str = "a node of this cluster";

type Ctx = State<Arc<Context>>;
type CallerExt = Extension<Caller>;

/// Builds the router. Every request must carry its [`Caller`] as an extension.
pub(super) fn router(ctx: Arc<Context>) -> Router {
    let installer = Router::new()
        .route("/v1/watch", get(watch))
        .route("/v1/manifests", put(publish))
        .route("/v1/joins", put(decide_joins))
        .route("/v1/state", get(state_copy).put(store_state_copy))
        .route("/v1/revocations", put(revoke))
        .route("/v1/leave/{node}", put(decommission))
        .route("/v1/self", get(async |State(ctx): Ctx| Json(ctx.status.borrow().clone())))
        .route("/v1/host-keys", get(async |State(ctx): Ctx| Json(host_keys(&ctx.identity.root))))
        .route_layer(map_request(async |Extension(caller): CallerExt, request: Request| {
            caller.require(caller.is_installer(), "the Castrum CLI").map(|()| request)
        }));

    let members = Router::new()
        .route("/v1/status", put(status))
        .route("/v1/nodes", get(nodes))
        .route("/v1/holders/{digest}", get(holders))
        .route("/v1/certificates", post(renew))
        .route("/v1/revocations", get(revocations))
        .route("/v1/probe", post(probe))
        .route_layer(map_request(async |Extension(caller): CallerExt, request: Request| {
            caller.require(caller.is_member(), MEMBER).map(|()| request)
        }));

    // Access depends on the node or blob in the path, so these handlers authorize the caller themselves.
    let per_resource = Router::new()
        .route("/v1/blob/{digest}", get(blob))
        .route("/v1/upstream/{digest}/{node}", put(upstream))
        .route("/v1/manifest/{node}", get(manifest))
        .route("/v1/availability/{component}/{node}", put(availability));
    let anonymous = Router::new().route("/v1/join", post(join));

    let unknown = async || ErrorResponse::not_found("unknown API endpoint");
    let all = installer.merge(members).merge(per_resource).merge(anonymous);
    all.fallback(unknown)
        .method_not_allowed_fallback(unknown)
        .layer(map_request_with_state(Arc::clone(&ctx), refuse_revoked_key))
        .with_state(ctx)
}

/// Checks every request, because a connection may be older than the revocation.
async fn refuse_revoked_key(
    State(ctx): Ctx,
    Extension(caller): CallerExt,
    request: Request,
) -> Result<Request> {
    if caller.key().is_some_and(|key| ctx.revoked.contains(&key)) {
        return Err(ErrorResponse::new(StatusCode::FORBIDDEN, "this machine was removed from the cluster"));
    }
    Ok(request)
}

/// The query of a long poll.
#[derive(Deserialize)]
struct LongPoll {
    /// The generation or cursor that the caller has already seen.
    #[serde(default)]
    after: u64,
    /// How long to wait for a change, in seconds. `Limits::long_poll` is the default and the maximum.
    wait: Option<u64>,
}

impl LongPoll {
    fn timeout(&self, ctx: &Context) -> Duration {
        self.wait.map_or(Duration::MAX, Duration::from_secs).min(ctx.limits.long_poll)
    }
}

fn relay(ctx: &Context) -> Result<&Relay> {
    ctx.cluster.relay.as_ref().ok_or_else(|| ErrorResponse::not_found("this node is not a master"))
}

async fn watch(State(ctx): Ctx, Query(poll): Query<LongPoll>) -> Result<impl IntoResponse> {
    let json = relay(&ctx)?.watch(poll.after, poll.timeout(&ctx)).await;
    Ok(([(CONTENT_TYPE, "application/json")], json.map_err(|error| ErrorResponse::internal(&error))?))
}

async fn publish(State(ctx): Ctx, body: Body) -> Result<Json<PublishResponse>> {
    let relay = relay(&ctx)?;
    let manifests: Vec<SignedManifest> = body::json(&ctx, body, ctx.limits.installer_body).await?;
    let mut response = PublishResponse::default();
    for signed in manifests {
        if let Err(error) = relay.publish(&signed) {
            response.refused.insert(signed.node, chain(&error));
        }
    }
    Ok(Json(response))
}

#[derive(Deserialize)]
struct KnownDigest {
    known: Option<Digest>,
}

async fn state_copy(State(ctx): Ctx, Query(query): Query<KnownDigest>) -> Result<Json<Option<StateCopy>>> {
    Ok(Json(relay(&ctx)?.state_copy().filter(|copy| Some(copy.digest()) != query.known)))
}

async fn store_state_copy(State(ctx): Ctx, body: Body) -> Result<NoContent> {
    let relay = relay(&ctx)?;
    let copy = body::json(&ctx, body, ctx.limits.installer_body).await?;
    relay.store_state_copy(&copy).map_err(|error| ErrorResponse::internal(&error))?;
    Ok(NoContent)
}

async fn revocations(State(ctx): Ctx, Query(query): Query<KnownDigest>) -> Json<BTreeSet<Digest>> {
    Json(ctx.revoked.unless_known(query.known.as_ref()))
}

async fn revoke(State(ctx): Ctx, body: Body) -> Result<NoContent> {
    let keys = body::json(&ctx, body, ctx.limits.installer_body).await?;
    ctx.revoked.extend(keys).map_err(|error| ErrorResponse::internal(&error))?;
    Ok(NoContent)
}

async fn renew(State(ctx): Ctx, Extension(caller): CallerExt, body: Body) -> Result<Json<Certificates>> {
    let relay = relay(&ctx)?;
    let request: RenewalRequest = body::json(&ctx, body, ctx.limits.renewal_body).await?;

    let skew_ms = request.at.0.abs_diff(wall_clock().0);
    if skew_ms > MAX_CLOCK_SKEW_MS {
        let message = format!(
            "the clocks of the two nodes differ by {} minutes; correct the wrong one",
            skew_ms / 60_000
        );
        return Err(ErrorResponse::new(StatusCode::CONFLICT, message));
    }
    if request.certificates.is_empty() {
        return Ok(Json(Certificates::new()));
    }

    let refused = |error: &dyn std::error::Error| ErrorResponse::new(StatusCode::FORBIDDEN, chain(error));
    let offered = request.manifest.as_ref().ok_or_else(|| caller.denied("a node with a manifest"))?;
    caller.require_node(&offered.node)?;
    let newer = relay.wait_for_manifest(&offered.node, offered.generation, Duration::ZERO).await;
    let newer = newer.transpose().map_err(|error| ErrorResponse::internal(&error))?;
    let manifest = ctx.identity.verify(newer.as_ref().unwrap_or(offered)).map_err(|error| refused(&error))?;
    // An earlier machine of the same name may have been a master.
    caller.require(caller.has_role(manifest.role), "a node with the manifest's role")?;

    issue(&ctx.identity.paths(), &manifest, &request).map(Json).map_err(|error| refused(&error))
}

async fn decide_joins(State(ctx): Ctx, body: Body) -> Result<NoContent> {
    relay(&ctx)?.decide(body::json(&ctx, body, ctx.limits.installer_body).await?);
    Ok(NoContent)
}

async fn decommission(State(ctx): Ctx, Path(node): Path<NodeName>, body: Body) -> Result<impl IntoResponse> {
    relay(&ctx)?;
    let step = body::json(&ctx, body, SMALL_BODY).await?;
    ctx.peers.decommission(node, step).await.map(Json).map_err(ErrorResponse::unavailable)
}

#[derive(Deserialize)]
struct StatusQuery {
    /// Whether the caller is in another site, so that its source address may be that of a NAT.
    #[serde(default)]
    remote: bool,
}

async fn status(
    State(ctx): Ctx,
    Extension(caller): CallerExt,
    Query(query): Query<StatusQuery>,
    body: Body,
) -> Result<NoContent> {
    let relay = relay(&ctx)?;
    let json = body::read(&ctx, body, ctx.limits.status_body).await?;
    let status = parse_relayed_status(&json).map_err(|error| body::malformed(&error))?;
    caller.require_node(&status.node)?;
    if status.cluster != ctx.identity.cluster {
        return Err(ErrorResponse::new(StatusCode::CONFLICT, "the status is from another cluster"));
    }

    let from = (!query.remote).then_some(caller.from);
    // The relay keeps the JSON, so copy it into a buffer without spare capacity.
    let stored = relay.record_status(&status, Bytes::copy_from_slice(&json), from);
    stored.map(|()| NoContent).map_err(|stale| ErrorResponse::new(StatusCode::CONFLICT, stale.to_string()))
}

async fn nodes(State(ctx): Ctx) -> Result<Json<Vec<Peer>>> {
    Ok(Json(relay(&ctx)?.nodes()))
}

async fn holders(State(ctx): Ctx, Path(digest): Path<Digest>) -> Result<Json<Vec<Peer>>> {
    Ok(Json(relay(&ctx)?.holders(&digest)))
}

/// Tests the ports at the caller's source address, and returns the results with this node's own ports.
async fn probe(State(ctx): Ctx, Extension(caller): CallerExt, body: Body) -> Result<Json<ProbeResponse>> {
    let role = Role::ALL.into_iter().find(|role| caller.has_role(*role));
    let role = role.ok_or_else(|| caller.denied(MEMBER))?;
    let probe = body::json(&ctx, body, ctx.limits.join_body).await?;
    let _permit =
        ctx.probes.acquire().await.map_err(|_| ErrorResponse::unavailable("this agent is shutting down"))?;
    let preflight = lock(&ctx.preflight).clone();
    let (preflight, is_fresh) =
        preflight.ok_or_else(|| ErrorResponse::unavailable("this node has no preflight requirements yet"))?;
    // Open probe listeners only while nothing is installed; afterwards the components own the ports.
    let listeners = is_fresh.then_some(&ctx.listeners);
    let response =
        handle_probe(&preflight.requirements, listeners, ctx.identity.role, caller.from, role, probe);
    Ok(Json(response.await))
}

async fn upstream(
    State(ctx): Ctx,
    Extension(caller): CallerExt,
    Path((digest, node)): Path<(Digest, NodeName)>,
    body: Body,
) -> Result<Json<Option<Peer>>> {
    read_own_node_request::<()>(&ctx, &caller, &node, body).await?;
    Ok(Json(relay(&ctx)?.upstream(&digest, Peer::new(node, caller.from))))
}

#[derive(Deserialize)]
struct BlobQuery {
    /// Whether to forward the blob if this node is still downloading it.
    #[serde(default)]
    follow: bool,
}

async fn blob(
    State(ctx): Ctx,
    Extension(caller): CallerExt,
    Path(digest): Path<Digest>,
    Query(query): Query<BlobQuery>,
) -> Result<Response> {
    caller.require(caller.is_member() || ctx.agent_binaries().contains(&digest), MEMBER)?;
    // Restrict who may read a backup snapshot: it holds all data of a store such as etcd, unencrypted.
    if let Some(readers) = ctx.cluster.relay.as_ref().and_then(|relay| relay.snapshot_readers(&digest)) {
        let privileged = caller.is_installer() || caller.has_role(Role::Master);
        let allowed = privileged || readers.iter().any(|node| caller.is_node(node));
        caller.require(allowed, "a master or a node that restores this snapshot")?;
    }

    let slots = if caller.is_member() { &ctx.blobs } else { &ctx.anonymous_blobs };
    let permit = Arc::clone(slots).try_acquire_owned();
    let permit = permit.map_err(|_| ErrorResponse::unavailable("too many concurrent blob downloads"))?;

    if query.follow
        && let Some(download) = ctx.artifact_store.download(&digest)
    {
        return Ok(body::forward(download, permit));
    }
    let response = File::open(ctx.artifact_store.path(&digest)).and_then(|file| body::stream(file, permit));
    response.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => ErrorResponse::not_found("this node does not have the blob"),
        _ => ErrorResponse::internal(&error),
    })
}

async fn manifest(
    State(ctx): Ctx,
    Extension(caller): CallerExt,
    Path(node): Path<NodeName>,
    Query(poll): Query<LongPoll>,
) -> Result<Response> {
    caller.require(caller.is_node(&node) || caller.is_installer(), node.as_str())?;
    Ok(match relay(&ctx)?.wait_for_manifest(&node, poll.after, poll.timeout(&ctx)).await {
        Some(signed) => Json(signed.map_err(|error| ErrorResponse::internal(&error))?).into_response(),
        None => NoContent.into_response(),
    })
}

async fn availability(
    State(ctx): Ctx,
    Extension(caller): CallerExt,
    Path((component, node)): Path<(ComponentName, NodeName)>,
    body: Body,
) -> Result<impl IntoResponse> {
    let desired = read_own_node_request(&ctx, &caller, &node, body).await?;
    ctx.peers.set_availability(component, node, desired).await.map(Json).map_err(ErrorResponse::unavailable)
}

/// Reads the body of a request that only `node` itself may make, and only to a master.
async fn read_own_node_request<T: DeserializeOwned>(
    ctx: &Context,
    caller: &Caller,
    node: &NodeName,
    body: Body,
) -> Result<T> {
    caller.require_node(node)?;
    relay(ctx)?;
    body::json(ctx, body, SMALL_BODY).await
}

async fn join(State(ctx): Ctx, Extension(caller): CallerExt, body: Body) -> Result<Json<JoinResponse>> {
    let relay = relay(&ctx)?;
    if !lock(&ctx.joins).take(Instant::now()) {
        return Err(ErrorResponse::new(StatusCode::TOO_MANY_REQUESTS, "too many join requests"));
    }
    let request = body::json(&ctx, body, ctx.limits.join_body).await?;
    let answer = relay.join(request, caller.from, ctx.limits.long_poll).await;
    answer.map(Json).map_err(|full| ErrorResponse::new(StatusCode::TOO_MANY_REQUESTS, full.to_string()))
}
