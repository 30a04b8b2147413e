"""The only services that the namespaces get: DNS, and the loopback ports of the cloud's API."""

import contextlib
import socket
import struct
import threading
import time

DNS_HEADER_BYTES = 12
DNS_RESPONSE = 0x8180
NXDOMAIN = 3
TYPE_A = b"\0\1"


def in_background(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


class Resolver:
    """Answers every DNS query that a namespace sends or receives (RFC 1035). Only the names in `addresses` exist."""

    def __init__(self):
        self.addresses = {}

    def listen(self, namespace):
        namespace.shell("nft 'table ip dns { chain output { type nat hook output priority -100; udp dport 53 redirect; }; }'")
        with namespace.entered():
            # The first socket answers redirected queries, whose replies must come from its address.
            servers = {address: socket.socket(type=socket.SOCK_DGRAM) for address in ("127.0.0.1", "0.0.0.0")}
        for address, server in servers.items():
            server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            server.bind((address, 53))
            in_background(self.serve, server)

    def serve(self, server):
        while True:
            query, client = server.recvfrom(4096)
            with contextlib.suppress(OSError):
                server.sendto(self.answer(query), client)

    def answer(self, query):
        labels = []
        end = DNS_HEADER_BYTES
        while length := query[end]:
            labels.append(query[end + 1 : end + 1 + length].decode().lower())
            end += 1 + length
        question = query[DNS_HEADER_BYTES : end + 5]

        address = self.addresses.get(".".join(labels))
        record = b""
        if address and question[-4:-2] == TYPE_A:
            record = question + struct.pack("!IH", 60, 4) + socket.inet_aton(address)
        flags = DNS_RESPONSE if address or not labels else DNS_RESPONSE | NXDOMAIN
        return query[:2] + struct.pack("!5H", flags, 1, bool(record), 0, 0) + question + record


class Relay:
    """Forwards ports of a namespace, at all its addresses, to the same loopback ports of this machine."""

    def __init__(self, namespace, ports):
        self.last_used = 0  # By `time.monotonic`.
        for port in ports:
            with namespace.entered():
                server = socket.create_server(("", port))
            in_background(self.serve, server)

    def serve(self, server):
        while True:
            in_background(self.forward, server.accept()[0])

    def forward(self, client):
        with client, socket.create_connection(("127.0.0.1", client.getsockname()[1])) as upstream:
            requests = in_background(self.copy, client, upstream)
            self.copy(upstream, client)
            requests.join()

    def copy(self, source, destination):
        with contextlib.suppress(OSError):
            destination.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65536):
                destination.sendall(data)
                self.last_used = time.monotonic()
        with contextlib.suppress(OSError):
            destination.shutdown(socket.SHUT_WR)
