"""The systems that are compared: how each is started, snapshotted and stopped."""
import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import cache
import fio

ROOT = Path(__file__).resolve().parents[3]
sys.path.append(str(ROOT / "tests" / "lib"))
from harness import Harness  # noqa: E402
from launcher import Cluster  # noqa: E402


def directory(text):
    """An argument that names a directory."""
    if not Path(text).is_dir():
        raise argparse.ArgumentTypeError(f"{text} is no directory")
    return Path(text)


class Tools:
    """Everything that must be installed; says what is missing before anything starts."""

    def __init__(self):
        metadata = subprocess.run(
            ["cargo", "metadata", "--format-version", "1", "--no-deps"], cwd=ROOT, capture_output=True, text=True,
            check=True)
        target = Path(json.loads(metadata.stdout)["target_directory"])
        self.csnap = os.environ.get("CSNAP_BIN", str(target / "release" / "csnap"))
        self.ceiling = os.environ.get("CSNAP_CEILING", str(target / "release" / "csnap-ceiling"))
        missing = [t for t in ("fio", "nbdkit", "nbdcopy", "qemu-nbd", "qemu-img") if not shutil.which(t)]
        if missing:
            raise SystemExit(f"missing: {', '.join(missing)}; Debian has them in fio, nbdkit, libnbd-bin, qemu-utils")
        if not Path(self.csnap).exists():
            raise SystemExit("no csnap binary: run cargo build --release first")


def wait_for(path, process, what):
    """Until a socket is there, or the process that should make it is not."""
    deadline = time.monotonic() + 30
    while not Path(path).exists():
        if process.poll() is not None or time.monotonic() > deadline:
            raise SystemExit(f"{what} did not start")
        time.sleep(0.01)


def fill_caches(systems, size_mib):
    """Lets the kernel forget how the disks came into being; then each is read from end to end as a guest does, and kept in memory."""
    os.sync()
    Path("/proc/sys/vm/drop_caches").write_text("3")
    for system in systems:
        fio.finish(fio.start(system.uri, "read", "1M", 4, size_mib))
        for disk in system.disks():
            cache.keep(disk)


def cpu_seconds_of(pids):
    """Processor time that these processes have taken, in the kernel too."""
    fields = [Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split() for pid in pids]
    return sum(int(each[11]) + int(each[12]) for each in fields) / os.sysconf("SC_CLK_TCK")


def write_raw(path, size_mib):
    """A fully written raw disk."""
    block = os.urandom(1 << 20)
    with open(path, "wb") as disk:
        for _ in range(size_mib):
            disk.write(block)
        os.fsync(disk.fileno())


class System:
    """A server of one disk on a unix socket."""
    has_snapshots = False
    direct = False  # set before the start: bypass the page cache, as a server on shared storage must

    def __init__(self, tools, work, name):
        self.tools, self.work, self.name = tools, work, name
        self.process = None
        work.mkdir(parents=True)
        self.socket = work / "nbd.sock"

    @property
    def uri(self):
        return f"nbd+unix:///?socket={self.socket}"

    def start(self, size_mib: int) -> None:
        """Creates a fully written disk, and serves it."""
        raise NotImplementedError

    def pids(self):
        """The processes between a guest and its data."""
        return [self.process.pid]

    def cpu_seconds(self):
        return cpu_seconds_of(self.pids())

    def disks(self):
        """The files that have the disk's data."""
        return [self.work / "disk"]

    def settle(self):
        """Until nothing of what was asked for is still being done."""

    def spawn(self, command):
        log = open(self.work / "log", "ab")
        self.process = subprocess.Popen(command, stdout=log, stderr=log)
        wait_for(self.socket, self.process, self.name)

    def stop(self):
        if self.process and self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
            try:
                self.process.wait(timeout=20)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()


