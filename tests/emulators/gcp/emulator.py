"""A stateful fake of the Google Cloud APIs that the `gcp` provider calls. It was written from Google's documentation.

discovery.py  validates requests and responses
store.py      objects, operations, pagination and filters
compute.py    the methods of Compute Engine
scenarios.py  the `/_test/` endpoints
traffic.py    those for real nodes
"""

import json
import os
import re
import sys
import time
from pathlib import Path
from urllib.parse import parse_qsl, unquote

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "clouds"))

from compute import PROJECT, REGION, ZONES, Compute
from discovery import Discovery
from fake import Fake, Response, serve
from scenarios import HOST_PROJECT, TOKEN, Scenarios
from store import ApiError
from traffic import Traffic

ROLE = Path(__file__).resolve().parents[3] / "providers/gcp/role.yaml"
SERVICE_ACCOUNT = f"nodes@{PROJECT}.iam.gserviceaccount.com"
# The refresh token of a user, and the subject token of a federated workload.
SECRET = "test-secret"
# The methods whose permission has another name.
PERMISSION_VERBS = {
    "insert": "create",
    "aggregatedList": "list",
    "listInstances": "list",
    "addInstances": "update",
    "removeInstances": "update",
    "wait": "get",
}


class GoogleCloud(Scenarios, Traffic, Fake):
    def __init__(self):
        super().__init__()
        self.discovery, self.compute = Discovery(), Compute()
        self.permissions = set(re.findall(r"^  - (\S+)$", ROLE.read_text(), re.MULTILINE))
        self.throttled_calls = 0
        self.check_refusal = None

    def handle(self, request):
        # The metadata server marks its answers, and clients refuse those without the mark.
        headers = {"Metadata-Flavor": "Google"} if request.path.startswith("/computeMetadata/") else {}
        try:
            return Response(200, self.route(request, unquote(request.path)), headers)
        except ApiError as error:
            return Response(error.status, error.body(), {"Retry-After": "1"} if error.reason == "rateLimitExceeded" else {})

    def route(self, request, path):
        if path in ("/token", "/computeMetadata/v1/instance/service-accounts/default/token"):
            return self.token(request)
        if request.headers["Authorization"] != f"Bearer {TOKEN}":
            raise ApiError(401, "authError", "Request had invalid authentication credentials.")
        if self.throttled_calls:
            self.throttled_calls -= 1
            raise ApiError(403, "rateLimitExceeded", "Rate Limit Exceeded")
        if path.endswith(":testIamPermissions"):
            return self.granted(path.removesuffix(":testIamPermissions"), request.json()["permissions"])
        return self.call(request, path.removeprefix("/compute/v1/"))

    def token(self, request):
        """The OAuth 2.0 token endpoint, the Security Token Service and the metadata server."""
        form = request.json() if request.body.startswith(b"{") else dict(parse_qsl(request.body.decode()))
        if SECRET not in (form.get("refresh_token"), form.get("subject_token")) and request.headers["Metadata-Flavor"] != "Google":
            raise Response(400, {"error": "invalid_grant", "error_description": "Token has been expired or revoked."})
        token_type = "urn:ietf:params:oauth:token-type:access_token"
        return {"access_token": TOKEN, "token_type": "Bearer", "expires_in": 3599, "issued_token_type": token_type}

    def granted(self, resource, permissions):
        if self.check_refusal:
            raise ApiError(403, self.check_refusal, "The check was refused.")
        if resource == f"/v1/projects/-/serviceAccounts/{SERVICE_ACCOUNT}":
            return {"permissions": permissions}
        if resource == f"/v1/projects/{PROJECT}":
            return {"permissions": sorted(self.permissions.intersection(permissions))}
        raise ApiError(404, "notFound", f"Unknown resource {resource}")

    def call(self, request, path):
        found, query, body = self.discovery.find(request.method, path), request.query, request.json()
        self.reject(f"{request.method} {path}", [] if found else ["no such method"])
        method, parameters = found
        self.reject(method["id"], self.discovery.request_problems(method, {**parameters, **query}, body))
        _, resource, verb = method["id"].split(".")
        known = {"project": [PROJECT, HOST_PROJECT, "debian-cloud"], "region": [REGION], "zone": ZONES}
        if any(parameters.get(key, values[0]) not in values for key, values in known.items()):
            raise ApiError(404, "notFound", f"The resource '{path}' was not found")
        permission = f"compute.{resource}.{PERMISSION_VERBS.get(verb, verb)}"
        if permission not in self.permissions:
            raise ApiError(403, "forbidden", f"Required '{permission}' permission for '{path}'")
        self.compute.finish_due(time.monotonic())
        handler = getattr(self.compute, f"{resource}_{verb}", None) or getattr(self.compute, f"any_{verb}")
        response = handler(path.removesuffix(f"/{verb}"), query, body)
        self.reject(method["id"], self.discovery.response_problems(method, response))
        return response

    def reject(self, subject, problems):
        if message := "; ".join(problems):
            self.violation(f"{subject}: {message}")
            raise ApiError(400, "invalid", message)

    def test_site(self, url):
        # The file that `gcloud auth application-default login` writes. It is in memory, so it cannot outlive this process.
        user = {"type": "authorized_user", "client_id": "test", "client_secret": "test", "refresh_token": SECRET}
        file = os.memfd_create("credentials")
        os.write(file, json.dumps({**user, "token_uri": f"{self.url}/token"}).encode())
        return {
            "settings": {"project": PROJECT, "region": REGION, "zones": ZONES[:2], "admin": ["100.64.113.0/24"], "endpoint": url},
            "environment": {"GOOGLE_APPLICATION_CREDENTIALS": f"/proc/{os.getpid()}/fd/{file}"},
        }

    def test_throttle(self, calls):
        self.throttled_calls = calls

    def test_refuse_checks(self, reason):
        self.check_refusal = reason

    def test_revoke(self, permission):
        self.permissions.remove(permission)


if __name__ == "__main__":
    serve(GoogleCloud())
