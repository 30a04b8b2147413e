"""`create DIR` makes files with every attribute that a move must keep. `describe DIR` prints those attributes.

`map DIR` writes to a file through a memory mapping, and again once the file `resume` exists in the working directory.
`swap DIR` exchanges two directories and exchanges them back, until that file exists. Each of their files holds the directory's name.
"""

import ctypes
import hashlib
import mmap
import os
import stat
import struct
import sys
import time
from pathlib import Path

# The kernel's encoding of `u::rw,u:77:r,g::r,m::r,o::-` (posix_acl_xattr.h).
ACL_ENTRIES = [(1, 6, -1), (2, 4, 77), (4, 4, -1), (16, 4, -1), (32, 0, -1)]
ACL = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in ACL_ENTRIES)
AT_FDCWD = -100
RENAME_EXCHANGE = 2


def create():
    Path("empty").mkdir(mode=0o1750)
    for name in ["plain", "shared", "line\nbreak", os.fsdecode(b"\xff")]:
        Path(name).write_bytes(os.urandom(1000))
    Path("large").write_bytes(os.urandom(32 << 20))
    with open("sparse", "wb") as file:
        file.seek(64 << 20)
        file.write(b"end")

    os.chown(".", 1234, 4321)
    os.chown("plain", 1234, 4321)
    os.chmod("plain", 0o4751)
    os.setxattr("plain", "user.origin", b"\0binary")
    os.setxattr("shared", "system.posix_acl_access", ACL)
    os.link("plain", "hard-link")
    os.symlink("/etc/shadow", "symbolic-link")
    os.mkfifo("pipe")


def describe():
    for name in [".", *sorted(os.listdir())]:
        status = os.lstat(name)
        facts = [name, oct(status.st_mode), status.st_uid, status.st_gid, status.st_mtime_ns]
        if stat.S_ISLNK(status.st_mode):
            facts.append(os.readlink(name))
        if stat.S_ISREG(status.st_mode):
            is_sparse = status.st_blocks * 1024 < status.st_size
            facts += [status.st_nlink, is_sparse, hashlib.sha256(Path(name).read_bytes()).hexdigest()]
            # XFS lists each ACL a second time, under a name of its own.
            keys = [key for key in os.listxattr(name) if not key.startswith("trusted.SGI_ACL_")]
            facts += [(key, os.getxattr(name, key)) for key in sorted(keys)]
        print(ascii(facts))


def write_mapped():
    Path("#mapped").write_bytes(b"---")
    with open("#mapped", "r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[:] = b"old"
        while not RESUME.exists():
            time.sleep(0.1)
        memory[:] = b"new"


def swap():
    for name in ["x", "y"]:
        Path(name, "inner").mkdir(parents=True)
        for number in range(200):
            file = Path(name, "inner", str(number))
            file.write_text(name)
            os.utime(file, (1000, 1000))
    Path("swapping").touch()

    rename = ctypes.CDLL(None).renameat2
    while not RESUME.exists():
        for _ in range(2):
            assert rename(AT_FDCWD, b"x", AT_FDCWD, b"y", RENAME_EXCHANGE) == 0
            time.sleep(0.002)


RESUME = Path("resume").absolute()
os.chdir(sys.argv[2])
{"create": create, "describe": describe, "map": write_mapped, "swap": swap}[sys.argv[1]]()
