//! Asks the ingress for the certificate of a host, as any browser can. So the report needs no access to Secrets, and
//! shows what clients really get.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use castrum_kube_runtime::tls::direct_client;
use futures_util::{StreamExt as _, stream};
use reqwest::redirect::Policy;
use reqwest::tls::TlsInfo;
use reqwest::{Client, Url};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use serde::Serialize;
use tokio::time::sleep;

const MAX_HOSTS: usize = 200;
const MAX_HANDSHAKES: usize = 8;
/// For all hosts together.
const TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Certificate {
    /// Such as `C=US, O=Let's Encrypt, CN=R11`.
    issuer: String,
    /// In Unix seconds.
    expires_at: i64,
    /// False for the ingress's own certificate, which it serves if the host has none.
    covers_host: bool,
}

/// Lacks the hosts for which no ingress node has answered in time.
pub async fn served(hosts: BTreeSet<String>, nodes: &[SocketAddr]) -> Result<BTreeMap<String, Certificate>> {
    let hosts: Vec<String> = hosts.into_iter().take(MAX_HOSTS).collect();

    let mut builder = direct_client()
        .connect_timeout(CONNECT_TIMEOUT)
        .pool_max_idle_per_host(0)
        .redirect(Policy::none())
        .tls_danger_accept_invalid_certs(true)
        .tls_info(true);
    for host in &hosts {
        builder = builder.resolve_to_addrs(&example_name(host), nodes);
    }
    let client = builder.build()?;

    let answers =
        stream::iter(hosts).map(|host| fetch(client.clone(), host)).buffer_unordered(MAX_HANDSHAKES);
    let answers: Vec<_> = answers.take_until(sleep(TIMEOUT)).collect().await;
    Ok(answers.into_iter().flatten().collect())
}

/// A name that `host` matches, also if it is a wildcard.
fn example_name(host: &str) -> String {
    host.replacen('*', "any", 1)
}

/// The URL of a path that Traefik answers itself. `None` unless `name` is a DNS name: an address such as `127.1` would
/// not be resolved to the ingress, and would let a tenant send requests from this master.
fn ping_url(name: &str) -> Option<Url> {
    Url::parse(&format!("https://{name}/.castrum/ping")).ok().filter(|url| url.domain() == Some(name))
}

async fn fetch(client: Client, host: String) -> Option<(String, Certificate)> {
    let name = example_name(&host);
    let response = client.head(ping_url(&name)?).send().await.ok()?;
    let leaf = response.extensions().get::<TlsInfo>()?.peer_certificate()?;
    Some((host, summarize(leaf, &name)?))
}

fn summarize(der: &[u8], name: &str) -> Option<Certificate> {
    let (_, leaf) = x509_parser::parse_x509_certificate(der).ok()?;
    let name = ServerName::try_from(name).ok()?;
    let der = CertificateDer::from(der);
    let covers_host =
        ParsedCertificate::try_from(&der).is_ok_and(|parsed| verify_server_name(&parsed, &name).is_ok());

    Some(Certificate {
        issuer: leaf.issuer().to_string(),
        expires_at: leaf.validity().not_after.timestamp(),
        covers_host,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_dns_names_are_requested() {
        assert!(ping_url("shop.example.org").is_some());
        for name in
            ["127.0.0.1", "127.1", "2130706433", "0x7f.1", "[::1]", "a@10.0.0.1", "a.org:9090", "a.org/b"]
        {
            assert_eq!(ping_url(name), None, "{name}");
        }
    }

    #[test]
    fn wildcard_certificate_covers_one_level() {
        let issued = rcgen::generate_simple_self_signed(["*.example.org".to_owned()]).unwrap();
        let covers = |host| summarize(issued.cert.der(), &example_name(host)).unwrap().covers_host;

        assert!(covers("shop.example.org") && covers("*.example.org"));
        assert!(!covers("example.org") && !covers("*.shop.example.org"));
    }
}
