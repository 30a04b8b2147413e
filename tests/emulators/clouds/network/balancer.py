"""Runs HAProxy as one listener of a cloud's layer 4 load balancer.

A connection to a target is never retried, and a new target gets no connection before it has passed its health check. Without
a healthy target, connections fail. That is stricter than AWS and Google Cloud, which then use all targets.
"""

import socket
import subprocess
import time
from dataclasses import replace
from pathlib import Path

MAX_TARGETS = 16

CONFIG = """
global
    nbthread 1
    maxconn 1000
    stats socket unix@{name}.sock level admin
    log stdout local0 notice
listen balancer
    bind {listener.address}:{listener.port}
    mode tcp
    log global
    balance roundrobin
    retries 0
    timeout connect 10s
    timeout client {listener.idle_timeout}s
    timeout server {listener.idle_timeout}s
    timeout check {check.timeout}s
    source {listener.source} {transparent}
    default-server check port {check.port} inter {check.interval}s rise {check.rise} fall {check.fall} {tls}
    server-template slot 1-{slots} 127.0.0.1:{listener.target_port} disabled
"""
HTTP_CHECK = """
    option httpchk
    http-check send meth GET uri {check.path} ver HTTP/{check.http_version} {host}
    http-check expect status {check.statuses}
"""


def config(name, listener):
    check = listener.check
    return (CONFIG if check.protocol == "tcp" else CONFIG + HTTP_CHECK).format(
        name=name,
        listener=listener,
        check=check,
        slots=MAX_TARGETS,
        transparent="usesrc clientip" if listener.keeps_client_address else "",
        tls="check-ssl verify none" if check.protocol == "https" else "",
        host=f"hdr Host {listener.address}" if check.http_version == "1.1" else "",
    )


class Balancer:
    """Its files are in the current directory. Targets change without a reload, so connections and health states stay."""

    def __init__(self, namespace, listener):
        self.listener = listener
        self.name = f"balancer-{listener.address}-{listener.port}"
        self.slots = {}  # By target address.
        self.free_slots = [f"balancer/slot{number + 1}" for number in range(MAX_TARGETS)]

        namespace.shell(f"ip address replace {listener.address}/32 dev lo")
        Path(f"{self.name}.cfg").write_text(config(self.name, listener))
        command = ["setpriv", "--pdeathsig", "KILL", "haproxy", "-db", "-f", f"{self.name}.cfg"]
        with namespace.entered(), open(f"{self.name}.log", "a") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def serves(self, listener):
        """Whether `listener` needs no other process."""
        return replace(self.listener, targets=listener.targets, clients=listener.clients) == listener

    def set_targets(self, targets):
        for target in self.slots.keys() - set(targets):
            slot = self.slots.pop(target)
            self.send(f"set server {slot} state maint")
            self.free_slots.append(slot)

        for target in set(targets) - self.slots.keys():
            slot = self.slots[target] = self.free_slots.pop(0)
            # A server that leaves maintenance counts as healthy, but gets no connections while it drains.
            for change in (f"addr {target}", "state drain", "health down", "state ready"):
                self.send(f"set server {slot} {change}")

    def send(self, command):
        with socket.socket(socket.AF_UNIX) as control:
            while control.connect_ex(f"{self.name}.sock") != 0:
                assert self.process.poll() is None, f"HAProxy exited; see {self.name}.log"
                time.sleep(0.05)
            control.sendall(f"{command}\n".encode())
            answer = control.makefile().read().strip()
        assert not answer or answer.startswith(("IP changed", "no need to change")), f"{command}: {answer}"

    def stop(self):
        self.process.kill()
        self.process.wait()
