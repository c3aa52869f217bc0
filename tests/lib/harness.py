"""Supervised processes, a log of actions, and private namespaces, for the Python tests and benchmarks."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

# Long enough for a full copy and for TCP to recover from a partition, on a busy machine.
TIMEOUT_SECONDS = 90
BEGAN = time.monotonic()


class Failure(Exception):
    """csnap broke a promise."""


def log(text: str) -> None:
    print(f"{time.monotonic() - BEGAN:7.2f} {text}\n", end="", flush=True)


class Harness:
    """Runs daemons, and notices a failure of any of them or of a guest while it waits."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self.mounts: list[Path] = []
        self.guest_failures: list[str] = []

    def spawn(self, name: str, command: list[str], group: int | None = None) -> None:
        with (self.root / f"{name}.log").open("a") as output:
            print(f"-- started at {time.monotonic() - BEGAN:.2f} in the log of actions", file=output, flush=True)
            self.running[name] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, group=group)

    def output(self, name: str) -> str:
        """What a process has printed since it was last started."""
        return (self.root / f"{name}.log").read_text(errors="replace").rpartition("-- started at")[2]

    def stop(self, name: str, how: signal.Signals = signal.SIGTERM) -> None:
        self.check()
        process = self.running.pop(name)
        process.send_signal(how)
        process.send_signal(signal.SIGCONT)
        self.wait_until(f"{name} has stopped", lambda: process.poll() is not None)

    def check(self) -> None:
        if self.guest_failures:
            raise Failure(self.guest_failures[0])
        for name, process in self.running.items():
            if process.poll() is not None:
                last_lines = self.output(name).splitlines()[-3:]
                raise Failure("\n".join([f"{name} exited by itself with status {process.returncode}:", *last_lines]))

    def check_logs(self) -> None:
        """Finds the panics of processes that were being stopped, or that a supervisor restarted."""
        for path in [*self.root.glob("*.log"), *self.root.glob("cluster/**/*.log"), *self.root.glob("cluster/*/log")]:
            for line in path.read_text(errors="replace").splitlines():
                if "panicked at" in line:
                    raise Failure(f"{path}: {line}")

    def holds_within(self, seconds: float, holds: Callable[[], object]) -> bool:
        deadline = time.monotonic() + seconds
        while True:
            self.check()
            if holds():
                return True
            if time.monotonic() >= deadline:
                return False
            time.sleep(0.05)

    def wait_until(self, what: str, holds: Callable[[], object]) -> None:
        if not self.holds_within(TIMEOUT_SECONDS, holds):
            raise Failure(f"waited {TIMEOUT_SECONDS} s in vain until {what}")

    def pause(self, seconds: float) -> None:
        self.holds_within(seconds, lambda: False)


@contextmanager
def isolated(name: str, has_own_network: bool = True) -> Iterator[Harness]:
    """Restarts this program as process 1 of new namespaces. Its ports and firewall are then private, and its exit ends every process."""
    if os.getpid() != 1:
        namespaces = ["--net"] * has_own_network + ["--pid", "--mount-proc", "--fork", "--kill-child"]
        os.execvp("unshare", ["unshare", *namespaces, sys.executable, "-B", *sys.argv])
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    for variable in ["CSNAP_DIR", "CSNAP_LOCKD", "CSNAP_TLS"]:
        os.environ.pop(variable, None)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    harness = Harness(Path(tempfile.mkdtemp(prefix=f"csnap-{name}-")))
    log(f"logs and replicas are in {harness.root} until the test has passed")
    try:
        yield harness
        harness.check_logs()
    except Failure as failure:
        log(f"FAILED: {failure}")
        log(f"kept {harness.root}")
        # A guest may be blocked in libnbd, which an ordinary exit would wait for.
        os._exit(1)
    for daemon in reversed(list(harness.running)):
        harness.stop(daemon)
    for mount in harness.mounts:
        subprocess.run(["umount", "--lazy", mount], check=True)
    shutil.rmtree(harness.root)
