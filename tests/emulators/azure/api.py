"""The HTTP API of Azure Resource Manager: authentication, roles, routing, pagination and long-running operations."""

import copy
import json
import re
import time
from dataclasses import replace
from pathlib import Path
from urllib.parse import parse_qsl, urlencode

import compute
import network
from description import Description
from fake import Fake, Response
from store import GROUP, SUBSCRIPTION, Resource, Store, error, other_case, references

TOKEN = "emulated-access-token"
IDENTITY_HEADER = "emulated-identity-secret"
IDENTITY = f"{GROUP}/providers/Microsoft.ManagedIdentity/userAssignedIdentities/nodes"
ROLES = Path(__file__).resolve().parents[3] / "providers/azure/roles"
# Small enough that a cluster of three nodes needs a second page.
FIRST_PAGE, LATER_PAGES = 2, 50
POWER_STATES = {"start": "running", "deallocate": "deallocated", "powerOff": "stopped"}


def role_actions(name):
    return set(json.loads((ROLES / name).read_text())["Actions"])


def type_of(path):
    """The namespace and resource types in a path, such as `Microsoft.Network/virtualNetworks/subnets`."""
    namespace, *rest = path.split("/providers/")[1].split("/")
    return "/".join([namespace, *rest[::2]])


def merged(target, patch):
    if not (isinstance(target, dict) and isinstance(patch, dict)):
        return patch
    return {**target, **{key: value if key == "tags" else merged(target.get(key), value) for key, value in patch.items()}}


