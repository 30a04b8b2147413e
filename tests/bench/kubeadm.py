#!/usr/bin/env python3
"""kubeadm.py CASTRUM: times Castrum and kubeadm from booted hosts to a pod that answers, and prints JSON. Needs root.

The figures of each run go to standard error.
"""

import base64
import http.client
import json
import os
import re
import ssl
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from hosts import NODE_PORT, apply, booted_hosts, cpu_seconds, poll
from kubeadm_setup import Payload, Setup

REPEATS = 3
# The components that kubeadm has no counterpart of, and that can be disabled.
EXTRAS = """admin-router alertmanager firewall ingress load-balancer local-volumes log-server node-exporter prometheus
    registry registry-mirror volume-backup""".split()

LABELS = {"app": "web"}
CONTAINER = {
    "name": "web",
    "image": "castrum.internal/system:1",
    "command": ["/usr/bin/busybox", "httpd", "-f", "-p", "8080", "-h", "/etc"],
}
WORKLOAD = {
    "/api/v1/namespaces/default/services": {
        "type": "NodePort",
        "selector": LABELS,
        "ports": [{"port": 8080, "nodePort": NODE_PORT}],
    },
    "/apis/apps/v1/namespaces/default/deployments": {
        "selector": {"matchLabels": LABELS},
        "template": {"metadata": {"labels": LABELS}, "spec": {"containers": [CONTAINER]}},
    },
}


def castrum_identity(master, _directory):
    secrets = master.root / "opt/castrum/active/addons/secrets"
    return secrets / "api-ca.crt", secrets / "client.pem"


def kubeadm_identity(master, directory):
    fields = re.findall(r"client-(?:certificate|key)-data: (\S+)", (master.root / "etc/kubernetes/super-admin.conf").read_text())
    (directory / "admin.pem").write_bytes(b"".join(map(base64.b64decode, fields)))
    return master.root / "etc/kubernetes/pki/ca.crt", directory / "admin.pem"


def request(connection, method, path, body=None):
    """Returns the status and the body of the response."""
    try:
        connection.request(method, path, body and json.dumps(body), {"Content-Type": "application/json"})
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def time_to_pod(directory, hosts, install, identity):
    """Runs `install`, submits the workload as soon as the API accepts it, and calls its Service at the master's address."""
    master = hosts[0]

    def api(*arguments):
        authority, client = identity(master, directory)
        context = ssl.create_default_context(cafile=authority)
        context.load_cert_chain(client)
        return request(http.client.HTTPSConnection(master.address, 6443, timeout=10, context=context), *arguments)[0]

    def call_pod():
        return request(http.client.HTTPConnection(master.address, NODE_PORT, timeout=0.2), "GET", "/hostname")[1].startswith(b"web-")

    def cpu():
        return sum(os.times()[2:4]) + sum(cpu_seconds(cgroup) for cgroup in cgroups)

    def timed_install():
        install()
        return time.monotonic() - started

    def wait_for(description, attempt):
        def attempt_unless_failed():
            if installation.done():
                installation.result()
            return attempt()

        poll(description, attempt_unless_failed)

    cgroups = [host.cgroup for host in hosts]
    cpu_before, started = cpu(), time.monotonic()
    # After a failure, the deletion of the hosts ends the installation.
    installation = ThreadPoolExecutor().submit(timed_install)
    wait_for("the API", lambda: api("GET", "/readyz") == 200)
    ready = time.monotonic() - started
    for path, spec in WORKLOAD.items():
        body = {"metadata": {"name": "web"}, "spec": spec}
        wait_for(path, lambda path=path, body=body: api("POST", path, body) in (201, 409))
    wait_for("the pod to answer", call_pod)
    answered = time.monotonic() - started
    return {"api": ready, "pod": answered, "command": installation.result(), "cpu": cpu() - cpu_before, "load": os.getloadavg()[0]}


def with_castrum(castrum, disabled):
    """Returns the times and the cluster's pins."""
    settings = {name: {"enabled": False} for name in disabled}
    with booted_hosts(castrum) as (directory, hosts):
        times = time_to_pod(directory, hosts, lambda: apply(castrum, directory, hosts, settings), castrum_identity)
        return times, json.loads((directory / ".castrum/state.json").read_text())["pins"]


def with_kubeadm(castrum, payload):
    with booted_hosts(castrum) as (directory, hosts):
        return time_to_pod(directory, hosts, Setup(payload, directory, hosts).install, kubeadm_identity)


def main(castrum):
    # This cluster fills the caches.
    _, pins = with_castrum(castrum, [])
    with tempfile.TemporaryDirectory() as directory:
        payload = Payload(Path(directory), pins)
        cases = {
            "kubeadm": lambda: with_kubeadm(castrum, payload),
            "same": lambda: with_castrum(castrum, EXTRAS)[0],
            "default": lambda: with_castrum(castrum, [])[0],
        }
        samples = {}
        for _ in range(REPEATS):
            for case, measure in cases.items():
                times = measure()
                print(f"{case:8}", *(f"{name} {value:5.1f} " for name, value in times.items()), file=sys.stderr)
                for name, value in times.items():
                    samples.setdefault(f"{case} {name}", []).append(value)
    print(json.dumps({name: statistics.median(values) for name, values in samples.items()}))


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())
