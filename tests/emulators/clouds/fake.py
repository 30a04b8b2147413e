"""The HTTP server that the cloud emulators share. Uses only the standard library.

An emulator subclasses `Fake` and passes an instance to `serve`:

    sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "clouds"))
    from fake import Fake, Response, serve

    class Cloud(Fake):
        def handle(self, request):              # the cloud's API
            return Response(200, {"items": []})

        def test_existing_network(self, cidr):  # POST /_test/existing-network {"cidr": ..}
            return {"settings": {"network": "shared"}}

    serve(Cloud())

An emulator serves one empty account on a loopback port, prints the port, and exits when its standard input closes.
URLs in responses must use the request's `Host` header, so that they lead to the tests' proxy.

Besides the cloud's API, it serves these endpoints under `/_test/`, each as a POST with the arguments in JSON:

    site(url)
        Returns the site's `settings` and the provider's `environment` for an API at this URL.
    inventory()
        Returns one line for each object of any owner, with its configuration but without generated ids.
        Fails if any request or response violated the API description.
    instances()
        Returns the `node`, `id`, `address`, `public_address`, `running` and `user_data` of each of Castrum's instances.
    public-addresses()
        Returns the public addresses of machines and load balancers.
    existing-network(cidr)
        Creates a network of another owner, and returns the `settings` that select it.
    foreign(cluster)
        Creates objects of other owners, including clones of the cluster's objects.
    controllers(action, variables, node)
        Finds an instance as the cloud's Kubernetes controllers would, from the provider's variables and `CloudInstance`.
        The action `find` changes nothing. `add` adds a firewall `rule`, a load balancer `membership` and the `disk`
        `pvc-data`. `tamper` makes a manual change to the machine. Returns its `id` and the `additions` that are in effect.
    network()
        Returns the interfaces, rules and load balancers in the format of topology.py.
    provider-ids()
        Returns the provider ID that the cloud's controllers expect, by Node name.
    close-port(protocol, port)
        Removes that port from the firewall rules. Only the emulator of `gcp` needs this.

These endpoints are optional. If one answers with status 501, the test prints `SKIPPED` and omits that assertion.

    isolate()
        Announces that the client has no route out, so addresses need not be on loopback.
        Returns any further URLs that the provider calls.
    untagged(tags)
        Returns Castrum's objects that can have tags but lack one of these.
    vendor-list()
        Returns the node names as the vendor's Python SDK lists them.
    drift(cluster, what)
        Adds a firewall `rule`, removes the load balancer `target` `edges-1`, or deletes the `instance` of `agents-1`.
    block(cluster), unblock()
        Puts an object of another owner into the cluster's network and returns its `name`, or removes it.
    fail-launch(on)
        Makes new instances die after their creation was accepted, and returns the `reason`.
    quota(cpus)
        Sets the CPU quota.
"""

import contextlib
import json
import os
import signal
import ssl
import subprocess
import sys
import tempfile
import threading
import traceback
from dataclasses import dataclass, field
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit


@dataclass
class Request:
    method: str
    path: str  # Still percent-encoded, without the query.
    query_string: str
    headers: Message  # Names are case-insensitive.
    body: bytes

    @property
    def query(self):
        return dict(parse_qsl(self.query_string, keep_blank_values=True))

    @property
    def origin(self):
        """The URL under which the client knows this server. Links in responses must start with it."""
        return f"http://{self.headers['Host']}"

    def json(self):
        return json.loads(self.body) if self.body else None


@dataclass
class Response(Exception):
    """An HTTP response, which a handler returns or raises. A body that is not `bytes` or `None` is sent as JSON."""

    status: int
    body: object = None
    headers: dict = field(default_factory=dict)