class Api(Fake):
    def __init__(self):
        super().__init__()
        self.description, self.store = Description(), Store()
        self.compute, self.network = compute.Compute(self.store), network.Network(self.store)
        # The client has exactly the documented roles.
        self.group_actions, self.subscription_actions = role_actions("resource-group.json"), role_actions("subscription.json")
        self.throttled_polls = 0

    def handle(self, request):
        if request.path == "/bootdiagnostics/serial.log" and "Authorization" not in request.headers:
            return Response(200, b"Booting Linux\r\nlogin: ".ljust(512, b"\0"))
        if request.path == "/msi/token":
            return self.token(request)
        if request.path.endswith("/oauth2/v2.0/token"):
            return self.client_token(request)
        if request.headers.get("Authorization") != f"Bearer {TOKEN}":
            raise error(401, "InvalidAuthenticationToken", "The access token is invalid.")
        if not request.path.startswith(f"{SUBSCRIPTION}/"):
            raise error(404, "SubscriptionNotFound", "The subscription could not be found.")
        group = re.match(r"/subscriptions/[^/]+/resourcegroups/([^/]+)", request.path.lower())
        if group and group[1] not in ("castrum-test", "shared"):
            raise error(404, "ResourceGroupNotFound", f"Resource group '{group[1]}' could not be found.")
        self.store.settle()
        if response := self.undescribed(request):
            return response
        operation = self.description.find(request.method, request.path)
        problems = list(operation.request_problems(request)) if operation else ["the operation is unknown"]
        if problems:
            self.violation(f"{request.method} {request.path}: {problems}")
            raise error(400, "InvalidRequestContent", "; ".join(problems))
        try:
            response = self.route(request, operation.writable_body(request))
        except Response as raised:
            response = raised
        for problem in operation.response_problems(response):
            self.violation(f"{request.method} {request.path}: {problem}")
        return response

    def token(self, request):
        """The managed identity endpoint of App Service and Container Apps."""
        if request.headers.get("X-Identity-Header") != IDENTITY_HEADER:
            raise error(401, "Unauthorized", "The identity header is invalid.")
        token = {"access_token": TOKEN, "token_type": "Bearer", "expires_on": str(int(time.time()) + 3600)}
        return Response(200, {**token, "resource": request.query["resource"]})

    def client_token(self, request):
        """The token endpoint of Microsoft Entra ID. Every client secret but one has expired."""
        if dict(parse_qsl(request.body.decode()))["client_secret"] != "test-secret":
            return Response(401, {"error": "invalid_client", "error_description": "AADSTS7000222: The secret is too old."})
        return Response(200, {"access_token": TOKEN, "token_type": "Bearer", "expires_in": 3600, "ext_expires_in": 3600})

    def undescribed(self, request):
        """Answers the reads that neither package describes."""
        path = request.path.lower()
        if request.method != "GET":
            return None
        if path == GROUP.lower():
            return Response(200, {"id": GROUP, "location": compute.REGION})
        if path == f"{GROUP}/providers/Microsoft.Authorization/permissions".lower():
            return Response(200, {"value": [{"actions": sorted(self.group_actions), "notActions": []}]})
        if "/microsoft.managedidentity/" in path:
            return Response(200, {"id": IDENTITY}) if path == IDENTITY.lower() else self.not_found(request)
        if match := re.search(r"/locations/\w+/(operations|operationresults)/([\w-]+)$", path):
            self.authorize(f"{type_of(request.path)}/read", request.path)
            return self.poll(self.store.operations[match[2]], has_status=match[1] == "operations")
        return None

    def authorize(self, action, scope):
        granted = self.subscription_actions | (self.group_actions if "/resourcegroups/" in scope.lower() else set())
        if action.lower() not in map(str.lower, granted):
            raise error(403, "AuthorizationFailed", f"The client may not perform action '{action}' over scope '{scope}'.")

    def authorize_links(self, resource):
        for _, target in references(resource.body, resource.id):
            if "/microsoft.network/" in target.lower() and not target.lower().startswith(f"{resource.id.lower()}/"):
                verb = "join"
                if "/applicationSecurityGroups/" in target:
                    verb += "IpConfiguration" if resource.kind == "networkInterfaces" else "NetworkSecurityRule"
                self.authorize(f"{type_of(target)}/{verb}/action", target)
        for identity in resource.body.get("identity", {}).get("userAssignedIdentities", {}):
            self.authorize(f"{type_of(identity)}/assign/action", identity)

    def not_found(self, request):
        return error(404, "ResourceNotFound", f"The resource '{request.path}' was not found.")

    def route(self, request, body):
        verb = {"GET": "read", "DELETE": "delete", "POST": "action"}.get(request.method, "write")
        self.authorize(f"{type_of(request.path.replace('/vmimage/', '/_/'))}/{verb}", request.path)
        parts = request.path.split("/")
        if parts[3].lower() != "resourcegroups":
            return self.read_subscription(request, parts[4], parts[5:])
        if len(parts) == 8:
            prefix = f"{request.path.lower()}/"
            found = [resource for key, resource in self.store.resources.items() if key.startswith(prefix)]
            return self.page(request, found, self.render)
        resource = self.store.get(request.path)
        if request.method == "PUT":
            return self.put(request, resource, body)
        if resource is None:
            return Response(204) if request.method == "DELETE" else self.not_found(request)
        if request.method == "GET":
            rendered = self.render(resource)
            if request.query.get("$expand") == "instanceView":
                rendered["properties"]["instanceView"] = self.compute.instance_view(resource)
            return Response(200, rendered)
        if parts[-1] == "retrieveBootDiagnosticsData":
            if not resource.properties.get("diagnosticsProfile", {}).get("bootDiagnostics", {}).get("enabled"):
                raise error(409, "OperationNotAllowed", "Boot diagnostics are not enabled for this machine.")
            return Response(200, {"serialConsoleLogBlobUri": f"{request.origin}/bootdiagnostics/serial.log?sig=signature"})
        self.require_idle(resource)
        if request.method == "PATCH":
            return self.patch(request, resource, body)
        return self.delete(request, resource) if request.method == "DELETE" else self.power(request, resource, parts[9])

    def read_subscription(self, request, namespace, parts):
        def usage(name, used, limit):
            return {"name": {"value": name, "localizedValue": name}, "unit": "Count", "currentValue": used, "limit": limit}

        def status(machine):
            properties = {"instanceView": self.compute.instance_view(machine)}
            return {"id": other_case(machine.id), "location": machine.body["location"], "properties": properties}

        match parts:
            case ["skus"]:
                return self.page(request, compute.skus(re.fullmatch("location eq '(.*)'", request.query["$filter"])[1]))
            case ["virtualMachines"] if request.query.get("statusOnly") == "true":
                return self.page(request, self.store.all("virtualMachines"), status)
            case ["locations", _, "usages"] if namespace == "Microsoft.Compute":
                return self.page(request, [usage(name, used, self.compute.limit(name)) for name, used in self.compute.usages().items()])
            case ["locations", _, "usages"]:
                used = len(self.store.all("publicIPAddresses"))
                names = ["PublicIPAddresses", "StandardSkuPublicIpAddresses"]
                return self.page(request, [usage(name, used, network.PUBLIC_ADDRESS_LIMIT) for name in names])
            case ["locations", region, "publishers", publisher, _, _, "offers", offer, "skus", sku, "versions", *version]:
                if (publisher.lower(), offer, sku) not in compute.IMAGES or not set(version) <= set(compute.IMAGE_VERSIONS):
                    raise error(404, "NotFound", "Artifact: VMImage was not found.")
                if version:
                    properties = {"hyperVGeneration": "V2", "architecture": compute.IMAGES[publisher.lower(), offer, sku]}
                    return Response(200, {"name": version[0], "location": region, "properties": properties})
                return Response(200, [{"name": name, "location": region} for name in compute.IMAGE_VERSIONS])
        raise NotImplementedError(request.path)

    def page(self, request, entries, render=lambda entry: entry):
        start = int(request.query.get("$skiptoken", 0))
        end = start + (LATER_PAGES if start else FIRST_PAGE)
        body = {"value": [render(entry) for entry in entries[start:end]]}
        if end < len(entries):
            body["nextLink"] = f"{request.origin}{request.path}?{urlencode({**request.query, '$skiptoken': end})}"
        return Response(200, body)

    def rules(self, resource):
        return self.compute if resource.kind in ("disks", "virtualMachines") else self.network

    def render(self, resource):
        body = {**copy.deepcopy(resource.body), "id": resource.id, "name": resource.name, "type": type_of(resource.id)}
        body.setdefault("properties", {})["provisioningState"] = resource.state
        self.rules(resource).render(resource, body)
        return body

    def require_idle(self, resource):
        if resource.is_busy:
            is_network = self.rules(resource) is self.network
            code = "AnotherOperationInProgress" if is_network else "ConflictingConcurrentWriteNotAllowed"
            raise error(409, code, f"Another operation on {resource.id} is in progress.")

    def write(self, resource_id, body, is_foreign=False):
        """Validates and stores an object, which replaces any with the same ID."""
        previous = self.store.get(resource_id)
        body.pop("id", None)
        if previous:
            resource = replace(previous, body=body, generated=dict(previous.generated))
        else:
            resource = Resource(resource_id, body, is_foreign=is_foreign)
        self.rules(resource).prepare(resource, previous)
        return self.store.save(resource)

    def put(self, request, previous, body):
        etag = previous and self.render(previous).get("etag")
        if request.headers.get("If-Match", etag) != etag or (previous and request.headers.get("If-None-Match") == "*"):
            raise error(412, "PreconditionFailed", "The precondition of the request is not met.")
        if previous:
            self.require_idle(previous)
        self.authorize_links(Resource(request.path, body))
        resource = self.write(request.path, body)
        if resource.kind == "virtualMachines" and not previous:
            key = self.store.start(resource, "Creating", lambda: self.compute.finish_launch(resource))
        else:
            key = self.store.start(resource, "Updating")
        status = 202 if resource.kind == "disks" else 200 if previous else 201
        return self.accepted(request, status, key, self.render(resource))

    def patch(self, request, resource, patch):
        body = merged(copy.deepcopy(resource.body), patch)
        if self.rules(resource) is self.network:
            return Response(200, self.render(self.store.save(replace(resource, body=body))))
        resource = self.write(resource.id, body)
        key = self.store.start(resource, "Updating")
        return self.accepted(request, 202 if resource.kind == "disks" else 200, key, self.render(resource))

    def delete(self, request, resource):
        rules = self.rules(resource)
        rules.check_delete(resource)
        remove = self.compute.delete if rules is self.compute else self.store.remove
        return self.accepted(request, 202, self.store.start(resource, "Deleting", lambda: remove(resource)))

    def power(self, request, machine, action):
        if action == "powerOff" and machine.generated["power"] == "deallocated":
            raise error(409, "OperationNotAllowed", "Operation 'powerOff' is not allowed since the VM is deallocated.")
        key = self.store.start(machine, "Updating", lambda: machine.generated.update(power=POWER_STATES[action]))
        return self.accepted(request, 202, key)

    def accepted(self, request, status, key, body=None):
        """Azure announces an operation with either of two headers. Deletions in Microsoft.Network use the older one here."""
        namespace = request.path.split("/")[6]
        is_legacy = (namespace, request.method) == ("Microsoft.Network", "DELETE")
        header, collection = ("Location", "operationResults") if is_legacy else ("Azure-AsyncOperation", "operations")
        path = f"{SUBSCRIPTION}/providers/{namespace}/locations/{compute.REGION}/{collection}/{key}"
        return Response(status, body, {header: f"{request.origin}{path}?{request.query_string}", "Retry-After": "0"})

    def poll(self, operation, has_status):
        if self.throttled_polls:
            self.throttled_polls -= 1
            raise error(429, "TooManyRequests", "Too many requests have been received.", {"Retry-After": "1"})
        operation.polls_left -= 1
        self.store.settle()
        if not has_status:
            return Response(202 if operation.status == "InProgress" else 204, None, {"Retry-After": "0"})
        failure = {"error": operation.error} if operation.error else {}
        return Response(200, {"status": operation.status, **failure}, {"Retry-After": "0"})
