"""bucket.py WEED ADDRESS DIR KEY_ID:SECRET: serves SeaweedFS through a proxy on ADDRESS, and prints the proxy's port.

The proxy appends `CLIENT METHOD PATH` to DIR/requests when a request arrives. If DIR/delay has `SECONDS REGEX` and that line
matches, the request waits for that time, or until the file is removed. The script exits when its standard input closes.
"""

import contextlib
import http.client
import http.server
import json
import re
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

weed, address, directory, credential = sys.argv[1:]
directory = Path(directory)


def free_ports(names):
    with contextlib.ExitStack() as stack:
        return {name: stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for name in names}


PORTS = free_ports(f"{server}.port{kind}" for server in ["master", "volume", "filer", "s3"] for kind in ["", ".grpc"])


def start_seaweedfs():
    key_id, secret = credential.split(":")
    identity = {"name": "test", "credentials": [{"accessKey": key_id, "secretKey": secret}], "actions": ["Admin"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))

    flags = ["-ip=127.0.0.1", "-dir=.", "-master.peers=none", "-master.telemetry=false", "-volume.max=100"]
    flags += ["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", "-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]
    flags += [f"-{name}={port}" for name, port in PORTS.items()]
    with open(directory / "log", "w") as log:
        return subprocess.Popen([weed, "-logtostderr", "server", *flags], cwd=directory, stdout=log, stderr=log)


def delay(line):
    rule = directory / "delay"
    with contextlib.suppress(FileNotFoundError):
        seconds, pattern = rule.read_text().split(" ", 1)
        deadline = time.monotonic() + int(seconds)
        while re.search(pattern, line) and rule.exists() and time.monotonic() < deadline:
            time.sleep(0.1)


class Proxy(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        with contextlib.suppress(ConnectionError):
            super().handle()

    def forward(self):
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length)
        if len(body) < length:
            raise ConnectionError

        line = f"{self.client_address[0]} {self.command} {self.path}"
        with open(directory / "requests", "a") as log:
            log.write(f"{line}\n")
        delay(line)

        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", PORTS["s3.port"])) as upstream:
            upstream.request(self.command, self.path, body, self.headers)
            response = upstream.getresponse()
            content = response.read()

        self.send_response_only(response.status)
        for name, value in response.getheaders():
            self.send_header(*(("Content-Length", len(content)) if name == "Transfer-Encoding" else (name, value)))
        self.end_headers()
        self.wfile.write(content)

    do_DELETE = do_GET = do_HEAD = do_POST = do_PUT = forward


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 128


with Server((address, 0), Proxy) as server, start_seaweedfs() as seaweedfs:
    try:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        print(server.server_port, flush=True)
        sys.stdin.read()
    finally:
        seaweedfs.kill()
        for name, port in PORTS.items():
            Path(f"/tmp/seaweedfs-{name.split('.')[0]}-grpc-{port}.sock").unlink(missing_ok=True)
