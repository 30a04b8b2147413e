//! The cryptography that `rustls` uses in all of Castrum's programs.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// Returns the provider that is built on `ring`. It has no post-quantum key exchange.
#[expect(deprecated, reason = "see docs/design/code.md")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Makes [`provider`] the default of the process, for libraries that configure TLS themselves. Later calls do nothing.
pub fn install_provider() {
    // An error only means that a default is installed already.
    let _ = Arc::unwrap_or_clone(provider()).install_default();
}
