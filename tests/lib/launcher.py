"""Starts the clusters of the Python tests and benchmarks, and runs commands on them."""

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

from harness import TIMEOUT_SECONDS, Failure, Harness


class Cluster:
    """A cluster on this machine. Either `csnap up` runs its daemons, or the harness runs each of them."""

    def __init__(self, harness: Harness, binary: str) -> None:
        self.harness, self.binary = harness, binary
        self.dir = harness.root / "cluster"
        self.env: dict[str, str] = {}

    def command(self, *words: str | Path) -> list[str]:
        return [self.binary, "--dir", str(self.dir), *map(str, words)]

    def run(self, *words: str | Path) -> subprocess.CompletedProcess[str]:
        """Runs a command that may fail."""
        command = self.command(*words)
        try:
            return subprocess.run(command, check=False, capture_output=True, text=True, timeout=2 * TIMEOUT_SECONDS, env=os.environ | self.env)
        except subprocess.TimeoutExpired as error:
            raise Failure(f"csnap {' '.join(map(str, words))} hangs") from error

    def must(self, *words: str | Path) -> str:
        """Returns the output of a command that must succeed."""
        result = self.run(*words)
        if result.returncode != 0:
            raise Failure(f"csnap {' '.join(map(str, words[:8]))}: {result.stderr.strip()}")
        return result.stdout

    def status(self) -> Any:
        return json.loads(self.must("status", "--json"))

    def up(self, nodes: int, *options: str) -> str:
        """Starts `csnap up`, and returns what it has printed once the cluster serves."""
        options = options if "--nbd" in options else ("--nbd", "none", *options)
        self.harness.spawn("up", [self.binary, "--dir", str(self.dir), "up", "--nodes", str(nodes), *options])

        def printed() -> str:
            return self.harness.output("up")

        self.harness.wait_until("the cluster serves", lambda: "nbd+unix" in printed() and self.serves(nodes))
        return printed()

    def down(self) -> None:
        if "up" in self.harness.running:
            self.harness.stop("up")

    def serves(self, nodes: int) -> bool:
        """Whether there is a server, and `nodes` nodes have an exporter and a server process."""
        status = json.loads(self.run("status", "--json").stdout or "{}")
        ready = [node for node in status.get("nodes") or [] if node["state"] == "up" and node["nbd"] and node["server_pid"]]
        return (status.get("server") or {}).get("state") == "serving" and len(ready) == nodes

    def is_whole(self, nodes: int) -> bool:
        """As `serves`, and every lockd is in the group."""
        return self.serves(nodes) and self.run("lockd", "show").stdout.count("follows") == nodes - 1

    def install(self, binary: str) -> None:
        """Replaces the cluster's binary as a package upgrade would. Running daemons keep the old one."""
        unpacked = Path(shutil.copy(binary, self.harness.root / "unpacked"))
        self.binary = str(unpacked.rename(self.harness.root / "csnap"))

    def config(self, daemon: str, node: str) -> Path:
        """The file that `csnap up` writes for the agent, the lockd or the store of a node."""
        return self.dir / (node if daemon == "agent" else f"{daemon}{node[1:]}") / f"{daemon}.toml"

    def add_tls(self, nodes: list[str]) -> None:
        """Gives certificates to the commands, and to the daemons whose files `csnap up` has written."""

        def table(role: str, name: str) -> str:
            self.must("cert", role, name)
            files = self.dir / f"{role}-{name}"
            return f"\n[tls]\nca = '{self.dir}/ca.pem'\ncert = '{files}.pem'\nkey = '{files}.key'\n"

        self.must("cert", "ca", self.dir)
        for node in nodes:
            of_node = table("node", node)
            for daemon, text in [("agent", of_node), ("store", of_node), ("lockd", table("lockd", node))]:
                if (config := self.config(daemon, node)).exists():
                    config.write_text(config.read_text() + text)
        (self.dir / "operator.toml").write_text(table("operator", "admin"))
        self.env["CSNAP_TLS"] = str(self.dir / "operator.toml")

    def restart(self, daemon: str, node: str) -> None:
        """Starts one daemon without `csnap up`, after stopping it if it runs."""
        name = f"{daemon}-{node}"
        if name in self.harness.running:
            self.harness.stop(name)
        self.harness.spawn(name, [self.binary, daemon, "--config", str(self.config(daemon, node))])

    def start_daemons(self, nodes: list[str]) -> None:
        """Starts the agent and the lockd of each node, from the files that an earlier `csnap up` wrote."""
        for daemon in ["lockd", "agent"]:
            for node in nodes:
                self.restart(daemon, node)
        self.harness.wait_until("the cluster is whole", lambda: self.is_whole(len(nodes)))
