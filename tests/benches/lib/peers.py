"""The block stores that tests/benches/engines compares, each with a disk that fio can reach, and some with a vhost-user export."""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

from harness import Harness
from launcher import Cluster
from systems import wait_for
from virtqueue import storage_daemon

COPIES = 3


def run(*command: Any) -> str:
    return subprocess.run([str(word) for word in command], check=True, stdout=subprocess.PIPE, text=True).stdout


def fill_file(path: Path, size_mib: int) -> None:
    run("dd", "if=/dev/zero", f"of={path}", "bs=1M", f"count={size_mib}", "oflag=direct", "conv=fsync", "status=none")


class Engine:
    name: str
    disk = "disk"
    has_snapshots = True

    def create(self, size_mib: int) -> None:
        raise NotImplementedError

    def snapshot(self, name: str) -> None:
        raise NotImplementedError

    def clone(self, snapshot: str) -> str:
        """Returns the name of the new disk."""
        raise NotImplementedError

    def jobs(self, disk: str, rw: str, depth: int) -> list[str]:
        """fio's jobs, after its global options."""
        raise NotImplementedError

    @contextmanager
    def serving(self, disk: str) -> Iterator[None]:
        yield

    def vhost_user(self, disk: str) -> AbstractContextManager[Path]:
        """Yields the export's socket."""
        raise NotImplementedError

    def nbd(self, disk: str) -> AbstractContextManager[str]:
        """Yields the export's URI."""
        raise NotImplementedError

    def forget(self, snapshot: str) -> None:
        """Deletes a snapshot, if the store can do that under a writer without waiting."""


class Volumes(Engine):
    """The volumes of one layout in a cluster of csnap."""

    def __init__(self, cluster: Cluster, layout: str, name: str | None = None, disk: str | None = None) -> None:
        self.cluster, self.layout, self.name, self.disk = cluster, layout, name or f"csnap {layout}", disk or layout

    def create(self, size_mib: int) -> None:
        self.cluster.must("volume", "create", self.disk, "--size", f"{size_mib}M", "--layout", self.layout)

    def snapshot(self, name: str) -> None:
        self.cluster.must("snapshot", "create", f"{self.disk}@{name}")

    def clone(self, snapshot: str) -> str:
        self.cluster.must("clone", f"{self.disk}@{snapshot}", f"{self.disk}-{snapshot}")
        return f"{self.disk}-{snapshot}"

    def jobs(self, disk: str, rw: str, depth: int) -> list[str]:
        return ["--name=csnap", "--ioengine=nbd", f"--uri={self.uri(disk)}"]

    def uri(self, disk: str) -> str:
        return f"nbd+unix:///{disk}?socket={self.cluster.dir}/n1/nbd.sock"

    @contextmanager
    def vhost_user(self, disk: str) -> Iterator[Path]:
        yield Path(json.loads(self.cluster.run("--json", "qemu", disk, "--vhost-user").stdout)["socket"])

    @contextmanager
    def nbd(self, disk: str) -> Iterator[str]:
        yield self.uri(disk)

    def forget(self, snapshot: str) -> None:
        self.cluster.must("snapshot", "delete", f"{self.disk}@{snapshot}")


class Rbd(Engine):
    """Images with the default features, without librbd's cache: a write is durable when it is answered."""

    name = "librbd in fio"

    def create(self, size_mib: int) -> None:
        run("rbd", "create", "--size", size_mib, f"volumes/{self.disk}")

    def snapshot(self, name: str) -> None:
        run("rbd", "snap", "create", "--no-progress", f"volumes/{self.disk}@{name}")

    def clone(self, snapshot: str) -> str:
        run("rbd", "snap", "protect", f"volumes/{self.disk}@{snapshot}")
        run("rbd", "clone", f"volumes/{self.disk}@{snapshot}", f"volumes/{self.disk}-{snapshot}")
        return f"{self.disk}-{snapshot}"

    def jobs(self, disk: str, rw: str, depth: int) -> list[str]:
        return ["--name=rbd", "--ioengine=rbd", "--pool=volumes", f"--rbdname={disk}", "--clientname=admin"]


