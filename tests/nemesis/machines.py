"""Machines that run a real systemd, each in namespaces of its own, on a bridge without a route out."""

import json
import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any

from harness import Failure, Harness, log
from launcher import Cluster


def sh(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True)


class Machine(Cluster):
    """Its csnap commands run in the machine, as root."""

    def __init__(self, site: "Site", name: str, address: str) -> None:
        super().__init__(site.harness, "csnap")
        self.site, self.name, self.address = site, name, address
        self.home = site.harness.root / f"machine-{len(site.all)}-{name}"
        self.cgroup = site.cgroup / self.home.name
        self.pid = 0

    def boot(self) -> None:
        self.cgroup.mkdir(parents=True)
        enter = f'echo $$ >{self.cgroup}/cgroup.procs && exec unshare -nmpuiCf --kill-child "$@"'
        self.harness.spawn(self.home.name, ["sh", "-c", enter, "-", str(Path(__file__).with_name("boot")), str(self.home), str(self.site.shared)])
        find = ["pgrep", "--parent", str(self.harness.running[self.home.name].pid)]
        self.harness.wait_until(f"{self.name} starts", lambda: subprocess.run(find, check=False, capture_output=True).stdout)
        self.pid = int(subprocess.check_output(find))
        sh(f"""ip link add v{self.pid} master bridge0 up type veth peer name eth0 netns {self.pid}
            nsenter -n -t {self.pid} sh -ec 'ip link set lo up; cd /proc/sys/net/ipv4/conf/eth0; echo 1 | tee promote_secondaries >arp_notify
                ip link set eth0 up; ip address add {self.address}/24 dev eth0'""")
        comm = Path(f"/proc/{self.pid}/comm")
        self.harness.wait_until(f"{self.name} boots", lambda: comm.read_text() == "systemd\n" and self.path("run/systemd/private").exists())
        (self.dir / self.name).unlink(missing_ok=True)
        (self.dir / self.name).symlink_to(self.path("run/csnap"))

    def power_off(self) -> None:
        log(f"{self.name} loses power")
        sh(f"ip link delete v{self.pid}")
        outer = self.harness.running.pop(self.home.name)
        os.kill(self.pid, signal.SIGKILL)
        outer.wait()
        self.pid = 0
        subprocess.run(["find", self.cgroup, "-type", "d", "-delete"], check=False)

    def path(self, path: str) -> Path:
        return Path(f"/proc/{self.pid}/root") / path

    def inside(self, *words: str | Path) -> list[str]:
        return ["nsenter", "-t", str(self.pid), "-m", "-n", "-p", "-r", "-w", "env", "-i", "-C", "/srv", "PATH=/usr/sbin:/usr/bin", *map(str, words)]

    def command(self, *words: str | Path) -> list[str]:
        return self.inside("csnap", *words)

    def sh(self, script: str) -> str:
        result = subprocess.run(self.inside("sh", "-ec", script), check=False, capture_output=True, text=True)
        if result.returncode != 0:
            raise Failure(f"{self.name}: {script}: {result.stderr}")
        return result.stdout

    def install_package(self, name: str) -> None:
        self.sh(f"dpkg --install --no-triggers --force-unsafe-io /mnt/shared/{name}")

    def refuses(self, why: str, *words: str) -> None:
        result = self.run(*words)
        if result.returncode == 0 or why not in result.stderr:
            raise Failure(f"{self.name}: csnap {' '.join(words)[:60]} should fail with '{why}': {result.stdout}{result.stderr}")

    def members(self) -> Any:
        return {member["node"]: member for member in json.loads(self.must("cluster", "show", "--json"))["members"]}

    def progress(self) -> str:
        """Differs after each step that a change of the members takes here, but not after the renewal of a certificate."""
        config, found = self.path("etc/csnap"), []
        with suppress(OSError):
            found += sorted(path.name for path in config.iterdir() if not path.name.startswith("."))
            members = json.loads((config / "members.json").read_text())["members"]
            found += [f"{name} {member['address']} {member['state']} {member['duties']}" for name, member in members.items()]
            found += [(config / "applied.json").read_text()]
        return "\n".join(found)


class Site:
    """All machines of a test."""

    def __init__(self, harness: Harness) -> None:
        self.harness, self.shared = harness, harness.root / "shared"
        self.all: list[Machine] = []
        mounts = (line.split() for line in Path("/proc/mounts").read_text().splitlines())
        self.cgroup = Path(next(mount[1] for mount in mounts if mount[2] == "cgroup2")) / harness.root.name
        self.addresses = (f"10.0.0.{number}" for number in range(1, 255))
        self.shared.mkdir()
        (harness.root / "cluster").mkdir()
        sh("ip link add bridge0 up type bridge")

    def add(self, name: str, package: str, address: str | None = None) -> Machine:
        machine = Machine(self, name, address or next(self.addresses))
        self.all.append(machine)
        machine.boot()
        machine.install_package(package)
        return machine

    def running(self) -> list[Machine]:
        return [machine for machine in self.all if machine.pid]

    def close(self) -> None:
        for machine in self.running():
            machine.power_off()
        with suppress(OSError):
            self.cgroup.rmdir()
        for path in self.harness.root.glob("machine-*/disk/*.log"):
            path.rename(self.harness.root / f"{path.parents[1].name}-{path.name}")
