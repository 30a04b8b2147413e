"""probe.py throughput|latency COUNT: measures between the pods `client` and `server`, and prints one result per line."""

import base64
import ctypes
import http.client
import json
import pathlib
import re
import socket
import ssl
import sys
import threading
import time

CLONE_NEWNET = 0x40000000
POLICY = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies/changed"


def connect_to_api():
    def field(name):
        return re.search(rf"\b{name}: (\S+)", pathlib.Path("admin.yaml").read_text())[1].strip("\"'")

    identity = b"".join(base64.b64decode(field(f"client-{part}-data")) for part in ("certificate", "key"))
    pathlib.Path("admin.pem").write_bytes(identity)
    context = ssl.create_default_context(cadata=base64.b64decode(field("certificate-authority-data")).decode())
    context.load_cert_chain("admin.pem")
    return http.client.HTTPSConnection(field("server").removeprefix("https://"), context=context)


def request(method, path, body=None):
    api.request(method, path, body and json.dumps(body), {"Content-Type": "application/merge-patch+json"})
    response = api.getresponse()
    assert response.status == 200, response.read()
    return json.load(response)


def enter(name):
    """Moves this thread into the network namespace of a pod, and returns the pod's address."""
    pod = request("GET", f"/api/v1/namespaces/default/pods/{name}")
    for process in pathlib.Path("/proc").glob("[0-9]*"):
        try:
            if f"{pod['metadata']['uid']}/etc-hosts /etc/hosts" not in (process / "mountinfo").read_text():
                continue
        except OSError:
            continue
        with open(process / "ns/net") as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0
        return pod["status"]["podIP"]
    sys.exit(f"the pod {name} has no process")


def discard(listener):
    buffer = bytearray(1 << 20)
    while True:
        with listener.accept()[0] as connection:
            while connection.recv_into(buffer):
                pass


def throughput(_round):
    """In MB/s."""
    block = bytes(1_000_000)
    with socket.create_connection((server, 5001)) as connection:
        started = time.monotonic()
        for _ in range(2000):
            connection.sendall(block)
        return 2000 / (time.monotonic() - started)


def is_open():
    with socket.socket() as connection:
        connection.settimeout(0.02)
        return connection.connect_ex((server, 5002)) == 0


def latency(round_number):
    """Opens and closes the port in turns. In seconds."""
    time.sleep(1.3)
    opens = round_number % 2 == 0
    assert is_open() != opens
    started = time.monotonic()
    request("PATCH", POLICY, {"spec": {"ingress": [{"ports": [{"port": 5002}]}] if opens else []}})
    while is_open() != opens:
        assert time.monotonic() < started + 60, "the change had no effect"
        time.sleep(0.005)
    return time.monotonic() - started


api = connect_to_api()
server = enter("server")
for port in (5001, 5002):
    threading.Thread(target=discard, args=[socket.create_server(("", port))], daemon=True).start()
enter("client")
for number in range(int(sys.argv[2])):
    print({"throughput": throughput, "latency": latency}[sys.argv[1]](number))
