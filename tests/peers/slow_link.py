"""A link with a round trip of 60 ms and 1 % loss, for kernels without netem.

A relay between two TCP connections cannot lose a packet, so it would spare TCP what it does to QUIC.
This relay takes IP packets from a TUN device instead, and so treats both alike.
"""

import ctypes
import fcntl
import os
import random
import select
import struct
import sys
import time
from collections import deque
from pathlib import Path

from harness import HOST, Failure, Lab

# What is sent to a port of this address reaches that port of HOST over the slow link.
FAR_HOST = "127.0.0.2"
DELAY_S = 0.03
LOSS = 0.01

CLONE_NEWNET = 0x4000_0000
TUNSETIFF = 0x4004_54CA
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000


def enter_slow_network(lab: Lab) -> None:
    """Move this thread and its future processes to a network of their own, which has FAR_HOST."""
    if ctypes.CDLL(None).unshare(CLONE_NEWNET):
        raise Failure("the slow link needs root, for a network namespace")
    lab.start(sys.executable, Path(__file__).resolve()).expect("ready")
    Path("/proc/sys/net/ipv4/conf/slow/route_localnet").write_text("1")
    for command in (
        "link set lo up",
        "link set slow mtu 1500 up",
        # Cubic is the default of Linux, and what Rolecast uses.
        f"route add table local {FAR_HOST} dev slow src {HOST} congctl cubic",
    ):
        lab.run("ip", *command.split())


def relay() -> None:
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"slow", IFF_TUN | IFF_NO_PI))
    print("ready", flush=True)
    in_flight: deque[tuple[float, bytes]] = deque()
    while True:
        wait_s = in_flight[0][0] - time.monotonic() if in_flight else 1
        if wait_s <= 0:
            os.write(device, in_flight.popleft()[1])
        elif select.select([device], [], [], wait_s)[0]:
            packet = os.read(device, 2048)
            is_ipv4 = packet[0] >> 4 == 4
            if is_ipv4 and random.random() >= LOSS:
                # Swapping the source and the destination changes no checksum.
                swapped = packet[:12] + packet[16:20] + packet[12:16] + packet[20:]
                in_flight.append((time.monotonic() + DELAY_S, swapped))


if __name__ == "__main__":
    relay()
