"""The proxy's HTTP server on loopback. It can also close a connection without responding."""

import json
import socket
import sys
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingMixIn, TCPServer

from .query import Response, Call

CONTROL, TEST = "/_control/", "/_test/"
# Framing headers, which this server sets itself.
FRAMING = ("connection", "content-length", "transfer-encoding")


class Server(ThreadingMixIn, TCPServer):
    """Serves the proxy on an ephemeral port."""

    daemon_threads = True
    request_queue_size = 256

    def __init__(self, proxy):
        self.proxy = proxy
        super().__init__(("127.0.0.1", 0), Handler)

    def handle_error(self, request, client_address):
        """Ignores connection errors, because tests often kill providers. Reports all other errors."""
        if not isinstance(sys.exc_info()[1], ConnectionError):
            super().handle_error(request, client_address)


class Handler(BaseHTTPRequestHandler):
    """One connection."""

    protocol_version = "HTTP/1.1"

    def setup(self):
        """Disables Nagle's algorithm."""
        super().setup()
        self.connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def log_message(self, *args):
        """Disables the access log, because the proxy records calls itself."""

    def body(self):
        """Reads the request body."""
        if self.headers.get("Transfer-Encoding", "").lower() != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length") or 0))
        parts = []
        while size := int(self.rfile.readline().split(b";")[0], 16):
            parts.append(self.rfile.read(size))
            self.rfile.readline()
        self.rfile.readline()
        return b"".join(parts)

    def serve(self):
        """Handles one request."""
        raw = self.body()
        headers = {name.lower(): value for name, value in self.headers.items()}
        if self.path.startswith(CONTROL):
            result = self.server.proxy.control(self.command, self.path[len(CONTROL) :], raw)
            text = json.dumps(result, indent=1, sort_keys=True).encode()
            return self.write(Response(200, text, [("Content-Type", "application/json")]))
        if self.path.startswith(TEST):
            status, result = self.server.proxy.test(self.path[len(TEST) :], raw)
            return self.write(Response(status, json.dumps(result).encode(), [("Content-Type", "application/json")]))
        headers.pop("transfer-encoding", None)
        call = Call.read(self.command, self.path, {**headers, "content-length": str(len(raw))}, raw)
        response, on_sent = self.server.proxy.handle_call(call)
        if response is None:
            self.close_connection = True
            self.connection.shutdown(socket.SHUT_RDWR)
            return None
        self.write(response)
        return on_sent()

    do_GET = do_POST = do_PUT = do_DELETE = do_HEAD = do_PATCH = serve

    def write(self, response):
        """Sends a response with a single write."""
        lines = [f"HTTP/1.1 {response.status} {self.responses.get(response.status, ('Other',))[0]}"]
        lines += [f"{name}: {value}" for name, value in response.headers if name.lower() not in FRAMING]
        length = dict((name.lower(), value) for name, value in response.headers).get("content-length")
        known = self.command == "HEAD" and length is not None
        lines.append(f"Content-Length: {length if known else len(response.body)}")
        head = ("\r\n".join(lines) + "\r\n\r\n").encode("latin-1")
        self.wfile.write(head if self.command == "HEAD" else head + response.body)
