"""The objects of one subscription, their references to each other, and their long-running operations."""

import time
import uuid
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import datetime, timezone

from fake import Response

SUBSCRIPTION = "/subscriptions/00000000-0000-4000-8000-000000000001"
GROUP = f"{SUBSCRIPTION}/resourceGroups/Castrum-Test"
REGION = "germanywestcentral"
# An operation completes after this many seconds, or earlier if a client polls it.
OPERATION_SECONDS = 0.2


def error(status, code, message, headers=None):
    return Response(status, {"error": {"code": code, "message": message}}, headers or {})


def resource_id(kind, name, group=GROUP):
    namespace = "Microsoft.Compute" if kind in ("disks", "virtualMachines") else "Microsoft.Network"
    return f"{group}/providers/{namespace}/{kind}/{name}"


def top_level(child_id):
    return "/".join(child_id.split("/")[:9]).lower()


def other_case(text):
    """Azure does not preserve the case of a resource group's name in all IDs."""
    return text.replace("Castrum-Test", "CASTRUM-TEST")


def references(value, holder):
    """Yields the holder and the target of each reference in `value`. The holder is an object or a named child of it."""
    for key, item in value.items():
        for entry in item if isinstance(item, list) else [item]:
            if not isinstance(entry, dict):
                continue
            if "name" in entry and isinstance(item, list) and key != "dataDisks":
                yield from references(entry, f"{holder}/{key}/{entry['name']}")
            elif "id" in entry and key != "imageReference":
                yield holder, entry["id"]
            else:
                yield from references(entry, holder)


@dataclass
class Resource:
    id: str
    body: dict  # The writable fields.
    generated: dict = field(default_factory=dict)  # Addresses, the power state and other values that Azure decides.
    state: str = "Succeeded"
    is_foreign: bool = False
    etag: int = 0
    guid: str = field(default_factory=lambda: str(uuid.uuid4()))
    created: str = field(default_factory=lambda: datetime.now(timezone.utc).isoformat())

    @property
    def kind(self):
        return self.id.split("/")[7]

    @property
    def name(self):
        return self.id.split("/")[8]

    @property
    def properties(self):
        return self.body.setdefault("properties", {})

    @property
    def tags(self):
        return self.body.get("tags", {})

    @property
    def is_busy(self):
        return self.state not in ("Succeeded", "Failed")


@dataclass
class Operation:
    resource: Resource
    finish: object  # Applies the effect, and returns an error object if the operation fails.
    due: float
    polls_left: int
    status: str = "InProgress"
    error: dict = None


class Store:
    def __init__(self):
        self.resources = {}
        self.operations = {}
        self.pending = []
        self.holders = None  # The reverse index of references, built on demand.

    def get(self, any_id):
        return self.resources.get(top_level(any_id))

    def all(self, kind):
        return [resource for resource in self.resources.values() if resource.kind == kind]

    def save(self, resource):
        resource.etag += 1
        self.resources[resource.id.lower()] = resource
        self.holders = None
        return resource

    def remove(self, resource):
        self.resources.pop(resource.id.lower(), None)
        self.holders = None

    def users(self, target, kind=None):
        """The IDs of the objects, or of their children, that refer to exactly `target`."""
        if self.holders is None:
            self.holders = defaultdict(list)
            for resource in self.resources.values():
                for holder, referenced in references(resource.body, resource.id):
                    self.holders[referenced.lower()].append(holder)
        return [holder for holder in self.holders.get(target.lower(), []) if kind in (None, holder.split("/")[7])]

    def resolve(self, target):
        """The object or child with the ID `target`, as a resource and a body."""
        resource = self.get(target)
        body = resource and resource.body
        if body is not None and (child := target.split("/")[9:]):
            children = resource.properties.get(child[0], [])
            body = next((entry for entry in children if entry["name"] == child[1]), None)
        return resource, body

    def start(self, resource, state, finish=lambda: None):
        """Starts an operation, and returns its ID."""
        resource.state = state
        polls = 2 if resource.kind == "virtualMachines" else 1
        operation = Operation(resource, finish, time.monotonic() + OPERATION_SECONDS, polls)
        self.pending.append(operation)
        self.operations[key := str(uuid.uuid4())] = operation
        return key

    def settle(self, everything=False):
        for operation in self.pending:
            if everything or operation.polls_left <= 0 or operation.due <= time.monotonic():
                operation.error = operation.finish()
                operation.status = operation.resource.state = "Failed" if operation.error else "Succeeded"
                operation.resource.etag += 1
        self.pending = [operation for operation in self.pending if operation.status == "InProgress"]
