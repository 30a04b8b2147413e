//! Limits the concurrent requests for each resource of each namespace. A response can have many megabytes, which stay in
//! this server's memory until the client has read them.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use futures_util::{StreamExt as _, stream};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use super::failure::Failure;
use crate::logs::Slots;

const REQUESTS_PER_PATH: usize = 4;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(4);

pub fn apply(router: Router) -> Router {
    router.route_layer(from_fn_with_state(Arc::new(Slots::new(REQUESTS_PER_PATH)), respond_in_turn))
}

async fn respond_in_turn(
    State(slots): State<Arc<Slots>>,
    request: Request,
    next: Next,
) -> Result<Response, Failure> {
    let path = request.uri().path().to_owned();
    let Ok(Ok(permit)) = timeout(QUEUE_TIMEOUT, slots.acquire(&path)).await else {
        return Err(Failure::unavailable("too many requests for this namespace are running; try again"));
    };
    Ok(next.run(request).await.map(|body| hold_until_sent(body, permit)))
}

/// hyper asks for the end of a body only when it has written nearly all the chunks before.
fn hold_until_sent(body: Body, permit: OwnedSemaphorePermit) -> Body {
    Body::from_stream(stream::unfold((body.into_data_stream(), permit), |(mut chunks, permit)| async move {
        let chunk = chunks.next().await?;
        Some((chunk, (chunks, permit)))
    }))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn unread_response_delays_only_its_own_path() {
        let slots = Slots::new(1);
        let is_free = |path: &str| slots.acquire(path).now_or_never().is_some();
        let permit = slots.acquire("shop").await.unwrap();
        let mut chunks = hold_until_sent(Body::from("lines"), permit).into_data_stream();

        assert!(chunks.next().await.is_some());
        assert!(!is_free("shop") && is_free("rival"));

        assert!(chunks.next().await.is_none());
        assert!(is_free("shop"));
    }
}
