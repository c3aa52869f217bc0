"""Three installed hosts with two pools, `csnap web` on the first, and a browser."""

import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from browser import TAB, Browser
from harness import Failure, Harness, log
from launcher import Cluster

MARKUP = "<img src=x onerror=document.title=1><b>bold</b>"
HOSTS = ["n1", "n2", "n3"]
PHONE_WIDTH = 390


@contextmanager
def frozen(*pids: int) -> Iterator[None]:
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    yield
    for pid in pids:
        os.kill(pid, signal.SIGCONT)


class Visit:
    def __init__(self, harness: Harness, csnap: str, screenshots: Path | None) -> None:
        self.harness, self.screenshots, self.hosts = harness, screenshots, {name: Cluster(harness, csnap) for name in HOSTS}
        self.n1 = self.hosts["n1"]
        self.n1.must("cluster", "init", "--replicated", "/srv/csnap", "--out", harness.root / "ca", *(f"{name}=127.0.1.{name[1]}" for name in HOSTS))
        for name, host in self.hosts.items():
            host.dir = harness.root / name / "run/csnap"
            subprocess.run(["mount", "--mkdir", "-t", "tmpfs", "-o", "size=4G", "tmpfs", harness.root / name / "srv"], check=True)
            (harness.root / name / "etc/csnap").mkdir(parents=True)
            self.boot(name)
            host.must("cluster", "install", harness.root / f"ca/{name}.bundle", "--root", harness.root / name)
        self.populate()
        self.url, self.browser = self.serve("web", self.n1), Browser(harness)
        self.browser.emulate(1280, 800, "light")

    def serve(self, name: str, cluster: Cluster) -> str:
        self.harness.spawn(name, cluster.command("web", "--listen", "127.0.0.1:0"))
        self.harness.wait_until("it prints its address", lambda: "open " in self.harness.output(name))
        return self.harness.output(name).split()[-1]

    def boot(self, name: str) -> None:
        self.harness.spawn(name, self.hosts[name].command("cluster", "supervise", self.harness.root / name))

    def kill(self, name: str) -> None:
        """All daemons of a host are in the session of its supervisor."""
        supervisor = self.harness.running.pop(name)
        subprocess.run(["pkill", "--signal", "KILL", "--session", str(supervisor.pid)], check=True)
        supervisor.wait()

    def csnap(self, *lines: str) -> None:
        for line in lines:
            self.n1.must(*line.split())

    def populate(self) -> None:
        self.csnap(f"pool add nas --pool {self.harness.root}/nas", f"repo init vault {self.harness.root}/vault --no-encryption")
        self.csnap("volume create debian --size 20G", "snapshot create debian@v1", "clone debian@v1 web1", "clone debian@v1 db", "snapshot create db@monday")
        self.csnap("clone db@monday db-test", "snapshot create db-test@trial", "volume label web1 tier=gold", "volume label db-test tier=golden")
        self.n1.must("volume", "label", "db", f"note={MARKUP}")
        self.csnap(*(f"volume create vm-{number} --size {number + 1}G" for number in range(50)))

    def start_guest(self, cluster: Cluster, volume: str) -> None:
        load = ["--rw=randrw", "--size=16M", "--rate_iops=120,40", "--rate_process=poisson", "--time_based", "--runtime=1000", "--continue_on_error=all"]
        self.harness.spawn("guest", ["fio", "--name=guest", "--ioengine=nbd", f"--uri={cluster.must('attach', volume).strip()}", *load])

    def go(self, address: str, text: str, selector: str = "main") -> None:
        self.browser.open(self.url + address)
        self.expect_text(text, selector)

    def expect(self, what: str, holds: Callable[[], object]) -> None:
        began = time.monotonic()
        try:
            self.harness.wait_until(what, holds)
        except Failure as failure:
            raise Failure(f"{failure}\n{self.browser.text()}") from failure
        log(f"{what} after {time.monotonic() - began:.1f} s")

    def expect_text(self, text: str, selector: str = "body") -> None:
        self.expect(f"the page shows '{text}'", lambda: text in self.browser.text(selector))

    def texts(self, selector: str) -> Any:
        return self.browser.value(f"[...document.querySelectorAll({json.dumps(selector)})].map(node => node.innerText)")

    def look(self, name: str) -> None:
        backgrounds = set()
        for kind, width, height, scheme in [("phone", PHONE_WIDTH, 1800, "light"), ("dark", 1280, 1400, "dark"), ("light", 1280, 800, "light")]:
            self.browser.emulate(width, height, scheme)
            self.browser.value("scrollTo(0, 0)")
            widest = "Math.max(...[document.documentElement, ...document.querySelectorAll('table')].map(it => it.scrollWidth))"
            assert self.browser.value(widest) <= width, f"{name} is too wide for {kind}"
            backgrounds.add(self.browser.value("getComputedStyle(document.body).backgroundColor"))
            if self.screenshots:
                self.browser.screenshot(self.screenshots / f"{name}-{kind}.png")
        assert len(backgrounds) == 2

    def tab_to(self, condition: str) -> None:
        self.browser.value("document.querySelector('main').focus()")
        for _ in range(60):
            self.browser.press(TAB)
            if self.browser.value(f"document.activeElement.{condition}"):
                return
        raise Failure(f"the keyboard reaches nothing with {condition}")

    def run_commands(self, names: list[str]) -> list[str]:
        """Types the names into the page's fields, and runs each of its commands as it is copied."""
        assert self.browser.value("document.querySelectorAll('.command button:disabled').length") == len(names)
        for label, name in zip(self.browser.value("[...document.querySelectorAll('.command input')].map(it => it.dataset.field)"), names, strict=True):
            self.tab_to(f"dataset.field == '{label}'")
            self.browser.press(name)
        lines = self.browser.value("[...document.querySelectorAll('.command button')].map(it => it.dataset.copy)")
        for line in lines:
            self.run_line(line)
        return list(lines)

    def run_line(self, line: str) -> None:
        log(line)
        subprocess.run(["sh", "-c", f'csnap() {{ "$0" "$@"; }}; {line}', self.n1.binary], check=True, stdout=subprocess.DEVNULL)
