//! Obtains the node's certificate. The node generates a private key, proves that it has the join token, and
//! polls until the CLI decides. Over SSH, the CLI runs [`prepare_command`] and [`accept_command`] instead.
//!
//! ```text
//! no certificate ──request──▶ pending ──▶ accepted: store the certificate, delete the token
//!        ▲                       │  └───▶ rejected: log it, retry slowly
//!        └── next master ◀── failed       (a certificate stored by `join accept` also ends the loop)
//! ```

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff};
use castrum_model::manifest::Peer;
use castrum_model::names::Role;
use castrum_model::trust::{JoinRequest, JoinStatement, JoinToken, Nonce, host_key, node_dns, role_dns};
use castrum_model::wire::{JoinResponse, LONG_POLL_SECONDS};
use hyper::Method;
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tracing::{error, info, warn};
use zeroize::Zeroizing;

use super::pki_files::{read_or_create, write_certificates};
use super::{Identity, IdentityError, Tls, trust_store};
use crate::backoff::BACKOFF;
use crate::client::{Call, Client, MasterSelector};
use crate::error::chain;
use crate::host::files::{FileError, make_dir, remove};
use crate::http::HttpError;

/// The retry delay after a join request was rejected or could not be created. An operator has to fix either.
const REJECTION_DELAY: Duration = Duration::from_secs(15);
const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_millis(200);
pub(super) const MAX_CERTIFICATE_BYTES: u64 = 64 * 1024;

/// Creates the node's key and signing request if they are missing, and authenticates the request with the
/// join token.
///
/// Repeated calls reuse the key and the request, so that a pending decision stays valid.
pub fn prepare(identity: &Identity) -> Result<JoinRequest, IdentityError> {
    let dir = identity.paths().pki();
    make_dir(&dir)?;
    trust_store::write(&dir, identity, &identity.trusted)?;
    let key = read_or_create(&dir.join("node.key"), || {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(IdentityError::Key)?;
        Ok(Zeroizing::new(key.serialize_pem().into_bytes()))
    })?;
    let csr = read_or_create(&dir.join("node.csr"), || create_csr(identity, &key))?;
    let token_path = identity.paths().token();
    let token = fs::read_to_string(&token_path).map(Zeroizing::new);
    let token = token.map_err(FileError::context("read", &token_path))?;
    let token = JoinToken::parse(&token).map_err(IdentityError::Token)?;
    let mut nonce = [0; 32];
    SystemRandom::new().fill(&mut nonce).map_err(|_| IdentityError::Random)?;
    let statement = JoinStatement {
        node: identity.node.clone(),
        incarnation: identity.incarnation,
        csr: csr.to_vec(),
        host_keys: host_keys(&identity.root),
        nonce: Nonce::from_bytes(nonce),
    };
    Ok(statement.prove(&token))
}

/// Stores the node's certificate if it matches this cluster, node, role and key. Then deletes the token and
/// the signing request.
pub fn accept(identity: &Identity, pem: &str) -> Result<(), IdentityError> {
    verify_key_pair(identity, pem, &identity.require_pki("node.key")?)?;
    write_certificates(&identity.paths().pki().join("node.crt"), pem)?;
    delete_token(identity)
}

/// Sends join requests to the masters until the node has a certificate. A rejection is retried; only a local
/// problem, such as an unusable stored certificate, is an error.
pub async fn wait_for_certificate(identity: &Identity) -> Result<Tls, IdentityError> {
    let masters = MasterSelector::new(&identity.node, &identity.masters);
    let mut backoff = BACKOFF.build();
    loop {
        if let Some(tls) = identity.tls()? {
            delete_token(identity)?;
            return Ok(tls);
        }
        let wait = tokio::select! {
            biased;
            () = certificate_appears(identity) => continue,
            wait = try_join(identity, &masters, &mut backoff) => wait,
        };
        tokio::select! {
            () = certificate_appears(identity) => {}
            () = tokio::time::sleep(wait) => {}
        }
    }
}

/// Implements `join prepare`: writes the join request as JSON.
pub fn prepare_command(root: &Path, out: &mut impl Write) -> Result<(), IdentityError> {
    let request = prepare(&*Identity::load(root)?)?;
    let failed = |source| IdentityError::Stream { operation: "write the join request", source };
    let text = serde_json::to_string(&request).map_err(|error| failed(error.into()))?;
    writeln!(out, "{text}").map_err(failed)
}

/// Implements `join accept`: stores the certificate that is read in PEM from `input`.
pub fn accept_command(root: &Path, input: &mut impl Read) -> Result<(), IdentityError> {
    let mut pem = String::new();
    let read = input.take(MAX_CERTIFICATE_BYTES).read_to_string(&mut pem);
    read.map_err(|source| IdentityError::Stream { operation: "read the certificate", source })?;
    accept(&*Identity::load(root)?, &pem)
}

async fn certificate_appears(identity: &Identity) {
    let path = identity.paths().pki().join("node.crt");
    while !path.exists() {
        tokio::time::sleep(CERTIFICATE_POLL_INTERVAL).await;
    }
}

