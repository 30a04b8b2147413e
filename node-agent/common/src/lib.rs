//! Code that all of the nodes' programs share.

pub mod nss;
pub mod tls;
