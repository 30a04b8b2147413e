//! Handles what a server sends on its own: its host key, and the disconnection.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use russh::client::{self, DisconnectReason};
use russh::keys::PublicKeyOrCertificate;
use tokio::sync::watch;

use crate::error::SshError;
use crate::host_key::HostKeyCheck;

/// Connection state that the `russh` handler shares with the session.
#[derive(Default)]
pub(super) struct ConnectionInfo {
    /// The accepted host key, which must not change on rekeying.
    pub(super) host_key: OnceLock<PublicKeyOrCertificate>,
    /// Why the host key was refused.
    pub(super) refusal: Mutex<Option<SshError>>,
    /// How the session ended.
    pub(super) end: OnceLock<String>,
}

/// The `russh` client handler. Its default methods refuse every channel that the server opens.
pub(super) struct Client {
    pub(super) check: HostKeyCheck,
    pub(super) info: Arc<ConnectionInfo>,
    /// Dropped when the `russh` task ends, which wakes every task that waits for the session to close.
    pub(super) _alive: watch::Sender<()>,
}

impl client::Handler for Client {
    type Error = russh::Error;

    async fn check_server_key(&mut self, presented: &PublicKeyOrCertificate) -> Result<bool, russh::Error> {
        match self.check.check(presented) {
            Ok(()) => {
                let accepted = match presented {
                    PublicKeyOrCertificate::Certificate(certificate) => certificate.clone().into(),
                    PublicKeyOrCertificate::PublicKey { key, .. } => key.clone().into(),
                };
                Ok(self.info.host_key.set(accepted).is_ok())
            }
            Err(refusal) => {
                *self.info.refusal.lock().unwrap_or_else(PoisonError::into_inner) = Some(refusal);
                Ok(false)
            }
        }
    }

    async fn disconnected(&mut self, reason: DisconnectReason<russh::Error>) -> Result<(), russh::Error> {
        let text = match &reason {
            DisconnectReason::ReceivedDisconnect(info) => {
                format!("the server disconnected: {}", info.message)
            }
            DisconnectReason::Error(russh::Error::Disconnect | russh::Error::HUP) => {
                "the server closed the connection".to_owned()
            }
            DisconnectReason::Error(error) => error.to_string(),
        };
        let _ = self.info.end.set(text);
        match reason {
            DisconnectReason::ReceivedDisconnect(_) => Ok(()),
            DisconnectReason::Error(error) => Err(error),
        }
    }
}
