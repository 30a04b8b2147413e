"""An S3 emulator for tests: moto behind a fault-injecting proxy. Prints its port, and exits when stdin closes.

moto's conditional writes are not atomic as S3's are, so the proxy forwards one request at a time.
Tests inject faults through paths under `/-/`:

  rule?do=ACTION&method=M&part=P&skip=N&times=T   applies to T matching requests (0: all) after the first N
      before    block the request until `open`
      after     execute the request, and block the response until `open`
      lose      execute the request, and return 500
      fail      return 503
      unconditional  ignore the request's preconditions
      and the actions in `REFUSALS`, which imitate other stores
    The method `*` matches all.
    With &new=FIELD, a request matches only if that JSON field has a value that no earlier request had.
  open     release all blocked requests
  waiting  return the number of blocked requests
  clear    delete all rules
  dump     return all stored objects
"""

import base64
import hashlib
import io
import json
import sys
import threading
from urllib.parse import parse_qsl

from moto.core import DEFAULT_ACCOUNT_ID
from moto.s3.models import s3_backends
from moto.server import DomainDispatcherApplication, create_backend_app
from werkzeug.serving import make_server
from werkzeug.test import Client
from werkzeug.wsgi import get_input_stream

BUCKET = "clusters"


def error(status, code, message, more=""):
    return status, f"<Error><Code>{code}</Code><Message>{message}</Message>{more}</Error>"


PRECONDITION_FAILED = error("412 Precondition Failed", "PreconditionFailed", "")


def credential_scope(environ):
    """The key's ID, the date, the region and the service."""
    return environ["HTTP_AUTHORIZATION"].split("Credential=")[1].split("/")


def bare_etags(environ, _body):
    """Ceph compares the header, quotes included, with the bare ETag."""
    if etag := environ.get("HTTP_IF_MATCH"):
        environ["HTTP_IF_MATCH"] = f'"{etag}"'
        if '"' in etag:
            return PRECONDITION_FAILED
    return None


def ignore_bare_etags(environ, _body):
    if '"' not in environ.get("HTTP_IF_MATCH", '"'):
        del environ["HTTP_IF_MATCH"]


def refuse_etags(environ, _body):
    return PRECONDITION_FAILED if "HTTP_IF_MATCH" in environ else None


def no_conditions(environ, _body):
    refusal = error("501 Not Implemented", "NotImplemented", "A header implies functionality that is not implemented")
    return refusal if "HTTP_IF_MATCH" in environ or "HTTP_IF_NONE_MATCH" in environ else None


def no_multipart(environ, _body):
    refusal = error("501 Not Implemented", "NotImplemented", "Multipart uploads are disabled")
    return refusal if environ["QUERY_STRING"].startswith("uploads") else None


def region(environ, _body):
    signed = credential_scope(environ)[2]
    message = f"the region '{signed}' is wrong; expecting 'fr-par'"
    refusal = error("400 Bad Request", "AuthorizationHeaderMalformed", message, "<Region>fr-par</Region>")
    return None if signed == "fr-par" else refusal


def object_lock(environ, body):
    checksum = base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
    refusal = error("400 Bad Request", "InvalidRequest", "Content-MD5 is required with Object Lock parameters")
    return None if environ.get("HTTP_CONTENT_MD5") == checksum else refusal


def deny(environ, _body):
    return error("403 Forbidden", "AccessDenied", f"The key {credential_scope(environ)[0]} may not do that")


# Each returns a status and an error document, or `None` to let the request pass.
REFUSALS = {
    action.__name__: action
    for action in [bare_etags, ignore_bare_etags, refuse_etags, no_conditions, no_multipart, region, object_lock, deny]
}


class Proxy:
    def __init__(self):
        self.moto = DomainDispatcherApplication(create_backend_app)
        self.moto_lock = threading.Lock()
        self.rules, self.blocked, self.released = [], 0, threading.Event()

    def __call__(self, environ, start_response):
        path = environ["PATH_INFO"]
        if path.startswith("/-/"):
            query = dict(parse_qsl(environ["QUERY_STRING"]))
            body = json.dumps(getattr(self, path[3:])(**query)).encode()
            start_response("200 OK", [("Content-Length", str(len(body)))])
            return [body]
        request_body = get_input_stream(environ).read()
        environ["wsgi.input"] = io.BytesIO(request_body)
        action = self.match(environ["REQUEST_METHOD"], path, request_body)
        if action in REFUSALS and (refusal := REFUSALS[action](environ, request_body)):
            status, document = refusal
            start_response(status, [("Content-Length", str(len(document)))])
            return [] if environ["REQUEST_METHOD"] == "HEAD" else [document.encode()]
        if action == "fail":
            start_response("503 Slow Down", [("Content-Length", "0")])
            return []
        if action == "unconditional":
            environ.pop("HTTP_IF_MATCH", None)
            environ.pop("HTTP_IF_NONE_MATCH", None)
        if action == "before":
            self.block()
        status, headers, body = self.forward(environ)
        if action == "after":
            self.block()
        if action == "lose":
            status, headers, body = "500 Lost", [("Content-Length", "0")], []
        start_response(status, headers)
        return body

    def forward(self, environ):
        response = {}

        def begin(status, headers, _exc_info=None):
            response["head"] = (status, headers)

        with self.moto_lock:
            body = list(self.moto(environ, begin))
        return *response["head"], body

    def match(self, method, path, request_body):
        for rule in self.rules:
            if rule["method"] not in (method, "*") or rule["part"] not in path:
                continue
            if rule["new"]:
                value = json.loads(request_body).get(rule["new"])
                if value in rule["had"]:
                    continue
                rule["had"].append(value)
            rule["seen"] += 1
            at = rule["seen"] - rule["skip"]
            if at > 0 and (rule["times"] == 0 or at <= rule["times"]):
                return rule["do"]
        return None

    def block(self):
        released = self.released
        self.blocked += 1
        released.wait()
        self.blocked -= 1

    def rule(self, do, part, method="PUT", skip="0", times="1", new=None):
        rule = {"do": do, "method": method, "part": part, "skip": int(skip), "times": int(times), "seen": 0}
        self.rules.append(rule | {"new": new, "had": [None]})

    def open(self):
        self.released.set()
        self.released = threading.Event()

    def waiting(self):
        return self.blocked

    def clear(self):
        self.rules = []

    def dump(self):
        keys = s3_backends[DEFAULT_ACCOUNT_ID]["aws"].buckets[BUCKET].keys
        return {name: key.value.decode("latin-1") for name, key in keys.items()}


server = make_server("127.0.0.1", 0, Proxy(), threaded=True)
s3_backends[DEFAULT_ACCOUNT_ID]["aws"].create_bucket(BUCKET, "us-east-1")
# Warm up moto. It loads a service on first use, which can exceed the client's timeout on a busy machine.
Client(server.app).get(f"/{BUCKET}?list-type=2", base_url="http://s3.amazonaws.com")
threading.Thread(target=server.serve_forever, daemon=True).start()
print(server.server_port, flush=True)
sys.stdin.read()
