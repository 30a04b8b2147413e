"""kubelets.py PODS PODS_PER_NODE NAMESPACES: serves /metrics/resource for the Nodes at 127.1.0.1 and after."""

import http.server
import os
import pathlib
import ssl
import subprocess
import sys
import time

PODS, PODS_PER_NODE, NAMESPACES = map(int, sys.argv[1:])
TRUSTED = pathlib.Path("/opt/castrum/active/observability-api/secrets/api-ca.crt")


class Kubelet(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        node = int(self.connection.getsockname()[0].split(".")[3]) - 1
        now = int(time.time())

        lines = []
        for pod in range(node * PODS_PER_NODE, (node + 1) * PODS_PER_NODE):
            for container in ("main", "sidecar"):
                labels = f'{{container="{container}",namespace="team-{pod % NAMESPACES}",pod="pod-{pod}"}}'
                lines.append(f"container_cpu_usage_seconds_total{labels} {now / 100} {now}000\n")
                lines.append(f"container_memory_working_set_bytes{labels} 5.24288e+07 {now}000\n")
                lines.append(f"container_start_time_seconds{labels} 1.7e+09\n")
        body = "".join(lines).encode()

        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


names = ",".join(f"IP:127.1.0.{node + 1}" for node in range(PODS // PODS_PER_NODE))
request = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=kubelets -keyout /run/kubelets.key -out /run/kubelets.crt"
extensions = ["-addext", f"subjectAltName={names}", "-addext", "basicConstraints=CA:FALSE"]
subprocess.run([*request.split(), *extensions], check=True)
with TRUSTED.open("a") as trusted:
    trusted.write(pathlib.Path("/run/kubelets.crt").read_text())

context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("/run/kubelets.crt", "/run/kubelets.key")
http.server.ThreadingHTTPServer.request_queue_size = 128
server = http.server.ThreadingHTTPServer(("", 10250), Kubelet)
server.socket = context.wrap_socket(server.socket, server_side=True)

# The parent's exit tells systemd that the server is ready.
if os.fork() == 0:
    server.serve_forever()
