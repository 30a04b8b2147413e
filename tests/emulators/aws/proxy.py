#!/usr/bin/env python3
"""An AWS emulator for tests: moto behind a fault-injecting proxy, in one process on loopback.

Prints its port, and exits when its parent does. moto emulates EC2, load balancers, S3, STS and IAM. The proxy adds
AWS behaviour that moto lacks (see `proxylib`). Tests control the proxy through routes under `/_control/`:

    GET  calls          list the recorded calls        DELETE calls       clear the recorded calls
    POST faults [..]    add fault rules                DELETE faults      remove all faults
    POST settings {..}  set limits, delays and seeds   POST reset         empty the account
    POST release        drop the paused calls          GET  account       dump all resources (also account?named)
    POST watch          pause at every call phase      POST on            continue to the next phase
    POST copy           snapshot the account           POST restore {..}  restore the snapshot `state`
    GET  paused         wait until paused

`proxylib/harness.py` serves the routes under `/_test/`, which the tests of all clouds use.
"""

import contextlib
import ctypes
import functools
import json
import logging
import os
import random
import signal
import sys
import threading
import time
import traceback
from pathlib import Path

HERE = Path(__file__).resolve().parent
# Make moto validate images and instance types. moto reads these variables on import.
os.environ.update(
    MOTO_AMIS_PATH=str(HERE / "images.json"),
    MOTO_ENABLE_AMI_VALIDATION="true",
    MOTO_EC2_ENABLE_INSTANCE_TYPE_VALIDATION="true",
)

from moto.core import DEFAULT_ACCOUNT_ID, responses  # noqa: E402
from moto.core.base_backend import BackendDict  # noqa: E402
from moto.ec2.models import ec2_backends  # noqa: E402
from moto.ec2.utils import EC2_PREFIX_TO_RESOURCE  # noqa: E402
from moto.elbv2.models import elbv2_backends  # noqa: E402
from moto.server import DomainDispatcherApplication, create_backend_app  # noqa: E402

from proxylib import account, balancers, copies, patches, refusals  # noqa: E402
from proxylib.faults import Faults, fault_response, delay  # noqa: E402
from proxylib.harness import Harness  # noqa: E402
from proxylib.hold import Hold  # noqa: E402
from proxylib.query import Response, failed  # noqa: E402
from proxylib.stale import StaleReads  # noqa: E402
from proxylib.tokens import Tokens  # noqa: E402
from proxylib.wire import Server  # noqa: E402

EC2_PREFIX_TO_RESOURCE.update({"eipalloc": "elastic-ip", "nat": "natgateway"})
REGION = "eu-central-1"
# Without caching, moto spends half of each call listing its own methods and directories.
responses.method_names_from_class = functools.cache(responses.method_names_from_class)
DomainDispatcherApplication.get_backend_for_host = functools.cache(DomainDispatcherApplication.get_backend_for_host)


