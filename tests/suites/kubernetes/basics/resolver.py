"""resolver.py ADDRESS PORT: answers every DNS query with 192.0.2.7 (RFC 1035, section 4.1)."""

import socket
import struct
import sys

server = socket.socket(type=socket.SOCK_DGRAM)
server.bind((sys.argv[1], int(sys.argv[2])))
while True:
    query, client = server.recvfrom(4096)
    header = query[:2] + struct.pack("!5H", 0x8180, 1, 1, 0, 0)
    question = query[12 : query.index(0, 12) + 5]
    answer = struct.pack("!3HIH", 0xC00C, 1, 1, 60, 4) + socket.inet_aton("192.0.2.7")
    server.sendto(header + question + answer, client)
