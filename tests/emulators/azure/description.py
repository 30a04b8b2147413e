"""Validates requests and responses against the API description in Microsoft's JavaScript SDK packages."""

import fcntl
import hashlib
import json
import re
import subprocess
import sys
import tempfile
from datetime import datetime
from functools import cache
from pathlib import Path

EXTRACT = Path(__file__).with_name("extract.mjs")
# These package versions describe the API versions that the provider sends.
PACKAGES = {
    "@azure/arm-compute@22.3.0": "disks galleryImageVersions images resourceSkus usageOperations virtualMachineImages"
    " virtualMachines",
    "@azure/arm-network@33.5.0": "applicationSecurityGroups loadBalancers natGateways networkInterfaces"
    " networkSecurityGroups publicIPAddresses usages virtualNetworks",
}
SCALARS = {"String": str, "Enum": str, "DateTime": str, "Boolean": bool, "Number": (int, float)}
CONSTRAINTS = {
    "Pattern": lambda value, pattern: re.search(pattern, value),
    "MaxLength": lambda value, limit: len(value) <= limit,
    "MinLength": lambda value, limit: len(value) >= limit,
    "InclusiveMaximum": lambda value, limit: value <= limit,
    "InclusiveMinimum": lambda value, limit: value >= limit,
}


def extracted(package, groups):
    """The description in `package`. It is downloaded on first use, and cached beside the virtual environment."""
    stamp = hashlib.sha256(f"{package} {groups} {EXTRACT.read_text()}".encode()).hexdigest()[:16]
    directory = Path(sys.prefix).with_name("azure-api")
    directory.mkdir(exist_ok=True)
    file = directory / f"{stamp}.json"
    with open(directory / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not file.exists():
            with tempfile.TemporaryDirectory(dir=directory) as work:

                def run(*command):
                    return subprocess.run(command, cwd=work, check=True, stdout=subprocess.PIPE, text=True).stdout

                run("tar", "xzf", run("npm", "pack", "--loglevel=error", "--cache=cache", package).strip())
                Path(work, "api.json").write_text(run("node", EXTRACT, "package", *groups.split()))
                Path(work, "api.json").rename(file)
    return json.loads(file.read_text())


class Schemas:
    """The mappers of one package."""

    def __init__(self, mappers):
        self.mappers = mappers

    @cache  # noqa: B019 (the emulator has only a few instances)
    def class_fields(self, name):
        """The JSON fields of a class. A mapper flattens nested objects into names such as `properties.vmId`."""
        fields = {}
        for mapper in self.mappers[name].values():
            *parents, last = mapper["serializedName"].split(".")
            level = fields
            for parent in parents:
                level = level.setdefault(parent, {"type": {"name": "Composite", "fields": {}}})["type"]["fields"]
            level[last] = mapper
        return fields

    def fields(self, kind):
        return kind["fields"] if "fields" in kind else self.class_fields(kind["className"])

    def problems(self, mapper, value, where, allow_read_only):
        kind = mapper["type"]
        expected = {"Composite": dict, "Dictionary": dict, "Sequence": list, **SCALARS}.get(kind["name"], object)
        if not isinstance(value, expected) or (kind["name"] == "Number" and isinstance(value, bool)):
            yield f"{where} is not a {kind['name']}"
            return
        for name, limit in mapper.get("constraints", {}).items():
            if name in CONSTRAINTS and not CONSTRAINTS[name](value, limit):
                yield f"{where} violates {name} {limit}"
        match kind["name"]:
            case "Enum" if value not in kind["allowedValues"]:
                yield f"{where} is not one of {kind['allowedValues']}"
            case "DateTime":
                datetime.fromisoformat(value)
            case "Sequence":
                for index, item in enumerate(value):
                    yield from self.problems(kind["element"], item, f"{where}[{index}]", allow_read_only)
            case "Dictionary":
                for key, item in value.items():
                    yield from self.problems(kind["value"], item, f"{where}.{key}", allow_read_only)
            case "Composite":
                fields = self.fields(kind)
                for name, field in fields.items():
                    if field.get("required") and name not in value and not field.get("readOnly"):
                        yield f"{where}.{name} is required"
                for name, item in value.items():
                    if name not in fields:
                        yield f"{where}.{name} is unknown"
                    elif fields[name].get("readOnly") and not allow_read_only:
                        yield f"{where}.{name} is read-only"
                    else:
                        yield from self.problems(fields[name], item, f"{where}.{name}", allow_read_only)

    def writable(self, mapper, value):
        """A copy of a valid value without its read-only fields."""
        kind = mapper["type"]
        if kind["name"] == "Sequence":
            return [self.writable(kind["element"], item) for item in value]
        if kind["name"] != "Composite":
            return value
        fields = self.fields(kind)
        return {name: self.writable(fields[name], item) for name, item in value.items() if not fields[name].get("readOnly")}


class Operation:
    def __init__(self, spec, schemas):
        self.spec, self.schemas = spec, schemas
        self.pattern = re.compile(re.sub(r"\{\w+\}", "[^/]+", spec["path"]), re.IGNORECASE)
        self.query = {parameter["mapper"]["serializedName"]: parameter["mapper"] for parameter in spec["queryParameters"]}
        self.body = spec.get("requestBody", {}).get("mapper")

    def request_problems(self, request):
        for name in request.query.keys() - self.query.keys() - {"$skiptoken"}:
            yield f"the query parameter {name} is unknown"
        # The Python SDK is newer than the description.
        is_vendor = "azsdk-python" in request.headers.get("User-Agent", "")
        if not is_vendor and request.query.get("api-version") != self.query["api-version"]["defaultValue"]:
            yield f"the API version should be {self.query['api-version']['defaultValue']}"
        if self.body:
            # A client may send back an object that it has read. Azure then ignores the read-only fields.
            yield from self.schemas.problems(self.body, request.json(), "request", "If-Match" in request.headers)
        elif request.body:
            yield "the operation takes no body"

    def response_problems(self, response):
        responses = self.spec["responses"]
        declared = responses.get(str(response.status))
        if declared is None and response.status < 400:
            yield f"status {response.status} is not declared"
        mapper = (declared if declared is not None else responses.get("default", {})).get("bodyMapper")
        if mapper and response.body is not None:
            yield from self.schemas.problems(mapper, response.body, "response", True)

    def writable_body(self, request):
        return self.body and self.schemas.writable(self.body, request.json())


class Description:
    def __init__(self):
        self.operations = []
        for package, groups in PACKAGES.items():
            api = extracted(package, groups)
            schemas = Schemas(api["mappers"])
            self.operations += [Operation(spec, schemas) for spec in api["operations"]]

    def find(self, method, path):
        matching = (found for found in self.operations if found.spec["httpMethod"] == method)
        return next((found for found in matching if found.pattern.fullmatch(path)), None)
