//! Opens the ports of components that are not installed yet, so that other nodes can test them.
//!
//! A port is closed before its component starts, or a few seconds after the last request for it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use castrum_model::names::ComponentName;
use castrum_model::network::{Port, Protocol};
use castrum_model::preflight::ServedPort;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use crate::host::net::bind_any;
use crate::sync::lock;

/// How long the ports stay open after the last call to [`ProbeListeners::open`].
const LINGER: Duration = Duration::from_secs(6);
const TICK: Duration = Duration::from_millis(500);
/// How many leading bytes of a datagram are echoed. They identify the probe.
pub(super) const NONCE_BYTES: usize = 8;

/// Temporary listeners on the ports of components that are not installed yet.
#[derive(Debug, Default)]
pub struct ProbeListeners {
    /// The time at which the ports close.
    until: Arc<Mutex<Option<Instant>>>,
    open: Mutex<BTreeMap<Port, (ComponentName, AbortHandle)>>,
}

impl ProbeListeners {
    /// Listens on each free port of `ports` for the next `LINGER`, and returns those that have a listener.
    pub async fn open(&self, ports: &[ServedPort]) -> BTreeSet<Port> {
        *lock(&self.until) = Some(Instant::now() + LINGER);
        let listening = self.open_ports();
        for served in ports.iter().filter(|served| !listening.contains(&served.port)) {
            match self.listen(served.port).await {
                Ok(task) => drop(lock(&self.open).insert(served.port, (served.component.clone(), task))),
                Err(error) => {
                    tracing::debug!(port = served.port.number, %error, "failed to listen on a probe port");
                }
            }
        }
        let listening = self.open_ports();
        ports.iter().map(|served| served.port).filter(|port| listening.contains(port)).collect()
    }

    pub fn open_ports(&self) -> BTreeSet<Port> {
        let mut open = lock(&self.open);
        open.retain(|_, (_, task)| !task.is_finished());
        open.keys().copied().collect()
    }

    /// Closes the probe listeners on a component's ports, so that the component can bind them.
    pub fn close(&self, component: &ComponentName) {
        lock(&self.open).retain(|_, (owner, task)| {
            if owner == component {
                task.abort();
            }
            owner != component
        });
    }

    async fn listen(&self, port: Port) -> io::Result<AbortHandle> {
        let until = Arc::clone(&self.until);
        let expired = move || lock(&until).is_none_or(|until| Instant::now() >= until);
        let task = match port.protocol {
            Protocol::Tcp => tokio::spawn(accept(bind_any(port.number, TcpListener::bind).await?, expired)),
            Protocol::Udp => tokio::spawn(echo(bind_any(port.number, UdpSocket::bind).await?, expired)),
        };
        Ok(task.abort_handle())
    }
}

async fn accept(listener: TcpListener, expired: impl Fn() -> bool) {
    while !expired() {
        if let Ok(Ok((stream, _))) = timeout(TICK, listener.accept()).await {
            tokio::spawn(timeout(TICK, wait_for_close(stream)));
        }
    }
}

/// Waits for the peer to close first, which keeps this port out of `TIME_WAIT`.
async fn wait_for_close(mut stream: TcpStream) {
    // Any received data is ignored.
    drop(stream.read(&mut [0; 16]).await);
}

async fn echo(socket: UdpSocket, expired: impl Fn() -> bool) {
    let mut datagram = vec![0; 64 * 1024];
    while !expired() {
        let Ok(Ok((length, from))) = timeout(TICK, socket.recv_from(&mut datagram)).await else { continue };
        let nonce = &datagram[..length.min(NONCE_BYTES)];
        // The reply is never larger than the request, so it cannot be used for amplification attacks.
        drop(socket.send_to(nonce, from).await);
    }
}

#[cfg(test)]
mod tests {
    use super::super::reachability::try_port;
    use super::super::test_port;
    use super::*;
    use castrum_model::preflight::Reachability;

    fn served(number: u16, protocol: Protocol) -> ServedPort {
        let component = "etcd".parse().unwrap();
        ServedPort { port: Port { number, protocol }, component, from: BTreeSet::new() }
    }

    #[tokio::test]
    async fn probe_port_stays_open_until_its_component_starts() {
        let tcp = served(test_port(0), Protocol::Tcp);
        let ports = [tcp, served(test_port(1), Protocol::Udp)];
        let here = "127.0.0.1".parse().unwrap();
        assert_eq!(try_port(here, ports[0].port).await, Reachability::Closed);
        let listeners = ProbeListeners::default();
        assert_eq!(listeners.open(&ports).await, ports.iter().map(|served| served.port).collect());
        for served in &ports {
            assert_eq!(try_port(here, served.port).await, Reachability::Open);
        }
        listeners.close(&"other".parse().unwrap());
        assert_eq!(listeners.open_ports().len(), 2);
        listeners.close(&"etcd".parse().unwrap());
        assert!(listeners.open_ports().is_empty());
        // An aborted task releases its socket only when the runtime next schedules it.
        for _ in 0..100 {
            let tcp = TcpListener::bind((std::net::Ipv6Addr::UNSPECIFIED, ports[0].port.number)).await;
            let udp = UdpSocket::bind((std::net::Ipv6Addr::UNSPECIFIED, ports[1].port.number)).await;
            if tcp.is_ok() && udp.is_ok() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("the ports are still in use");
    }

    #[tokio::test]
    async fn occupied_port_is_not_opened() {
        let occupied = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = served(occupied.local_addr().unwrap().port(), Protocol::Tcp);
        assert!(ProbeListeners::default().open(&[port]).await.is_empty());
    }
}
