//! Identifies the caller of a request, solely from the client certificate of the connection.

use std::net::IpAddr;

use axum::http::StatusCode;
use castrum_model::names::{Digest, NodeName, Role};
use castrum_model::trust::{CLI_DNS, node_dns, role_dns};
use rustls_pki_types::{CertificateDer, ServerName};

use super::error::{ErrorResponse, Result};

/// The other end of a connection. Its certificate, if it has one, was checked against the cluster's CA.
#[derive(Debug, Clone)]
pub(super) struct Caller {
    pub(super) from: IpAddr,
    pub(super) certificate: Option<CertificateDer<'static>>,
}

impl Caller {
    pub(super) fn is_installer(&self) -> bool {
        self.is(CLI_DNS)
    }

    pub(super) fn is_node(&self, node: &NodeName) -> bool {
        self.is(&node_dns(node))
    }

    pub(super) fn has_role(&self, role: Role) -> bool {
        self.is(&role_dns(role))
    }

    /// Whether the certificate is that of a cluster node (any role) or of the CLI.
    pub(super) fn is_member(&self) -> bool {
        Role::ALL.into_iter().any(|role| self.has_role(role)) || self.is_installer()
    }

    /// The SHA-256 of the caller's public key in SPKI format.
    pub(super) fn key(&self) -> Option<Digest> {
        let certificate = webpki::EndEntityCert::try_from(self.certificate.as_ref()?).ok()?;
        Some(Digest::of(&certificate.subject_public_key_info()))
    }

    /// Fails unless `allowed`. `allowed_callers` describes in the error who may make the request.
    pub(super) fn require(&self, allowed: bool, allowed_callers: &str) -> Result<()> {
        if allowed { Ok(()) } else { Err(self.denied(allowed_callers)) }
    }

    pub(super) fn require_node(&self, node: &NodeName) -> Result<()> {
        self.require(self.is_node(node), node.as_str())
    }

    /// 401 for a caller without a certificate, otherwise 403.
    pub(super) fn denied(&self, allowed_callers: &str) -> ErrorResponse {
        if self.certificate.is_none() {
            return ErrorResponse::new(
                StatusCode::UNAUTHORIZED,
                "a client certificate of this cluster is required",
            );
        }
        ErrorResponse::new(StatusCode::FORBIDDEN, format!("only {allowed_callers} may make this request"))
    }

    /// Whether the caller's certificate is valid for the DNS name `name`.
    fn is(&self, name: &str) -> bool {
        let Some(der) = &self.certificate else { return false };
        let Ok(certificate) = webpki::EndEntityCert::try_from(der) else { return false };
        ServerName::try_from(name)
            .is_ok_and(|name| certificate.verify_is_valid_for_subject_name(&name).is_ok())
    }
}
