"""File systems on loop devices, whose power can be cut."""

import fcntl
import os
import struct
import subprocess
from pathlib import Path

from harness import Harness

SIZE = "16G"
# EXT4_IOC_SHUTDOWN, and its flag that writes neither the data nor the journal.
SHUTDOWN, WITHOUT_FLUSH = 0x8004587D, 2


class Disk:
    def __init__(self, harness: Harness, name: str) -> None:
        self.harness, self.image, self.dir = harness, harness.root / f"{name}.ext4", harness.root / f"{name}-disk"
        self.dir.mkdir()
        subprocess.run(["mkfs.ext4", "-q", "-b", "4096", "-E", "lazy_journal_init=1", self.image, SIZE], check=True, stdout=subprocess.DEVNULL)
        self.mount()
        harness.mounts.append(self.dir)

    def mount(self) -> None:
        subprocess.run(["mount", "-o", "loop,noinit_itable,discard", self.image, self.dir], check=True)

    def cut_power(self) -> None:
        """Nothing more reaches the disk, and what was not synced is lost."""
        descriptor = os.open(self.dir, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, SHUTDOWN, struct.pack("I", WITHOUT_FLUSH))
        finally:
            os.close(descriptor)

    def restart(self) -> None:
        """Its store must have ended. The exporters must then close its files by themselves."""
        unmount: list[str | Path] = ["umount", self.dir]
        self.harness.wait_until(f"{self.dir.name} is unused", lambda: subprocess.run(unmount, check=False, capture_output=True).returncode == 0)
        # A namespace that is ending can keep the dead file system for a moment, and a new mount would get that.
        self.harness.wait_until(f"{self.image.name} is detached", lambda: not subprocess.check_output(["losetup", "--associated", self.image]))
        self.mount()
