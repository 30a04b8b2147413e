"""The response of `/_test/network`: the paths that packets can take in an account, in terms that fit every cloud.

Each emulator's `traffic.py` derives it from the account's objects, and network/enforcer.py applies it. It covers IPv4 only.
"""

from dataclasses import dataclass, field

ANYWHERE = "0.0.0.0/0"


@dataclass
class Rule:
    """In a list of rules, the first match decides, and a connection without a match is dropped. Replies always pass."""

    peers: list[str]  # Addresses or ranges. An empty list matches nothing.
    protocol: str | None = None  # `None` matches all.
    ports: list[str] = field(default_factory=list)  # Such as "22" or "80-90". An empty list matches all.
    allow: bool = True


ALLOW_ALL = Rule([ANYWHERE])


def port_range(first, last):
    return str(first) if first == last else f"{first}-{last}"


@dataclass
class Interface:
    """A private address of a machine or a load balancer."""

    address: str
    ingress: list[Rule]
    egress: list[Rule]
    public_address: str | None = None  # Translated in both directions.
    nat_address: str | None = None  # The source of outbound connections, if there is no public address.


@dataclass
class HealthCheck:
    protocol: str  # "tcp", "http" or "https".
    port: int
    path: str | None
    interval: int  # Seconds, like `timeout`.
    timeout: int
    rise: int  # The number of probes that make a target healthy.
    fall: int
    statuses: str = "200"
    http_version: str = "1.1"


@dataclass
class Listener:
    """A TCP port of a public load balancer."""

    address: str
    port: int
    clients: list[Rule]
    targets: list[str]
    target_port: int
    check: HealthCheck
    source: str  # The address of the health checks, and of connections unless `keeps_client_address`.
    keeps_client_address: bool
    idle_timeout: int  # Seconds.
    dns_name: str | None = None


@dataclass
class Topology:
    range: str | None = None  # `None` if the account has no machine.
    mtu: int = 1500
    interfaces: list[Interface] = field(default_factory=list)
    listeners: list[Listener] = field(default_factory=list)

    @classmethod
    def from_json(cls, body):
        topology = cls(**body)
        topology.interfaces = [Interface(**interface) for interface in topology.interfaces]
        for interface in topology.interfaces:
            interface.ingress = [Rule(**rule) for rule in interface.ingress]
            interface.egress = [Rule(**rule) for rule in interface.egress]

        topology.listeners = [Listener(**listener) for listener in topology.listeners]
        for listener in topology.listeners:
            listener.clients = [Rule(**rule) for rule in listener.clients]
            listener.check = HealthCheck(**listener.check)
        return topology
