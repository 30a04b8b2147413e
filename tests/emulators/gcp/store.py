"""The objects and operations of the emulated projects, and the behavior that all object types share."""

import base64
import copy
import itertools
import re
import time
from datetime import datetime, timedelta, timezone

URL = "https://www.googleapis.com/compute/v1/"
# An operation finishes when a client waits for it, or else after this many seconds.
OPERATION_SECONDS = 0.2
# The first page is small, so that most listings have several.
FIRST_PAGE, LATER_PAGES = 4, 50


class ApiError(Exception):
    """An error of a call, or of an operation. `reason` is in camel case."""

    def __init__(self, status, reason, message):
        self.status, self.reason, self.message = status, reason, message

    def body(self):
        errors = [{"message": self.message, "domain": "global", "reason": self.reason}]
        return {"error": {"code": self.status, "message": self.message, "errors": errors}}

    def operation_fields(self):
        code = re.sub("(?=[A-Z])", "_", self.reason).upper()
        return {"httpErrorStatusCode": self.status, "error": {"errors": [{"code": code, "message": self.message}]}}


def require(condition, message):
    if not condition:
        raise ApiError(400, "invalid", message)


def relative(link):
    return link.removeprefix(URL)


def name_of(link):
    return link.rsplit("/", 1)[-1]


def collection_of(link):
    return link.split("/")[-2]


def scope_of(link):
    """The project with its zone, its region or `global`."""
    return link.rsplit("/", 2)[0]


def strings(value):
    """Yields every string in a JSON value."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, (dict, list)):
        for item in value.values() if isinstance(value, dict) else value:
            yield from strings(item)


def page(entries, query):
    """Applies `filter` and `pageToken` to objects by link. Returns those of one page, and the fields for the next."""
    if "filter" in query:
        expression = re.fullmatch(r'name eq "([^"]+)"', query["filter"])
        require(expression, f"Invalid list filter expression '{query['filter']}'.")
        entries = {link: body for link, body in entries.items() if re.fullmatch(expression[1], name_of(link))}
    token = query.get("pageToken", "")
    links = sorted(link for link in entries if link > token)
    size = LATER_PAGES if token else FIRST_PAGE
    return {link: entries[link] for link in links[:size]}, {"nextPageToken": links[size - 1]} if len(links) > size else {}


class Store:
    def __init__(self):
        self.objects = {}  # By relative link.
        self.operations = {}
        self.pending = {}  # By operation link: its deadline, the links that it keeps busy, and its effect.
        self.numbers = itertools.count(7_000_000_000_000_000_001)

    def fingerprint(self):
        return base64.urlsafe_b64encode(next(self.numbers).to_bytes(8)).decode()

    def check_fingerprint(self, given, current):
        if base64.urlsafe_b64decode(given or "") != base64.urlsafe_b64decode(current):
            raise ApiError(412, "conditionNotMet", "Supplied fingerprint does not match current fingerprint.")

    def all(self, collection):
        return {link: body for link, body in self.objects.items() if collection_of(link) == collection}

    def get(self, link):
        link = relative(link)
        if link not in self.objects:
            raise ApiError(404, "notFound", f"The resource '{link}' was not found")
        return self.objects[link]

    def ready(self, link):
        """An object that no operation is changing."""
        if any(relative(link) in busy for _, busy, _ in self.pending.values()):
            raise ApiError(400, "resourceNotReady", f"The resource '{relative(link)}' is not ready")
        return self.get(link)

    def resolve(self, link):
        """The full URL for a link in a request."""
        return self.ready(link)["selfLink"]

    def require_free(self, link):
        if link in self.objects:
            raise ApiError(409, "alreadyExists", f"The resource '{link}' already exists")

    def add(self, link, body):
        """Stores an object with the fields that the API generates."""
        scope = scope_of(link)
        location = {scope.split("/")[2].removesuffix("s"): URL + scope} if not scope.endswith("/global") else {}
        now = datetime.now(timezone(timedelta(hours=-8))).isoformat(timespec="milliseconds")
        generated = {"name": name_of(link), "id": str(next(self.numbers)), "selfLink": URL + link, "creationTimestamp": now}
        self.objects[link] = {**copy.deepcopy(body), **generated, **location}
        return self.objects[link]

    def start(self, link, effect=None, busy=None):
        """Starts an operation on `link`. `effect` runs when the operation finishes, and may raise its error."""
        name = f"operation-{next(self.numbers)}"
        own = f"{scope_of(link)}/operations/{name}"
        self.operations[own] = {"name": name, "selfLink": URL + own, "targetLink": URL + link, "status": "RUNNING"}
        self.pending[own] = (time.monotonic() + OPERATION_SECONDS, [link] if busy is None else busy, effect)
        return self.operations[own]

    def finish(self, link):
        """Finishes an operation, after the earlier operations on the same object.

        Otherwise the operation of a killed client could undo later ones, such as the addition of a group member.
        """
        target = self.operations[link]["targetLink"]
        while link in self.pending:
            oldest = next(other for other in self.pending if self.operations[other]["targetLink"] == target)
            _, _, effect = self.pending.pop(oldest)
            self.operations[oldest]["status"] = "DONE"
            try:
                if effect:
                    effect()
            except ApiError as error:
                self.operations[oldest].update(error.operation_fields())
        return self.operations[link]

    def finish_due(self, now=float("inf")):
        """Finishes the operations whose deadline has passed; by default, all."""
        for link in [link for link, (deadline, _, _) in self.pending.items() if deadline <= now]:
            self.finish(link)
