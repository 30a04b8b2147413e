//! Offers a registry on a loopback port, behind a random password. Neither `oci-client` nor crane can present a client
//! certificate or use a Unix socket.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Result, anyhow};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::header::{AUTHORIZATION, HOST, WWW_AUTHENTICATE};
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use oci_client::secrets::RegistryAuth;
use reqwest::Body;
use ring::digest::{SHA256, digest};
use serde::Serialize;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::status::describe;

const USER: &str = "castrum";

/// Stops serving when it is dropped.
pub struct Gateway {
    pub address: SocketAddr,
    password: String,
    _server: JoinSet<()>,
}

impl Gateway {
    /// Forwards requests with `http` to `url`, which has no path.
    pub async fn open(http: reqwest::Client, url: String) -> Result<Self> {
        let random = ring::rand::generate::<[u8; 32]>(&ring::rand::SystemRandom::new());
        let password =
            BASE64_STANDARD.encode(random.map_err(|_| anyhow!("failed to generate a password"))?.expose());
        let upstream =
            Upstream { http, url, authorization: format!("Basic {}", basic_credentials(&password)) };

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let mut server = JoinSet::new();
        server.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let upstream = upstream.clone();
                let service = service_fn(move |request| upstream.clone().forward(request));
                connections.spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        Ok(Self { address, password, _server: server })
    }

    pub fn credentials(&self) -> RegistryAuth {
        RegistryAuth::Basic(USER.to_owned(), self.password.clone())
    }

    /// The credentials as the content of Docker's `config.json`.
    pub fn docker_config(&self) -> Result<String> {
        #[derive(Serialize)]
        struct Config {
            auths: BTreeMap<String, Login>,
        }
        #[derive(Serialize)]
        struct Login {
            auth: String,
        }

        let login = Login { auth: basic_credentials(&self.password) };
        Ok(serde_json::to_string(&Config { auths: [(self.address.to_string(), login)].into() })?)
    }
}

fn basic_credentials(password: &str) -> String {
    BASE64_STANDARD.encode(format!("{USER}:{password}"))
}

#[derive(Clone)]
struct Upstream {
    http: reqwest::Client,
    url: String,
    /// The header that clients must send.
    authorization: String,
}

impl Upstream {
    async fn forward(self, request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
        let (mut head, body) = request.into_parts();

        // Comparing digests keeps the time of the comparison from revealing the password.
        let expected = digest(&SHA256, self.authorization.as_bytes());
        let presented = head.headers.remove(AUTHORIZATION).map(|header| digest(&SHA256, header.as_bytes()));
        if presented.is_none_or(|presented| presented.as_ref() != expected.as_ref()) {
            let mut response = failure(StatusCode::UNAUTHORIZED, String::new());
            response
                .headers_mut()
                .insert(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"castrum\""));
            return Ok(response);
        }

        head.headers.remove(HOST);
        let request = self.http.request(head.method, format!("{}{}", self.url, head.uri));
        Ok(match request.headers(head.headers).body(Body::wrap(body)).send().await {
            Ok(response) => response.into(),
            Err(error) => failure(StatusCode::BAD_GATEWAY, describe(&error.into())),
        })
    }
}

fn failure(status: StatusCode, message: String) -> Response<Body> {
    let mut response = Response::new(message.into());
    *response.status_mut() = status;
    response
}
