//! Code that Castrum's programs share: TLS, name resolution and atomic writes.

pub mod atomic;
pub mod nss;
pub mod tls;
