"""Run as a program on a host of the isolated network: a DNS server that gives every name the address in a file."""

import socket
import struct
import sys
from pathlib import Path

TTL_SECONDS = 1
HEADER_BYTES = 12
TYPE_A = CLASS_IN = 1
# An authoritative answer without an error, from a server that offers recursion.
FLAGS = 0x8580
# In place of a name, this points to the one in the question.
SAME_NAME = 0xC000 | HEADER_BYTES


def reply(query: bytes, address: str) -> bytes:
    # The name ends with an empty label. Its type and its class follow.
    question = query[HEADER_BYTES : query.index(0, HEADER_BYTES) + 5]
    has_answer = question.endswith(struct.pack("!HH", TYPE_A, CLASS_IN))
    header = query[:2] + struct.pack("!5H", FLAGS, 1, has_answer, 0, 0)
    answer = struct.pack("!3HIH", SAME_NAME, TYPE_A, CLASS_IN, TTL_SECONDS, 4) + socket.inet_aton(address)
    return header + question + (answer if has_answer else b"")


if __name__ == "__main__":
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind((sys.argv[1], 53))
        print(flush=True)
        while True:
            query, client = server.recvfrom(4096)
            server.sendto(reply(query, Path(sys.argv[2]).read_text()), client)
