"""Pauses at one phase of one call, so that a test can kill the caller at exactly that point.

    before   the call has arrived but has not been executed
    effect   the call has been executed, but no response was sent
    answer   the response was sent

All later calls block. A release drops the blocked calls and closes their connections.

In single-step mode (`watch`), every call pauses at every phase until the test continues.
"""

import fnmatch
import threading

PHASES = ("before", "effect", "answer")


class Hold:
    """A breakpoint on API calls."""

    def __init__(self):
        self.changed = threading.Condition()
        self.armed, self.stopped, self.epoch, self.passed, self.notified = None, None, 0, 0, False
        self.watched = False

    def arm(self, point):
        """Sets the breakpoint at the `nth` call that matches `action`, in the phase `moment`."""
        assert point["moment"] in PHASES, point
        with self.changed:
            self.armed, self.stopped, self.passed, self.notified = point, None, 0, False

    def watch(self):
        """Enables single-step mode."""
        with self.changed:
            self.armed, self.stopped, self.passed, self.notified, self.watched = None, None, 0, False, True

    def passes(self, entry, moment):
        """Pauses a call at a phase in single-step mode. Returns false if a release dropped the call."""
        with self.changed:
            epoch = self.epoch
            self.changed.wait_for(lambda: not self.stopped or self.epoch != epoch)
            if self.epoch != epoch:
                return False
            mine = self.stopped = {"action": entry["action"], "nth": entry["nth"], "moment": moment}
            self.notify()
            self.changed.wait_for(lambda: self.stopped is not mine or self.epoch != epoch)
            return self.epoch == epoch

    def step(self):
        """Continues to the next phase."""
        with self.changed:
            self.stopped, self.notified = None, False
            self.changed.notify_all()

    def arrives(self, call):
        """Registers a call. Returns `dropped`, the later phase to pause at, or `None` if the call is unaffected."""
        with self.changed:
            if self.stopped:
                return self.dropped()
            if not self.armed or not fnmatch.fnmatch(call.action, self.armed.get("action", "*")):
                return None
            self.passed += 1
            if self.passed != self.armed.get("nth", 1):
                return None
            moment, self.paused_action = self.armed["moment"], call.action
            if moment != "before":
                return moment
            self.stop()
            self.notify()
            return self.dropped()

    def stop(self):
        """Records that the breakpoint was hit."""
        self.stopped = {"action": self.paused_action, "nth": self.passed, "moment": self.armed["moment"]}

    def notify(self):
        """Wakes the test that waits for the breakpoint."""
        with self.changed:
            self.notified = True
            self.changed.notify_all()

    def dropped(self):
        """Blocks until the next release, then returns `dropped`."""
        epoch = self.epoch
        self.changed.wait_for(lambda: self.epoch != epoch)
        return "dropped"

    def done(self, moment):
        """Handles an executed call. Returns true if the caller should send the response and then call `notify`."""
        with self.changed:
            if self.armed is None:
                return True
            self.stop()
            if moment == "effect":
                self.notify()
                self.dropped()
            return moment != "effect"

    def wait(self, seconds):
        """Returns the breakpoint that was hit, or `None` after the timeout."""
        with self.changed:
            self.changed.wait_for(lambda: self.notified, seconds)
            return self.stopped if self.notified else None

    def release(self):
        """Clears the breakpoint and drops the blocked calls."""
        with self.changed:
            self.armed = self.stopped = None
            self.notified = self.watched = False
            self.epoch += 1
            self.changed.notify_all()
