"""Grow mounted file systems to the size of their disks.

Usage: python3 grow_disks.py STATE_DIR MOUNT... STATE_DIR holds the disk sizes from the last run.
"""
import os
import subprocess
import sys
from pathlib import Path


def grow(mount, state_dir):
    number = os.stat(mount).st_dev
    block = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()
    if not os.path.ismount(mount) or not block.exists():
        return
    disk = block.parent if (block / "partition").exists() else block
    # A SCSI disk reports its new size only after a rescan.
    if (disk / "device/rescan").exists():
        (disk / "device/rescan").write_text("1")
    size, state = (disk / "size").read_text(), Path(state_dir, block.name)
    if state.exists() and state.read_text() == size:
        return
    if disk != block:
        result = subprocess.run(["growpart", f"/dev/{disk.name}", (block / "partition").read_text().strip()])
        # growpart exits with 1 if there is no space to add.
        if result.returncode != 1:
            result.check_returncode()
    is_xfs = Path("/sys/fs/xfs", block.name).exists()
    subprocess.run(["xfs_growfs", mount] if is_xfs else ["resize2fs", f"/dev/{block.name}"], check=True)
    state.write_text(size)


failed = False
for mount in sys.argv[2:]:
    try:
        grow(mount, sys.argv[1])
    except (OSError, subprocess.CalledProcessError) as error:
        print(f"castrum: cannot grow {mount}: {error}", file=sys.stderr)
        failed = True
sys.exit(failed)
