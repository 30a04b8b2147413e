#!/usr/bin/env python3
"""Prints the Rust crates in Castrum's programs as a CycloneDX document. `make sbom` runs this script.

The document covers all released platforms. It omits the crates that only tests, build scripts and macros use.
"""

import json
import re
import subprocess
import sys
import uuid
from urllib.parse import quote

TARGETS = ["x86_64-unknown-linux-gnu", "aarch64-unknown-linux-gnu", "aarch64-apple-darwin"]
# A line of `cargo tree`, such as `2serde v1.0.1|MIT OR Apache-2.0|`. A crate of this workspace has its path after the version.
LINE = re.compile(r"(?P<depth>\d+)(?P<name>\S+) v(?P<version>[^ |]+)(?P<path> \(/.*\))?\|(?P<license>.*)\|.*")


def tree(program):
    """Yields the depth and the component of each line. Cargo resolves the features for this program alone."""
    command = ["cargo", "tree", "--locked", "--package", program, "--edges", "normal,no-proc-macro"]
    command += ["--color", "never", "--prefix", "depth", "--format", "{p}|{l}|"]
    command += [f"--target={target}" for target in TARGETS]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
    for line in filter(None, output.splitlines()):
        crate = LINE.fullmatch(line)
        if not crate:
            sys.exit(f"error: `cargo tree` printed an unknown line: {line}")
        depth = int(crate["depth"])
        component = {
            "type": "library" if depth else "application",
            "bom-ref": f"{crate['name']}@{crate['version']}",
            "name": crate["name"],
            "version": crate["version"],
        }
        if not crate["path"]:
            component["purl"] = f"pkg:cargo/{crate['name']}@{quote(crate['version'])}"
        if crate["license"]:
            # Old crates write `MIT/Apache-2.0`.
            component["licenses"] = [{"expression": re.sub(r" */ *", " OR ", crate["license"])}]
        yield depth, component


def document(programs):
    components = {}
    dependencies = {"release": set()}
    for program in programs:
        ancestors = ["release"]
        for depth, component in tree(program):
            reference = component["bom-ref"]
            if depth == 0 or reference not in components:
                components[reference] = component
            dependencies.setdefault(reference, set())
            dependencies[ancestors[depth]].add(reference)
            ancestors[depth + 1 :] = [reference]

    version = components[min(dependencies["release"])]["version"]
    content = {
        "metadata": {"component": {"type": "application", "bom-ref": "release", "name": "castrum", "version": version}},
        "components": [components[reference] for reference in sorted(components)],
        "dependencies": [{"ref": reference, "dependsOn": sorted(used)} for reference, used in sorted(dependencies.items())],
    }
    # GitHub attests only a document with a serial number. This one depends on the content, so the output is reproducible.
    serial = uuid.uuid5(uuid.NAMESPACE_OID, json.dumps(content))
    return {"bomFormat": "CycloneDX", "specVersion": "1.5", "serialNumber": serial.urn, "version": 1, **content}


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(f"usage: {sys.argv[0]} PACKAGE...")
    print(json.dumps(document(sys.argv[1:]), indent=2))
