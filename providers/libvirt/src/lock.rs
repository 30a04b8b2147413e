//! Mutual exclusion between the threads and provider processes of this host.

use std::io::ErrorKind;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::thread::sleep;
use std::time::{Duration, Instant};

use castrum_model::names::Digest;
use castrum_provider::{Failure, FailureClass};

use crate::error::Result;

const TIMEOUT: Duration = Duration::from_mins(15);

/// A bound abstract socket. Unlike a lock file, it leaves nothing behind.
pub(crate) struct Lock {
    _socket: UnixDatagram,
}

impl Lock {
    pub(crate) fn acquire(name: &str) -> Result<Self> {
        let address = format!("castrum-libvirt-{}", Digest::of(name.as_bytes()));
        let started = Instant::now();
        loop {
            match SocketAddr::from_abstract_name(&address)
                .and_then(|address| UnixDatagram::bind_addr(&address))
            {
                Ok(socket) => return Ok(Self { _socket: socket }),
                Err(error) if error.kind() == ErrorKind::AddrInUse && started.elapsed() < TIMEOUT => {
                    sleep(Duration::from_millis(50));
                }
                Err(error) => {
                    return Err(Failure::new(
                        FailureClass::NotReady,
                        format!("failed to lock `{name}`: {error}"),
                    )
                    .with_hint("wait for other Castrum commands on this host to finish"));
                }
            }
        }
    }
}
