"""Three nodes with an agent, a server, an exporter and a replica of lockd or etcd each, on this machine: every daemon
started from its configuration file alone."""
import json
import os
import signal

from groups import REPLICAS
from systems import Cluster, Harness, wait_until


class Nodes:
    """Three nodes whose agents use the replicas of a group."""

    def __init__(self, binary, work, group):
        self.cluster, self.group = Cluster(Harness(work), binary), group
        self.status, self.agents = self.cluster.status, self.cluster.harness.running

    def start(self):
        self.group.start()
        pool = self.cluster.dir / "pool"
        self.cluster.must("pool", "create", pool)
        for n in range(1, REPLICAS + 1):
            home = self.cluster.dir / f"n{n}"
            home.mkdir()
            (home / "agent.toml").write_text(
                f'node = "n{n}"\npool = "{pool}"\n'
                f'agent_sock = "{home}/agent.sock"\nnbd_unix = "{home}/nbd.sock"\nstate = "{home}/state"\n'
                + self.group.agent_lines())
            self.cluster.restart("agent", f"n{n}")
        self.wait_whole()

    def node(self, n):
        nodes = self.status()["nodes"]
        return next((node for node in nodes if node["id"] == f"n{n + 1}"), None)

    def serving(self):
        """The node that serves."""
        return int(self.status()["server"]["node"][1:]) - 1

    def is_whole(self):
        if not self.cluster.serves(REPLICAS):
            return False
        status = self.status()
        return all(node["standby_ready"] or node["id"] == status["server"]["node"] for node in status["nodes"])

    def wait_whole(self):
        wait_until("every node is ready", self.is_whole, 60)

    def processes(self, n):
        """Agent, server, exporter and replica of a node."""
        node = self.node(n)
        pids = (self.agents[f"agent-n{n + 1}"].pid, node["server_pid"], node["export_pid"], self.group.pids()[n])
        return [pid for pid in pids if pid]

    def place_server(self, with_leader):
        """The server on the node whose replica leads, or on another one."""
        leader = self.group.wait_for_leader()
        if (self.serving() == leader) != with_leader:
            to = leader if with_leader else (leader + 1) % REPLICAS
            self.cluster.must("server", "move", f"n{to + 1}")
            self.wait_whole()

    def repair(self, n):
        """A node that was lost comes back."""
        self.agents.pop(f"agent-n{n + 1}").wait()
        self.group.kill(n)
        self.group.restart(n)
        self.cluster.restart("agent", f"n{n + 1}")
        self.wait_whole()

    def stop(self):
        """Agents end by themselves, and their servers with them; exporters would outlive them."""
        status = json.loads(self.cluster.run("status", "--json").stdout or '{"nodes": []}')
        exporters = [node["export_pid"] for node in status["nodes"] if node["export_pid"]]
        for agent in self.agents.values():
            agent.terminate()
            agent.wait()
        end(exporters)
        self.group.stop()


def end(pids):
    """Kills whatever is left of some processes."""
    for pid in pids:
        try:
            os.kill(pid, signal.SIGKILL)
        except ProcessLookupError:
            pass
