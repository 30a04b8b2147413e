//! Chooses a host's node address among the addresses that it has.
//!
//! Certificates and member lists contain that address, so it must not follow DNS, which may point at any address of the host.

use std::net::{IpAddr, Ipv4Addr};

use castrum_model::network::Ipv4Net;
use castrum_model::resource::ExistingMachine;

/// The addresses that a host reports.
#[derive(Default)]
pub(crate) struct HostAddresses {
    /// The host's end of the SSH connection.
    connected: Option<IpAddr>,
    /// Usually the source address of the default route.
    main: Option<Ipv4Addr>,
    /// Empty if the host lacks `ip`.
    assigned: Vec<Assignment>,
}

struct Assignment {
    interface: String,
    /// The address, with the prefix length of its network.
    cidr: Ipv4Net,
}

impl Assignment {
    fn parse(text: &str) -> Option<Self> {
        let (interface, cidr) = text.rsplit_once('=')?;
        // The address of a point-to-point link has no prefix length.
        let cidr = cidr.parse().or_else(|_| cidr.parse::<Ipv4Addr>().map(Ipv4Net::from)).ok()?;
        Some(Self { interface: interface.to_owned(), cidr })
    }
}

impl HostAddresses {
    /// `connection` is the value of `SSH_CONNECTION`, and `line` is the output of `addresses.sh`.
    pub(crate) fn parse(connection: &str, line: &str) -> Self {
        let mut words = line.split(' ');
        Self {
            // A link-local IPv6 address ends in `%INTERFACE`.
            connected: connection.split(' ').nth(2).and_then(|end| end.split('%').next()?.parse().ok()),
            main: words.next().and_then(|word| word.parse().ok()),
            assigned: words.filter_map(Assignment::parse).collect(),
        }
    }

    /// The `recorded` address while the host has it. Otherwise the host's end of the SSH connection, unless nodes cannot have such
    /// an address, or a host name has led to a floating one.
    pub(crate) fn node_address(&self, machine: &ExistingMachine, recorded: Option<IpAddr>) -> Option<IpAddr> {
        if recorded.is_some_and(|address| self.find(address).is_some()) {
            return recorded;
        }

        let connected = self.connected?;
        let replacement = if !is_supported(connected) {
            self.main
        } else if machine.address.parse::<IpAddr>().is_err() {
            self.permanent_beside(connected)
        } else {
            None
        };
        Some(replacement.map_or(connected, IpAddr::V4))
    }

    /// Whether the host lists its addresses, and `address` is not among them.
    pub(crate) fn lacks(&self, address: IpAddr) -> bool {
        !self.assigned.is_empty() && self.find(address).is_none()
    }

    fn find(&self, address: IpAddr) -> Option<&Assignment> {
        self.assigned.iter().find(|assignment| assignment.cidr.addr() == address)
    }

    /// The main or else the first address of the interface that has `address`, if `address` can be a floating one. Those are added
    /// as a /32, or in the network of the permanent address.
    fn permanent_beside(&self, address: IpAddr) -> Option<Ipv4Addr> {
        let Assignment { interface, cidr } = self.find(address)?;
        let siblings =
            || self.assigned.iter().filter(|other| other.interface == *interface).map(|other| other.cidr);
        let permanent =
            siblings().find(|other| Some(other.addr()) == self.main).or_else(|| siblings().next())?;

        let may_float = cidr.prefix_len() == 32 || cidr.trunc() == permanent.trunc();
        let is_usable = is_supported(permanent.addr().into()) && !permanent.addr().is_loopback();
        let is_as_reachable = cidr.addr().is_private() || !permanent.addr().is_private();
        (may_float && is_usable && is_as_reachable).then(|| permanent.addr())
    }
}

/// Whether nodes can have this kind of address. The cluster's networks are IPv4, and the kubelet refuses a link-local address.
pub(crate) fn is_supported(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(address) if !address.is_link_local())
}
