//! Checks that ports are free by binding them, and finds the process that holds a port.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::{fs, io};

use castrum_model::network::{Port, Protocol};
use itertools::Itertools;

use crate::paths::Paths;

/// Maps each port to the process that holds it, or to `None` if it is free. Ports that cannot be tested are
/// omitted.
pub(super) fn find_port_holders(
    paths: &Paths,
    ports: impl Iterator<Item = Port>,
) -> BTreeMap<Port, Option<String>> {
    let port_holder = |port: Port| match try_listen(port) {
        Ok(()) => Some((port, None)),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Some((port, Some(holder(paths, port)))),
        Err(error) => {
            tracing::warn!(port = port.number, %error, "failed to check whether a port is free");
            None
        }
    };
    ports.filter_map(port_holder).collect()
}

/// Binds the port briefly on all IPv6 and IPv4 addresses, or on IPv4 alone if IPv6 is disabled.
fn try_listen(port: Port) -> io::Result<()> {
    let try_one = |address: SocketAddr| match port.protocol {
        Protocol::Tcp => TcpListener::bind(address).map(drop),
        Protocol::Udp => UdpSocket::bind(address).map(drop),
    };
    match try_one((Ipv6Addr::UNSPECIFIED, port.number).into()) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            try_one((Ipv4Addr::UNSPECIFIED, port.number).into())
        }
        result => result,
    }
}

/// Describes the processes that hold a port, with their IDs.
fn holder(paths: &Paths, port: Port) -> String {
    let named = |pid: u32| {
        let name = fs::read_to_string(paths.at(&format!("/proc/{pid}/comm"))).unwrap_or_default();
        format!("`{}` (pid {pid})", name.trim())
    };
    let holders = processes_with(paths, &sockets(paths, port)).map(named).join(", ");
    if holders.is_empty() { "an unknown process".to_owned() } else { holders }
}

/// The inodes of the sockets that listen on a TCP port, or are bound to a UDP port.
fn sockets(paths: &Paths, port: Port) -> BTreeSet<u64> {
    // The value of the `st` column for a listening socket; see proc_net(5).
    const TCP_LISTEN: &str = "0A";
    let table = format!("/proc/net/{}", port.protocol.as_str());
    let texts =
        [format!("{table}6"), table].map(|table| fs::read_to_string(paths.at(&table)).unwrap_or_default());
    let parse_inode = |line: &str| {
        let columns: Vec<&str> = line.split_ascii_whitespace().collect();
        let number = u16::from_str_radix(columns.get(1)?.rsplit(':').next()?, 16).ok()?;
        let bound = port.protocol == Protocol::Udp || *columns.get(3)? == TCP_LISTEN;
        (number == port.number && bound).then(|| columns.get(9)?.parse().ok()).flatten()
    };
    texts.iter().flat_map(|text| text.lines().skip(1)).filter_map(parse_inode).collect()
}

fn processes_with(paths: &Paths, sockets: &BTreeSet<u64>) -> impl Iterator<Item = u32> {
    let links: BTreeSet<String> = sockets.iter().map(|inode| format!("socket:[{inode}]")).collect();
    let all = fs::read_dir(paths.at("/proc")).into_iter().flatten().flatten();
    let pids = all.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let holds = move |pid: &u32| {
        let open = fs::read_dir(paths.at(&format!("/proc/{pid}/fd"))).into_iter().flatten().flatten();
        open.filter_map(|entry| fs::read_link(entry.path()).ok())
            .any(|target| target.to_str().is_some_and(|target| links.contains(target)))
    };
    pids.filter(holds)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::super::test_port;
    use super::*;

    #[test]
    fn occupied_port_is_reported_with_its_process() {
        let paths = Paths::new("/");
        let tcp = TcpListener::bind(("127.0.0.1", test_port(2))).unwrap();
        let udp = UdpSocket::bind(("127.0.0.1", test_port(3))).unwrap();
        let ports = [
            Port { number: test_port(2), protocol: Protocol::Tcp },
            Port { number: test_port(3), protocol: Protocol::Udp },
        ];
        let me = format!("(pid {})", std::process::id());
        let holders = find_port_holders(&paths, ports.into_iter());
        for port in &ports {
            let holder = holders[port].as_ref().unwrap_or_else(|| panic!("{port:?} should be in use"));
            assert!(holder.contains(&me), "{holder}");
        }
        drop((tcp, udp));
        // A child forked by another test inherits these sockets until it calls `exec`.
        let free = BTreeMap::from(ports.map(|port| (port, None)));
        let deadline = Instant::now() + Duration::from_mins(1);
        while find_port_holders(&paths, ports.into_iter()) != free {
            assert!(Instant::now() < deadline, "{:?}", find_port_holders(&paths, ports.into_iter()));
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
