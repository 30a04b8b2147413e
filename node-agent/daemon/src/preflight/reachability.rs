//! Tests whether a TCP or UDP port of another machine is reachable, and whether packets of a given MTU arrive.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use castrum_model::network::{Port, Protocol};
use castrum_model::preflight::Reached;
use ring::rand::{SecureRandom as _, SystemRandom};
use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::listeners::MARK;

/// Long enough for the second packet of a connection whose first was lost.
const CONNECT: Duration = Duration::from_millis(2500);
/// How long one datagram is waited for, and how many are sent.
const ECHO: Duration = Duration::from_millis(400);
const TRIES: usize = 4;

/// What becomes of trying a port.
pub(super) async fn try_port(address: IpAddr, port: Port) -> Reached {
    match port.protocol {
        Protocol::Tcp => match timeout(CONNECT, TcpStream::connect((address, port.number))).await {
            Ok(Ok(_)) => Reached::Open,
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Reached::Closed,
            Ok(Err(error)) => Reached::Blocked(error.to_string()),
            Err(_) => Reached::Blocked("no answer".to_owned()),
        },
        Protocol::Udp => match echoes(address, port.number, MARK).await {
            Ok(true) => Reached::Open,
            Ok(false) => Reached::Blocked("no answer".to_owned()),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Reached::Closed,
            Err(error) => Reached::Blocked(error.to_string()),
        },
    }
}

/// Whether packets of `mtu` bytes get to an address unbroken, where somebody sends datagrams back at `port`.
pub(super) async fn passes(address: IpAddr, port: u16, mtu: u32) -> bool {
    let heads = if address.is_ipv4() { 28 } else { 48 };
    let payload = usize::try_from(mtu).unwrap_or_default().saturating_sub(heads).max(MARK);
    matches!(echoes(address, port, payload).await, Ok(true))
}

/// Whether a datagram with so many bytes is sent back, at least the beginning of it. It may not be broken on the way.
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
    SystemRandom::new().fill(&mut datagram[..MARK]).map_err(|_| io::Error::other("no random bytes"))?;
    for _ in 0..TRIES {
        match socket.send(&datagram).await {
            Ok(_) => {}
            // Larger than this machine's own interface can send.
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::MSGSIZE.raw_os_error()) => {
                return Ok(false);
            }
            Err(error) => return Err(error),
        }
        let mut back = [0; 2 * MARK];
        match timeout(ECHO, socket.recv(&mut back)).await {
            Ok(Ok(MARK)) if back[..MARK] == datagram[..MARK] => return Ok(true),
            Ok(Err(error)) => return Err(error),
            Ok(Ok(_)) | Err(_) => {}
        }
    }
    Ok(false)
}