/// Sends one join request to the selected master, and returns the delay before the next attempt.
async fn try_join(
    identity: &Identity,
    masters: &MasterSelector,
    backoff: &mut ExponentialBackoff,
) -> Duration {
    let request = match prepare(identity) {
        Ok(request) => request,
        Err(error) => {
            error!(error = chain(&error), "failed to prepare the join request");
            return REJECTION_DELAY;
        }
    };

    let Some(master) = masters.current() else { return backoff.next().unwrap_or(REJECTION_DELAY) };
    match send_join_request(identity, &master, &request).await {
        Ok(JoinResponse::Approved { certificate }) => match accept(identity, &certificate) {
            Ok(()) => {
                info!(master = %master.name, "joined the cluster");
                return Duration::ZERO;
            }
            Err(error) => {
                error!(master = %master.name, error = chain(&error), "received an invalid certificate");
            }
        },
        Ok(JoinResponse::Refused { reason }) => {
            error!(master = %master.name, reason, "the join request was rejected");
            return REJECTION_DELAY;
        }
        Ok(JoinResponse::Pending) => {
            *backoff = BACKOFF.build();
            return backoff.next().unwrap_or(REJECTION_DELAY);
        }
        Err(error) => warn!(master = %master.name, error = chain(&error), "failed to send the join request"),
    }

    masters.mark_failed(&master);
    backoff.next().unwrap_or(REJECTION_DELAY)
}

async fn send_join_request(
    identity: &Identity,
    master: &Peer,
    request: &JoinRequest,
) -> Result<JoinResponse, HttpError> {
    let tls = identity
        .anonymous_tls()
        .map_err(|error| HttpError::Tls { to: master.name.to_string(), source: io::Error::other(error) })?;
    let call = Call::with_body(Method::POST, "/v1/join", request, Duration::from_secs(LONG_POLL_SECONDS + 5));
    Client { tls, port: identity.api_port }.json(master, call).await
}

fn create_csr(identity: &Identity, key: &[u8]) -> Result<Zeroizing<Vec<u8>>, IdentityError> {
    let text =
        std::str::from_utf8(key).map_err(|_| IdentityError::Key(rcgen::Error::CouldNotParseKeyPair))?;
    let key = rcgen::KeyPair::from_pem(text).map_err(IdentityError::Key)?;
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(rcgen::DnType::CommonName, identity.node.as_str());
    let request = params.serialize_request(&key).map_err(IdentityError::Key)?;
    Ok(Zeroizing::new(request.der().to_vec()))
}

/// The machine's public SSH host keys; a machine without SSH has none.
pub(crate) fn host_keys(root: &Path) -> BTreeSet<String> {
    let Ok(entries) = fs::read_dir(root.join("etc/ssh")) else { return BTreeSet::new() };
    let is_host_key = |name: &str| name.starts_with("ssh_host_") && name.ends_with("_key.pub");
    let files = entries.flatten().filter(|entry| entry.file_name().to_str().is_some_and(is_host_key));
    files.filter_map(|entry| host_key(&fs::read_to_string(entry.path()).ok()?).ok()).collect()
}

/// Checks that the certificate `pem` is from this cluster, for this node and its role, and that it belongs to `key`.
pub(crate) fn verify_key_pair(identity: &Identity, pem: &str, key: &[u8]) -> Result<(), IdentityError> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes())
        .map_err(|source| IdentityError::Pem { kind: "node's certificate", source })?;
    let own = node_dns(&identity.node);
    let wrong = |name: &str, source| IdentityError::Certificate { name: name.to_owned(), source };
    let certificate = webpki::EndEntityCert::try_from(&der).map_err(|source| wrong(&own, source))?;
    let anchors = identity.authorities.iter().map(|ca| webpki::anchor_from_trusted_cert(ca));
    let anchors: Vec<_> =
        anchors.collect::<Result<_, _>>().map_err(|source| wrong("the cluster's CA", source))?;
    let algorithms = castrum_common::tls::provider().signature_verification_algorithms.all;
    let client = (identity.role == Role::Master).then(webpki::KeyUsage::client_auth);
    for usage in client.into_iter().chain([webpki::KeyUsage::server_auth()]) {
        certificate
            .verify_for_usage(algorithms, &anchors, &[], UnixTime::now(), usage, None, None)
            .map_err(|source| wrong(&own, source))?;
    }
    for name in [own.clone(), role_dns(identity.role)] {
        let server = ServerName::try_from(name.clone())
            .map_err(|_| wrong(&name, webpki::Error::MalformedDnsIdentifier))?;
        certificate.verify_is_valid_for_subject_name(&server).map_err(|source| wrong(&name, source))?;
    }
    identity.tls_from(pem.as_bytes(), key).map(drop)
}

fn delete_token(identity: &Identity) -> Result<(), IdentityError> {
    let paths = identity.paths();
    remove(&paths.token())?;
    Ok(remove(&paths.pki().join("node.csr"))?)
}
