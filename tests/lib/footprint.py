"""What a pool and its daemons take."""

import json
import os
import subprocess
from contextlib import suppress
from pathlib import Path

MIB = 1 << 20


def of_pool(pool: str, skipped: str = "") -> tuple[int, float]:
    """The files or objects of a directory, a replica or a Ceph pool, and their allocated MiB. `skipped` names a subdirectory."""
    if pool.startswith("rados://"):
        name = pool.split("/")[2].rpartition("@")[2]
        pools = json.loads(subprocess.run(["rados", "df", "--format=json"], check=True, capture_output=True).stdout)["pools"]
        return next((found["num_objects"], found["size_bytes"] / MIB) for found in pools if found["name"] == name)
    blocks = []
    for directory, _, names in os.walk(pool):
        for name in names if Path(directory).name != skipped else []:
            with suppress(FileNotFoundError):
                blocks.append(Path(directory, name).stat().st_blocks)
    return len(blocks), sum(blocks) * 512 / MIB


def of_daemons(root: Path) -> dict[str, tuple[int, float]]:
    """The descriptors and private MiB of each kind of daemon whose configuration is under `root`."""
    totals: dict[str, tuple[int, float]] = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, IndexError):
            words = (process / "cmdline").read_text().split("\0")
            if "--config" in words and words[words.index("--config") + 1].startswith(str(root)):
                private_kib = int((process / "status").read_text().split("RssAnon:")[1].split()[0])
                descriptors, mib = totals.get(words[1], (0, 0))
                totals[words[1]] = (descriptors + len(list((process / "fd").iterdir())), mib + private_kib / 1024)
    return totals
