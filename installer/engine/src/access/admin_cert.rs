//! Issues a short-lived client certificate for the admin router.

use std::net::SocketAddr;
use std::path::Path;

use castrum_config::stack::KubernetesStack;
use castrum_model::trust::node_dns;
use castrum_planner::record::ClusterRecord;
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use castrum_project::files::write_file;
use castrum_provider::NodeEndpoint;
use castrum_reconcile::reach;
use castrum_state::keyring::trust::unix_seconds;
use castrum_state::keyring::{IssuedCertificate, Keyring};
use castrum_state::store::Project;
use schemars::JsonSchema;
use serde::Serialize;

use super::context::ClusterAccess as _;

/// The admin router of one master.
#[derive(Serialize, JsonSchema)]
pub struct Router {
    /// Base URL, with a host that the master's certificate is valid for.
    pub url: String,
    /// Value for curl's `--resolve`, if the master is reached at a public address that its certificate does not contain.
    pub resolve: Option<String>,
}

#[derive(Debug, Clone, Copy)]
pub struct AdminCertOptions<'a> {
    /// The certificate's common name.
    pub user: &'a str,
    /// The certificate's lifetime in seconds.
    pub ttl: u32,
    /// The output directory for `admin.crt`, `admin.key` and `ca.crt`.
    pub directory: &'a Path,
}

/// A client certificate that was issued and saved. `certificate`, `key` and `ca` are file paths.
#[derive(Serialize, JsonSchema)]
pub struct AdminCert {
    pub user: String,
    pub serial: String,
    #[schemars(with = "String")]
    pub expires: jiff::Timestamp,
    pub certificate: String,
    pub key: String,
    pub ca: String,
    /// The routers that accept the certificate.
    pub routers: Vec<Router>,
}

/// Issues a certificate and writes it, its key and the CA bundle to files.
pub async fn issue_admin_cert(context: &Context, options: AdminCertOptions<'_>) -> Result<AdminCert, Error> {
    let record = context.existing_record()?;
    let keyring = issuing_keyring(&context.project, &record)?;
    let keys = keyring.keys().with_class(ErrorClass::Other)?;
    if !keys.former_cas.is_empty() {
        return Err(Error::refused("the admin router still uses the CA from before `castrum state recover`")
            .hint("run `castrum keys rotate`, then repeat this command"));
    }

    let endpoints = router_endpoints(context, &record).await?;
    let routers = endpoints.iter().map(|(master, port)| router(master, *port)).collect();
    let issued = keyring.issue_admin(options.user, options.ttl, unix_seconds());
    let issued = issued.with_class(ErrorClass::Other)?;

    let save = |name: &str, content: &str, mode: u32| {
        let path = options.directory.join(name);
        write_file(&path, content.as_bytes(), mode)
            .map_err(|error| error.hint("choose a writable directory with `--out`"))?;
        Ok::<_, Error>(path.display().to_string())
    };
    let key = save("admin.key", &issued.private_key_pem(), 0o600)?;
    let certificate = save("admin.crt", &issued.certificate.pem, 0o644)?;
    let ca = save("ca.crt", &keys.authorities.concat(), 0o644)?;

    let expires = expiry(&issued.certificate)?;
    let user = options.user.to_owned();
    let serial = issued.certificate.serial.clone();
    Ok(AdminCert { user, serial, expires, certificate, key, ca, routers })
}

/// Opens the keyring to issue a user's certificate.
pub(crate) fn issuing_keyring(project: &Project, record: &ClusterRecord) -> Result<Keyring, Error> {
    if !project.has_keyring()? {
        return Err(Error::other("cannot issue a certificate: the cluster's keyring is missing").hint(
            "run `castrum apply` to create the cluster, or `castrum state recover` if `.castrum/` was lost",
        ));
    }
    Ok(project.keyring(&record.pins.cluster_id)?.open()?)
}

pub(crate) fn expiry(certificate: &IssuedCertificate) -> Result<jiff::Timestamp, Error> {
    jiff::Timestamp::from_second(certificate.not_after.cast_signed()).with_class(ErrorClass::Other)
}

/// Each master that has an address, with the port of its router. Empty if the stack has no router, or it is disabled.
pub(crate) async fn router_endpoints(
    context: &Context,
    record: &ClusterRecord,
) -> Result<Vec<(NodeEndpoint, u16)>, Error> {
    let Some(port) = context.stack.kubernetes().and_then(KubernetesStack::admin_router_port) else {
        return Ok(Vec::new());
    };
    let (desired, observed) = context.observe_sites(record).await?;
    let masters = desired.masters().filter_map(|(name, node)| reach(name, node, &desired, &observed));
    Ok(masters.map(|master| (master, port)).collect())
}

fn router(master: &NodeEndpoint, port: u16) -> Router {
    if master.address == master.peer.address {
        let url = format!("https://{}", SocketAddr::new(master.address, port));
        return Router { url, resolve: None };
    }
    let host = format!("{}:{port}", node_dns(&master.peer.name));
    Router { url: format!("https://{host}"), resolve: Some(format!("{host}:{}", master.address)) }
}
