"""AWS Query API requests and responses, and the two error formats."""

import io
from dataclasses import dataclass, field
from urllib.parse import parse_qsl, urlencode
from xml.sax.saxutils import escape

EC2_NAMESPACE = "http://ec2.amazonaws.com/doc/2016-11-15/"


@dataclass
class Response:
    """An HTTP response."""

    status: int
    body: bytes
    headers: list = field(default_factory=lambda: [("Content-Type", "text/xml;charset=UTF-8")])

    def ok(self):
        """Whether the call succeeded."""
        return self.status < 300


@dataclass
class Call:
    """An API request."""

    method: str
    path: str
    headers: dict
    raw: bytes
    service: str = ""
    region: str = ""
    access_key: str = ""
    action: str = ""
    params: dict = field(default_factory=dict)

    @staticmethod
    def read(method, path, headers, raw):
        """Parses a request from its credential scope and form body."""
        call = Call(method, path, headers, raw)
        scope = headers.get("authorization", "").partition("Credential=")[2].partition(",")[0].split("/")
        if len(scope) >= 4:
            call.access_key, _, call.region, call.service = scope[:4]
        if headers.get("content-type", "").startswith("application/x-www-form-urlencoded"):
            call.params = dict(parse_qsl(raw.decode("utf-8", "replace"), keep_blank_values=True))
            call.action = call.params.get("Action", "")
        if not call.action:
            call.action = f"{method} {path.partition('?')[0]}"
        return call

    def with_params(self, params):
        """Returns a copy of the call with other parameters."""
        raw = urlencode(params).encode()
        headers = {**self.headers, "content-length": str(len(raw))}
        return Call(
            self.method, self.path, headers, raw, self.service, self.region, self.access_key, self.action, params
        )

    def many(self, name):
        """The values of a list in the form, as in `InstanceId.1`, `InstanceId.2`."""
        found = [(key[len(name) + 1 :], value) for key, value in self.params.items() if key.startswith(f"{name}.")]
        return [value for number, value in sorted(found) if number.isdigit()]

    def is_read_only(self):
        """Whether the call is read-only."""
        return self.action.startswith(("Describe", "Get", "List", "HEAD", "GET"))

    def environ(self):
        """Returns the call as a WSGI environment."""
        path, _, query = self.path.partition("?")
        environ = {
            "REQUEST_METHOD": self.method,
            "SCRIPT_NAME": "",
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "RAW_URI": self.path,
            "REQUEST_URI": self.path,
            "SERVER_NAME": "127.0.0.1",
            "SERVER_PORT": "80",
            "SERVER_PROTOCOL": "HTTP/1.1",
            "wsgi.version": (1, 0),
            "wsgi.url_scheme": "http",
            "wsgi.input": io.BytesIO(self.raw),
            "wsgi.errors": io.StringIO(),
            "wsgi.multithread": True,
            "wsgi.multiprocess": False,
            "wsgi.run_once": False,
        }
        for name, value in self.headers.items():
            key = name.upper().replace("-", "_")
            environ[key if key in ("CONTENT_TYPE", "CONTENT_LENGTH") else f"HTTP_{key}"] = value
        return environ


def failed(call, code, message, status=400):
    """Builds an error response in the format of the called service."""
    error = f"<Error>{{}}<Code>{escape(code)}</Code><Message>{escape(message)}</Message></Error>"
    if call.service == "ec2":
        body = f"<Response><Errors>{error.format('')}</Errors><RequestID>proxy</RequestID></Response>"
    else:
        kind = f"<Type>{'Receiver' if status >= 500 else 'Sender'}</Type>"
        body = f"<ErrorResponse>{error.format(kind)}<RequestId>proxy</RequestId></ErrorResponse>"
    return Response(status, f'<?xml version="1.0" encoding="UTF-8"?>{body}'.encode())


def done(call, inside="<return>true</return>"):
    """Builds a successful EC2 response, for calls that bypass moto."""
    name = f"{call.action}Response"
    body = f'<{name} xmlns="{EC2_NAMESPACE}"><requestId>proxy</requestId>{inside}</{name}>'
    return Response(200, f'<?xml version="1.0" encoding="UTF-8"?>{body}'.encode())
