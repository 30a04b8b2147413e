//! Socket addresses: dual-stack binding, and host parsing without a resolver.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// Binds `port` on all IPv6 and IPv4 addresses. Falls back to IPv4 alone where IPv6 is disabled.
pub(crate) async fn bind_any<T, F>(port: u16, bind: impl Fn(SocketAddr) -> F) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    match bind((Ipv6Addr::UNSPECIFIED, port).into()).await {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            bind((Ipv4Addr::UNSPECIFIED, port).into()).await
        }
        bound => bound,
    }
}

/// Parses an IP address or `localhost`. A static binary cannot use the machine's resolver for other names.
pub(crate) fn parse_host(host: &str) -> Option<IpAddr> {
    if host == "localhost" { Some(Ipv4Addr::LOCALHOST.into()) } else { host.parse().ok() }
}
