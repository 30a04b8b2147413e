"""firmware.py IMAGER SERVER...: boots the inert servers of a testbed in milliseconds, without running a guest.

When a BMC powers a server on, this program does what its firmware would, in a network namespace with its MAC address:

- Network: asks for an address as iPXE does, follows the boot scripts, downloads the kernel and runs the imager.
- CD: reads the kernel arguments from the inserted image and runs the imager.
- Disk: takes the address from the cloud-init seed, and answers on the SSH port.

The server's disks are the files in $TESTBED/disks/SERVER. Each boot adds a line to $TESTBED/disks/SERVER.boots.
"""

import os
import re
import signal
import socket
import subprocess
import sys
import urllib.parse
import urllib.request
import xml.etree.ElementTree as ElementTree
from pathlib import Path

DISKS = Path(os.environ["TESTBED"], "disks")
MIB = 1 << 20


def run(command):
    return subprocess.run(command.split(), check=True, stdout=subprocess.PIPE, text=True).stdout


def fetch(url):
    return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url).read()


def arguments_from_network():
    # Option 77 is the user class.
    dhcp = f"busybox udhcpc -fq -T 1 -t 600 -V PXEClient -x 77:{b'iPXE'.hex()} -s {DISKS}/lease.sh"
    address, url = run(dhcp).split()
    run(f"ip address add {address} dev eth0")
    mac = Path("/sys/class/net/eth0/address").read_text().strip()
    script = fetch(url).decode()
    while chained := re.search(r"^chain (\S+)", script, re.MULTILINE):
        url = urllib.parse.urljoin(url, chained[1].replace("${netX/mac}", mac))
        script = fetch(url).decode()
    for file in re.findall(r"^(?:kernel|initrd) (\S+)", script, re.MULTILINE):
        fetch(file)
    return re.search(r"^kernel \S+ (.*)", script, re.MULTILINE)[1]


def arguments_from_cd(image):
    arguments = run(f"xorriso -report_about SORRY -osirrox on -indev {image} -concat append - /boot/grub/grub.cfg")
    arguments = re.search(r"^linux \S+ (.*)", arguments, re.MULTILINE)[1]
    run(f"ip address add {re.search('castrum.address=([^ ]+)', arguments)[1]} dev eth0")
    return arguments


def boot_disk(server):
    seeds = b"".join(disk.read_bytes()[-2 * MIB :] for disk in (DISKS / server).iterdir())
    if address := re.search(rb"10\.90\.0\.\d+/24", seeds):
        run(f"ip address add {address[0].decode()} dev eth0")
        listener = socket.create_server(("", 22))
        while True:
            with listener.accept()[0] as connection:
                connection.sendall(b"SSH-2.0-testbed\r\n")


def boot(imager, server, device, cd):
    run("ip address flush dev eth0")
    if device == "hd":
        return boot_disk(server)
    arguments = arguments_from_cd(cd) if device == "cdrom" else arguments_from_network()
    os.execv(imager, [imager, "simulate", DISKS / server, *arguments.split()])


def boot_device(domain):
    """virtualbmc selects the device in <os>, and sushy-tools in the device's own element."""
    if (selected := domain.find("os/boot")) is not None:
        return selected.get("dev")
    first = domain.find("devices/*/boot[@order='1']/..")
    return {None: "network", "disk": "hd", "cdrom": "cdrom"}[first.get("device")]


def watch(imager, servers):
    import libvirt
    import libvirt_qemu

    running = {}

    def on_lifecycle(_connection, domain, event, _detail, _opaque):
        server = domain.name()
        if event == libvirt.VIR_DOMAIN_EVENT_STOPPED and (process := running.pop(server, None)):
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        if event == libvirt.VIR_DOMAIN_EVENT_STARTED:
            description = ElementTree.fromstring(domain.XMLDesc())
            device, cd = boot_device(description), description.find("devices/disk[@device='cdrom']/source")
            with open(DISKS / f"{server}.boots", "a") as boots:
                print(device, file=boots)
            arguments = ["--boot", imager, server, device, "" if cd is None else cd.get("file")]
            command = ["ip", "netns", "exec", server, sys.executable, __file__, *arguments]
            running[server] = subprocess.Popen(command, start_new_session=True)

    def on_power_button(_connection, domain, *_event):
        domain.destroy()

    (DISKS / "lease.sh").write_text('#!/bin/sh\n[ "$1" != bound ] || echo "$ip/$mask $boot_file"\n')
    (DISKS / "lease.sh").chmod(0o755)
    libvirt.virEventRegisterDefaultImpl()
    connection = libvirt.open()
    for server in servers:
        mac = ElementTree.fromstring(connection.lookupByName(server).XMLDesc()).find(".//mac").get("address")
        run(f"ip netns add {server}")
        run(f"ip link add {server} master br0 up type veth peer name eth0 address {mac} netns {server}")
        run(f"ip -n {server} link set eth0 up")
    connection.domainEventRegisterAny(None, libvirt.VIR_DOMAIN_EVENT_ID_LIFECYCLE, on_lifecycle, None)
    libvirt_qemu.qemuMonitorEventRegister(connection, None, "POWERDOWN", on_power_button, None)
    (DISKS / "ready").touch()
    while True:
        libvirt.virEventRunDefaultImpl()


if sys.argv[1] == "--boot":
    boot(*sys.argv[2:])
else:
    watch(sys.argv[1], sys.argv[2:])
