//! Issues a short-lived client certificate for the admin router.

use std::net::SocketAddr;
use std::path::Path;

use castrum_model::names::Role;
use castrum_model::trust::node_dns;
use castrum_planner::lock::Lock;
use castrum_planner::observed::Observed;
use ring::rand::SystemRandom;
use serde::Serialize;

use super::context::Context;
use super::error::{Error, ErrorClass};
use super::files::write_file;
use crate::keyring::trust::unix_seconds;
use crate::reconcile::reach;

/// The stack component that serves the admin router.
const ROUTER: &str = "router";

/// The admin router of one master.
#[derive(Serialize)]
pub struct Router {
    /// Base URL, with a host that the master's certificate is valid for.
    pub url: String,
    /// Value for curl's `--resolve`, if the master is reached at a public address that its certificate does not contain.
    pub resolve: Option<String>,
}

/// Options of [`issue_admin_cert`].
#[derive(Debug, Clone, Copy)]
pub struct AdminCertOptions<'a> {
    /// The certificate's common name.
    pub user: &'a str,
    /// The certificate's lifetime in seconds.
    pub ttl: u32,
    /// The directory for `admin.crt`, `admin.key` and `ca.crt`.
    pub directory: &'a Path,
}

/// An issued client certificate.
#[derive(Serialize)]
pub struct AdminCert {
    /// The common name.
    pub user: String,
    /// The serial number.
    pub serial: String,
    /// The end of the validity period.
    pub expires: jiff::Timestamp,
    /// The path of the certificate.
    pub certificate: String,
    /// The path of the private key.
    pub key: String,
    /// The path of the CA bundle.
    pub ca: String,
    /// The routers that accept the certificate.
    pub routers: Vec<Router>,
}

/// Issues a certificate and writes it, its key and the CA bundle to files.
pub async fn issue_admin_cert(context: &Context, options: AdminCertOptions<'_>) -> Result<AdminCert, Error> {
    let lock = context.existing_lock()?;
    if !context.has_keyring()? {
        return Err(Error::new(
            ErrorClass::Other,
            "cannot issue a certificate: the cluster's keyring is missing",
        )
        .hint("run `castrum apply` to create the cluster, or `castrum recover` if `.castrum/` was lost"));
    }
    let keyring = context.keyring(&lock.pins.cluster_id)?.open()?;
    let keys = keyring.keys().map_err(|error| Error::from_error(ErrorClass::Other, &error))?;
    if !keys.former_cas.is_empty() {
        return Err(Error::new(
            ErrorClass::Refused,
            "the admin router still uses the CA from before `castrum recover`",
        )
        .hint("run `castrum keys rotate`, then repeat this command"));
    }
    let routers = routers(context, &lock).await?;
    let issued = keyring.issue_admin(options.user, options.ttl, unix_seconds(), &SystemRandom::new());
    let issued = issued.map_err(|error| Error::from_error(ErrorClass::Other, &error))?;
    let save = |name: &str, content: &str, mode: u32| {
        let path = options.directory.join(name);
        let written = write_file(&path, content.as_bytes(), mode);
        written
            .map(|()| path.display().to_string())
            .map_err(|error| error.hint("choose a writable directory with `--out`"))
    };
    let key = save("admin.key", &issued.private_key_pem(), 0o600)?;
    let certificate = save("admin.crt", &issued.certificate.pem, 0o644)?;
    let ca = save("ca.crt", &keys.authorities.concat(), 0o644)?;
    let expires = jiff::Timestamp::from_second(issued.certificate.not_after.cast_signed());
    let expires = expires.map_err(|error| Error::from_error(ErrorClass::Other, &error))?;
    let (user, serial) = (options.user.to_owned(), issued.certificate.serial.clone());
    Ok(AdminCert { user, serial, expires, certificate, key, ca, routers })
}

/// The routers of all masters that have an address. Empty if the stack has no router.
async fn routers(context: &Context, lock: &Lock) -> Result<Vec<Router>, Error> {
    let component = context.stack.components.iter().find(|(name, _)| name.as_str() == ROUTER);
    let Some(port) = component.and_then(|(_, router)| router.ports.first()).map(|port| port.number) else {
        return Ok(Vec::new());
    };
    let (sites, desired) = context.resolve(Some(lock.clone())).await?;
    let observed = Observed { resources: sites.observe().await.resources, ..Observed::default() };
    let masters = desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let masters = masters.filter_map(|(name, node)| reach(name, node, &desired, &observed));
    let routers = masters.map(|master| {
        if master.address == master.peer.address {
            return Router {
                url: format!("https://{}", SocketAddr::new(master.address, port)),
                resolve: None,
            };
        }
        let host = format!("{}:{port}", node_dns(&master.peer.name));
        Router { url: format!("https://{host}"), resolve: Some(format!("{host}:{}", master.address)) }
    });
    Ok(routers.collect())
}
