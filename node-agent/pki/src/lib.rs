//! Issues the certificates of a stack's components. The CLI issues the first ones, and the masters renew them.
//!
//! ```text
//! Seeds ──derive──▶ Authority ──issue, certify──▶ certificate
//! ```
//!
//! Times are arguments, in Unix seconds.

mod authority;
mod secret;
mod seeds;
pub mod x509;

pub use authority::Authority;
pub use secret::Secret;
pub use seeds::{Seed, Seeds};

/// Why a key or a certificate cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    #[error("failed to generate random bytes")]
    Random,
    #[error("the CA is not usable")]
    Authority(#[source] rcgen::Error),
    #[error("cannot sign the certificate")]
    Sign(#[source] rcgen::Error),
    #[error("the system clock is wrong: it reports Unix time {0}")]
    Clock(u64),
    #[error("the cluster's CA certificate has expired")]
    AuthorityExpired,
    #[error("the certificate is not from a CA that the cluster still trusts")]
    UnknownIssuer,
    #[error("cannot encode a key or a certificate")]
    Encode(#[source] Box<dyn std::error::Error + Send + Sync>),
}
