"""Network namespaces without a name, which end with their last process."""

import contextlib
import ctypes
import os
import subprocess

CLONE_NEWNET = 0x40000000
LIBC = ctypes.CDLL(None, use_errno=True)
CURRENT = "/proc/thread-self/ns/net"
HOST = os.open(CURRENT, os.O_RDONLY)


def check(result):
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


class Namespace:
    def __init__(self):
        check(LIBC.unshare(CLONE_NEWNET))
        self.file = os.open(CURRENT, os.O_RDONLY)
        self.path = f"/proc/{os.getpid()}/fd/{self.file}"
        check(LIBC.setns(HOST, CLONE_NEWNET))
        self.shell("ip link set lo up")

    @contextlib.contextmanager
    def entered(self):
        """Sockets and processes that the block creates stay in this namespace. Blocks cannot be nested."""
        check(LIBC.setns(self.file, CLONE_NEWNET))
        try:
            yield
        finally:
            check(LIBC.setns(HOST, CLONE_NEWNET))

    def shell(self, script, stdin=""):
        with self.entered():
            subprocess.run(["sh", "-ec", script], input=stdin, text=True, stdout=subprocess.DEVNULL, check=True)
