//! Offers a registry on a loopback port, behind a random password. `oci-client` can neither present a client
//! certificate nor use a Unix socket.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Result, anyhow};
use axum::Router;
use axum::body::HttpBody as _;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use castrum_kube_runtime::status::describe;
use http::StatusCode;
use http::header::{AUTHORIZATION, HOST, WWW_AUTHENTICATE};
use oci_client::secrets::RegistryAuth;
use reqwest::Body;
use ring::digest::{SHA256, digest};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

const USER: &str = "castrum";

/// Stops serving when it is dropped.
pub struct Gateway {
    pub address: SocketAddr,
    password: String,
    _server: JoinSet<std::io::Result<()>>,
}

impl Gateway {
    /// Forwards requests with `http` to `url`, which has no path.
    pub async fn open(http: reqwest::Client, url: String) -> Result<Self> {
        let random = ring::rand::generate::<[u8; 32]>(&ring::rand::SystemRandom::new());
        let password =
            BASE64_STANDARD.encode(random.map_err(|_| anyhow!("failed to generate a password"))?.expose());
        let login = BASE64_STANDARD.encode(format!("{USER}:{password}"));
        let upstream = Upstream { http, url, authorization: format!("Basic {login}") };

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let mut server = JoinSet::new();
        server
            .spawn(axum::serve(listener, Router::new().fallback(forward).with_state(upstream)).into_future());
        Ok(Self { address, password, _server: server })
    }

    pub fn credentials(&self) -> RegistryAuth {
        RegistryAuth::Basic(USER.to_owned(), self.password.clone())
    }
}

#[derive(Clone)]
struct Upstream {
    http: reqwest::Client,
    url: String,
    /// The header that clients must send.
    authorization: String,
}

async fn forward(State(upstream): State<Upstream>, request: Request) -> Response {
    let (mut head, body) = request.into_parts();

    // Comparing digests keeps the time of the comparison from revealing the password.
    let expected = digest(&SHA256, upstream.authorization.as_bytes());
    let presented = head.headers.remove(AUTHORIZATION).map(|header| digest(&SHA256, header.as_bytes()));
    if presented.is_none_or(|presented| presented.as_ref() != expected.as_ref()) {
        return (StatusCode::UNAUTHORIZED, [(WWW_AUTHENTICATE, "Basic realm=\"castrum\"")]).into_response();
    }

    head.headers.remove(HOST);
    // An empty stream would be sent with chunked encoding.
    let body =
        if body.is_end_stream() { Body::default() } else { Body::wrap_stream(body.into_data_stream()) };
    let request = upstream.http.request(head.method, format!("{}{}", upstream.url, head.uri));
    match request.headers(head.headers).body(body).send().await {
        Ok(response) => Response::<Body>::from(response).into_response(),
        Err(error) => (StatusCode::BAD_GATEWAY, describe(&error.into())).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::tls::direct_client;
    use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};

    use super::*;

    #[tokio::test]
    async fn requests_with_the_password_are_forwarded_with_their_length() {
        let registry = Router::new().fallback(async |request: Request| {
            assert!(!request.headers().contains_key(AUTHORIZATION));
            assert!(!request.headers().contains_key(TRANSFER_ENCODING));
            axum::body::to_bytes(request.into_body(), usize::MAX).await.unwrap().len().to_string()
        });
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let upstream = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, registry).into_future());

        castrum_common::tls::install_provider();
        let http = direct_client().build().unwrap();
        let gateway = Gateway::open(http.clone(), upstream).await.unwrap();
        let url = format!("http://{}/v2/", gateway.address);
        let send =
            |request: reqwest::RequestBuilder| request.basic_auth(USER, Some(&gateway.password)).send();

        assert_eq!(http.get(&url).send().await.unwrap().status(), StatusCode::UNAUTHORIZED);
        assert_eq!(send(http.head(&url)).await.unwrap().headers()[CONTENT_LENGTH], "1");
        for size in [0, 3 << 20] {
            let response = send(http.post(&url).body(vec![0_u8; size])).await.unwrap();
            assert_eq!(response.text().await.unwrap(), size.to_string());
        }
    }
}
