"""Checks requests and responses against the discovery document of Compute Engine that Google's Python SDK includes."""

import importlib.util
import json
import re
from pathlib import Path

# Every Google API accepts these (https://cloud.google.com/apis/docs/system-parameters). The document omits them.
SYSTEM_PARAMETERS = {"$alt", "$apiVersion"}
JSON_TYPES = {"object": dict, "array": list, "string": str, "boolean": bool, "integer": int, "number": (int, float), "any": object}


class Discovery:
    def __init__(self):
        package = Path(importlib.util.find_spec("googleapiclient").origin).parent
        self.document = json.loads((package / "discovery_cache/documents/compute.v1.json").read_bytes())
        self.routes = {}
        for resource in self.document["resources"].values():
            for method in resource["methods"].values():
                template = method["flatPath"].split("/")
                self.routes.setdefault((method["httpMethod"], len(template)), []).append((template, method))

    def find(self, verb, path):
        """Returns the method for a path below /compute/v1/ and its path parameters, or None."""
        segments = path.split("/")
        for template, method in self.routes.get((verb, len(segments)), []):
            if all(part == segment or part[0] == "{" for part, segment in zip(template, segments)):
                return method, {part[1:-1]: segment for part, segment in zip(template, segments) if part[0] == "{"}
        return None

    def request_problems(self, method, parameters, body):
        known = {**self.document["parameters"], **method["parameters"]}
        for name, value in parameters.items():
            if name not in known and name not in SYSTEM_PARAMETERS:
                yield f"unknown parameter {name}"
            elif known.get(name, {}).get("type") == "string":
                yield from self.problems(value, known[name], name)
        for name, parameter in method["parameters"].items():
            if parameter.get("required") and name not in parameters:
                yield f"missing parameter {name}"
        if "request" in method:
            yield from self.problems(body, method["request"], "request", method["id"])
        elif body:
            yield "the method takes no body"

    def response_problems(self, method, body):
        return self.problems(body, method["response"], "response")

    def problems(self, value, schema, at, method_id=""):
        """Yields the ways in which `value` violates `schema`. `method_id` is given for a request body."""
        schema = self.document["schemas"][schema["$ref"]] if "$ref" in schema else schema
        if not isinstance(value, JSON_TYPES[schema["type"]]):
            yield f"{at} is not of type {schema['type']}"
        elif schema["type"] == "object":
            properties = schema.get("properties", {})
            for key, item in value.items():
                field = properties.get(key, schema.get("additionalProperties"))
                if field is None:
                    yield f"{at}.{key} is not a field"
                # An update sends back what it read, and the API ignores the output fields.
                elif field.get("readOnly") and method_id and not method_id.endswith(".update"):
                    yield f"{at}.{key} is output only"
                else:
                    yield from self.problems(item, field, f"{at}.{key}", method_id)
            for key, field in properties.items() if method_id else ():
                if method_id in field.get("annotations", {}).get("required", []) and key not in value:
                    yield f"{at}.{key} is required"
        elif schema["type"] == "array":
            for index, item in enumerate(value):
                yield from self.problems(item, schema["items"], f"{at}[{index}]", method_id)
        elif schema["type"] == "string":
            pattern = r"-?\d+" if schema.get("format") in ("int64", "uint64") else schema.get("pattern")
            if value not in schema.get("enum", [value]) or pattern and not re.fullmatch(pattern, value):
                yield f"{at} has the invalid value {value!r}"
