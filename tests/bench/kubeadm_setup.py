"""Installs Kubernetes with kubeadm, from the programs of a Castrum cluster, as quickly as kubeadm allows.

Hosts get one package with the programs, and images for the rest. Both are compressed like Castrum's bundles. Each step
starts as soon as its inputs exist. Pod ranges and routes are static, so the pod network costs no time.
"""

import hashlib
import io
import json
import os
import secrets
import shlex
import shutil
import subprocess
import tarfile
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from hosts import USER, run

REPOSITORY = "bench.internal"
POD_RANGE = "172.24.0.0/16"
SERVICE_RANGE = "172.28.0.0/16"
# Where the programs of bundles expect their libraries.
RUNTIMES = "opt/castrum/runtime"
PROGRAMS = "opt/kubernetes"
LOADER = "/lib64/ld-linux-x86-64.so.2"
CONTROL_PLANE = ["etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"]
# kubeadm's Corefile needs a newer CoreDNS than the packaged one.
COREFILE = """.:53 {
  errors
  health
  ready
  kubernetes cluster.local in-addr.arpa
  forward . /etc/resolv.conf
  cache 30
}
"""


def environment(prefix):
    libraries = f"{prefix}/usr/lib/{os.uname().machine}-linux-gnu"
    path = [f"{prefix}/{directory}" for directory in ("bin", "usr/bin", "usr/sbin")] + ["/usr/sbin", "/usr/bin"]
    return [f"PATH={':'.join(path)}", f"XTABLES_LIBDIR={libraries}/xtables"]


class Payload:
    """The package and the images, which are built in `directory` from the bundles in `pins`."""

    def __init__(self, directory, pins):
        self.directory, self.components = directory, pins["components"]
        self.blobs = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "castrum/blobs")
        self.build_package()
        self.tags = dict.fromkeys([*CONTROL_PLANE, "kube-proxy"], self.version)
        self.tags["etcd"] = self.package("etcd", "etcd-server")["version"].split("-")[0] + "-0"
        self.tags["coredns"] = "v" + self.package("coredns", "coredns")["version"].split("-")[0]
        for name in self.tags:
            self.build_image(name)
        shutil.copy(self.unpack("pause", "", ["system-image"]) / "image.tar", directory / "pause.tar")

    def package(self, component, name):
        return next(package for package in self.components[component]["packages"] if package["name"] == name)

    def unpack(self, name, prefix, components):
        root = self.directory / name
        (root / prefix).mkdir(parents=True)
        for component in components:
            run("tar", "--zstd", "-xf", self.blobs / self.components[component]["bundle"]["digest"], "-C", root / prefix)
        if (root / prefix / ".runtime").exists():
            (root / RUNTIMES).parent.mkdir(parents=True)
            (root / prefix / ".runtime").rename(root / RUNTIMES)
        return root

    def build_package(self):
        root = self.unpack("programs", PROGRAMS, ["containerd", "kubelet", "netfilter"])
        with zipfile.ZipFile(self.blobs / self.package("kubelet", "kubernetes-node")["sha256"]) as conda:
            archive = conda.read(next(name for name in conda.namelist() if name.startswith("pkg-")))
        subprocess.run(["tar", "--zstd", "-x", "-C", root / PROGRAMS, "bin/kubeadm"], input=archive, check=True)
        self.version = run(root / PROGRAMS / "bin/kubeadm", "version", "--output=short").strip().split("-")[0]

        (root / "DEBIAN").mkdir()
        (root / "DEBIAN/control").write_text("Package: programs\nVersion: 1\nArchitecture: all\n")
        run("dpkg-deb", "-Zzstd", "-z3", "--build", root, self.directory / "programs.deb")

    def build_image(self, name):
        root = self.unpack(name, "", [name, "netfilter"] if name == "kube-proxy" else [name])
        config = {"Env": environment("")}
        if name == "etcd":
            for tool in ("etcdctl", "etcdutl"):
                (root / "usr/bin" / tool).unlink()
        elif name == "kube-proxy":
            (root / "usr/local").mkdir()
            (root / "usr/local/bin").symlink_to("/bin")
        elif name == "coredns":
            (root / "Corefile").write_text(COREFILE)
            config["Entrypoint"] = ["/bin/coredns"]
        # The packaged programs need no library, but name this loader.
        run("install", "-D", LOADER, f"{root}{LOADER}")
        layer = subprocess.check_output(["tar", "-c", "-C", root, "."])

        with tarfile.open(self.directory / f"{name}.tar", "w") as archive:

            def add(path, content):
                entry = tarfile.TarInfo(path)
                entry.size = len(content)
                archive.addfile(entry, io.BytesIO(content))

            def blob(kind, content):
                digest = hashlib.sha256(content).hexdigest()
                add(f"blobs/sha256/{digest}", content)
                return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": f"sha256:{digest}", "size": len(content)}

            rootfs = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]}
            image = {"architecture": "amd64", "os": "linux", "config": config, "rootfs": rootfs}
            manifest = {
                "schemaVersion": 2,
                "config": blob("config.v1+json", json.dumps(image).encode()),
                "layers": [blob("layer.v1.tar+zstd", subprocess.check_output(["zstd", "-3"], input=layer))],
            }
            entry = blob("manifest.v1+json", json.dumps(manifest).encode())
            entry["annotations"] = {"io.containerd.image.name": f"{REPOSITORY}/{name}:{self.tags[name]}"}
            add("index.json", json.dumps({"schemaVersion": 2, "manifests": [entry]}).encode())
            add("oci-layout", b'{"imageLayoutVersion": "1.0.0"}')


