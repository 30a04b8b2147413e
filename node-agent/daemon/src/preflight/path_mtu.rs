//! Finds the path MTU to a peer by bisection, with ICMP echo requests that must not be fragmented.
//!
//! The peer's kernel answers them, so this also works once its components use the ports of the probe listeners.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use castrum_model::preflight::PathMtu;
use rustix::io::Errno;
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use rustix::net::{
    AddressFamily, Protocol, SendFlags, SocketFlags, SocketType, connect, ipproto, send, socket_with,
};
use tokio::net::UdpSocket;
use tokio::time::timeout;

/// The packet size that every IPv4 link carries (RFC 791).
const MIN_MTU: u16 = 68;
const IP_HEADER_BYTES: usize = 20;
const UDP_HEADER_BYTES: usize = 8;
const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
const TRIES: usize = 3;

/// The outcome of an echo request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Echo {
    Answered,
    /// A router responded with "fragmentation needed".
    TooBig,
    Lost,
}

/// Returns `None` if `peer` does not answer echo requests, or has no IPv4 address. Requires root.
pub(super) async fn path_mtu(peer: SocketAddr) -> io::Result<Option<PathMtu>> {
    let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
    if !peer.is_ipv4() || echo(peer, MIN_MTU).await? != Echo::Answered {
        return Ok(None);
    }
    let interface = interface_mtu(peer)?;
    let mut low = MIN_MTU;
    let mut high = interface;
    let mut size = interface;
    let mut is_black_hole = false;
    while low < high {
        match echo(peer, size).await? {
            Echo::Answered => low = size,
            failed => (high, is_black_hole) = (size - 1, failed == Echo::Lost),
        }
        size = high - (high - low) / 2;
    }
    // If the peer has stopped answering, the lost requests say nothing about their size.
    let is_confirmed = echo(peer, low).await? == Echo::Answered;
    Ok(is_confirmed.then_some(PathMtu { path: low.into(), interface: interface.into(), is_black_hole }))
}

/// The MTU of the interface that leads to `peer`, found as the largest datagram that the kernel accepts.
/// `IP_MTU` cannot be used, because it returns the cached path MTU.
pub(super) fn interface_mtu(peer: SocketAddr) -> io::Result<u16> {
    let mut low = MIN_MTU;
    let mut high = u16::MAX;
    while low < high {
        let size = high - (high - low) / 2;
        let payload = vec![0; usize::from(size) - IP_HEADER_BYTES - UDP_HEADER_BYTES];
        // Nothing is sent: `MORE` holds the datagram back, and closing the socket discards it.
        match send(open(peer, SocketType::DGRAM, None)?, &payload, SendFlags::MORE) {
            Ok(_) => low = size,
            Err(Errno::MSGSIZE) => high = size - 1,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(low)
}

/// Opens a socket to `peer` that never fragments packets and ignores the cached path MTU.
fn open(peer: SocketAddr, kind: SocketType, protocol: Option<Protocol>) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::INET, kind, flags, protocol)?;
    set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
    connect(&socket, &peer)?;
    Ok(socket)
}

/// Sends an echo request in an IP packet of `size` bytes, up to [`TRIES`] times.
async fn echo(peer: SocketAddr, size: u16) -> io::Result<Echo> {
    // A connected raw socket sends and receives like a UDP socket, but received packets include the IP header.
    let socket = UdpSocket::from_std(open(peer, SocketType::RAW, Some(ipproto::ICMP))?.into())?;
    // RFC 792. The identifier is the size, so that a late reply to another size is ignored. The sequence number
    // is its complement and the data is zero, so only the type contributes to the checksum.
    let mut request = vec![0; usize::from(size) - IP_HEADER_BYTES];
    request[..4].copy_from_slice(&[ECHO_REQUEST, 0, !ECHO_REQUEST, 0xff]);
    request[4..6].copy_from_slice(&size.to_be_bytes());
    request[6..8].copy_from_slice(&(!size).to_be_bytes());
    for _ in 0..TRIES {
        match timeout(REPLY_TIMEOUT, exchange(&socket, &request)).await {
            Ok(Ok(())) => return Ok(Echo::Answered),
            Ok(Err(error)) if Errno::from_io_error(&error) == Some(Errno::MSGSIZE) => {
                return Ok(Echo::TooBig);
            }
            Ok(Err(error)) => return Err(error),
            Err(_) => {}
        }
    }
    Ok(Echo::Lost)
}

/// Sends `request` and waits for the reply with the same identifier and sequence number.
async fn exchange(socket: &UdpSocket, request: &[u8]) -> io::Result<()> {
    socket.send(request).await?;
    loop {
        let mut packet = [0; IP_HEADER_BYTES + 8];
        socket.recv(&mut packet).await?;
        let reply = &packet[IP_HEADER_BYTES..];
        if reply[0] == ECHO_REPLY && reply[4..] == request[4..8] {
            return Ok(());
        }
    }
}
