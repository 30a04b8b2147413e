"""Client tokens, which make retried calls idempotent. moto stores tokens but ignores them.

See "Ensuring idempotency in Amazon EC2 API requests" (ec2/latest/devguide/ec2-api-idempotency.html).
"""

import re

from .query import failed

# Parameters that are ignored when a retry is compared with the original call.
IGNORED_PARAMS = {"ClientToken", "Action", "Version", "DryRun"}
MISMATCH = "The request uses the same client token as a previous, but non-identical request."
TERMINATED = (
    "The request to launch an instance uses the same client token as a previous request, but the instance was terminated."
)


class Tokens:
    """The client tokens of an account, with the parameters and response of each."""

    def __init__(self):
        self.known = {}

    def clear(self):
        """Expires all tokens."""
        self.known.clear()

    def perform(self, call, backend, execute):
        """Executes a call at most once per token."""
        token = call.params.get("ClientToken")
        if not token:
            return execute(call)
        key = (call.service, call.region, call.action, token)
        requested = sorted((name, value) for name, value in call.params.items() if name not in IGNORED_PARAMS)
        if key not in self.known:
            response = execute(call)
            if response.ok():
                self.known[key] = (requested, response)
            return response
        before, response = self.known[key]
        if before != requested:
            return failed(call, "IdempotentParameterMismatch", MISMATCH)
        if call.action == "RunInstances" and is_terminated(backend, response):
            return failed(call, "IdempotentInstanceTerminated", TERMINATED)
        return response


def is_terminated(backend, response):
    """Whether an instance in this response has since been terminated."""
    ids = re.findall(rb"<instanceId>(i-[0-9a-f]+)</instanceId>", response.body)
    instances = [backend.get_instance_by_id(one.decode()) for one in ids]
    return any(one is None or one.state in ("shutting-down", "terminated") for one in instances)
