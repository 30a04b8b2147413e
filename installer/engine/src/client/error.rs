//! Errors from calls to a master's API, and their classification.

use std::error::Error;
use std::io;
use std::time::Duration;

use castrum_model::names::NodeName;

/// The category of a [`MasterApiError`], which determines how the caller reacts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MasterApiErrorKind {
    /// The master is down, hung or partitioned. Try another master and retry this one later.
    Unreachable,
    /// One side rejected the other's certificate. Possible causes are a man in the middle, a wrong keyring
    /// and a wrong clock.
    TlsRefused,
    /// The master returned an error status or an invalid response.
    Http,
    /// The local credentials or the request are invalid.
    Local,
}

/// An error from a call to a master's API.
#[derive(Debug, thiserror::Error)]
pub enum MasterApiError {
    /// The client certificate, the client key or the CA certificate is not valid PEM.
    #[error("failed to parse the {credential} as PEM")]
    Pem {
        /// The credential that failed to parse.
        credential: &'static str,
        /// The cause.
        source: rustls_pki_types::pem::Error,
    },
    /// The certificate, key and CA do not form a valid TLS configuration.
    #[error("failed to configure TLS with the client certificate, key and CA")]
    Credentials(#[source] rustls::Error),
    /// The request cannot be built.
    #[error("failed to build the request to {node}")]
    InvalidRequest {
        /// The master.
        node: NodeName,
        /// The cause.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The connection could not be established.
    #[error("failed to connect to {node}")]
    Unreachable {
        /// The master.
        node: NodeName,
        /// The error from the socket or the SSH tunnel.
        source: io::Error,
    },
    /// One side rejected the other's certificate.
    #[error("TLS handshake with {node} failed")]
    Tls {
        /// The master.
        node: NodeName,
        /// The TLS error.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The connection broke.
    #[error("lost the connection to {node}")]
    ConnectionLost {
        /// The master.
        node: NodeName,
        /// The cause.
        source: hyper::Error,
    },
    /// The call timed out.
    #[error("{node} did not respond within {} ms", .after.as_millis())]
    TimedOut {
        /// The master.
        node: NodeName,
        /// The timeout that expired.
        after: Duration,
    },
    /// The master returned an error status.
    #[error("{node} returned HTTP {status}: {error}")]
    Refused {
        /// The master.
        node: NodeName,
        /// The status code.
        status: u16,
        /// The error message from the response.
        error: String,
    },
    /// The response exceeds the size limit.
    #[error("the response from {node} is larger than {cap} bytes")]
    TooLarge {
        /// The master.
        node: NodeName,
        /// The size limit in bytes.
        cap: usize,
    },
    /// The response is not the expected JSON.
    #[error("failed to parse the response from {node}")]
    InvalidResponse {
        /// The master.
        node: NodeName,
        /// The cause.
        source: serde_json::Error,
    },
}

impl MasterApiError {
    /// Returns the category of this error.
    pub fn class(&self) -> MasterApiErrorKind {
        match self {
            Self::Pem { .. } | Self::Credentials(_) | Self::InvalidRequest { .. } => {
                MasterApiErrorKind::Local
            }
            Self::Unreachable { .. } | Self::ConnectionLost { .. } | Self::TimedOut { .. } => {
                MasterApiErrorKind::Unreachable
            }
            Self::Tls { .. } => MasterApiErrorKind::TlsRefused,
            Self::Refused { .. } | Self::TooLarge { .. } | Self::InvalidResponse { .. } => {
                MasterApiErrorKind::Http
            }
        }
    }

    /// Converts a handshake error. Only an error from the TLS layer counts as a certificate problem.
    pub(super) fn from_handshake(node: &NodeName, source: io::Error) -> Self {
        let node = node.clone();
        if is_tls(&source) {
            Self::Tls { node, source: source.into() }
        } else {
            Self::Unreachable { node, source }
        }
    }

    /// Converts a connection error. In TLS 1.3 a client learns only from the first response that its
    /// certificate was rejected.
    pub(super) fn from_connection(node: &NodeName, source: hyper::Error) -> Self {
        let node = node.clone();
        if is_tls(&source) {
            Self::Tls { node, source: source.into() }
        } else {
            Self::ConnectionLost { node, source }
        }
    }
}

fn is_tls(error: &(dyn Error + 'static)) -> bool {
    let mut next = Some(error);
    while let Some(error) = next {
        let inside = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        if error.is::<rustls::Error>() || inside.is_some_and(<dyn Error + Send + Sync>::is::<rustls::Error>) {
            return true;
        }
        next = error.source();
    }
    false
}