class EmulatedAccount:
    """The emulated AWS account. A lock serializes all calls."""

    def __init__(self):
        self.moto = DomainDispatcherApplication(create_backend_app)
        self.lock = threading.RLock()
        self.limits, self.scheduled = {}, []
        self.tokens, self.stale_reads, self.balancers = Tokens(), StaleReads(), balancers.Balancers()
        self.changes, self.copies = 0, {}

    def ec2(self, region):
        """Returns moto's EC2 backend for a region."""
        return ec2_backends[DEFAULT_ACCOUNT_ID][region or REGION]

    def reset(self):
        """Deletes all resources and settings."""
        with self.lock:
            BackendDict.reset()
            self.scheduled.clear()
            self.limits.clear()
            self.tokens.clear()
            self.stale_reads.clear()
            self.balancers.clear()
            self.changes, self.copies = 0, {}

    def copy(self):
        """Snapshots the account and returns the snapshot's ID, which stays the same until the account changes."""
        with self.lock:
            self.run_due()
            assert not self.scheduled, "cannot snapshot an account with scheduled events"
            if self.changes not in self.copies:
                memory = self.tokens.known, self.balancers.created
                self.copies[self.changes] = copies.serialize(REGION, memory)
            return self.changes

    def restore(self, number):
        """Restores a snapshot."""
        with self.lock:
            services, (self.tokens.known, self.balancers.created) = copies.deserialize(self.copies[number])
            copies.install(REGION, services)
            self.scheduled.clear()
            # Skip past existing snapshot IDs, because the history diverges here.
            self.changes = max(self.copies) + 1

    def schedule(self, wait_ms, callback):
        """Schedules a callback to run after `wait_ms` milliseconds."""
        self.scheduled.append((time.monotonic() + wait_ms / 1000, callback))

    def run_due(self):
        """Runs the scheduled callbacks that are due."""
        now = time.monotonic()
        due = [callback for at, callback in self.scheduled if at <= now]
        self.scheduled = [(at, callback) for at, callback in self.scheduled if at > now]
        for callback in due:
            callback()
        if due:
            self.stale_reads.record(REGION, now)

    def perform(self, call):
        """Executes a call and returns its response."""
        with self.lock:
            self.run_due()
            if call.is_read_only():
                return self.stale_reads.read(call, time.monotonic(), lambda: self.execute(call))
            self.changes += 1
            if call.service == "elasticloadbalancing":
                backend = elbv2_backends[DEFAULT_ACCOUNT_ID][call.region]
                response = self.balancers.perform(call, backend, lambda call: self.perform_balancer_call(call, backend))
            elif call.service == "ec2":
                response = self.tokens.perform(call, self.ec2(call.region), self.execute)
            else:
                response = self.call_moto(call)
            self.stale_reads.record(call.region, time.monotonic())
            return response

    def execute(self, call):
        """Executes a call that is not an idempotent retry, with the EC2 validations and patches."""
        if call.action == "DescribeTargetHealth":
            return self.balancers.with_draining(call, self.call_moto(call))
        if call.service != "ec2":
            return self.call_moto(call)
        backend = self.ec2(call.region)
        refused = refusals.refusal(call, backend, self.limits)
        if refused:
            return refused
        override = patches.OVERRIDES.get(call.action)
        response = override(self, call, backend) if override else None
        response = response or patches.translate_error(call, self.call_moto(call))
        after = patches.AFTER.get(call.action)
        return after(self, call, backend, response) if after and response.ok() else response

    def perform_balancer_call(self, call, backend):
        """Executes a mutating load balancer call."""
        ec2 = self.ec2(call.region)
        balancer = backend.load_balancers.get(call.params.get("LoadBalancerArn"))
        response = self.call_moto(call)
        if response.ok() and call.action == "CreateLoadBalancer":
            balancers.after_create(self, response, backend, ec2)
        if response.ok() and call.action == "DeregisterTargets":
            self.balancers.drain(call, self.limits.get("draining_ms", 0))
        if response.ok() and call.action == "SetSubnets" and balancer is not None:
            balancers.after_move(balancer, ec2)
        if response.ok() and call.action == "DeleteLoadBalancer" and balancer is not None:
            interfaces = [eni for eni in getattr(balancer, "interfaces", [])]
            self.schedule(self.limits.get("terminating_ms", 0), lambda: [patches.drop_eni(ec2, one) for one in interfaces])
            self.run_due()
        return response

    def call_moto(self, call):
        """Forwards a call to moto. Converts moto's internal errors to AWS error responses."""
        captured = {}

        def start(status, headers, _error=None):
            captured.update(status=int(status.split()[0]), headers=headers)

        try:
            body = b"".join(self.moto(call.environ(), start))
        except Exception as error:  # moto raises on its own bugs and on unknown filters
            captured["status"], body = 500, repr(error).encode()
        if captured["status"] >= 500 and call.service in ("ec2", "elasticloadbalancing"):
            text = body.decode("utf-8", "replace").replace("\n", " ")[-300:]
            print(f"moto cannot handle {call.action}: {text}", file=sys.stderr)
            return failed(call, "InvalidParameterValue", f"moto cannot handle {call.action}: {text}")
        return Response(captured["status"], body, captured["headers"])


