//! Accepts connections and applies TLS, timeouts and connection limits. A connection counts as anonymous
//! until it presents a certificate. Anonymous connections are limited separately, and a new one displaces an
//! old one, so that they cannot lock out members. `axum::serve` can limit neither the time nor the memory for headers.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use itertools::Itertools as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tower_service::Service as _;
use tracing::{Instrument as _, debug, debug_span, warn};

use super::caller::Caller;
use super::error::to_wire;
use super::{Context, Limits, routes};
use crate::error::chain;

/// The buffer size of one connection. With the connection limits, it bounds the total memory.
const BUFFER: usize = 64 * 1024;
const MAX_HEADERS: usize = 32;
/// The delay after a failed `accept`, usually because file descriptors ran out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Serves the API on `listener`. Dropping the future closes all connections.
pub async fn serve(ctx: Arc<Context>, listener: TcpListener) {
    let members = Arc::new(Semaphore::new(ctx.limits.member_connections));
    let Limits { anonymous_connections, anonymous_connections_per_address, .. } = ctx.limits;
    let mut anonymous = AnonymousConnections::new(anonymous_connections, anonymous_connections_per_address);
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
        let slot = anonymous.admit(from.ip());
        connections.spawn(serve_one(ctx.clone(), router.clone(), members.clone(), slot, stream, from));
    }
}

async fn serve_one(
    ctx: Arc<Context>,
    router: Router,
    members: Arc<Semaphore>,
    mut slot: ConnectionSlot,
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
    let outcome = tokio::select! {
        outcome = tokio::time::timeout(ctx.limits.handshake, handshake) => outcome,
        _ = &mut slot => return debug!(%from, "too many unauthenticated connections"),
    };
    let stream = match outcome {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return debug!(%from, error = chain(&error), "the TLS handshake failed"),
        Err(_) => return debug!(%from, "the TLS handshake timed out"),
    };

    let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let caller =
        Caller { from: from.ip(), certificate: certificates.first().map(|der| der.clone().into_owned()) };
    let member = if caller.certificate.is_some() {
        let Ok(permit) = members.try_acquire() else { return warn!(%from, "too many connections") };
        slot.close();
        Some(permit)
    } else {
        None
    };

    let service = service_fn(|mut request: Request<Incoming>| {
        let span = debug_span!("request", %from, method = %request.method(), path = request.uri().path());
        request.extensions_mut().insert(caller.clone());
        // A router is always ready, so `poll_ready` is not needed.
        let response = router.clone().call(request);
        async { Ok::<_, !>(to_wire(response.await?).await) }.instrument(span)
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(ctx.limits.header_timeout)
        .max_buf_size(BUFFER)
        .max_headers(MAX_HEADERS)
        .serve_connection(TokioIo::new(stream), service);
    let ended = tokio::select! {
        ended = connection => ended,
        _ = slot, if member.is_none() => return debug!(%from, "too many unauthenticated connections"),
    };
    if let Err(error) = ended {
        debug!(%from, error = chain(&error), "a connection failed");
    }
}

/// Completes when a newer connection displaces this one. Closing or dropping it frees the slot.
type ConnectionSlot = oneshot::Receiver<!>;

/// The unauthenticated connections, oldest first.
#[derive(Debug)]
struct AnonymousConnections {
    max_total: usize,
    max_per_address: usize,
    open: VecDeque<(IpAddr, oneshot::Sender<!>)>,
}

impl AnonymousConnections {
    fn new(max_total: usize, max_per_address: usize) -> Self {
        Self { max_total, max_per_address, open: VecDeque::new() }
    }

    /// Above a limit, ends the oldest connection of the address that has the most. Refusing the new one would favour an
    /// attacker: a tenant has many addresses, and can share one with a node.
    fn admit(&mut self, from: IpAddr) -> ConnectionSlot {
        let (sender, slot) = oneshot::channel();
        self.open.retain(|(_, sender)| !sender.is_closed());
        self.open.push_back((from, sender));

        let counts = self.open.iter().counts_by(|(address, _)| *address);
        let most = counts.values().copied().max().unwrap_or_default();

        let is_over_limit = self.open.len() > self.max_total || most > self.max_per_address;
        if is_over_limit
            && let Some(oldest) = self.open.iter().position(|(address, _)| counts[address] == most)
        {
            self.open.remove(oldest);
        }
        slot
    }
}

#[cfg(test)]
mod tests {
    use oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn busiest_address_loses_its_oldest_connection() {
        let mut anonymous = AnonymousConnections::new(4, 2);
        let mut admit = |host: u8| anonymous.admit([10, 0, 0, host].into());

        let slots = [1, 2, 2, 2].map(&mut admit);
        drop(admit(3));
        let _later = [4, 5].map(&mut admit);

        let is_open = slots.map(|mut slot| slot.try_recv() == Err(TryRecvError::Empty));
        assert_eq!(is_open, [true, false, false, true]);
    }
}
