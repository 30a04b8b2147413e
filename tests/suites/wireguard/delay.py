"""delay.py ADDRESS SECONDS: delays the WireGuard packets that the node at ADDRESS sends, until the device `delay` is deleted.

Not every kernel has netem. The packets are routed into a TUN device, and sent again from a raw socket.
"""

import fcntl
import os
import socket
import struct
import subprocess
import sys
import threading

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
# Keeps a packet out of Castrum's tunnel.
OUTSIDE_MARK = 0x1000
RULE = "priority 1 iif lo ipproto udp sport 51820 lookup 99"

address, seconds = sys.argv[1], float(sys.argv[2])
tun = os.open("/dev/net/tun", os.O_RDWR)
fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH", b"delay", IFF_TUN | IFF_NO_PI))
raw = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)
raw.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, OUTSIDE_MARK)


def ip(line):
    subprocess.run(["ip", *line.split()], check=True)


ip("link set delay up mtu 1460")
ip(f"route add default dev delay src {address} table 99")
ip(f"rule add {RULE}")
try:
    while True:
        packet = os.read(tun, 65536)
        if packet[0] >> 4 == 4:
            threading.Timer(seconds, raw.sendto, [packet, (socket.inet_ntoa(packet[16:20]), 0)]).start()
except OSError:
    ip(f"rule delete {RULE}")
