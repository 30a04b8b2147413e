//! Tests whether a TCP or UDP port of another machine is reachable, and whether packets of a given MTU arrive.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use castrum_model::network::{Port, Protocol};
use castrum_model::preflight::Reachability;
use ring::rand::{SecureRandom as _, SystemRandom};
use rustix::io::Errno;
use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::listeners::NONCE_BYTES;

/// The connect timeout, long enough for one retransmitted SYN.
const CONNECT: Duration = Duration::from_millis(2500);
/// How long to wait for the echo of one datagram.
const ECHO: Duration = Duration::from_millis(400);
const TRIES: usize = 4;

pub(super) async fn try_port(address: IpAddr, port: Port) -> Reachability {
    let responded = match port.protocol {
        Protocol::Tcp => match timeout(CONNECT, TcpStream::connect((address, port.number))).await {
            Ok(connected) => connected.map(|_| true),
            Err(_) => Ok(false),
        },
        Protocol::Udp => echoes(address, port.number, NONCE_BYTES).await,
    };
    match responded {
        Ok(true) => Reachability::Open,
        Ok(false) => Reachability::Blocked("no response".to_owned()),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Reachability::Closed,
        Err(error) => Reachability::Blocked(error.to_string()),
    }
}

/// Whether packets of `mtu` bytes reach `address` unfragmented. Requires an echo listener on `port`.
///
/// If the node's interface has a lower MTU, that size must pass instead, because components follow the interface.
pub(super) async fn mtu_passes(address: IpAddr, port: u16, mtu: u32) -> bool {
    let interface = super::path_mtu::interface_mtu(SocketAddr::new(address, port));
    let mtu = interface.map_or(mtu, |interface| mtu.min(interface.into()));
    let header_bytes = if address.is_ipv4() { 28 } else { 48 };
    let payload = usize::try_from(mtu).unwrap_or_default().saturating_sub(header_bytes).max(NONCE_BYTES);
    matches!(echoes(address, port, payload).await, Ok(true))
}

/// Sends a datagram of `length` bytes with fragmentation disabled, up to [`TRIES`] times, and returns whether
/// its first bytes are echoed.
async fn echoes(address: IpAddr, port: u16, length: usize) -> io::Result<bool> {
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    match address {
        IpAddr::V4(_) => set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?,
        IpAddr::V6(_) => set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::PROBE)?,
    }
    socket.connect((address, port)).await?;

    let mut datagram = vec![0; length];
    SystemRandom::new()
        .fill(&mut datagram[..NONCE_BYTES])
        .map_err(|_| io::Error::other("failed to generate random bytes"))?;

    for _ in 0..TRIES {
        match socket.send(&datagram).await {
            // Give up if the datagram already exceeds the MTU of the local interface.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::MSGSIZE) => return Ok(false),
            sent => _ = sent?,
        }

        let mut back = [0; 2 * NONCE_BYTES];
        match timeout(ECHO, socket.recv(&mut back)).await {
            Ok(Ok(NONCE_BYTES)) if back[..NONCE_BYTES] == datagram[..NONCE_BYTES] => return Ok(true),
            Ok(Err(error)) => return Err(error),
            Ok(Ok(_)) | Err(_) => {}
        }
    }
    Ok(false)
}
