"""Booted `local` hosts without Castrum, and the installation of Castrum on them. Needs root."""

import contextlib
import hashlib
import json
import os
import secrets
import subprocess
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

NAMES = ["masters-1", "agents-1", "agents-2"]
SITE = "bench"
USER = "deploy"
NODE_PORT = 30080
TIMEOUT_SECONDS = 600


def run(*command, **options):
    """Returns the output of a command, which must succeed."""
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, **options)
    if done.returncode != 0:
        raise RuntimeError(f"{command} failed:\n{done.stdout[-3000:]}{done.stderr[-3000:]}")
    return done.stdout


def poll(description, attempt):
    """Returns the first true result of `attempt`. A missing file or a failed connection counts as false."""
    deadline, problem = time.monotonic() + TIMEOUT_SECONDS, "it has not happened"
    while time.monotonic() < deadline:
        try:
            if result := attempt():
                return result
        except OSError as error:
            problem = error
        time.sleep(0.1)
    raise TimeoutError(f"waited {TIMEOUT_SECONDS} s for {description}: {problem}")


def cpu_seconds(cgroup):
    return int((cgroup / "cpu.stat").read_text().split()[1]) / 1e6


@dataclass
class Host:
    name: str
    address: str
    # The provider's files for this machine.
    directory: Path
    # The private SSH key of `USER`.
    key: Path

    @property
    def pid(self):
        return json.loads((self.directory / "init.json").read_text())["pid"]

    @property
    def root(self):
        return Path(f"/proc/{self.pid}/root")

    @property
    def cgroup(self):
        mount = run("findmnt", "--types=cgroup2", "--first-only", "--noheadings", "--output=TARGET").strip()
        init = Path(f"/proc/{self.pid}/cgroup").read_text().split("0::")[1].strip()
        return Path(mount + init.removesuffix("/init.scope"))

    @property
    def public_key(self):
        return " ".join((self.root / "etc/ssh/ssh_host_ed25519_key.pub").read_text().split()[:2])


class Provider:
    """A client of the `local` provider (docs/extending/provider-protocol.md)."""

    def __init__(self, program):
        self.cluster, self.calls, self.paths = secrets.token_hex(6), 0, []
        self.process = subprocess.Popen([program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, process_group=0)
        self.send(type="hello", contract=2, cluster=self.cluster, site=SITE, settings={"outbound": False})

    def send(self, **message):
        print(json.dumps(message), file=self.process.stdin, flush=True)
        for line in self.process.stdout:
            reply = json.loads(line)
            if reply["type"] == "progress" or reply.get("id") != message.get("id"):
                continue
            if "failure" in reply:
                raise RuntimeError(f"the provider failed: {reply['failure']}")
            return reply.get("result")
        raise RuntimeError("the provider has exited")

    def call(self, method, **parameters):
        self.calls += 1
        return self.send(type="call", id=self.calls, deadline_ms=1_800_000, method=method, **parameters)

    def ensure(self, name, spec, **more):
        """The fields of `spec` must be in the order of its Rust type, because the provider recomputes the digest."""
        path = f"{SITE}/{spec['kind']}/{name}"
        self.paths.append(path)
        digest = hashlib.sha256(json.dumps(spec, separators=(",", ":")).encode()).hexdigest()
        request = {"path": path, "spec": spec, "digest": digest, "idempotency_key": digest[:32], "labels": {}, **more}
        return self.call("ensure", request=request)["resource"]

    def close(self):
        for path in reversed(self.paths):
            self.call("remove", path=path)
        self.process.communicate()


@contextlib.contextmanager
def booted_hosts(castrum, count=3):
    """Yields a temporary directory and the hosts, of which the first is for the master."""
    program = castrum.with_name("castrum-provider-local")
    with tempfile.TemporaryDirectory() as directory, contextlib.closing(Provider(program)) as provider:
        key = Path(directory, "id_ed25519")
        run("ssh-keygen", "-t", "ed25519", "-N", "", "-f", key)
        user = {"name": USER, "shell": "/bin/bash", "sudo": "ALL=(ALL) NOPASSWD:ALL"}
        user["ssh_authorized_keys"] = [key.with_suffix(".pub").read_text().strip()]
        user_data = "#cloud-config\n" + json.dumps({"locale": "false", "ssh_genkeytypes": ["ed25519"], "users": [user]})

        provider.ensure("base", {"kind": "image", "release": "debian-13"})
        provider.ensure("main", {"kind": "network", "nodes": count, "cidr": None})
        hosts = []
        for name in NAMES[:count]:
            spec = {"kind": "machine", "node": name, "role": "agent", "size": {"cpus": 2, "memory_mib": 4096, "disk_gib": 16}}
            spec |= {"disks": [], "zone": None, "image": "base", "open_ports": [], "existing": None}
            address = provider.ensure(name, spec, user_data=user_data)["machine"]["address"]
            hosts.append(Host(name, address, Path("/var/lib/castrum/local", provider.cluster, SITE, "machine", name), key))
        for host in hosts:
            poll(f"{host.name} to boot", (host.root / "var/lib/cloud/data/result.json").exists)
        os.sync()
        yield Path(directory), hosts


def apply(castrum, directory, hosts, settings):
    """Installs Kubernetes with these stack settings through the `ssh` provider. Returns when the cluster is healthy.

    A single host becomes the server of docs/first-server.md, without its app and with backups on its own disk.
    """
    machines = [{"address": host.address, "user": USER, "key": str(host.key), "hostKey": host.public_key} for host in hosts]
    blueprint = {
        "apiVersion": "castrum/v1",
        "name": "bench",
        "sites": {"here": {"provider": "ssh", "settings": {"admin": ["0.0.0.0/0"]}}},
        "groups": {"masters": {"role": "master", "machines": machines[:1]}, "agents": {"role": "agent", "machines": machines[1:]}},
        "stack": {"name": os.environ.get("CASTRUM_TEST_STACK", "kubernetes"), "version": "1.34.3", "settings": settings},
    }
    blueprint["groups"]["masters"]["openPorts"] = [f"{NODE_PORT}/tcp"]
    if len(hosts) == 1:
        blueprint["groups"] = {"servers": {"role": "master", "schedulable": True, "ingress": True, "machines": machines}}
        blueprint["https"] = {"email": "ops@example.org"}
    (directory / "cluster.yaml").write_text(json.dumps(blueprint))
    run(castrum, "apply", "--yes", cwd=directory, env=os.environ | {"XDG_CONFIG_HOME": str(directory / "config")})
