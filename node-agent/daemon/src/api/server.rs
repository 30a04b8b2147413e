//! Accepts connections and applies TLS, timeouts and connection limits. A connection counts as anonymous
//! until it presents a certificate. Anonymous connections are limited separately and per address, so that
//! they cannot lock out members. `axum::serve` can limit neither the time nor the memory for headers.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tower_service::Service as _;
use tracing::{Instrument as _, debug, debug_span, warn};

use super::caller::Caller;
use super::error::to_wire;
use super::{Context, Limits, routes};
use crate::error::chain;
use crate::sync::lock;

/// The buffer size of one connection. With the connection limits, it bounds the total memory.
const BUFFER: usize = 64 * 1024;
const MAX_HEADERS: usize = 32;
/// The delay after a failed `accept`, usually because file descriptors ran out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Serves the API on `listener`. Dropping the future closes all connections.
pub async fn serve(ctx: Arc<Context>, listener: TcpListener) {
    let members = Arc::new(Semaphore::new(ctx.limits.member_connections));
    let Limits { anonymous_connections, anonymous_connections_per_address, .. } = ctx.limits;
    let anonymous =
        Arc::new(AnonymousConnections::new(anonymous_connections, anonymous_connections_per_address));
    let router = routes::router(Arc::clone(&ctx));

    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        let (stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                warn!(error = chain(&error), "failed to accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        // Convert IPv4-mapped IPv6 addresses, which a dual-stack socket reports, to plain IPv4.
        let from = SocketAddr::new(from.ip().to_canonical(), from.port());
        let Some(slot) = AnonymousConnections::try_acquire(&anonymous, from.ip()) else {
            debug!(%from, "too many unauthenticated connections");
            continue;
        };
        connections.spawn(serve_one(ctx.clone(), router.clone(), members.clone(), slot, stream, from));
    }
}

async fn serve_one(
    ctx: Arc<Context>,
    router: Router,
    members: Arc<Semaphore>,
    slot: ConnectionSlot,
    stream: TcpStream,
    from: SocketAddr,
) {
    // Disable Nagle's algorithm, which would delay the small responses of long polls.
    drop(stream.set_nodelay(true));
    // Disconnect clients that stop reading, to free their slot.
    let stall_millis = u32::try_from(ctx.limits.stall_timeout.as_millis()).unwrap_or(u32::MAX);
    let _ = rustix::net::sockopt::set_tcp_user_timeout(&stream, stall_millis);

    let limited = |session: &mut rustls::ServerConnection| session.set_buffer_limit(Some(BUFFER));
    let handshake = TlsAcceptor::from(Arc::clone(&ctx.tls.server)).accept_with(stream, limited);
    let stream = match tokio::time::timeout(ctx.limits.handshake, handshake).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return debug!(%from, error = chain(&error), "the TLS handshake failed"),
        Err(_) => return debug!(%from, "the TLS handshake timed out"),
    };

    let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let caller =
        Caller { from: from.ip(), certificate: certificates.first().map(|der| der.clone().into_owned()) };
    let mut slot = Some(slot);
    let _member = if caller.certificate.is_some() {
        let Ok(permit) = members.try_acquire() else { return warn!(%from, "too many connections") };
        slot = None;
        Some(permit)
    } else {
        None
    };

    let service = service_fn(|mut request: Request<Incoming>| {
        let span = debug_span!("request", %from, method = %request.method(), path = request.uri().path());
        request.extensions_mut().insert(caller.clone());
        // A router is always ready, so `poll_ready` is not needed.
        let response = router.clone().call(request);
        async { Ok::<_, Infallible>(to_wire(response.await?).await) }.instrument(span)
    });
    let ended = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(ctx.limits.header_timeout)
        .max_buf_size(BUFFER)
        .max_headers(MAX_HEADERS)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = ended {
        debug!(%from, error = chain(&error), "a connection failed");
    }
    drop(slot);
}

/// Counts unauthenticated connections, in total and per address.
#[derive(Debug)]
struct AnonymousConnections {
    max_total: usize,
    max_per_address: usize,
    counts: Mutex<BTreeMap<IpAddr, usize>>,
}

impl AnonymousConnections {
    fn new(max_total: usize, max_per_address: usize) -> Self {
        Self { max_total, max_per_address, counts: Mutex::default() }
    }

    fn try_acquire(this: &Arc<Self>, from: IpAddr) -> Option<ConnectionSlot> {
        let mut counts = lock(&this.counts);
        let count = counts.get(&from).copied().unwrap_or_default();
        if counts.values().sum::<usize>() >= this.max_total || count >= this.max_per_address {
            return None;
        }
        counts.insert(from, count + 1);
        Some(ConnectionSlot { owner: Arc::clone(this), from })
    }
}

/// The slot of one unauthenticated connection, released on drop.
#[derive(Debug)]
struct ConnectionSlot {
    owner: Arc<AnonymousConnections>,
    from: IpAddr,
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut counts = lock(&self.owner.counts);
        if let Some(count @ 2..) = counts.remove(&self.from) {
            counts.insert(self.from, count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_cannot_take_all_connection_slots() {
        let anonymous = Arc::new(AnonymousConnections::new(3, 2));
        let one = IpAddr::from([10, 0, 0, 1]);
        let other = IpAddr::from([10, 0, 0, 2]);
        let first = AnonymousConnections::try_acquire(&anonymous, one);
        let second = AnonymousConnections::try_acquire(&anonymous, one);
        assert!(first.is_some() && second.is_some());
        assert!(AnonymousConnections::try_acquire(&anonymous, one).is_none());
        let third = AnonymousConnections::try_acquire(&anonymous, other);
        assert!(third.is_some());
        assert!(AnonymousConnections::try_acquire(&anonymous, other).is_none(), "the total limit is three");
        drop(first);
        assert!(AnonymousConnections::try_acquire(&anonymous, other).is_some());
        drop((second, third));
        assert!(anonymous.counts.lock().unwrap().is_empty());
    }
}
