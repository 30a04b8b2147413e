//! A client that writes to the API at the virtual address and calls the app, without the CLI and without retries.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use castrum_state::keyring::tls::ClientTls;
use castrum_tests::print_uncaptured;
use jiff::Timestamp;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use serde_json::json;

use super::virtual_address;
use crate::kubernetes::http::kubeconfig_pem;
use crate::world::{SETTLE_TIMEOUT, TestCluster, poll_until};

const WRITE_INTERVAL: Duration = Duration::from_millis(200);
const CALL_INTERVAL: Duration = Duration::from_millis(100);
/// Allows for one lost SYN, so that TCP cannot hide a longer gap of the virtual address.
const API_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const API_TIMEOUT: Duration = Duration::from_secs(30);
const APP_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends requests until it is stopped or dropped. Each request has a new connection.
pub(crate) struct Client {
    /// The label `client` of its `ConfigMap` objects, and the prefix of their names.
    id: String,
    api: Load,
    app: Load,
}

impl Client {
    pub(crate) fn start(world: &TestCluster) -> Self {
        Self::start_at(world, virtual_address(world).into())
    }

    /// Writes to the API server at `api`, for a cluster without a virtual address.
    pub(crate) fn start_at(world: &TestCluster, api: IpAddr) -> Self {
        let id = format!("client-{}", Timestamp::now().as_millisecond());
        let address = SocketAddr::new(api, 6443);
        let writer = Writer { id: id.clone(), address, tls: admin_tls(world, address) };
        let ingress = SocketAddr::new(world.address("public-1"), 80);

        let api = Load::start(WRITE_INTERVAL, move |number| writer.create_config_map(number));
        let app = Load::start(CALL_INTERVAL, move |_| call_app(ingress));
        Self { id, api, app }
    }

    /// Waits until the API has acknowledged a write that was sent after this call.
    #[track_caller]
    pub(crate) fn await_write(&self) {
        let now = Timestamp::now();
        poll_until(SETTLE_TIMEOUT, "an acknowledged write", || {
            let results = self.api.results_since(now);
            if results.iter().any(Result::is_ok) { Ok(()) } else { Err(format!("{:?}", results.last())) }
        });
    }

    /// Checks that both the API and the app have answered requests sent after `start`, and that none of those failed.
    pub(crate) fn check_since(&self, start: Timestamp) -> Result<(), String> {
        for (name, load) in [("the API", &self.api), ("the app", &self.app)] {
            let results = load.results_since(start);
            if results.is_empty() {
                return Err(format!("{name} does not answer"));
            }
            if let Some(error) = results.into_iter().find_map(Result::err) {
                return Err(format!("a request to {name} failed: {error}"));
            }
        }
        Ok(())
    }

    /// Waits for the requests in flight, and prints how many requests have failed.
    pub(crate) fn stop(self) -> Traffic {
        let writes = self.api.finish();
        let api = Requests::of(&writes);
        let app = Requests::of(&self.app.finish());
        print_uncaptured(format!(
            "client: {} of {} writes and {} of {} calls to the app failed",
            api.failures.len(),
            api.total,
            app.failures.len(),
            app.total
        ));

        let acknowledged = writes.iter().filter(|write| write.result.is_ok()).map(|write| write.number);
        Traffic { api, app, id: self.id, acknowledged: acknowledged.collect() }
    }
}

/// The results of a stopped [`Client`].
#[derive(Debug)]
pub(crate) struct Traffic {
    pub(crate) api: Requests,
    pub(crate) app: Requests,
    id: String,
    acknowledged: Vec<u64>,
}

impl Traffic {
    /// Asserts that the API has every object whose creation it acknowledged, and that there was at least one.
    #[track_caller]
    pub(crate) fn assert_no_write_lost(&self, world: &TestCluster) {
        assert!(!self.acknowledged.is_empty(), "no write was acknowledged: {:?}", self.api.failures.last());

        let selector = format!("--selector=client={}", self.id);
        let stored = world
            .await_kubectl(&["get", "configmaps", &selector, "--chunk-size=0", "--output=name"], |_| true);
        let stored: BTreeSet<_> = stored.lines().collect();

        let expected = self.acknowledged.iter().map(|number| format!("configmap/{}-{number}", self.id));
        let lost: Vec<_> = expected.filter(|name| !stored.contains(name.as_str())).collect();
        assert!(
            lost.is_empty(),
            "{} of {} acknowledged writes were lost: {lost:?}",
            lost.len(),
            self.acknowledged.len()
        );
    }
}

#[derive(Debug)]
pub(crate) struct Requests {
    pub(crate) total: usize,
    /// The start (UTC) and the error of each failed request, oldest first.
    pub(crate) failures: Vec<String>,
}

