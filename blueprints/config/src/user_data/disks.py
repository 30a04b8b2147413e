"""Wait for each data volume, format it if it is empty, and mount it.

Usage: python3 disks.py DISKS_JSON [DEVICE_DIR [FSTAB [SECONDS]]]. Standard library only; idempotent.
Existing data is never overwritten. Waits at most SECONDS for missing devices.
"""
import functools
import json
import os
import re
import subprocess
import sys
import time


def find(volume, lun, dev_dir):
    """Return a volume's device: by LUN on Azure, else by the serial number that ends the link's name."""
    if volume.startswith("/subscriptions/"):
        links = [f"{os.path.dirname(dev_dir)}/azure/{link}{lun}" for link in ("scsi1/lun", "data/by-lun/")]
        return next(filter(os.path.exists, links), None)
    # EC2 drops the dash from the ID, and virtio keeps 20 characters.
    serials = "|".join(map(re.escape, (volume, volume.replace("-", ""), volume[:20])))
    for name in sorted(os.listdir(dev_dir) if os.path.isdir(dev_dir) else []):
        if re.fullmatch(f"(google-|virtio-|.*_)({serials})", name):
            return os.path.join(dev_dir, name)
    return None


def probe(device):
    """Return blkid's fields for a device, or {} if the device is empty."""
    result = subprocess.run(["blkid", "-p", "-o", "export", device], capture_output=True, text=True)
    if result.returncode not in (0, 2):
        raise OSError(f"blkid failed on {device}: {result.stderr.strip()}")
    return dict(line.split("=", 1) for line in result.stdout.splitlines() if "=" in line)


@functools.lru_cache(None)
def install_xfs():
    """Debian's cloud images lack xfsprogs. An offline machine does without."""
    script = """grep -qw xfs /proc/filesystems || modprobe xfs || exit
command -v mkfs.xfs && exit
timeout 45 sh -c 'apt-get -qq update; apt-get -qqd install xfsprogs' && apt-get -qq install xfsprogs"""
    return subprocess.call(script, shell=True, stdout=subprocess.DEVNULL) == 0


def prepare(device, mount, fstab):
    info = probe(device)
    if not info:
        if not install_xfs() or subprocess.call(["mkfs.xfs", "-qm", "reflink=1", device]):
            print(f"castrum: cannot create XFS on {device}; using ext4", file=sys.stderr)
            subprocess.run(["mkfs.ext4", "-q", device], check=True)
        info = probe(device)
    elif info.get("TYPE") == "xfs":
        install_xfs()  # For xfs_growfs.
    if info.get("USAGE") != "filesystem":
        raise OSError(f"{device} has data but no file system, so it was not formatted")
    line = f"UUID={info['UUID']} {mount} {info['TYPE']} defaults,nofail 0 2\n"
    with open(fstab, "a+", encoding="utf-8") as file:
        file.seek(0)
        if line not in file.readlines():
            file.write(line)
    os.makedirs(mount, exist_ok=True)
    if not os.path.ismount(mount):
        subprocess.run(["mount", device, mount], check=True)


def main(disks_file, dev_dir="/dev/disk/by-id", fstab="/etc/fstab", seconds="300"):
    with open(disks_file, encoding="utf-8") as file:
        disks = json.load(file)
    deadline, failed = time.monotonic() + float(seconds), False
    for lun, disk in enumerate(disks):
        while not (device := find(disk["volume"], lun, dev_dir)) and time.monotonic() < deadline:
            time.sleep(0.5)
        try:
            if not device:
                raise OSError(f"no device appeared within {seconds} seconds")
            prepare(device, disk["mount"], fstab)
        except (OSError, subprocess.CalledProcessError) as error:
            print(f"castrum: cannot mount {disk['volume']} on {disk['mount']}: {error}", flush=True)
            failed = True
    sys.exit(failed)


main(*sys.argv[1:])
