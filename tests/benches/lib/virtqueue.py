"""The guest's path: from a virtqueue to the disk. qemu-storage-daemon stands in for QEMU's block layer."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from systems import (
    Csnap,
    Qcow2Chain,
    QemuNbd,
    System,
    Tools,
    cpu_seconds_of,
    wait_for,
    wait_until,
    write_raw,
)

# The kind of request and the queue depth. A load whose name begins with "first" writes each block at most once.
JOBS = {
    "read-q32": ("read", 32),
    "write-q32": ("write", 32),
    "read-q1": ("read", 1),
    "write-q1": ("write", 1),
    "write-flush": ("write-flush", 1),
    "first-overwrite": ("write", 32),
    "first-flush": ("write-flush", 1),
}


def binary(tools: Tools) -> str:
    path = Path(tools.ceiling).with_name("csnap-virtqueue")
    if not path.exists():
        raise SystemExit("no csnap-virtqueue binary: run cargo build --release -p csnap-virtqueue first")
    return str(path)


def storage_daemon(blockdev: str, socket: Path) -> list[str]:
    socket.unlink(missing_ok=True)
    export = f"vhost-user-blk,id=e,node-name=disk,writable=on,addr.type=unix,addr.path={socket}"
    return ["qemu-storage-daemon", "--blockdev", f"node-name=disk,cache.direct=on,{blockdev}", "--export", export]


class StorageDaemon(QemuNbd):
    """Its vhost-user export of a file."""

    def serve(self) -> None:
        file = f"file.driver=file,file.aio=io_uring,file.filename={self.disk}"
        self.spawn(storage_daemon(f"driver={self.form},{file}", self.socket))


class Overlays(Qcow2Chain, StorageDaemon):
    """The same with qcow2, where a snapshot is a new overlay."""


class Bare(System):
    def start(self, size_mib: int) -> None:
        write_raw(self.work / "disk", size_mib)
        self.spawn([binary(self.tools), "serve", str(self.socket), str(self.work / "disk")])


class OverNbd(Csnap):
    """csnap behind QEMU's block layer and NBD client."""


class Replicated(Csnap):
    """Three stores on loopback. The first counts as the local one, and another leads."""

    def start(self, size_mib: int, nodes: int = 3) -> None:
        self.up(nodes, "--replicated")
        write_raw(self.work / "source", size_mib)
        self.csnap("volume", "create", "disk", "--layout", self.layout, "--from", self.work / "source")
        wait_until("the second store leads", lambda: self.cluster.run("store", "move", "n2").returncode == 0)

    def pids(self) -> list[int]:
        members = json.loads(self.csnap("--json", "store", "show"))["members"]
        return [*super().pids(), *(member["pid"] for member in members)]

    def store_mib(self) -> float:
        return 0


@contextmanager
def device(system: System) -> Iterator[tuple[Path, list[int]]]:
    """The vhost-user socket of a system, and the processes behind it."""
    if isinstance(system, OverNbd):
        socket = system.work / "qemu.sock"
        nbd = f"driver=nbd,server.type=unix,server.path={system.socket},export=disk"
        with subprocess.Popen(storage_daemon(nbd, socket), stderr=subprocess.DEVNULL) as qemu:
            try:
                wait_for(socket, qemu, "qemu-storage-daemon")
                yield socket, [qemu.pid, *system.pids()]
            finally:
                qemu.terminate()
    elif isinstance(system, Csnap):
        yield json.loads(system.csnap("--json", "qemu", "disk", "--vhost-user"))["socket"], system.pids()
    else:
        yield system.socket, system.pids()


def run(load: str, system: Any, seconds: float) -> dict[str, float]:
    kind, depth = JOBS[load]
    once = ["once"] if load.startswith("first") else []
    with device(system) as (socket, pids):
        before = cpu_seconds_of(pids)
        found = json.loads(subprocess.check_output([binary(system.tools), kind, str(socket), str(depth), str(seconds), *once]))
        server_us = (cpu_seconds_of(pids) - before) * 1e6 / found["requests"]
    return {"figure": found["requests"] / found["seconds"], "server_us": server_us, "p999_us": found["p999_us"]}