class Proxy:
    """Records calls, injects faults, and implements the control routes."""

    def __init__(self):
        self.emulator, self.faults, self.hold = EmulatedAccount(), Faults(), Hold()
        self.lock, self.calls, self.began = threading.Lock(), [], time.monotonic()
        self.harness = Harness(self.emulator, REGION)

    def handle_call(self, call):
        """Returns the response and a callback to run after sending it. A `None` response closes the connection."""
        with self.lock:
            number = len(self.calls) + 1
            entry = {"nth": number, "action": call.action, "service": call.service}
            entry["access_key"] = call.access_key
            entry |= {"ms": int((time.monotonic() - self.began) * 1000), "attempt": attempt(call)}
            entry["token"] = call.params.get("ClientToken")
            self.calls.append(entry)
            fault = self.faults.choose(call) or {}
            refused = self.faults.refusal(call, time.monotonic())
        delay(fault)
        if self.hold.watched:
            return self.watched(call, entry)
        is_injected = fault and fault.get("when", "before") == "before" and is_failure(fault)
        if refused or is_injected:
            entry["outcome"] = "refused"
            return (fault_response(call, fault) if is_injected else refused), noop
        response = self.emulator.perform(call)
        entry["outcome"] = response.status
        if fault.get("when") == "after" and is_failure(fault):
            entry["outcome"] = "lost"
            return fault_response(call, fault), noop
        return response, noop

    def watched(self, call, entry):
        """Handles a call in single-step mode, pausing at each phase."""
        entry["outcome"] = "dropped"
        if not self.hold.passes(entry, "before"):
            return None, noop
        response = self.emulator.perform(call)
        if not self.hold.passes(entry, "effect"):
            return None, noop
        entry["outcome"] = response.status
        return response, lambda: self.hold.passes(entry, "answer")

    def control(self, method, path, raw):
        """Dispatches a control request from a test."""
        route, _, query = path.partition("?")
        payload = json.loads(raw) if raw else {}
        return getattr(self, f"{method.lower()}_{route}")(payload, query)

    def test(self, name, raw):
        """Serves a route of the shared harness. Returns the HTTP status and the result."""
        method = getattr(self.harness, "test_" + name.replace("-", "_"), None)
        if method is None:
            return 501, f"this emulator does not implement {name}"
        with contextlib.nullcontext() if name == "vendor-list" else self.emulator.lock:
            try:
                result = method(**(json.loads(raw or "null") or {}))
            except Exception:
                return 500, traceback.format_exc()
        return 200, {} if result is None else result

    def get_calls(self, _payload, _query):
        """Returns the recorded calls."""
        with self.lock:
            return list(self.calls)

    def delete_calls(self, _payload, _query):
        """Clears the recorded calls."""
        with self.lock:
            self.calls = []

    def post_faults(self, payload, _query):
        """Adds fault rules."""
        with self.lock:
            self.faults.add(payload)

    def delete_faults(self, _payload, _query):
        """Removes all faults, including stale reads."""
        with self.lock:
            self.faults.clear()
            self.emulator.stale_reads.clear()

    def post_settings(self, payload, _query):
        """Limits and delays: `addresses`, `instances`, `pending_ms`, `terminating_ms`, `draining_ms`; `buckets`,
        `forbidden`, `required`, `stale_ms`, `seed`."""
        with self.lock, self.emulator.lock:
            self.faults.limited = payload.pop("buckets", self.faults.limited)
            self.faults.required = payload.pop("required", self.faults.required)
            self.faults.forbidden = set(payload.pop("forbidden", self.faults.forbidden))
            self.emulator.stale_reads.set_lag(payload.pop("stale_ms", self.emulator.stale_reads.lag_ms), REGION, time.monotonic())
            if "seed" in payload:
                self.faults.rng = random.Random(payload["seed"])
                self.emulator.stale_reads.rng = random.Random(payload.pop("seed"))
            self.emulator.limits.update(payload)

    def post_reset(self, _payload, _query):
        """Empties the account and removes all faults."""
        self.hold.release()
        with self.lock:
            self.calls = []
            self.faults.clear()
        self.emulator.reset()

    def get_paused(self, _payload, query):
        """Waits until a call is paused. The query string is the timeout in seconds."""
        return self.hold.wait(float(query or 30))

    def post_release(self, _payload, _query):
        """Drops the paused calls and resumes."""
        self.hold.release()

    def post_watch(self, _payload, _query):
        """Enables single-step mode, which pauses at every phase of every call."""
        self.hold.watch()

    def post_on(self, _payload, _query):
        """Continues to the next phase."""
        self.hold.step()

    def post_copy(self, _payload, _query):
        """Snapshots the account."""
        return self.emulator.copy()

    def post_restore(self, payload, _query):
        """Restores a snapshot of the account."""
        self.emulator.restore(payload["state"])

    def get_account(self, _payload, query):
        """Returns all resources."""
        with self.emulator.lock:
            self.emulator.run_due()
            return account.dump(self.emulator.execute, REGION, "named" in query)


def attempt(call):
    """Returns the attempt number from the SDK's retry header."""
    header = call.headers.get("amz-sdk-request", "")
    return next((int(part[8:]) for part in header.split("; ") if part.startswith("attempt=")), 1)


def is_failure(fault):
    """Whether a fault is more than a delay."""
    return "code" in fault or fault.get("close")


def noop():
    """Does nothing."""


def end_with_parent():
    """Asks the kernel to kill this process when its parent exits."""
    parent = os.getppid()
    ctypes.CDLL(None).prctl(1, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:
        sys.exit(1)


if __name__ == "__main__":
    end_with_parent()
    logging.disable(logging.CRITICAL)
    server = Server(Proxy())
    server.proxy.harness.url = f"http://127.0.0.1:{server.server_address[1]}"
    print(server.server_address[1], flush=True)
    server.serve_forever()
