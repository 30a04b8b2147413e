#!/usr/bin/env python3
"""nodes.py CASTRUM: prints, as JSON, what a master, an agent and a single server use when idle, with the default stack. Needs root.

The figures of each systemd unit go to standard error.
"""

import contextlib
import json
import re
import sys
import time
from pathlib import Path

from hosts import apply, booted_hosts, cpu_seconds, run

# Go programs return the memory of their start within this time, and agents delete their downloads.
SETTLE_SECONDS = 150
SAMPLE_SECONDS = 60


def units(host):
    return {cgroup.name: cgroup for cgroup in host.cgroup.glob("system.slice/*.service")}


def pss_mib(cgroup, field="Pss"):
    total = 0
    for processes in cgroup.rglob("cgroup.procs"):
        with contextlib.suppress(FileNotFoundError):
            for pid in processes.read_text().split():
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    total += sum(map(int, re.findall(rf"^{field}: +(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text(), re.M)))
    return total / 1024


def is_own(host, unit):
    """Whether the unit runs the node agent, a controller or a script of Castrum, and not another project's program."""
    if not unit.startswith("castrum-"):
        return False
    if unit in ("castrum-agent.service", "castrum-system-image.service"):
        return True
    text = (host.root / "opt/castrum/active" / unit.removeprefix("castrum-").removesuffix(".service") / unit).read_text()
    return re.search(r"^ExecStart=\S*/castrum-kube ", text, re.M) is not None


def cpu_times(host):
    return {name: cpu_seconds(cgroup) for name, cgroup in (units(host) | {"all": host.cgroup}).items()}


def report(host, before, after):
    cpu = {name: 100 * (after[name] - before[name]) / SAMPLE_SECONDS for name in after.keys() & before.keys()}
    for name, cgroup in sorted(units(host).items()):
        print(f"{host.name:10} {name:42} {pss_mib(cgroup):6.1f} MiB {cpu.get(name, 0):6.3f} %", file=sys.stderr)
    disk = run("du", "--summarize", "--total", "--block-size=1", host.directory / "upper", host.directory / "data")
    return {
        "memory": pss_mib(host.cgroup),
        "anonymous memory": pss_mib(host.cgroup, "Pss_Anon"),
        "disk": int(disk.split()[-2]) / 1e6,
        "cpu": cpu["all"],
        "own cpu": sum(share for name, share in cpu.items() if is_own(host, name)),
    }


def measure(roles):
    before = {role: cpu_times(host) for role, host in roles.items()}
    time.sleep(SAMPLE_SECONDS)
    after = {role: cpu_times(host) for role, host in roles.items()}
    reports = {role: report(host, before[role], after[role]) for role, host in roles.items()}
    return {f"{role} {name}": value for role, values in reports.items() for name, value in values.items()}


def main(castrum):
    figures = {}
    for count, roles in [(1, ["server"]), (3, ["master", "agent"])]:
        with booted_hosts(castrum, count) as (directory, hosts):
            apply(castrum, directory, hosts, {})
            time.sleep(SETTLE_SECONDS)
            figures |= measure(dict(zip(roles, hosts, strict=False)))
    print(json.dumps(figures))


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())
