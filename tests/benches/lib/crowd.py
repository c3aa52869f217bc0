"""Many guests at once, each reading its own clone of one image."""

import json
import re
import statistics
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from systems import Csnap, Qcow2Chain

GUESTS = 50
DEPTH = 8

# Guests attach meanwhile, and learn where their data lies.
RAMP_MS = 700


@dataclass
class Crowd:
    uris: list[str]
    # The processes that serve the guests' requests.
    pids: list[int]

    def read(self, seconds: float, size_mib: int) -> dict[str, float]:
        """Requests a second of all guests, the slowest guest's share of the mean, and the most threads and memory seen."""
        command = ["fio", "--ioengine=nbd", "--thread", "--output-format=json", "--rw=randread", "--bs=4k", "--norandommap"]
        command += [f"--iodepth={DEPTH}", f"--size={size_mib}M", "--randrepeat=0", "--gtod_reduce=1", "--time_based"]
        command += [f"--ramp_time={RAMP_MS}ms", f"--runtime={round(seconds * 1000)}ms"]
        command += [option for uri in self.uris for option in ("--name=guest", f"--uri={uri}")]
        threads = workers = kib = 0
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as fio:
            while True:
                names = self.thread_names()
                of_kernel = sum(name.startswith("iou-") for name in names)
                threads, workers = max(threads, len(names) - of_kernel), max(workers, of_kernel)
                kib = max(kib, self.total("smaps_rollup", "Pss"))
                try:
                    output, _ = fio.communicate(timeout=0.5)
                    break
                except subprocess.TimeoutExpired:
                    continue
        if fio.returncode:
            raise SystemExit(f"fio failed with {GUESTS} guests")
        rates = [job["read"]["iops"] for job in json.loads(output[output.index("{") :])["jobs"]]
        slowest = min(rates) / statistics.mean(rates)
        return {"figure": sum(rates), "slowest": slowest, "threads": threads, "workers": workers, "mib": kib / 1024}

    def thread_names(self) -> list[str]:
        names = []
        for pid in self.pids:
            for task in Path(f"/proc/{pid}/task").iterdir():
                with suppress(OSError):  # It has just ended.
                    names.append((task / "comm").read_text())
        return names

    def total(self, file: str, key: str) -> int:
        texts = (Path(f"/proc/{pid}/{file}").read_text() for pid in self.pids)
        return sum(int(value) for text in texts for value in re.findall(rf"(?m)^{key}:\s+(\d+)", text))


@contextmanager
def clones(system: Any) -> Iterator[Crowd]:
    """Clones of the system's disk: in csnap's one exporter, or as overlays with a qemu-nbd each."""
    names = [f"guest{number}" for number in range(GUESTS)]
    if isinstance(system, Csnap):
        system.snapshot("image")
        for name in names:
            system.csnap("clone", f"{system.top}@image", name)
        yield Crowd([system.uri_of(name) for name in names], [system.status()["nodes"][0]["export_pid"]])
        return
    system.stop()
    with ExitStack() as stack:
        servers: list[Any] = [Qcow2Chain(system.tools, system.work / name, name, 0, system.options) for name in names]
        for server in servers:
            stack.callback(server.stop)
            server.direct, server.disk = system.direct, system.disk
            server.add(server.work / "overlay")
            server.serve()
        yield Crowd([server.uri for server in servers], [server.process.pid for server in servers])
