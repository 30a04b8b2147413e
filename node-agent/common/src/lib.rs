//! Code that Castrum's programs share: TLS, name resolution, atomic writes and the search for replaced libraries.

pub mod atomic;
pub mod libraries;
pub mod nss;
pub mod tls;
