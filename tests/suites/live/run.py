#!/usr/bin/env python3
"""Creates a small cluster in a cloud account, runs a workload, upgrades the cluster, and destroys it.

`make test-live` runs this. docs/testing.md describes it.
"""

import argparse
import fcntl
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import textwrap
import time
import urllib.request
from pathlib import Path

BLUEPRINT = """\
apiVersion: castrum/v1
name: live-test
sites:
  cloud:
    provider: {provider}
    settings:
{settings}
groups:
  masters: {{ role: master, count: 1, size: {{ cpus: 2, memory: 4GiB, disk: 20GiB }} }}
  agents: {{ role: agent, count: 1 }}
  public: {{ role: public-agent, count: 1 }}
stack: {{ name: kubernetes, version: "{version}" }}
timeouts: {{ boot: 10m, ready: 8m, heartbeat: 2m }}
"""
APP = Path(__file__).resolve().parents[3] / "blueprints/examples/apps/hello.yaml"
WAIT_SECONDS = 600
DESTROY_ATTEMPTS = 3
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
SECRET_VARIABLE = re.compile("KEY|SECRET|TOKEN|PASS|CREDENTIAL|PROXY|PROJECT|USERNAME", re.IGNORECASE)
# ARNs, URLs, e-mail addresses, GCP projects, IPv4 addresses, AWS account numbers, UUIDs and tokens.
IDENTIFIER = re.compile(r"arn:\S+|\w+://\S+|\S+@\S+|projects/\S+|\d+(\.\d+){3}|\b\d{12}\b|[\w+=-]{32,}")


class Failed(Exception):
    """A step has failed."""


def say(text):
    try:
        print(text, flush=True)
    except OSError:
        # The terminal is closed, but the cleanup must go on.
        sys.stdout = open(os.devnull, "w")


def redact(text):
    secrets = [value for name, value in os.environ.items() if SECRET_VARIABLE.search(name) and len(value) > 3]
    for secret in sorted(secrets, key=len, reverse=True):
        text = text.replace(secret, "[hidden]")
    return IDENTIFIER.sub("[hidden]", text)


