//! TCP connections and DNS queries from the node's network namespace, or from a pod's.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::AsFd as _;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};

const TIMEOUT: Duration = Duration::from_secs(2);
const DISCARD_PORT: u16 = 9;
/// containerd mounts the network namespace of each pod here.
const NAMESPACES: &str = "/run/netns";
/// The address of the DNS server on every node.
pub const DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 20, 10);

/// The network namespace from which packets are sent.
#[derive(Clone, Copy)]
pub enum Origin {
    Node,
    /// The pod with this address.
    Pod(Ipv4Addr),
}

impl Origin {
    /// Resets the connection in place of the handshake's last step. The server thus never sees the connection, which a
    /// kubelet would log as a failed TLS handshake.
    pub async fn connect(self, address: Ipv4Addr, port: u16) -> Result<()> {
        let connect = move || {
            let socket =
                net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
            sockopt::set_tcp_quickack(&socket, false)?;
            sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
            sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, Some(TIMEOUT))?;
            match retry_on_intr(|| net::connect(&socket, &SocketAddr::from((address, port)))) {
                Err(Errno::INPROGRESS | Errno::ALREADY) => bail!("connection timed out"),
                connected => Ok(connected?),
            }
        };
        self.run(connect).await
    }

    /// Whether a UDP datagram of `bytes` reaches a closed port, which the receiver confirms with an ICMP error.
    pub async fn delivers(self, address: Ipv4Addr, bytes: usize) -> bool {
        let send = move || {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
            socket.set_read_timeout(Some(TIMEOUT))?;
            socket.connect((address, DISCARD_PORT))?;
            socket.send(&vec![0; bytes])?;
            Ok(socket.recv(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused))
        };
        self.run(send).await.unwrap_or(false)
    }

    /// Asks `server` for an A record. Returns `None` if the response has none, and fails if there is no response or the
    /// server reports a failure.
    pub async fn resolve(self, server: IpAddr, name: &str) -> Result<Option<Ipv4Addr>> {
        let mut query = Packet::new_query(1);
        query.set_flags(PacketFlag::RECURSION_DESIRED);
        query.questions.push(Question::new(Name::new(name)?, TYPE::A.into(), CLASS::IN.into(), false));
        let query = query.build_bytes_vec()?;

        let exchange = move || {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
            socket.set_read_timeout(Some(TIMEOUT))?;
            socket.connect((server, 53))?;
            socket.send(&query)?;

            let mut response = [0; 512];
            let length = match socket.recv(&mut response) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => bail!("no response"),
                received => received?,
            };
            let response = Packet::parse(&response[..length])?;
            if !matches!(response.rcode(), RCODE::NoError | RCODE::NameError) {
                bail!("the response is {:?}", response.rcode());
            }
            Ok(response.answers.iter().find_map(|answer| match &answer.rdata {
                RData::A(record) => Some(record.address.into()),
                _ => None,
            }))
        };
        self.run(exchange).await
    }

    /// Uses a new thread, because a thread of Tokio's pool would stay in the pod's namespace.
    async fn run<T: Send + 'static>(self, work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || sender.send(self.enter().and_then(|()| work())).is_ok());
        receiver.await?
    }

    fn enter(self) -> Result<()> {
        let Self::Pod(address) = self else { return Ok(()) };
        for entry in std::fs::read_dir(NAMESPACES).with_context(|| format!("failed to read {NAMESPACES}"))? {
            // Other pods come and go meanwhile.
            let Ok(namespace) = File::open(entry?.path()) else { continue };
            if move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).is_ok()
                && is_local(address)
            {
                return Ok(());
            }
        }
        bail!("no network namespace in {NAMESPACES} has the pod's address {address}")
    }
}

/// Whether this thread's namespace has the address. Only then does the kernel use it as the source of packets to it.
fn is_local(address: Ipv4Addr) -> bool {
    let source = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))
        .and_then(|socket| socket.connect((address, DISCARD_PORT)).and_then(|()| socket.local_addr()));
    source.is_ok_and(|source| source.ip() == address)
}
