"""Many small volumes and clones with verifying guests, and an operator who uses every feature on them. An "hour" lasts a second."""

import random
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

import nbd  # type: ignore[import-not-found, import-untyped, unused-ignore]
from guest import BLOCK_BYTES, Image, content
from harness import Failure, log
from launcher import Cluster

BLOCKS = 256
NODES = ["n1", "n2"]
# Beside the schedules, the operator keeps every snapshot, every second and every fourth, until the next of its tier.
TIERS = 3
WRITERS_PER_HOUR = 4


@dataclass
class Tenant:
    """A volume with its guest. Whoever uses the guest holds `lock`."""

    name: str
    node: str
    image: Image
    snapshots: dict[int, Image] = field(default_factory=dict)
    taken: int = 0
    lock: threading.Lock = field(default_factory=threading.Lock)


class Crowd:
    def __init__(self, cluster: Cluster, volumes: int, seed: int) -> None:
        self.cluster, self.random = cluster, random.Random(seed)
        self.done: Counter[str] = Counter()
        # Deletes are repeated until they succeed, because a command may give up during an outage.
        self.garbage: list[tuple[str, str]] = []
        self.is_over = threading.Event()
        self.chores = [self.snapshot, self.migrate, self.snapshot, self.clone, self.snapshot, self.back_up, self.scrub]
        self.golden = self.create("golden", "thin")
        cluster.must("snapshot", "create", "golden@image")
        hourly = max(2, volumes // 50)
        layouts = ["thin", "clone", "thin", "clone", "in-place"]
        self.tenants = [self.create(f"{'hourly' if n < hourly else 'seldom'}-{n}", layouts[n % len(layouts)]) for n in range(volumes)]
        self.hourly = self.tenants[:hourly]
        self.set_policies()
        self.threads = [threading.Thread(target=self.repeat, args=[job], daemon=True) for job in (self.run_guests, self.operate)]
        for thread in self.threads:
            thread.start()

    def set_policies(self) -> None:
        must, root = self.cluster.must, self.cluster.harness.root
        (root / "passphrase").touch(mode=0o600)
        (root / "passphrase").write_text("a passphrase for the soak\n")
        must("repo", "init", "nas", root / "repository", "--passphrase-file", root / "passphrase")
        must("trash", "keep", "5s")
        must("schedule", "set", "hourly-*", "--every", "1s", "--keep", "6", "--backup-to", "nas", "--backup-every", "24s", "--backup-keep", "2")
        # Two processors can take about ten snapshots a second beside everything else.
        seldom = f"{len(self.tenants) // 2}s"
        must("schedule", "set", "seldom-*", "--every", seldom, "--keep", "1")
        must("schedule", "set", "seldom-*5", "--every", seldom, "--keep", "1", "--keep-daily", "2", "--keep-weekly", "2")

    def open(self, name: str, node: str, writes: list[int]) -> Image:
        disk = nbd.NBD()
        disk.add_meta_context("base:allocation")
        disk.set_export_name(name)
        disk.connect_unix(str(self.cluster.dir / node / "nbd.sock"))
        return Image(name, disk, writes.copy(), writes.copy())

    def try_open(self, name: str, node: str, writes: list[int]) -> Image | None:
        try:
            return self.open(name, node, writes)
        except nbd.Error as error:
            log(f"cannot attach {name}: {error}")
            return None

    def try_run(self, *words: str) -> bool:
        result = self.cluster.run(*words)
        if result.returncode != 0:
            log(f"csnap {' '.join(words)}: {result.stderr.strip()}")
        return result.returncode == 0

    def create(self, name: str, layout: str) -> Tenant:
        node = self.random.choice(NODES)
        if layout == "clone":
            self.cluster.must("clone", "golden@image", name)
        else:
            self.cluster.must("volume", "create", name, "--size", str(BLOCKS * BLOCK_BYTES), "--layout", layout)
        image = self.open(f"{name}+shared", node, self.golden.image.writes if layout == "clone" else [0] * BLOCKS)
        # The volume has all its data from the start. A clone keeps its parent's last quarter.
        self.write(image, 0, BLOCKS * 3 // 4 if layout == "clone" else BLOCKS, 1 + self.random.getrandbits(62))
        return Tenant(name, node, image)

    def write(self, image: Image, first: int, count: int, stamp: int) -> None:
        if stamp:
            image.disk.pwrite(b"".join(content(block, stamp) for block in range(first, first + count)), first * BLOCK_BYTES)
        else:
            image.disk.zero(count * BLOCK_BYTES, first * BLOCK_BYTES)
        image.writes[first : first + count] = [stamp] * count

    def use(self, image: Image) -> None:
        count = self.random.choice([1, 1, 2, 9])
        stamp = 0 if self.random.random() < 0.1 else 1 + self.random.getrandbits(62)
        self.write(image, self.random.randint(0, BLOCKS * 3 // 4 - count), count, stamp)
        image.disk.flush()
        image.flushed = image.writes.copy()
        image.check_read(self.random.randint(0, BLOCKS - 64), 64)

    def repeat(self, job: Callable[[], None]) -> None:
        try:
            while not self.is_over.wait(1 - time.monotonic() % 1):
                job()
        except Exception as error:  # noqa: BLE001 - Every error of this thread must fail the test.
            self.cluster.harness.guest_failures.append(f"{job.__name__}: {error!r}")

    def run_guests(self) -> None:
        for tenant in self.hourly + self.random.sample(self.tenants, WRITERS_PER_HOUR):
            with tenant.lock:
                self.use(tenant.image)
                for snapshot in tenant.snapshots.values():
                    snapshot.check_read(self.random.randint(0, BLOCKS - 64), 64)
        self.done["hours with guests"] += 1

    def operate(self) -> None:
        self.chores.append(chore := self.chores.pop(0))
        self.done[chore.__name__] += chore(self.random.choice(self.tenants if chore == self.migrate else self.hourly))
        for kind, name in self.garbage.copy():
            result = self.cluster.run("--json", kind, "delete", name)
            if result.returncode == 0 or "not_found" in result.stdout + result.stderr:
                self.garbage.remove((kind, name))

    def snapshot(self, tenant: Tenant) -> bool:
        tenant.taken += 1
        name, tier = f"{tenant.name}@kept-{tenant.taken}", max(tier for tier in range(TIERS) if tenant.taken % 2**tier == 0)
        with tenant.lock:
            new = self.try_run("snapshot", "create", name) and self.try_open(name, self.random.choice(NODES), tenant.image.writes)
            if not new:
                self.garbage.append(("snapshot", name))
                return False
            old, tenant.snapshots[tier] = tenant.snapshots.get(tier), new
        if old:
            old.check_all()
            old.disk.shutdown()
            self.garbage.append(("snapshot", old.name))
        return True

    def migrate(self, tenant: Tenant) -> bool:
        node = NODES[1 - NODES.index(tenant.node)]
        with tenant.lock:
            if not (moved := self.try_open(tenant.image.name, node, tenant.image.writes)):
                return False
            tenant.image.disk.flush()
            moved.check_all()
            tenant.image.disk.shutdown()
            tenant.image, tenant.node = moved, node
        return True

    def clone(self, tenant: Tenant) -> bool:
        """A clone is used, and goes to the trash."""
        if not (parent := tenant.snapshots.get(0)):
            return False
        name = f"trial-{self.random.getrandbits(32)}"
        self.garbage.append(("volume", name))
        if not (image := self.try_run("clone", parent.name, name) and self.try_open(name, tenant.node, parent.writes)):
            return False
        self.use(image)
        image.check_all()
        image.disk.shutdown()
        return True

    def back_up(self, tenant: Tenant) -> bool:
        """The backup is incremental while its last snapshot is kept."""
        file = self.cluster.harness.root / f"{tenant.name}.raw"
        newest = max(tenant.snapshots.values(), key=lambda image: int(image.name.rpartition("-")[2]), default=None)
        if not newest or not self.try_run("backup", newest.name, str(file)):
            return False
        if file.read_bytes() != b"".join(content(block, stamp) for block, stamp in enumerate(newest.writes)):
            raise Failure(f"the backup of {newest.name} has wrong data")
        return True

    def scrub(self, tenant: Tenant) -> bool:
        return any(self.try_run("snapshot", "verify", image.name) for image in list(tenant.snapshots.values()))

    def finish(self) -> None:
        self.is_over.set()
        self.cluster.harness.wait_until("the guests have stopped", lambda: not any(thread.is_alive() for thread in self.threads))
        for pattern in ["hourly-*", "seldom-*", "seldom-*5"]:
            self.cluster.must("schedule", "remove", pattern)
        for tenant in [self.golden, *self.tenants]:
            for image in [tenant.image, *tenant.snapshots.values()]:
                image.check_all()
                image.disk.shutdown()
        log(", ".join(f"{what}: {count}" for what, count in self.done.items()))
        if never := [chore.__name__ for chore in self.chores if not self.done[chore.__name__]]:
            raise Failure(f"never succeeded: {' '.join(never)}")
        if "hourly-0" not in self.cluster.must("repo", "show", "nas"):
            raise Failure("the schedule has made no backup")
        self.cluster.must("repo", "verify", "nas")
        self.cluster.must("scrub")
