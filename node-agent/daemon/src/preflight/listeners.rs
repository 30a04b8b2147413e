//! Opens the ports of components that are not installed yet, so that other nodes can test them.
//!
//! A port is closed before its component starts, or a few seconds after the last request for it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use castrum_model::names::ComponentName;
use castrum_model::network::{Port, Protocol};
use castrum_model::preflight::Served;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use crate::host::net::bind_any;
use crate::sync::lock;

/// How long a port is listened on after it was last asked for.
const LINGER: Duration = Duration::from_secs(6);
const TICK: Duration = Duration::from_millis(500);
/// The first bytes of a datagram, which are sent back: they tell one try from another.
pub(super) const MARK: usize = 8;

/// The ports that are listened on for the moment.
#[derive(Debug)]
pub struct Listeners {
    begun: Instant,
    /// Until when, in milliseconds from the beginning.
    until: Arc<AtomicU64>,
    open: Mutex<BTreeMap<Port, (ComponentName, AbortHandle)>>,
}

impl Default for Listeners {
    fn default() -> Self {
        Self { begun: Instant::now(), until: Arc::default(), open: Mutex::default() }
    }
}

impl Listeners {
    /// Listens on those of `ports` that are free. Those that are listened on now.
    pub async fn open(&self, ports: &[Served]) -> BTreeSet<Port> {
        let until = self.begun.elapsed() + LINGER;
        self.until.store(u64::try_from(until.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
        let held = self.held();
        for served in ports.iter().filter(|served| !held.contains(&served.port)) {
            match self.begin(served.port).await {
                Ok(task) => {
                    let entry = (served.component.clone(), task);
                    lock(&self.open).insert(served.port, entry);
                }
                Err(error) => tracing::debug!(port = served.port.number, %error, "cannot listen"),
            }
        }
        let held = self.held();
        ports.iter().map(|served| served.port).filter(|port| held.contains(port)).collect()
    }

    /// The ports that are listened on now.
    pub fn held(&self) -> BTreeSet<Port> {
        let mut open = lock(&self.open);
        open.retain(|_, (_, task)| !task.is_finished());
        open.keys().copied().collect()
    }

    /// Lets go of the ports of a component that is about to be started.
    pub fn close(&self, component: &ComponentName) {
        lock(&self.open).retain(|_, (of, task)| {
            if of == component {
                task.abort();
            }
            of != component
        });
    }

    async fn begin(&self, port: Port) -> io::Result<AbortHandle> {
        let (begun, until) = (self.begun, Arc::clone(&self.until));
        let over = move || begun.elapsed() >= Duration::from_millis(until.load(Ordering::Relaxed));
        Ok(match port.protocol {
            Protocol::Tcp => {
                tokio::spawn(accept(bind_any(port.number, TcpListener::bind).await?, over)).abort_handle()
            }
            Protocol::Udp => {
                tokio::spawn(echo(bind_any(port.number, UdpSocket::bind).await?, over)).abort_handle()
            }
        })
    }
}

async fn accept(listener: TcpListener, over: impl Fn() -> bool) {
    while !over() {
        if let Ok(Ok((stream, _))) = timeout(TICK, listener.accept()).await {
            tokio::spawn(timeout(TICK, end(stream)));
        }
    }
}

/// Waits until the other end is done, so that it is the one that closes first.
async fn end(mut stream: TcpStream) {
    let mut rest = [0; 16];
    // Whatever is sent is of no interest.
    drop(stream.read(&mut rest).await);
}

async fn echo(socket: UdpSocket, over: impl Fn() -> bool) {
    let mut datagram = vec![0; 64 * 1024];
    while !over() {
        let Ok(Ok((length, from))) = timeout(TICK, socket.recv_from(&mut datagram)).await else { continue };
        let mark = &datagram[..length.min(MARK)];
        // Less comes back than came, so nobody can be flooded by way of this.
        drop(socket.send_to(mark, from).await);
    }
}

#[cfg(test)]
mod tests {
    use super::super::quiet_port;
    use super::super::reachability::try_port;
    use super::*;
    use castrum_model::preflight::Reached;

    fn served(number: u16, protocol: Protocol) -> Served {
        let component = "etcd".parse().unwrap();
        Served { port: Port { number, protocol }, component, from: BTreeSet::new() }
    }

    #[tokio::test]
    async fn a_port_answers_until_its_component_is_started() {
        let tcp = served(quiet_port(0), Protocol::Tcp);
        let ports = [tcp, served(quiet_port(1), Protocol::Udp)];
        let here = "127.0.0.1".parse().unwrap();
        assert_eq!(try_port(here, ports[0].port).await, Reached::Closed);
        let listeners = Listeners::default();
        assert_eq!(listeners.open(&ports).await, ports.iter().map(|served| served.port).collect());
        for served in &ports {
            assert_eq!(try_port(here, served.port).await, Reached::Open);
        }
        listeners.close(&"other".parse().unwrap());
        assert_eq!(listeners.held().len(), 2);
        listeners.close(&"etcd".parse().unwrap());
        assert!(listeners.held().is_empty());
        // Whoever is told to let go does so as soon as it is its turn.
        for _ in 0..100 {
            let tcp = TcpListener::bind((std::net::Ipv6Addr::UNSPECIFIED, ports[0].port.number)).await;
            let udp = UdpSocket::bind((std::net::Ipv6Addr::UNSPECIFIED, ports[1].port.number)).await;
            if tcp.is_ok() && udp.is_ok() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("the ports are still held");
    }

    #[tokio::test]
    async fn a_port_that_somebody_holds_is_not_listened_on() {
        let held = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = served(held.local_addr().unwrap().port(), Protocol::Tcp);
        assert!(Listeners::default().open(&[port]).await.is_empty());
    }
}