class Nbdkit(System):
    """nbdkit's file plugin: a raw file, threads, nothing else."""

    def __init__(self, tools, work):
        super().__init__(tools, work, "nbdkit")

    def start(self, size_mib):
        write_raw(self.work / "disk", size_mib)
        # The plugin has no direct I/O. With cache=none it evicts what it has read or written.
        uncached = ["cache=none"] if self.direct else []
        self.spawn(["nbdkit", "-f", "-U", str(self.socket), "file", str(self.work / "disk"), *uncached])


class Ceiling(System):
    """The bare loop of tests/benches/ceiling, on a raw file."""

    def start(self, size_mib: int) -> None:
        if not Path(self.tools.ceiling).exists():
            raise SystemExit("no csnap-ceiling binary: run cargo build --release -p csnap-ceiling first")
        write_raw(self.work / "disk", size_mib)
        direct = ["--direct"] if self.direct else []
        self.spawn([self.tools.ceiling, str(self.socket), str(self.work / "disk"), *direct])


class QemuNbd(System):
    """qemu-nbd with a raw or qcow2 disk; internal snapshots are made while it is stopped, as they must be."""

    def __init__(self, tools, work, form, name=None, options=None):
        super().__init__(tools, work, name or form)
        self.form, self.disk, self.options = form, work / "disk", options
        self.has_snapshots = form == "qcow2"

    def start(self, size_mib):
        if self.form == "raw":
            write_raw(self.disk, size_mib)
        else:
            raw = self.work / "source"
            write_raw(raw, size_mib)
            options = ["-o", self.options] if self.options else []
            subprocess.run(["qemu-img", "convert", "-f", "raw", "-O", "qcow2", *options, raw, self.disk], check=True)
            raw.unlink()
        self.serve()

    def serve(self):
        self.socket.unlink(missing_ok=True)
        caching = ["--cache=none", "--aio=io_uring"] if self.direct else ["--cache=writeback"]
        self.spawn(["qemu-nbd", "-f", self.form, "-k", str(self.socket), "-t", *caching, str(self.disk)])

    def edit(self, *arguments):
        self.stop()
        subprocess.run(["qemu-img", "snapshot", *arguments, str(self.disk)], check=True)
        self.serve()

    def snapshot(self, name):
        self.edit("-c", name)

    def drop_snapshot(self, name):
        self.edit("-d", name)

    def revert(self, name):
        """Back to before the snapshot was made."""
        self.edit("-a", name)
        self.drop_snapshot(name)


def write_level(disk, form, level, levels, size_mib):
    """Writes one MiB of every so many: what a level of a chain of clones holds of its disk."""
    writes = [word for at in range(level, size_mib, levels + 1) for word in ("-c", f"write -q -P {level} {at}M 1M")]
    subprocess.run(["qemu-io", "-f", form, *writes, str(disk)], check=True)


class Qcow2Chain(QemuNbd):
    """A qcow2 disk with backing files, each of which has its share of the data; a snapshot is one more."""

    def __init__(self, tools, work, name, levels, options=None):
        super().__init__(tools, work, "qcow2", name, options)
        self.levels = levels

    def start(self, size_mib):
        super().start(size_mib)
        self.stop()
        for level in range(1, self.levels + 1):
            self.add(self.work / f"level{level}")
            write_level(self.disk, "qcow2", level, self.levels, size_mib)
        self.serve()

    def add(self, above):
        options = ["-F", "qcow2", "-b", str(self.disk), *(["-o", self.options] if self.options else [])]
        subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", *options, above], check=True)
        self.disk = above

    def disks(self):
        return [self.work / "disk", *self.work.glob("level*")]

    def snapshot(self, name):
        self.stop()
        self.below = self.disk
        self.add(self.work / name)
        self.serve()

    def revert(self, name):
        self.stop()
        (self.work / name).unlink()
        self.disk = self.below
        self.serve()


