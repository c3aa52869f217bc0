"""A guest that may die with its host. It writes one block after another, and times the answers."""

import itertools
import threading
import time
from contextlib import suppress
from typing import Any

import nbd  # type: ignore[import-not-found, import-untyped, unused-ignore]
from guest import BLOCK_BYTES, content, describe
from harness import Failure
from machines import Machine

BLOCKS = 256
NUMBERS = itertools.count()


def connect(host: Machine, volume: str) -> Any:
    disk = nbd.NBD()
    disk.set_export_name(volume)
    disk.connect_unix(str(host.path("run/csnap/nbd.sock")))
    return disk


class Writer(threading.Thread):
    """Write number n goes to block n modulo the size. It never flushes, because a replicated pool must keep every answered write."""

    def __init__(self, host: Machine) -> None:
        super().__init__(daemon=True)
        self.host, self.volume = host, f"writer-{next(NUMBERS)}"
        host.must("volume", "create", self.volume, "--size", str(BLOCKS * BLOCK_BYTES))
        self.disk = connect(host, self.volume)
        self.answered, self.longest_seconds, self.is_done = 0, 0.0, False
        self.start()
        self.expect_progress()

    def run(self) -> None:
        with suppress(nbd.Error):
            while not self.is_done:
                began, block = time.monotonic(), (self.answered + 1) % BLOCKS
                self.disk.pwrite(content(block, self.answered + 1), block * BLOCK_BYTES)
                self.answered += 1
                self.longest_seconds = max(self.longest_seconds, time.monotonic() - began)
                time.sleep(0.005)

    def expect_progress(self) -> None:
        wanted = self.answered + 20
        self.host.harness.wait_until(f"{self.volume} is served on {self.host.name}", lambda: self.answered >= wanted)

    def finish(self) -> float:
        """For a writer that must have had no error. Returns its longest pause."""
        self.expect_progress()
        self.is_done = True
        self.join()
        self.disk.shutdown()
        self.check(self.host)
        return self.longest_seconds

    def check(self, host: Machine) -> None:
        """Reads the volume once the writer has ended. The last write may have happened without an answer."""
        self.join()
        disks: list[Any] = []

        def attaches() -> bool:
            with suppress(nbd.Error):
                disks.append(connect(host, self.volume))
            return bool(disks)

        host.harness.wait_until(f"{host.name} attaches {self.volume}", attaches)
        for block in range(BLOCKS):
            found = disks[0].pread(BLOCK_BYTES, block * BLOCK_BYTES)
            expected = [content(block, max(0, last - (last - block) % BLOCKS)) for last in (self.answered, self.answered + 1)]
            if found not in expected:
                raise Failure(f"{self.volume}: block {block} has {describe(found)}, but {describe(expected[0])} was answered")
        disks[0].shutdown()