impl Requests {
    fn of(outcomes: &[Outcome]) -> Self {
        let failures = outcomes.iter().filter_map(|outcome| {
            let error = outcome.result.as_ref().err()?;
            Some(format!("{:.3}: {error}", outcome.sent_at))
        });
        Self { total: outcomes.len(), failures: failures.collect() }
    }
}

struct Outcome {
    number: u64,
    sent_at: Timestamp,
    result: Result<(), String>,
}

/// Numbered requests at a fixed rate. Each has its own thread, so that an outage does not lower the rate.
struct Load {
    outcomes: Arc<Mutex<Vec<Outcome>>>,
    /// Dropping it ends the thread.
    running: Sender<()>,
    thread: JoinHandle<()>,
}

impl Load {
    fn start(interval: Duration, request: impl Fn(u64) -> io::Result<()> + Send + Sync + 'static) -> Self {
        let outcomes = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&outcomes);
        let send = move |number: u64| {
            let sent_at = Timestamp::now();
            let result = request(number).map_err(|error| error.to_string());
            recorded.lock().expect("the lock").push(Outcome { number, sent_at, result });
        };

        let (running, stopped) = mpsc::channel::<()>();
        let thread = thread::spawn(move || {
            let send = &send;
            thread::scope(|threads| {
                let mut number = 0;
                while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                    number += 1;
                    threads.spawn(move || send(number));
                }
            });
        });
        Self { outcomes, running, thread }
    }

    fn results_since(&self, start: Timestamp) -> Vec<Result<(), String>> {
        let outcomes = self.outcomes.lock().expect("the lock");
        outcomes
            .iter()
            .filter(|outcome| outcome.sent_at >= start)
            .map(|outcome| outcome.result.clone())
            .collect()
    }

    fn finish(self) -> Vec<Outcome> {
        drop(self.running);
        self.thread.join().expect("no request panics");

        let mut outcomes = std::mem::take(&mut *self.outcomes.lock().expect("the lock"));
        outcomes.sort_by_key(|outcome| outcome.number);
        outcomes
    }
}

struct Writer {
    id: String,
    address: SocketAddr,
    tls: Arc<ClientConfig>,
}

impl Writer {
    fn create_config_map(&self, number: u64) -> io::Result<()> {
        let Self { id, address, tls } = self;
        let metadata = json!({ "name": format!("{id}-{number}"), "labels": { "client": id } });
        let body = json!({ "metadata": metadata }).to_string();
        let request = format!(
            "POST /api/v1/namespaces/default/configmaps HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );

        let socket = TcpStream::connect_timeout(address, API_CONNECT_TIMEOUT)?;
        socket.set_read_timeout(Some(API_TIMEOUT))?;
        socket.set_nodelay(true)?;
        let session = ClientConnection::new(Arc::clone(tls), ServerName::from(address.ip()))
            .map_err(io::Error::other)?;
        exchange(StreamOwned::new(session, socket), &request, "HTTP/1.1 201 ")
    }
}

fn admin_tls(world: &TestCluster, api: SocketAddr) -> Arc<ClientConfig> {
    let kubeconfig =
        world.run_ok(&["kubeconfig", "--server", &format!("https://{api}"), "--out", "-"]).stdout;
    let pem = |field: &str| kubeconfig_pem(&kubeconfig, field);
    let tls =
        ClientTls::from_pem(&pem("client-certificate"), &pem("client-key"), &pem("certificate-authority"));

    // A resumed session would not notice that the server's certificate has expired.
    let mut config = Arc::unwrap_or_clone(tls.expect("an identity").config());
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

fn call_app(ingress: SocketAddr) -> io::Result<()> {
    let socket = TcpStream::connect_timeout(&ingress, APP_TIMEOUT)?;
    socket.set_read_timeout(Some(APP_TIMEOUT))?;
    exchange(socket, "GET / HTTP/1.1\r\nHost: hello.test\r\nConnection: close\r\n\r\n", "hello from hello-")
}

/// Succeeds if the response contains `expected`, however the connection ends afterwards.
fn exchange(mut stream: impl Read + Write, request: &str, expected: &str) -> io::Result<()> {
    stream.write_all(request.as_bytes())?;
    stream.flush()?;

    let mut bytes = Vec::new();
    let ended = stream.read_to_end(&mut bytes);
    let response = String::from_utf8_lossy(&bytes);
    if response.contains(expected) {
        return Ok(());
    }

    ended.map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => io::Error::other("the response timed out"),
        _ => error,
    })?;
    let status = response.lines().next().unwrap_or("the connection closed without a response");
    let (_, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    Err(io::Error::other(format!("{status} {:.300}", body.trim())))
}