class Fake:
    """One emulated account.

    `lock` serializes all handlers except `test_vendor_list`, which calls this server itself. An emulator that only
    forwards requests sets `serialized` to false.
    """

    serialized = True

    def __init__(self):
        self.lock = threading.RLock()
        self.violations = []
        self.url = None  # This server's own URL, set by `serve`.
        self.tls = None  # Set by `test_https_proxy`.

    def handle(self, request):
        """Answers a request to the cloud's API with a `Response`."""
        raise NotImplementedError

    def cleanup(self):
        """Runs once before the process exits."""

    def test_https_proxy(self):
        """Lets this server act as a proxy that intercepts TLS to 127.0.0.1. Returns its URL and its CA's certificate."""
        with tempfile.TemporaryDirectory() as directory:
            issue = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN={0} -keyout {0}.key -out {0}.pem"
            signed = " -CA ca.pem -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
            for command in (issue.format("ca"), issue.format("server") + signed):
                subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)
            self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            self.tls.load_cert_chain(f"{directory}/server.pem", f"{directory}/server.key")
            return [self.url, Path(directory, "ca.pem").read_text()]

    def violation(self, message):
        """Records that a request or response contradicts the API description. `/_test/inventory` then fails."""
        print(f"violation: {message}", file=sys.stderr, flush=True)
        self.violations.append(message)

    def respond(self, request):
        exclusive = self.serialized and request.path != "/_test/vendor-list"
        with self.lock if exclusive else contextlib.nullcontext():
            try:
                response = self.control(request) if request.path.startswith("/_test/") else self.handle(request)
            except Response as raised:
                response = raised
            except Exception:
                # A client retries status 500, which would hide a defect of the emulator.
                self.violation(f"{request.method} {request.path}: {traceback.format_exc()}")
                response = Response(500, {"error": self.violations[-1]})
            if response.body is None or isinstance(response.body, bytes):
                return Response(response.status, response.body or b"", response.headers)
            # Encoded under the lock, because the body may be an object that the next request changes.
            headers = {"Content-Type": "application/json", **response.headers}
            return Response(response.status, json.dumps(response.body).encode(), headers)

    def control(self, request):
        """Calls the method `test_NAME` with the fields of the body as keyword arguments."""
        name = request.path.removeprefix("/_test/")
        method = getattr(self, "test_" + name.replace("-", "_"), None)
        if method is None:
            return Response(501, {"error": f"this emulator does not implement {name}"})
        if name == "inventory" and self.violations:
            return Response(500, {"violations": self.violations})
        result = method(**(request.json() or {}))
        return Response(200, {} if result is None else result)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def read_body(self):
        if self.headers.get("Transfer-Encoding", "").lower() != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b""
        while size := int(self.rfile.readline().split(b";")[0], 16):
            body += self.rfile.read(size + 2)[:-2]
        self.rfile.readline()
        return body

    def dispatch(self):
        target = urlsplit(self.path)
        request = Request(self.command, target.path, target.query, self.headers, self.read_body())
        response = self.server.fake.respond(request)
        self.send_response_only(response.status)
        for name, value in response.headers.items():
            if name.lower() not in ("content-length", "transfer-encoding", "connection"):
                self.send_header(name, value)
        self.send_header("Content-Length", len(response.body))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(response.body)

    do_GET = do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = dispatch

    def do_CONNECT(self):
        """Answers the requests in the tunnel itself, and connects to nothing."""
        self.send_response_only(200)
        self.end_headers()
        self.close_connection = True
        with contextlib.suppress(ssl.SSLError), self.server.fake.tls.wrap_socket(self.connection, server_side=True) as tunnel:
            Handler(tunnel, self.client_address, self.server)


class Server(ThreadingHTTPServer):
    request_queue_size = 256

    def handle_error(self, request, client_address):
        # Tests kill clients in the middle of a request.
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)


def serve(fake):
    """Serves `fake` on a free loopback port and prints the port.

    Exits when standard input closes, which it also does when the parent dies, or on SIGTERM or SIGINT.
    """
    server = Server(("127.0.0.1", 0), Handler)
    server.fake = fake
    fake.url = f"http://127.0.0.1:{server.server_port}"
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        print(server.server_port, flush=True)
        sys.stdin.buffer.read()
    except KeyboardInterrupt:
        pass
    finally:
        fake.cleanup()
    # Skips the interpreter's teardown, which is slow with a vendor's SDK loaded.
    os._exit(0)