def write_files(files):
    """A script that writes these files."""
    return "".join(f"mkdir -p {Path(path).parent}; printf %s {shlex.quote(text)} >{path}\n" for path, text in files.items())


class Setup:
    def __init__(self, payload, directory, hosts):
        self.payload, self.directory, self.hosts = payload, directory, hosts
        self.master = hosts[0]
        self.token = f"{secrets.token_hex(3)}.{secrets.token_hex(8)}"
        # The same adjustments to nodes without cgroup controllers as in Castrum's stack.
        self.has_controllers = {"cpu", "memory"} <= set((self.master.cgroup / "cgroup.controllers").read_text().split())
        (directory / "known_hosts").write_text("".join(f"{host.address} {host.public_key}\n" for host in hosts))

    def ssh(self, host, script, **options):
        settings = [f"UserKnownHostsFile={self.directory}/known_hosts", "Ciphers=aes128-gcm@openssh.com", "ServerAliveInterval=10"]
        settings += ["KexAlgorithms=curve25519-sha256", "ControlMaster=auto", f"ControlPath={self.directory}/%h", "ControlPersist=60"]
        command = shlex.join(["sudo", "env", *environment(f"/{PROGRAMS}"), "sh", "-ec", script])
        arguments = [f"-o{setting}" for setting in settings]
        return run("ssh", "-F/dev/null", "-i", host.key, *arguments, f"{USER}@{host.address}", command, **options)

    def send(self, host, file, script):
        with open(self.payload.directory / file, "rb") as content:
            self.ssh(host, script, stdin=content)

    def pod_range(self, host):
        return POD_RANGE.replace("0.0/16", f"{self.hosts.index(host)}.0/24")

    def install_programs(self, host):
        service = f"[Service]\nRestart=always\nRestartSec=1\nEnvironment={' '.join(environment(f'/{PROGRAMS}'))}\n"
        ipam = {"type": "host-local", "subnet": self.pod_range(host), "routes": [{"dst": "0.0.0.0/0"}]}
        plugins = [{"type": "ptp", "ipam": ipam}, {"type": "portmap", "capabilities": {"portMappings": True}}]
        files = {
            "/etc/cni/net.d/10-pods.conflist": json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": plugins}),
            "/etc/containerd/config.toml": f"""version = 2
                # The root of a `local` host is an overlay, which cannot hold further overlays.
                root = "/var/lib/castrum/containerd"
                [plugins."io.containerd.grpc.v1.cri"]
                sandbox_image = "castrum.internal/system:1"
                disable_cgroup = {json.dumps(not self.has_controllers)}
                restrict_oom_score_adj = true
                cni.bin_dir = "/{PROGRAMS}/usr/lib/cni"
                containerd.runtimes.runc.runtime_type = "io.containerd.runc.v2"
                containerd.runtimes.runc.options.SystemdCgroup = {json.dumps(self.has_controllers)}
                """,
            "/etc/systemd/system/containerd.service": f"{service}Type=notify\nDelegate=yes\nKillMode=process\n"
            f"ExecStart=/{PROGRAMS}/usr/bin/containerd\n",
            "/etc/systemd/system/kubelet.service": f"{service}EnvironmentFile=/var/lib/kubelet/kubeadm-flags.env\n"
            f"ExecStart=/{PROGRAMS}/bin/kubelet --config=/var/lib/kubelet/config.yaml --kubeconfig=/etc/kubernetes/kubelet.conf "
            "--bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf $KUBELET_KUBEADM_ARGS\n",
        }
        routes = [f"ip route add {self.pod_range(peer)} via {peer.address}" for peer in self.hosts if peer != host]
        routes.append(f"ip route add {SERVICE_RANGE} dev eth0")
        steps = ["dpkg-deb --extract - /", "sysctl -q net.ipv4.ip_forward=1", *routes, "systemctl start containerd"]
        self.send(host, "programs.deb", write_files(files) + "\n".join(steps))

    def import_images(self, host, names):
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda name: self.send(host, f"{name}.tar", "ctr --namespace k8s.io images import --local -"), names))

    def kubeadm(self, host, command, fields, others=(), files=None):
        """Skips the preflight checks, which refuse a host in a container."""
        registration = {"name": host.name, "kubeletExtraArgs": [{"name": "node-ip", "value": host.address}]}
        own = {"apiVersion": "kubeadm.k8s.io/v1beta4", "kind": f"{command.title()}Configuration", "nodeRegistration": registration}
        documents = [own | {"skipPhases": ["preflight"]} | fields, *others]
        script = write_files(files or {}) + f"cat >/root/kubeadm.yaml\nkubeadm {command} --config=/root/kubeadm.yaml"
        self.ssh(host, script, input="".join(f"---\n{json.dumps(document)}\n" for document in documents))

    def init(self):
        tags = self.payload.tags
        cluster = {
            "apiVersion": "kubeadm.k8s.io/v1beta4",
            "kind": "ClusterConfiguration",
            "kubernetesVersion": self.payload.version,
            "imageRepository": REPOSITORY,
            # RSA keys, the default, take seconds to generate.
            "encryptionAlgorithm": "ECDSA-P256",
            "networking": {"podSubnet": POD_RANGE, "serviceSubnet": SERVICE_RANGE},
            "etcd": {"local": {"imageTag": tags["etcd"]}},
            "dns": {"imageTag": tags["coredns"]},
        }
        kubelet = {"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration", "failSwapOn": False}
        kubelet |= {"evictionHard": {"nodefs.available": "500Mi"}, "imageGCHighThresholdPercent": 100}
        if not self.has_controllers:
            kubelet |= {"cgroupDriver": "cgroupfs", "cgroupsPerQOS": False, "enforceNodeAllocatable": ["none"]}
        proxy = {"apiVersion": "kubeproxy.config.k8s.io/v1alpha1", "kind": "KubeProxyConfiguration", "conntrack": {"maxPerCore": 0}}
        fields = {
            "localAPIEndpoint": {"advertiseAddress": self.master.address},
            "bootstrapTokens": [{"token": self.token}],
            "patches": {"directory": "/root/patches"},
        }
        patch = [{"op": "replace", "path": "/spec/template/spec/containers/0/args", "value": ["-conf", "/Corefile"]}]
        files = {"/root/patches/corednsdeployment+json.json": json.dumps(patch)}
        self.kubeadm(self.master, "init", fields, [cluster, kubelet, proxy], files)

    def join(self, host, authority):
        """Discovery by token would poll every 5 s until the controller manager has signed `cluster-info`."""
        cluster = {"server": f"https://{self.master.address}:6443", "certificate-authority-data": authority}
        discovery = {"apiVersion": "v1", "kind": "Config", "clusters": [{"name": "", "cluster": cluster}]}
        fields = {"discovery": {"file": {"kubeConfigPath": "/root/discovery.conf"}, "tlsBootstrapToken": self.token}}
        self.kubeadm(host, "join", fields, files={"/root/discovery.conf": json.dumps(discovery)})

    def install(self):
        """Returns when all nodes have joined."""
        with ThreadPoolExecutor(max_workers=2 * len(self.hosts)) as pool:
            self.install_programs(self.master)

            def prepare_agent(host):
                self.install_programs(host)
                self.import_images(host, ["pause", "kube-proxy", "coredns"])

            # The master comes first, because the hosts share the link and the CPUs of this machine.
            self.import_images(self.master, ["pause", *CONTROL_PLANE])
            pending = [pool.submit(prepare_agent, host) for host in self.hosts[1:]]
            pending.append(pool.submit(self.import_images, self.master, ["kube-proxy", "coredns"]))
            self.init()
            authority = self.ssh(self.master, "base64 --wrap=0 /etc/kubernetes/pki/ca.crt")
            for step in pending:
                step.result()
            list(pool.map(lambda host: self.join(host, authority), self.hosts[1:]))
