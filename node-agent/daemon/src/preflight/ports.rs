//! Checks that ports are free by binding them, and finds the process that holds a port.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::{fs, io};

use castrum_model::names::ComponentName;
use castrum_model::network::{Port, Protocol};

use crate::paths::Paths;

/// Who holds each of `ports` that cannot be listened on, and `None` for each that can. What fails otherwise is left out.
pub(super) fn look(paths: &Paths, ports: impl Iterator<Item = Port>) -> BTreeMap<Port, Option<String>> {
    let mut seen = BTreeMap::new();
    for port in ports {
        match try_listen(port) {
            Ok(()) => {
                seen.insert(port, None);
            }
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                seen.insert(port, Some(holder(paths, port)));
            }
            Err(error) => {
                tracing::warn!(port = port.number, %error, "it cannot be told whether a port is free");
            }
        }
    }
    seen
}

/// Listens for a moment on all addresses of both families; of the old one only where the new one is switched off.
fn try_listen(port: Port) -> io::Result<()> {
    let try_one = |address: SocketAddr| match port.protocol {
        Protocol::Tcp => TcpListener::bind(address).map(drop),
        Protocol::Udp => UdpSocket::bind(address).map(drop),
    };
    match try_one((Ipv6Addr::UNSPECIFIED, port.number).into()) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            try_one((Ipv4Addr::UNSPECIFIED, port.number).into())
        }
        done => done,
    }
}

/// Whether some process listens on a TCP port.
pub(crate) fn is_listened_on(paths: &Paths, port: Port) -> bool {
    !sockets(paths, port).is_empty()
}

/// The component whose process listens on a TCP port, by the unit that it runs in.
pub(crate) fn listening(paths: &Paths, port: Port) -> Option<ComponentName> {
    let unit = |pid: u32| {
        let group = fs::read_to_string(paths.at(&format!("/proc/{pid}/cgroup"))).ok()?;
        let mut folders = group.split(['/', '\n']);
        folders.find_map(|name| name.strip_prefix("castrum-")?.strip_suffix(".service")?.parse().ok())
    };
    processes_with(paths, &sockets(paths, port)).find_map(unit)
}

/// The programs that hold a port, with their process ids.
fn holder(paths: &Paths, port: Port) -> String {
    let named = |pid: u32| {
        let name = fs::read_to_string(paths.at(&format!("/proc/{pid}/comm"))).unwrap_or_default();
        format!("`{}` (pid {pid})", name.trim())
    };
    let holders: Vec<String> = processes_with(paths, &sockets(paths, port)).map(named).collect();
    if holders.is_empty() { "a process that cannot be seen from here".to_owned() } else { holders.join(", ") }
}

/// The inodes of the sockets that are bound to a port.
fn sockets(paths: &Paths, port: Port) -> BTreeSet<u64> {
    const LISTENS: &str = "0A";
    let word = port.protocol.as_str();
    let tables = [word.to_owned(), format!("{word}6")];
    let texts =
        tables.map(|table| fs::read_to_string(paths.at(&format!("/proc/net/{table}"))).unwrap_or_default());
    let held = |line: &str| {
        let words: Vec<&str> = line.split_ascii_whitespace().collect();
        let number = u16::from_str_radix(words.get(1)?.rsplit(':').next()?, 16).ok()?;
        let bound = port.protocol == Protocol::Udp || *words.get(3)? == LISTENS;
        (number == port.number && bound).then(|| words.get(9)?.parse().ok()).flatten()
    };
    texts.iter().flat_map(|text| text.lines().skip(1)).filter_map(held).collect()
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

    use super::super::quiet_port;
    use super::*;

    #[test]
    fn who_listens_is_known_by_its_unit() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let line = |port: &str, state: &str, inode: u32| {
            format!(" 0: 00000000:{port} 00000000:0000 {state} 0:0 00:0 0 0 0 {inode} 1 0\n")
        };
        write("proc/net/tcp6", &format!("head\n{}{}", line("1F0A", "0A", 7), line("0949", "01", 8)));
        for (pid, inode, group) in
            [(41, 8, "castrum-etcd.service"), (42, 7, "castrum-docker.service"), (43, 9, "ssh.service")]
        {
            write(&format!("proc/{pid}/cgroup"), &format!("1:name=x:/\n0::/system.slice/{group}\n"));
            fs::create_dir_all(root.path().join(format!("proc/{pid}/fd"))).unwrap();
            let socket = root.path().join(format!("proc/{pid}/fd/3"));
            std::os::unix::fs::symlink(format!("socket:[{inode}]"), socket).unwrap();
        }
        let paths = Paths::new(root.path());
        let tcp = |number| Port { number, protocol: Protocol::Tcp };
        assert_eq!(listening(&paths, tcp(7946)).map(|name| name.to_string()).as_deref(), Some("docker"));
        assert_eq!(listening(&paths, tcp(2377)), None, "a connection is nobody who listens");
    }

    #[test]
    fn a_port_that_is_held_is_said_with_its_holder() {
        let paths = Paths::new("/");
        let tcp = TcpListener::bind(("127.0.0.1", quiet_port(2))).unwrap();
        let udp = UdpSocket::bind(("127.0.0.1", quiet_port(3))).unwrap();
        let ports = [
            Port { number: quiet_port(2), protocol: Protocol::Tcp },
            Port { number: quiet_port(3), protocol: Protocol::Udp },
        ];
        let me = format!("(pid {})", std::process::id());
        let seen = look(&paths, ports.into_iter());
        for port in &ports {
            let holder = seen[port].as_ref().unwrap_or_else(|| panic!("{port:?} is held"));
            assert!(holder.contains(&me), "{holder}");
        }
        drop((tcp, udp));
        // What another test starts in this moment holds all that was open here, until it has become its program.
        let free = BTreeMap::from(ports.map(|port| (port, None)));
        let deadline = Instant::now() + Duration::from_mins(1);
        while look(&paths, ports.into_iter()) != free {
            assert!(Instant::now() < deadline, "{:?}", look(&paths, ports.into_iter()));
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
