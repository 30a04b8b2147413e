"""Single-step mode: pauses every call at each of its phases, so that a test can snapshot the account there.

    before   the call has arrived but has not been executed
    effect   the call has been executed, but no response was sent
    answer   the response was sent

A release drops the paused calls and closes their connections.
"""

import threading


class Hold:
    """The paused call, if any."""

    def __init__(self):
        self.changed = threading.Condition()
        self.stopped, self.epoch, self.watched = None, 0, False

    def watch(self):
        """Enables single-step mode."""
        with self.changed:
            self.stopped, self.watched = None, True

    def passes(self, entry, moment):
        """Pauses a call at a phase in single-step mode. Returns false if a release dropped the call."""
        with self.changed:
            epoch = self.epoch
            self.changed.wait_for(lambda: not self.stopped or self.epoch != epoch)
            if self.epoch != epoch:
                return False
            mine = self.stopped = {"action": entry["action"], "nth": entry["nth"], "moment": moment}
            self.changed.notify_all()
            self.changed.wait_for(lambda: self.stopped is not mine or self.epoch != epoch)
            return self.epoch == epoch

    def step(self):
        """Continues to the next phase."""
        with self.changed:
            self.stopped = None
            self.changed.notify_all()

    def wait(self, seconds):
        """Returns the paused call, or `None` after the timeout."""
        with self.changed:
            return self.changed.wait_for(lambda: self.stopped, seconds)

    def release(self):
        """Ends single-step mode and drops the paused calls."""
        with self.changed:
            self.stopped, self.watched = None, False
            self.epoch += 1
            self.changed.notify_all()