class RbdOverNbd(Rbd):
    name, disk = "RBD through qemu-nbd", "nbd"

    def __init__(self, work: Path, qemu: Path) -> None:
        self.socket, self.qemu = work / "qemu.sock", qemu

    def jobs(self, disk: str, rw: str, depth: int) -> list[str]:
        return ["--name=rbd", "--ioengine=nbd", f"--uri=nbd+unix:///?socket={self.socket}"]

    @contextmanager
    def serving(self, disk: str) -> Iterator[None]:
        image = f"rbd:volumes/{disk}:conf={os.environ['CEPH_CONF']}"
        command = [str(self.qemu / "usr/bin/qemu-nbd"), "-f", "raw", "--cache=none", "-t", "-k", str(self.socket), image]
        env = {**os.environ, "QEMU_MODULE_DIR": str(next(self.qemu.glob("usr/lib/*/qemu")))}
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, env=env) as process:
            try:
                wait_for(self.socket, process, "qemu-nbd")
                yield
            finally:
                process.terminate()
        self.socket.unlink(missing_ok=True)


class Vitastor(Engine):
    """Three OSDs on files, with checksums and real syncs. No monitor runs, so the placement groups are set here."""

    name = "Vitastor"
    PROGRAMS = ("vitastor-osd", "vitastor-cli", "vitastor-disk", "etcd", "etcdctl")
    ETCD = "http://127.0.0.1:12379"
    GROUPS = 24
    CHECKSUMS = ("--data_csum_type", "crc32c", "--csum_block_size", "4096")

    @classmethod
    def is_installed(cls) -> bool:
        return all(shutil.which(program) for program in cls.PROGRAMS)

    @classmethod
    def has_qemu_driver(cls) -> bool:
        if not (cls.is_installed() and shutil.which("qemu-storage-daemon")):
            return False
        probe = ["qemu-storage-daemon", "--blockdev", "node-name=disk,driver=vitastor,no-such-option=1"]
        return "no-such-option" in subprocess.run(probe, check=False, capture_output=True, text=True).stderr

    def __init__(self, harness: Harness, snapshots: int) -> None:
        self.harness, self.snapshots, self.config = harness, snapshots, harness.root / "vitastor.conf"

    def etcdctl(self, *words: str) -> subprocess.CompletedProcess[str]:
        command = ["etcdctl", "--endpoints", self.ETCD, *words]
        return subprocess.run(command, check=False, capture_output=True, text=True, env={**os.environ, "ETCDCTL_API": "3"})

    def put(self, key: str, value: Any) -> None:
        self.harness.wait_until(f"etcd has {key}", lambda: self.etcdctl("put", f"/vitastor/{key}", json.dumps(value)).returncode == 0)

    def cli(self, *words: str) -> None:
        run("vitastor-cli", "--config_path", self.config, *words)

    def create(self, size_mib: int) -> None:
        root, osds = self.harness.root, list(range(1, COPIES + 1))
        # A first write allocates 128 KiB, so every layer may become as large as the disk.
        osd_mib = size_mib * (1 + self.snapshots) + size_mib // 2 + 64
        for osd in osds:
            fill_file(root / f"osd{osd}", osd_mib)
        urls = [f"--listen-client-urls={self.ETCD}", f"--advertise-client-urls={self.ETCD}", "--listen-peer-urls=http://127.0.0.1:12380"]
        self.harness.spawn("etcd", ["etcd", f"--data-dir={root}/etcd", "--max-txn-ops=100000", *urls])
        settings = {"immediate_commit": "none", "client_enable_writeback": False, "use_rdma": False, "etcd_quick_timeout": 5000}
        self.config.write_text(json.dumps({"etcd_address": self.ETCD, **settings}))
        self.put("config/global", settings)
        pool = {"name": "bench", "scheme": "replicated", "pg_size": COPIES, "pg_minsize": 2, "pg_count": self.GROUPS}
        self.put("config/pools", {"1": {**pool, "failure_domain": "osd", "immediate_commit": "none"}})
        groups = {str(group + 1): {"osd_set": osds, "primary": osds[group % COPIES]} for group in range(self.GROUPS)}
        self.put("pg/config", {"items": {"1": groups}})
        for osd in osds:
            # The default metadata area of so small a disk would fill before its journal does.
            reserve = ["--meta_reserve", max(2, 10000 // osd_mib)]
            layout = run("vitastor-disk", "simple-offsets", root / f"osd{osd}", "--format", "options", *self.CHECKSUMS, *reserve).split()
            options = ["--osd_num", str(osd), "--bind_address", "127.0.0.1", "--meta_format", "3", "--disable_data_fsync", "false"]
            self.harness.spawn(f"osd{osd}", ["vitastor-osd", "--config_path", str(self.config), *options, *layout, *self.CHECKSUMS])

        def is_active() -> bool:
            states = self.etcdctl("get", "--prefix", "--print-value-only", "/vitastor/pg/state/1/").stdout.splitlines()
            return [json.loads(state)["state"] for state in states] == [["active"]] * self.GROUPS

        self.harness.wait_until("Vitastor's placement groups are active", is_active)
        self.cli("create", "-s", f"{size_mib}M", self.disk)

    def snapshot(self, name: str) -> None:
        self.cli("snap-create", f"{self.disk}@{name}")

    def clone(self, snapshot: str) -> str:
        self.cli("create", "--parent", f"{self.disk}@{snapshot}", snapshot)
        return snapshot

    def jobs(self, disk: str, rw: str, depth: int) -> list[str]:
        return ["--name=vitastor", "--ioengine=libfio_vitastor.so", f"--conf={self.config}", f"--image={disk}"]

    def blockdev(self, disk: str) -> str:
        return f"driver=vitastor,config-path={self.config},image={disk}"

    @contextmanager
    def exporting(self, command: list[str], socket: Path) -> Iterator[None]:
        with subprocess.Popen(command, stderr=subprocess.DEVNULL) as daemon:
            try:
                wait_for(socket, daemon, "qemu-storage-daemon")
                yield
            finally:
                daemon.terminate()

    @contextmanager
    def vhost_user(self, disk: str) -> Iterator[Path]:
        socket = self.harness.root / "vitastor.sock"
        with self.exporting(storage_daemon(self.blockdev(disk), socket), socket):
            yield socket

    @contextmanager
    def nbd(self, disk: str) -> Iterator[str]:
        socket = self.harness.root / f"vitastor-{disk}.sock"
        command = ["qemu-storage-daemon", "--blockdev", f"node-name=image,{self.blockdev(disk)}"]
        # Without this layer the export would refuse unaligned requests.
        command += ["--blockdev", "node-name=disk,driver=raw,file=image"]
        command += ["--nbd-server", f"addr.type=unix,addr.path={socket}", "--export", "nbd,id=e,node-name=disk,writable=on"]
        with self.exporting(command, socket):
            yield f"nbd+unix:///disk?socket={socket}"


class PlainFiles(Engine):
    """The disk itself: direct I/O to a file for each copy, without a network, checksums or snapshots. A read needs one file."""

    has_snapshots = False

    def __init__(self, work: Path, copies: int) -> None:
        self.name = "three plain files" if copies == COPIES else "a plain file"
        self.files = [work / f"plain{copy}" for copy in range(copies)]

    def create(self, size_mib: int) -> None:
        for file in self.files:
            fill_file(file, size_mib)

    def jobs(self, disk: str, rw: str, depth: int) -> list[str]:
        engine = "psync" if depth == 1 else "io_uring"
        files = self.files[:1] if "read" in rw else self.files
        return [word for file in files for word in (f"--name={file.name}", f"--ioengine={engine}", f"--filename={file}")]