class Csnap(System):
    """`csnap up` with one node, or more; node 1 exports the disk."""
    has_snapshots = True

    def __init__(self, tools, work, name, layout="in-place", chunk=None):
        super().__init__(tools, work, name)
        self.layout, self.chunk, self.top = layout, chunk, "disk"
        self.cluster = Cluster(Harness(work), tools.csnap)
        self.csnap, self.status, self.up, self.stop = self.cluster.must, self.cluster.status, self.cluster.up, self.cluster.down
        self.data = self.cluster.dir
        self.socket = self.data / "nbd.sock"

    @property
    def uri(self):
        return self.uri_of(self.top)

    def disks(self):
        """The files that the measured volume lies in: not the clones and layers that hold next to nothing."""
        stats = ((head, os.stat(str(head).removesuffix(".sums"))) for head in (self.data / "pool" / "head").iterdir())
        return [head for head, stat in stats if stat.st_size and stat.st_blocks * 512 > stat.st_size / 64]

    def uri_of(self, volume):
        return f"nbd+unix:///{volume}?socket={self.socket}"

    def start(self, size_mib, nodes=1):
        if self.direct:
            self.csnap("pool", "create", "--shared", str(self.data / "pool"))
        self.up(nodes)
        raw = self.work / "source"
        write_raw(raw, size_mib)
        chunk = ["--chunk", self.chunk] if self.chunk else []
        self.csnap("volume", "create", "disk", "--layout", self.layout, *chunk, "--from", str(raw))
        raw.unlink()

    def pids(self):
        status = self.status()
        return [status["server"]["pid"], status["nodes"][0]["export_pid"]]

    def volume(self, name="disk"):
        return json.loads(self.csnap("--json", "volume", "show", name))

    def snapshot(self, *names, volume=None):
        for name in names:
            self.csnap("snapshot", "create", f"{volume or self.top}@{name}")

    def drop_snapshot(self, *names, volume=None):
        self.csnap("snapshot", "delete", *(f"{volume or self.top}@{name}" for name in names))

    def revert(self, name):
        """Back to before the volume's only snapshot was made."""
        self.settle()
        # A baseline of release 0.4 needs no consent, and lacks the option.
        force = ["--force"] if "--force" in self.csnap("snapshot", "rollback", "--help") else []
        self.csnap("snapshot", "rollback", *force, f"{self.top}@{name}")
        rows = json.loads(self.csnap("--json", "snapshot", "list", self.top))
        self.drop_snapshot(*(row["snapshot"] for row in reversed(rows)))

    def store_mib(self):
        """What the store of snapshots takes on disk."""
        done = subprocess.run(["du", "-sk", str(self.data / "pool" / "store")], capture_output=True, text=True)
        return int(done.stdout.split()[0]) / 1024  # files that vanish meanwhile are no error

    def settle(self):
        """Until the last guest has left and nothing is reaped or given back any more."""
        looks = []

        def at_rest():
            status = self.status()
            if status["pool"] is None or any(volume["attached"] for volume in status["volumes"]):
                return False
            looks.append((status["pool"]["used_bytes"], status["pool"]["held_bytes"], self.store_mib()))
            time.sleep(0.1)
            # What is used may go on growing for long, by the sums of thousands of layers.
            last = looks[-3:]
            return len(last) == 3 and last == sorted(last) and len({look[1:] for look in last}) == 1

        wait_until(f"{self.name} is at rest", at_rest)

    def await_sums(self):
        """Until all layers have their sums but the one of each volume that is written: the server makes those of some twenty small ones a second."""
        volumes = len(self.status()["volumes"])

        def are_made():
            time.sleep(0.5)
            names = os.listdir(self.data / "pool" / "head")
            return len(names) - 2 * sum(name.endswith(".sums") for name in names) <= volumes

        wait_until(f"{self.name} has its sums", are_made, seconds=3600)


def wait_until(what, holds, seconds=300):
    """Looks often; gives up the whole measurement when it takes too long."""
    deadline = time.monotonic() + seconds
    while not holds():
        if time.monotonic() > deadline:
            raise SystemExit(f"waited too long until {what}")
        time.sleep(0.01)
