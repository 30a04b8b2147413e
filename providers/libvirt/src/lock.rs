//! Mutual exclusion between the threads and provider processes of this host.

use std::io::ErrorKind;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use backon::BlockingRetryable as _;
use castrum_model::names::Digest;
use castrum_provider::Failure;
use castrum_provider::poll::retry_delays;

use crate::error::Result;

const TIMEOUT: Duration = Duration::from_mins(15);

/// A bound abstract socket. Unlike a lock file, it leaves nothing behind.
pub(crate) struct Lock {
    _socket: UnixDatagram,
}

impl Lock {
    pub(crate) fn acquire(name: &str) -> Result<Self> {
        let address = format!("castrum-libvirt-{}", Digest::of(name.as_bytes()));
        let bind = || UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&address)?);
        let delays = retry_delays(Duration::from_millis(50), TIMEOUT);
        let bound = bind.retry(delays).when(|error| error.kind() == ErrorKind::AddrInUse).call();

        bound.map(|socket| Self { _socket: socket }).map_err(|error| {
            Failure::not_ready(format!("failed to lock `{name}`: {error}"))
                .with_hint("wait for other Castrum commands on this host to finish")
        })
    }
}
