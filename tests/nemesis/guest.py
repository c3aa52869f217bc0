"""The verifying guest. `Image` checks every read against a model; `Guest` and `Writer` make the requests.

Its exporter never crashes, so a read must return the last acknowledged write, flushed or not. The model also tracks flushes, to say
in a failure which of the two was lost.
"""

import copy
import random
import struct
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import nbd  # type: ignore[import-not-found, import-untyped, unused-ignore]
from harness import Failure, Harness, log
from launcher import Cluster

BLOCK_BYTES = 4096
BLOCKS = 3072
BLOCKS_PER_MIB = 256
# The first third of a volume is written once, so that no later write hides damage there. The last third starts as a hole.
COLD_BLOCKS = BLOCKS // 3
SNAPSHOTS_MAX = 2
# A block repeats its number and that of the write that filled it.
STAMP = struct.Struct("<QQ")


def content(block: int, write: int) -> bytes:
    return STAMP.pack(block, write) * (BLOCK_BYTES // STAMP.size) if write else bytes(BLOCK_BYTES)


def describe(data: bytes) -> str:
    block, write = STAMP.unpack_from(data)
    if data != content(block, write):
        return "corrupt data"
    return f"write {write} to block {block}" if write else "zeros"


def connect(socket: Path, export: str) -> Any:
    disk = nbd.NBD()
    disk.add_meta_context("base:allocation")
    disk.set_export_name(export)
    disk.connect_unix(str(socket))
    return disk


@dataclass
class Image:
    """An open volume or snapshot. `writes` has the number of each block's last write, or 0 for zeros."""

    name: str
    disk: Any
    writes: list[int]
    flushed: list[int] = field(default_factory=list)

    def write(self, first: int, count: int, number: int, is_fua: bool = False) -> None:
        data = b"".join(content(block, number) for block in range(first, first + count))
        self.disk.pwrite(data, first * BLOCK_BYTES, nbd.CMD_FLAG_FUA if is_fua else 0)
        self.writes[first : first + count] = [number] * count
        if is_fua:
            self.flushed[first : first + count] = [number] * count

    def flush(self) -> None:
        self.disk.flush()
        self.flushed = self.writes.copy()

    def check_read(self, first: int, count: int) -> None:
        data = self.disk.pread(count * BLOCK_BYTES, first * BLOCK_BYTES)
        for index, block in enumerate(range(first, first + count)):
            found, expected = data[index * BLOCK_BYTES : (index + 1) * BLOCK_BYTES], content(block, self.writes[block])
            if found != expected:
                kind = "flushed" if self.flushed[block] == self.writes[block] else "unflushed"
                raise Failure(f"{self.name}: block {block} has {describe(found)}, but the guest expects {describe(expected)} ({kind})")

    def check_block_status(self) -> None:
        extents: list[int] = []
        offset = 0
        while offset < len(self.writes) * BLOCK_BYTES:
            extents.clear()
            self.disk.block_status(len(self.writes) * BLOCK_BYTES - offset, offset, lambda _context, _offset, found, _error: extents.extend(found))
            for length, flags in zip(extents[::2], extents[1::2], strict=True):
                if flags & nbd.STATE_ZERO and any(self.writes[offset // BLOCK_BYTES : (offset + length) // BLOCK_BYTES]):
                    raise Failure(f"{self.name}: block status reports zeros for written data in {length} bytes at {offset}")
                offset += length

    def check_all(self) -> None:
        # Block status comes first, because a read may repair what it would get wrong.
        self.check_block_status()
        for first in range(0, len(self.writes), BLOCKS_PER_MIB):
            self.check_read(first, BLOCKS_PER_MIB)


class Guest(threading.Thread):
    """Makes random requests, and runs the jobs that `submit` gives it in between."""

    def __init__(self, cluster: Cluster, node: str, layout: str, seed: int) -> None:
        super().__init__(daemon=True)
        self.cluster, self.random = cluster, random.Random(f"{seed} {layout}")
        self.socket = cluster.dir / node / "nbd.sock"
        cluster.must("volume", "create", layout, "--size", str(BLOCKS * BLOCK_BYTES), "--layout", layout)
        cluster.harness.wait_until(f"{node} exports", self.socket.exists)
        self.volume = self.open(layout, [0] * BLOCKS)
        self.snapshots: list[Image] = []
        self.jobs: SimpleQueue[tuple[Callable[[Guest], None], threading.Event]] = SimpleQueue()
        self.last_write = 0
        self.is_idle = self.is_done = False
        self.submit(Guest.fill)

    def open(self, name: str, writes: list[int]) -> Image:
        return Image(name, connect(self.socket, name), writes.copy(), writes.copy())

    def submit(self, job: Callable[["Guest"], None]) -> threading.Event:
        """The event is set when the job has succeeded."""
        done = threading.Event()
        self.jobs.put((job, done))
        return done

    def run(self) -> None:
        try:
            while not self.is_done:
                if not self.jobs.empty():
                    job, done = self.jobs.get()
                    job(self)
                    done.set()
                elif not self.is_idle:
                    self.make_request()
                time.sleep(0.004)
        except Exception as error:  # noqa: BLE001 - Every error of this thread must fail the test.
            text = str(error) if isinstance(error, Failure) else f"a request of the guest on {self.volume.name} failed: {error!r}"
            self.cluster.harness.guest_failures.append(text)

    def make_request(self) -> None:
        count = self.random.choice([1, 1, 1, 2, 5, 16, 64])
        to_read, to_write = (self.random.randint(least, BLOCKS - count) for least in (0, COLD_BLOCKS))
        image = self.random.choice([self.volume, *self.snapshots])
        requests: list[tuple[float, Callable[[], None]]] = [
            (35, lambda: self.write(to_write, count)),
            (5, lambda: self.write(to_write, count, is_fua=True)),
            (5, lambda: self.zero(to_write, count)),
            (10, self.flush),
            (25, lambda: self.volume.check_read(to_read, count)),
            (15, lambda: image.check_read(to_read, count)),
            (1, image.check_block_status),
            (0.1, self.take_snapshot),
        ]
        self.random.choices([request for _, request in requests], [weight for weight, _ in requests])[0]()

    def write(self, first: int, count: int, is_fua: bool = False) -> None:
        self.last_write += 1
        self.volume.write(first, count, self.last_write, is_fua)

    def zero(self, first: int, count: int) -> None:
        self.volume.disk.zero(count * BLOCK_BYTES, first * BLOCK_BYTES)
        self.volume.writes[first : first + count] = [0] * count

    def flush(self) -> None:
        self.volume.flush()

    def take_snapshot(self) -> None:
        """A command may give up during an outage, and so may an attachment. Neither is a guest's request."""
        if len(self.snapshots) == SNAPSHOTS_MAX:
            oldest = self.snapshots.pop(0)
            oldest.check_all()
            oldest.disk.shutdown()
            self.cluster.run("snapshot", "delete", oldest.name)
        self.commit_a_write()
        name = f"{self.volume.name}@after-{self.last_write}"
        if (result := self.cluster.run("snapshot", "create", name)).returncode != 0:
            log(f"no snapshot {name}: {result.stderr.strip()}")
            return
        try:
            self.snapshots.append(self.open(name, self.volume.writes))
        except nbd.Error as error:
            log(f"cannot attach {name}: {error}")

    def fill(self) -> None:
        for first in range(0, 2 * COLD_BLOCKS, BLOCKS_PER_MIB):
            self.write(first, BLOCKS_PER_MIB)
        self.take_snapshot()
        if not self.snapshots:
            raise Failure(f"cannot take a snapshot of {self.volume.name} in a healthy pool")

    def commit_a_write(self) -> None:
        self.write(self.random.randrange(COLD_BLOCKS, BLOCKS), 1)
        self.flush()

    def flood(self, mib: int) -> None:
        for _ in range(mib):
            self.write(self.random.randint(COLD_BLOCKS, BLOCKS - BLOCKS_PER_MIB), BLOCKS_PER_MIB)

    def check_all(self) -> None:
        for image in [self.volume, *self.snapshots]:
            image.check_all()

    def finish(self) -> None:
        self.flush()
        self.check_all()
        for image in [self.volume, *self.snapshots]:
            image.disk.shutdown()
        self.is_done = True

    def successor(self, node: str) -> "Guest":
        guest = copy.copy(self)
        threading.Thread.__init__(guest, daemon=True)
        guest.socket, guest.is_done = self.cluster.dir / node / "nbd.sock", False
        guest.volume, *guest.snapshots = (guest.open(image.name, image.writes) for image in [self.volume, *self.snapshots])
        return guest


class Writer(threading.Thread):
    """Writes one block after another, and times the answers. It may die with its host, and flushes only if it is told to."""

    def __init__(self, harness: Harness, socket: Path, volume: str, flushes: bool = False) -> None:
        super().__init__(daemon=True)
        self.harness, self.volume, self.flushes = harness, volume, flushes
        self.image = Image(volume, connect(socket, volume), [0] * BLOCKS_PER_MIB, [0] * BLOCKS_PER_MIB)
        self.answered, self.longest_seconds, self.is_done = 0, 0.0, False
        self.start()
        self.expect_progress()

    def run(self) -> None:
        try:
            while not self.is_done:
                began, number = time.monotonic(), self.answered + 1
                self.image.write(number % BLOCKS_PER_MIB, 1, number)
                self.answered = number
                if self.flushes and number % 8 == 0:
                    self.image.flush()
                    self.image.check_read(random.randrange(BLOCKS_PER_MIB), 1)
                self.longest_seconds = max(self.longest_seconds, time.monotonic() - began)
                time.sleep(0.005)
        except nbd.Error as error:
            log(f"the writer of {self.volume} has ended: {error}")
        except Failure as failure:
            self.harness.guest_failures.append(str(failure))

    def expect_progress(self) -> None:
        wanted = self.answered + 20
        self.harness.wait_until(f"{self.volume} is served", lambda: self.answered >= wanted)

    def finish(self) -> float:
        """For a writer that must have had no error. Returns its longest pause."""
        self.expect_progress()
        self.is_done = True
        self.join()
        self.image.check_all()
        self.image.disk.shutdown()
        return self.longest_seconds

    def check(self, socket: Path) -> None:
        """Reads the volume through `socket` once the writer has died. The last write may have happened without an answer."""
        self.join()

        def attaches() -> bool:
            with suppress(nbd.Error):
                self.image.disk = connect(socket, self.volume)
                return True
            return False

        self.harness.wait_until(f"{self.volume} is attached again", attaches)
        number = self.answered + 1
        block = number % BLOCKS_PER_MIB
        if self.image.disk.pread(BLOCK_BYTES, block * BLOCK_BYTES) == content(block, number):
            self.image.writes[block] = number
        self.image.check_all()
        self.image.disk.shutdown()


class Guests:
    """A guest with an in-place volume on the first node, and one with a thin volume on the second."""

    def __init__(self, cluster: Cluster, seed: int, nodes: tuple[str, str] = ("n1", "n2")) -> None:
        self.harness = cluster.harness
        self.all = [Guest(cluster, nodes[0], "in-place", seed), Guest(cluster, nodes[1], "thin", seed)]
        for guest in self.all:
            guest.start()
        self.expect_service()

    def submit(self, job: Callable[[Guest], None]) -> Callable[[], bool]:
        """Returns a function that says whether every guest has done the job."""
        events = [guest.submit(job) for guest in self.all]
        return lambda: all(event.is_set() for event in events)

    def set_idle(self, is_idle: bool) -> None:
        for guest in self.all:
            guest.is_idle = is_idle

    def expect_service(self) -> None:
        self.harness.wait_until("the guests are served", self.submit(Guest.commit_a_write))

    def check_all(self) -> None:
        self.harness.wait_until("the guests have read all their data", self.submit(Guest.check_all))

    def resume(self, node: str) -> None:
        """After `finish`, new guests on another node take the volumes and the snapshots over, and check them."""
        self.all = [guest.successor(node) for guest in self.all]
        for guest in self.all:
            guest.start()
        self.check_all()

    def finish(self) -> None:
        self.harness.wait_until("the guests have read all their data", self.submit(Guest.finish))
        log(f"no I/O error and no wrong block in {sum(guest.last_write for guest in self.all)} writes")
