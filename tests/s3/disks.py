"""A volume, and an image file with the content that the volume must have."""

import hashlib
import random
import subprocess
from pathlib import Path

import nbd  # type: ignore[import-not-found, import-untyped, unused-ignore]
from harness import Failure
from launcher import Cluster

BLOCK, MIB = 4096, 1 << 20


def file_hash(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha1").hexdigest()


def volume_hash(cluster: Cluster, name: str) -> str:
    digest = hashlib.sha1()
    with subprocess.Popen(["nbdcopy", cluster.must("attach", name).strip(), "-"], stdout=subprocess.PIPE) as copy:
        while copy.stdout and (data := copy.stdout.read(MIB)):
            digest.update(data)
    if copy.returncode != 0:
        raise Failure(f"cannot read the volume {name}")
    return digest.hexdigest()


class Disk:
    """Half of each block is random, so the data compresses to half."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster, self.name = cluster, name
        self.image = cluster.harness.root / f"{name}.raw"
        self.random = random.Random(name)

    def block(self) -> bytes:
        return self.random.randbytes(BLOCK // 2).ljust(BLOCK, b"\0")

    def create(self, size_mib: int) -> "Disk":
        with self.image.open("wb", buffering=MIB) as image:
            image.writelines(self.block() for _ in range(size_mib * MIB // BLOCK))
        self.cluster.must("volume", "create", self.name, "--from", self.image, "--format", "raw")
        return self

    def rewrite(self, share: float) -> bytes:
        """Rewrites a share of the blocks, chosen at random. Returns the new data."""
        blocks = self.image.stat().st_size // BLOCK
        changes = {nth * BLOCK: self.block() for nth in sorted(self.random.sample(range(blocks), round(share * blocks)))}
        guest = nbd.NBD()
        guest.connect_uri(self.cluster.must("attach", self.name).strip())
        writes = []
        with self.image.open("r+b", buffering=0) as image:
            for offset, data in changes.items():
                image.seek(offset)
                image.write(data)
                writes.append(guest.aio_pwrite(nbd.Buffer.from_bytearray(bytearray(data)), offset))
        for write in writes:
            while not guest.aio_command_completed(write):
                guest.poll(-1)
        guest.flush()
        guest.shutdown()
        return b"".join(changes.values())

    def snapshot(self, name: str) -> str:
        self.cluster.must("snapshot", "create", f"{self.name}@{name}")
        return f"{self.name}@{name}"
