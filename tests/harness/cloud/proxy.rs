//! An HTTP proxy between a provider and its emulator. It records calls and injects faults.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response, header};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{RwLock, watch};
use tokio::task::JoinHandle;

use super::{Call, Cloud};

type Error = Box<dyn std::error::Error + Send + Sync>;
type Rule = Box<dyn FnMut(&Call) -> Option<Fault> + Send>;

/// What the proxy does to a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Refuses the call with the cloud's error for an exceeded rate limit.
    Throttle,
    /// Forwards the call, and closes the connection instead of responding.
    LoseResponse,
    /// Forwards the call, and responds only after [`Proxy::release`].
    HoldResponse,
}

/// A running proxy on a loopback port.
pub struct Proxy {
    address: SocketAddr,
    shared: Arc<Shared>,
    server: JoinHandle<()>,
}

struct Shared {
    cloud: Cloud,
    emulator: SocketAddr,
    log: Mutex<Log>,
    /// The number of responses that are held.
    held: watch::Sender<usize>,
    /// Read-locked by each call that the emulator is handling.
    in_flight: RwLock<()>,
}

#[derive(Default)]
struct Log {
    calls: Vec<Call>,
    rule: Option<Rule>,
    faults: usize,
}

impl Proxy {
    pub(super) async fn start(cloud: Cloud, emulator: SocketAddr) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a free port");
        let address = listener.local_addr().expect("the proxy's address");
        let log = Mutex::default();
        let held = watch::Sender::new(0);
        let in_flight = RwLock::default();
        let shared = Arc::new(Shared { cloud, emulator, log, held, in_flight });
        Self { address, server: tokio::spawn(serve(listener, Arc::clone(&shared))), shared }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the calls since this method was last called.
    pub fn take_calls(&self) -> Vec<Call> {
        std::mem::take(&mut self.shared.log().calls)
    }

    /// Lets `rule` choose the fault for each call from now on.
    pub fn inject(&self, rule: impl FnMut(&Call) -> Option<Fault> + Send + 'static) {
        self.shared.log().rule = Some(Box::new(rule));
    }

    /// Removes the rule, and returns the number of faults that it caused.
    pub fn stop_injecting(&self) -> usize {
        let mut log = self.shared.log();
        log.rule = None;
        std::mem::take(&mut log.faults)
    }

    /// Waits until at least `count` responses are held.
    pub async fn wait_until_held(&self, count: usize) {
        self.shared.held.subscribe().wait_for(|held| *held >= count).await.expect("the sender exists");
    }

    /// Waits until the emulator has handled all calls so far, and then sends the held responses.
    pub async fn release(&self) {
        let _idle = self.shared.in_flight.write().await;
        self.shared.held.send_replace(0);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.server.abort();
    }
}

async fn serve(listener: TcpListener, shared: Arc<Shared>) {
    loop {
        let (stream, _) = listener.accept().await.expect("the proxy accepts a connection");
        stream.set_nodelay(true).expect("a TCP socket");
        let shared = Arc::clone(&shared);
        // Each call has a task of its own, so that it takes effect even if the provider dies in the meantime.
        let service = service_fn(move |request| {
            let call = tokio::spawn(Arc::clone(&shared).handle(request));
            async { call.await? }
        });
        tokio::spawn(
            hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service),
        );
    }
}

impl Shared {
    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a call, and returns its fault.
    fn record(&self, call: Call) -> Option<Fault> {
        let mut log = self.log();
        let fault = log.rule.as_mut().and_then(|rule| rule(&call));
        log.faults += usize::from(fault.is_some());
        log.calls.push(call);
        fault
    }

    /// Handles one request. An error closes the connection.
    async fn handle(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Error> {
        let (mut head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let in_flight = self.in_flight.read().await;
        let fault = self.record(Call::parse(self.cloud, &head, &body));
        if fault == Some(Fault::Throttle) {
            return Ok(throttled(self.cloud, &String::from_utf8_lossy(&body))?);
        }
        // A client that uses `HTTP_PROXY` sends the whole URL.
        head.uri = head.uri.path_and_query().ok_or("the request has no path")?.as_str().parse()?;
        head.headers.remove(header::TRANSFER_ENCODING);
        let response = send(self.emulator, Request::from_parts(head, Full::new(body))).await?;
        if fault == Some(Fault::LoseResponse) {
            return Err("the response is lost".into());
        }
        if fault == Some(Fault::HoldResponse) {
            self.held.send_modify(|held| *held += 1);
            let mut held = self.held.subscribe();
            drop(in_flight);
            held.wait_for(|held| *held == 0).await?;
        }
        Ok(response.map(Full::new))
    }
}

/// Sends one request on a new connection.
pub(super) async fn send(
    server: SocketAddr,
    request: Request<Full<Bytes>>,
) -> Result<Response<Bytes>, Error> {
    let stream = TcpStream::connect(server).await?;
    stream.set_nodelay(true)?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await?.into_parts();
    Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
}

/// The response of `cloud` to a request that exceeds a rate limit.
fn throttled(cloud: Cloud, request_body: &str) -> hyper::http::Result<Response<Full<Bytes>>> {
    let message = "Rate limit exceeded.";
    let xml = |code: &str| format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
    let (status, body) = match cloud {
        // https://docs.aws.amazon.com/ec2/latest/devguide/ec2-api-throttling.html
        Cloud::Aws if request_body.contains("Version=2016-11-15") => {
            (503, format!("<Response><Errors>{}</Errors></Response>", xml("RequestLimitExceeded")))
        }
        Cloud::Aws => (400, format!("<ErrorResponse>{}</ErrorResponse>", xml("Throttling"))),
        // https://cloud.google.com/compute/api-quota
        Cloud::Gcp => {
            let errors =
                json!([{ "domain": "usageLimits", "reason": "rateLimitExceeded", "message": message }]);
            (403, json!({ "error": { "code": 403, "message": message, "errors": errors } }).to_string())
        }
        // https://learn.microsoft.com/azure/azure-resource-manager/management/request-limits-and-throttling
        Cloud::Azure => {
            let error = json!({ "code": "SubscriptionRequestsThrottled", "message": message });
            (429, json!({ "error": error }).to_string())
        }
        // OpenStack leaves rate limits to a gateway, so the body has no standard format.
        Cloud::OpenStack => (429, json!({ "message": message }).to_string()),
    };
    let content_type = if cloud == Cloud::Aws { "text/xml" } else { "application/json" };
    let mut response = Response::builder().status(status).header(header::CONTENT_TYPE, content_type);
    if status == 429 {
        response = response.header(header::RETRY_AFTER, 1);
    }
    response.body(Full::from(body))
}