class LiveTest:
    def __init__(self, options):
        self.options = options
        self.project = options.dir / "project"
        self.settings = options.settings.read_text()
        self.rows = []
        self.errors = []
        self.is_interrupted = False
        # The running command, if a signal may stop it.
        self.interruptible = None

    def interrupt(self, *_):
        self.is_interrupted = True
        if self.interruptible:
            self.interruptible.terminate()

    def start(self, args, **streams):
        # The explicit file keeps CASTRUM_BLUEPRINT from selecting a cluster of the user's.
        command = [self.options.castrum, "--file", "cluster.yaml", *args]
        # In its own process group, `destroy` survives Ctrl-C and a closed terminal.
        return subprocess.Popen(
            command, cwd=self.project, stdin=subprocess.DEVNULL, text=True, start_new_session=True, **streams
        )

    def run(self, *args):
        """Runs Castrum, and shows its output."""
        process = self.start(args, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        self.interruptible = None if args[0] == "destroy" else process
        lines = []
        for line in process.stdout:
            say(line.rstrip())
            lines.append(line)
        if process.wait() != 0:
            raise Failed(f"`castrum {args[0]}` exited with code {process.returncode}\n{''.join(lines[-20:])}")

    def read(self, *args):
        process = self.start(args, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        output, errors = process.communicate()
        if process.returncode != 0:
            raise Failed(f"`castrum {args[0]}` exited with code {process.returncode}\n{errors}")
        return output

    def resources(self):
        return json.loads(self.read("get", "resources", "--output", "json"))["items"]

    def wait_until(self, check):
        deadline = time.monotonic() + WAIT_SECONDS
        while True:
            try:
                return check()
            except (Failed, OSError):
                if self.is_interrupted or time.monotonic() > deadline:
                    raise
            time.sleep(2)

    def write_blueprint(self, version):
        settings = textwrap.indent(self.settings, " " * 6)
        text = BLUEPRINT.format(provider=self.options.provider, settings=settings, version=version)
        (self.project / "cluster.yaml").write_text(text)

    def create(self):
        self.run("apply", "--yes")
        self.run("plan", "--detailed-exitcode")

    def deploy(self):
        self.run("kubectl", "--", "apply", "--filename", str(APP))
        self.wait_until(self.call_app)

    def call_app(self):
        addresses = {resource["path"]: resource["address"] for resource in self.resources()}
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://{addresses['cloud/load-balancer/public']}/", timeout=10) as response:
            if not response.read().startswith(b"hello from"):
                raise Failed("the load balancer answers, but not with the app's page")

    def upgrade(self):
        self.write_blueprint(self.options.versions[1])
        self.run("apply", "--yes", "--commit")
        self.wait_until(self.check_kubelet_versions)
        self.wait_until(self.call_app)

    def check_kubelet_versions(self):
        field = "--output=jsonpath={.items[*].status.nodeInfo.kubeletVersion}"
        versions = self.read("kubectl", "--", "get", "nodes", field)
        if versions.count(f"v{self.options.versions[1]}") != 3:
            raise Failed(f"the kubelets have the versions {versions}")

    def check_leftovers(self):
        left = [f"{item['path']}: {item['state']}" for item in self.resources() if item["state"] != "not created"]
        if left:
            raise Failed("\n".join(left))

    def step(self, name, action):
        """Runs and records one step. Returns whether it passed."""
        say(f"== {name}")
        started = time.monotonic()
        passed = False
        try:
            action()
            passed = True
        except (Failed, OSError) as error:
            self.errors.append(f"## {name}\n\n```text\n{redact(str(error)).strip()}\n```")
        finally:
            self.rows.append(f"| {name} | {'passed' if passed else 'FAILED'} | {time.monotonic() - started:.0f} |")
        return passed

    def clean_up(self):
        """Returns whether the account is clean. If not, keeps the project for the next run."""
        for _ in range(DESTROY_ATTEMPTS):
            is_destroyed = self.step("destroy", lambda: self.run("destroy", "--yes"))
            if is_destroyed and self.step("leftovers", self.check_leftovers):
                shutil.rmtree(self.project)
                return True
        say(f"error: billed resources may remain; run this test again, or `castrum destroy` in {self.project}")
        return False

    def is_approved(self):
        """Shows the plan, and asks."""
        self.write_blueprint(self.options.versions[0])
        if not self.step("plan", lambda: self.run("plan")):
            return False
        if self.options.yes:
            return True
        say("This creates the billed resources above, and then deletes them. Type `yes` to continue:")
        return sys.stdin.readline().strip() == "yes"

    def execute(self):
        """Returns whether the test ran and passed."""
        if (self.project / "castrum.lock").exists():
            say("An earlier run has left its cluster, which is destroyed first.")
            if not self.clean_up():
                return False

        self.project.mkdir(exist_ok=True)
        if not self.is_approved():
            say("Nothing was created.")
            return False

        for number in STOP_SIGNALS:
            signal.signal(number, self.interrupt)
        try:
            for name, action in [("create", self.create), ("workload", self.deploy), ("upgrade", self.upgrade)]:
                if self.is_interrupted or not self.step(name, action):
                    break
        finally:
            self.clean_up()
        return not self.errors and not self.is_interrupted

    def write_report(self, passed):
        version = subprocess.check_output([self.options.castrum, "--version"], text=True).strip()
        blocks = [
            f"# Live test on {self.options.provider}: {'passed' if passed else 'not passed'}",
            f"{time.strftime('%Y-%m-%d')}, {version}, Kubernetes {' to '.join(self.options.versions)}",
            "\n".join(["| step | result | seconds |", "|---|---|---|", *self.rows]),
            *self.errors,
        ]
        report = self.options.dir / "report.md"
        report.write_text("\n\n".join(blocks) + "\n")
        say(f"\n{report.read_text()}\nThis report is in {report}.")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--castrum", required=True, type=os.path.abspath, help="the program to test")
    parser.add_argument("--provider", required=True, choices=["aws", "gcp", "azure", "openstack"])
    parser.add_argument("--settings", required=True, type=Path, help="a YAML file with the settings of the site")
    parser.add_argument("--dir", required=True, type=Path, help="the directory for the project and the report")
    parser.add_argument("--versions", nargs=2, default=["1.33.4", "1.34.3"], metavar=("FROM", "TO"))
    parser.add_argument("--yes", action="store_true", help="do not ask before creating resources")
    options = parser.parse_args()
    if not options.settings.is_file():
        parser.error(f"{options.settings} is not a file")

    options.dir.mkdir(parents=True, exist_ok=True)
    with open(options.dir / "lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            parser.error(f"another live test is using {options.dir}")
        test = LiveTest(options)
        passed = test.execute()
        test.write_report(passed)
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
