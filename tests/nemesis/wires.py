"""Faults of the network between machines."""

import fcntl
import os
import select
import struct
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from machines import Machine, sh

# The request that creates a TAP device, and its flags for bare Ethernet frames.
TUNSETIFF, TAP_WITHOUT_HEADER = 0x400454CA, 0x1002


@contextmanager
def cut(host: Machine, *others: Machine) -> Iterator[None]:
    """Packets vanish in both directions, and the senders get no error."""
    addresses = "{" + ", ".join(other.address for other in others) + "}"
    sh(f"""nsenter -n -t {host.pid} nft 'table ip cut {{
        chain in {{ type filter hook input priority 0; ip saddr {addresses} drop; }}; }}'""")
    for other in others:
        sh(f"""nsenter -n -t {other.pid} nft 'table ip cut {{
            chain in {{ type filter hook input priority 0; ip saddr {host.address} drop; }}; }}'""")
    yield
    for machine in [host, *others]:
        sh(f"nsenter -n -t {machine.pid} nft delete table ip cut")


def open_tap(name: str, bridge: str) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH", name.encode(), TAP_WITHOUT_HEADER))
    sh(f"ip link set {name} master {bridge} up")
    return tap


def carry(near: int, far: int, seconds: float, stop: threading.Event) -> None:
    frames: deque[tuple[float, int, bytes]] = deque()
    while not stop.is_set():
        wait = max(0, frames[0][0] - time.monotonic()) if frames else seconds
        for tap in select.select([near, far], [], [], wait)[0]:
            frames.append((time.monotonic() + seconds, far if tap == near else near, os.read(tap, 65536)))
        while frames and frames[0][0] <= time.monotonic():
            os.write(*frames.popleft()[1:])


@contextmanager
def delayed(host: Machine, seconds: float) -> Iterator[None]:
    """Each of the host's frames takes this long, in each direction. Not every kernel has netem, so a thread carries them."""
    sh("ip link add bridge1 up type bridge")
    near, far, stop = open_tap("near", "bridge0"), open_tap("far", "bridge1"), threading.Event()
    carrier = threading.Thread(target=carry, args=(near, far, seconds, stop), daemon=True)
    carrier.start()
    sh(f"ip link set v{host.pid} master bridge1")
    yield
    sh(f"ip link set v{host.pid} master bridge0; ip link delete bridge1")
    stop.set()
    carrier.join()
    os.close(near)
    os.close(far)
