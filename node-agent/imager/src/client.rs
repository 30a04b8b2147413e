//! The HTTP client for the provider.

use std::io::Read;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use castrum_imager::{EVENTS_PATH, Event, HARDWARE_PATH, Hardware, IMAGE_PATH, Instruction, SEED_PATH};
use serde::Serialize;
use ureq::http::{Response, Uri};
use ureq::{Agent, Body};

use crate::error::{Context as _, Error};
use crate::print;

/// How long to repeat the first request. A switch can block a new link for up to 50 seconds.
const FIRST_CONTACT: Duration = Duration::from_mins(1);
/// How long to repeat a later request.
const RETRY: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const READ_TIMEOUT: Duration = Duration::from_mins(2);
const INTERVAL: Duration = Duration::from_secs(1);

pub struct Client {
    agent: Agent,
    base_url: String,
}

impl Client {
    pub fn new(base_url: &str) -> Self {
        let config = Agent::config_builder()
            .proxy(None)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_per_read(Some(READ_TIMEOUT));
        Self { agent: config.build().new_agent(), base_url: base_url.to_owned() }
    }

    /// The source address of requests to the provider.
    pub fn local_address(&self) -> Result<Ipv4Addr, Error> {
        let uri: Uri = self.base_url.parse().context("parse `castrum.url`")?;
        let provider: Ipv4Addr = uri.host().unwrap_or_default().parse().context("parse `castrum.url`")?;
        // Connecting a UDP socket selects a route without sending anything.
        let route = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))
            .and_then(|socket| socket.connect((provider, 1)).and_then(|()| socket.local_addr()));
        match route.context(format_args!("find a route to the provider at {provider}"))?.ip() {
            IpAddr::V4(address) => Ok(address),
            IpAddr::V6(_) => unreachable!("the socket is bound to an IPv4 address"),
        }
    }

    pub fn instruction(&self, hardware: &Hardware) -> Result<Instruction, Error> {
        let response = retry(FIRST_CONTACT, || self.post(HARDWARE_PATH, hardware));
        let body = response.context("send the hardware report to the provider")?.into_body();
        serde_json::from_reader(body.into_reader()).context("read the provider's instruction")
    }

    pub fn seed(&self) -> Result<Vec<u8>, Error> {
        self.get(SEED_PATH).and_then(|mut body| body.read_to_vec()).context("download the seed")
    }

    pub fn image(&self) -> Result<impl Read + Send + use<>, Error> {
        self.get(IMAGE_PATH).map(Body::into_reader).context("download the image")
    }

    /// Sends an event that the provider waits for.
    pub fn report(&self, event: &Event) -> Result<(), Error> {
        retry(RETRY, || self.post(EVENTS_PATH, event)).map(drop).context("send the result to the provider")
    }

    /// Prints a line, and tries once to send it.
    pub fn log(&self, line: String) {
        print(&line);
        let _ = self.post(EVENTS_PATH, &Event::Log { line });
    }

    /// Runs `work`, and meanwhile reports the number of bytes that it stores in its argument.
    pub fn with_progress<T>(&self, total: u64, work: impl FnOnce(&AtomicU64) -> T) -> T {
        let bytes = &AtomicU64::new(0);
        thread::scope(|scope| {
            let (_running, stopped) = mpsc::channel::<()>();
            scope.spawn(move || {
                while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    let _ = self
                        .post(EVENTS_PATH, &Event::Written { bytes: bytes.load(Ordering::Relaxed), total });
                }
            });
            work(bytes)
        })
    }

    fn get(&self, path: &str) -> Result<Body, ureq::Error> {
        retry(RETRY, || self.agent.get(format!("{}{path}", self.base_url)).call()).map(Response::into_body)
    }

    fn post(&self, path: &str, message: &impl Serialize) -> Result<Response<Body>, ureq::Error> {
        let json = serde_json::to_vec(message).expect("a message serializes to JSON");
        self.agent.post(format!("{}{path}", self.base_url)).content_type("application/json").send(json)
    }
}

/// Repeats `request` until the provider answers, with any status, or `duration` has passed.
fn retry<T>(duration: Duration, request: impl Fn() -> Result<T, ureq::Error>) -> Result<T, ureq::Error> {
    let deadline = Instant::now() + duration;
    loop {
        match request() {
            Err(error) if !matches!(error, ureq::Error::StatusCode(_)) && Instant::now() < deadline => {
                thread::sleep(INTERVAL);
            }
            result => return result,
        }
    }
}
