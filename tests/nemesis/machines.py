"""Machines that run a real systemd, each in namespaces of its own, on a bridge without a route out."""

import json
import os
import shutil
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from harness import TIMEOUT_SECONDS, Failure, Harness, log
from launcher import Cluster


def sh(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True)


def kill(command: subprocess.Popen[bytes]) -> None:
    """Also reaps the child of nsenter, without which its machine could not end."""
    os.killpg(command.pid, signal.SIGKILL)
    command.wait()
    with suppress(ChildProcessError):
        os.waitpid(-command.pid, 0)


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
        self.set_frozen(False)
        outer.wait()
        self.pid = 0
        subprocess.run(["find", self.cgroup, "-type", "d", "-delete"], check=False)

    def set_frozen(self, is_frozen: bool) -> None:
        (self.cgroup / "cgroup.freeze").write_text(str(int(is_frozen)))

    def path(self, path: str) -> Path:
        return Path(f"/proc/{self.pid}/root") / path

    def nbd_socket(self) -> Path:
        return self.path("run/csnap/nbd.sock")

    def inside(self, *words: str | Path) -> list[str]:
        return ["nsenter", "-t", str(self.pid), "-m", "-n", "-p", "-r", "-w", "env", "-i", "-C", "/srv", "PATH=/usr/sbin:/usr/bin", *map(str, words)]

    def command(self, *words: str | Path) -> list[str]:
        return self.inside("csnap", *words)

    def sh(self, script: str) -> str:
        result = subprocess.run(self.inside("sh", "-ec", script), check=False, capture_output=True, text=True)
        if result.returncode != 0:
            raise Failure(f"{self.name}: {script}: {result.stderr}")
        return result.stdout

    def secret_file(self, text: str) -> str:
        """Writes a new private file on this machine, and returns its path there."""
        name = self.sh("mktemp /srv/secret.XXXXXX").strip()
        self.path(name.lstrip("/")).write_text(text)
        return name

    def install_package(self, name: str) -> None:
        self.sh(f"dpkg --install --no-triggers --force-unsafe-io /mnt/shared/{name}")

    def refuses(self, why: str, *words: str) -> None:
        result = self.run(*words)
        if result.returncode == 0 or why not in result.stderr:
            raise Failure(f"{self.name}: csnap {' '.join(words)[:60]} should fail with '{why}': {result.stdout}{result.stderr}")

    def expect_health(self) -> None:
        if not self.harness.holds_within(TIMEOUT_SECONDS, lambda: self.run("health").returncode == 0):
            raise Failure(f"{self.name} is not healthy: {self.run('health').stdout}")

    def expect_unit(self, unit: str, state: str) -> None:
        """Also waits out the 90 s that a mount gets."""
        if not self.harness.holds_within(90 + TIMEOUT_SECONDS, lambda: self.sh(f"systemctl is-active '{unit}' || true").strip() == state):
            raise Failure(f"{unit} is not {state} on {self.name}")

    def members(self) -> Any:
        return {member["node"]: member for member in json.loads(self.must("cluster", "show", "--json"))["members"]}

    def progress(self) -> str:
        """Differs after each step that a change of the members takes here, but not after the renewal of a certificate."""
        config, found = self.path("etc/csnap"), []
        with suppress(OSError):
            found += sorted(str(path) for path in [*config.iterdir(), *config.glob("pools/*/*")] if not path.name.startswith("."))
            record = json.loads((config / "members.json").read_text())
            found += [f"{name} {member['address']} {member['state']} {member['duties']}" for name, member in record["members"].items()]
            found += [str(record.get(key)) for key in ["authority", "pools", "recovery", "unfenced"]]
            found += [(config / "applied.json").read_text()]
        return "\n".join(found)


class Pool(Cluster):
    """A further pool, with the commands of one machine."""

    def __init__(self, machine: Machine, name: str) -> None:
        super().__init__(machine.harness, "csnap")
        self.machine, self.name, self.dir = machine, name, machine.harness.root / f"pool-{name}"
        self.dir.mkdir(exist_ok=True)
        for host in machine.site.running():
            (self.dir / host.name).unlink(missing_ok=True)
            (self.dir / host.name).symlink_to(host.path(f"run/csnap/pools/{name}"))

    def command(self, *words: str | Path) -> list[str]:
        return self.machine.command("--pool-name", self.name, *words)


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

    def share_packages(self, csnap: Path, old: Path | None) -> None:
        """They are called new.deb and old.deb."""
        build: list[str | Path] = [Path(__file__).resolve().parents[2] / "packaging/deb", self.shared]
        package = subprocess.check_output(build, env={**os.environ, "DPKG_DEB_COMPRESSOR_LEVEL": "1", "CSNAP_BIN": str(csnap.resolve())}, text=True)
        Path(package.strip()).rename(self.shared / "new.deb")
        if old:
            shutil.copy(old, self.shared / "old.deb")

    def interrupt(self, host: Machine, *words: str) -> None:
        """Runs a command until it ends without having been killed. After each step, it is killed with the host daemon that took the step."""
        seen, kills = {(machine, machine.progress()) for machine in self.running()}, 0
        output = self.harness.root / "command.out"
        while True:
            with output.open("w") as file:
                command = subprocess.Popen(host.command(*words), stdout=file, stderr=file, start_new_session=True)
            stepped: set[tuple[Machine, str]] = set()
            while command.poll() is None and not stepped and "restarted the" not in output.read_text():
                self.harness.check()
                time.sleep(0.01)
                stepped = {(machine, machine.progress()) for machine in self.running()} - seen
            if command.returncode is not None:
                break
            kill(command)
            for machine, _ in stepped:
                machine.sh("systemctl kill --signal KILL csnap-host || true")
            seen, kills = seen | stepped, kills + 1
        said = f"{host.name}: csnap {' '.join(words)[:48]}, killed {kills} times: {output.read_text().strip()}"
        if command.returncode != 0:
            raise Failure(said)
        log(said)

    def add(self, name: str, package: str, address: str | None = None) -> Machine:
        return self.start(Machine(self, name, address or next(self.addresses)), package)

    def start(self, machine: Machine, package: str) -> Machine:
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
