//! Errors from calls to a master's API.

use std::error::Error;
use std::io;
use std::time::Duration;

use castrum_model::names::NodeName;

#[derive(Debug, thiserror::Error)]
pub enum MasterApiError {
    #[error("failed to build the request to {node}")]
    InvalidRequest { node: NodeName, source: Box<dyn Error + Send + Sync> },
    #[error("failed to connect to {node}")]
    Unreachable { node: NodeName, source: io::Error },
    /// One side rejected the other's certificate: a man in the middle, a wrong keyring or a wrong clock.
    #[error("TLS handshake with {node} failed")]
    Tls { node: NodeName, source: Box<dyn Error + Send + Sync> },
    #[error("lost the connection to {node}")]
    ConnectionLost { node: NodeName, source: hyper::Error },
    #[error("{node} did not respond within {} ms", .after.as_millis())]
    TimedOut { node: NodeName, after: Duration },
    #[error("{node} returned HTTP {status}: {error}")]
    Refused { node: NodeName, status: u16, error: String },
    #[error("the response from {node} is larger than {cap} bytes")]
    TooLarge { node: NodeName, cap: usize },
    #[error("failed to parse the response from {node}")]
    InvalidResponse { node: NodeName, source: serde_json::Error },
}

impl MasterApiError {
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
    std::iter::successors(Some(error), |&error| error.source()).any(|error| {
        let inside = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        error.is::<rustls::Error>() || inside.is_some_and(<dyn Error + Send + Sync>::is::<rustls::Error>)
    })
}
