"""A guest that writes at a steady rate, and records how long each write takes."""
import json
import signal

import fio
from systems import wait_until

SIZE_MIB = 64
DEPTH = 8
GUEST_IOPS = 1000  # far from saturated


class Guest:
    """fio on node 1's exporter, which logs every write with its time, and goes on after errors."""

    def __init__(self, system):
        self.log = system.work / "guest"
        self.run = fio.start(
            system.uri, "randwrite", "4k", DEPTH, SIZE_MIB, "--time_based", "--runtime=86400",
            f"--rate_iops={GUEST_IOPS}", "--continue_on_error=io",
            f"--write_lat_log={self.log}", "--log_unix_epoch=1", "--disable_slat=1")
        self.writes = []
        wait_until("the guest writes", lambda: system.volume()["attached"])

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.run.poll() is None:
            self.run.kill()
            self.run.communicate()

    def check(self):
        if self.run.poll() is not None:
            raise SystemExit(f"the guest ended: {self.run.communicate()[1].strip()}")

    def stop(self):
        """How many errors it saw."""
        self.check()
        self.run.send_signal(signal.SIGINT)
        out, _ = self.run.communicate()
        for line in self.log.with_name(f"{self.log.name}_clat.1.log").read_text().splitlines():
            ended_ms, took_ns = line.split(",")[:2]
            took_ms = int(took_ns) / 1e6
            self.writes.append((int(ended_ms), took_ms))
        return json.loads(out[out.index("{"):])["jobs"][0]["total_err"]

    def longest_ms(self, from_s, to_s):
        """The longest that a write took that was outstanding between two moments: no gap between completions is longer.
        What a turn stalled ends before the next one begins, since a snapshot waits for it."""
        from_ms, to_ms = from_s * 1000, to_s * 1000
        return max(took_ms for ended_ms, took_ms in self.writes if ended_ms >= from_ms and ended_ms - took_ms <= to_ms)
