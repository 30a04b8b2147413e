"""Stale reads: a change becomes visible to all reads only after a delay.

See "Eventual consistency in the Amazon EC2 API" (ec2/latest/devguide/eventual-consistency.html). The account is
snapshotted after every change, and each read is served from a random point within the maximum lag.
"""

import random

from . import copies


class StaleReads:
    """Snapshots of the account that cover the maximum lag."""

    def __init__(self):
        self.clear()

    def clear(self):
        """Disables stale reads."""
        self.lag_ms, self.states = 0, []
        self.rng = random.Random(2)

    def set_lag(self, lag_ms, region, now):
        """Sets the maximum lag."""
        self.lag_ms, self.states = lag_ms, []
        self.record(region, now)

    def record(self, region, now):
        """Records a snapshot and discards those that are too old to be read."""
        if self.lag_ms:
            since = now - self.lag_ms / 1000
            older = [number for number, (at, _) in enumerate(self.states) if at <= since]
            self.states = [*self.states[older[-1] if older else 0 :], (now, copies.serialize(region, None))]

    def read(self, call, now, send):
        """Serves a read from a random recent snapshot. `send` executes the read against the active backends."""
        if not self.lag_ms or call.service not in ("ec2", "elasticloadbalancing"):
            return send()
        then = now - self.rng.random() * self.lag_ms / 1000
        # Use the oldest snapshot for times before recording began.
        index = max([number for number, (at, _) in enumerate(self.states) if at <= then], default=0)
        if index == len(self.states) - 1:
            return send()
        live = copies.current(call.region)
        copies.install(call.region, copies.deserialize(self.states[index][1])[0])
        try:
            return send()
        finally:
            copies.install(call.region, live)
