"""Starves whole hosts of the processor, by stopping and continuing all their daemons in a duty cycle.

Host `s1` runs the store `s1` and the daemons of the node `n1`, and so on. The guests and the commands keep their speed.
Signals work on every kernel, whereas a limit on a cgroup would need a delegated controller.
"""

import json
import os
import random
import signal
import time
from contextlib import suppress
from pathlib import Path

from faults import Nemesis
from guest import Guest
from harness import TIMEOUT_SECONDS, Failure, log
from stores import Stores

SERVICE_WITHIN_SECONDS = 15
DURATIONS_SECONDS = [5, 10, 20, 30]
# The number of slots in a cycle, and the seconds of each. A daemon runs for one slot of each cycle.
CYCLES = [(3, 0.3), (10, 0.1), (20, 0.01), (20, 0.1)]


def daemons_of(stores: Stores, hosts: list[str]) -> list[int]:
    """Finds the daemons by their configuration files, because supervisors replace them. /proc shows only the test's own processes."""
    files = {stores.harness.root / f"{host}.toml" for host in hosts}
    files |= {stores.cluster.config(daemon, f"n{host[1:]}") for host in hosts for daemon in ["agent", "lockd"]}
    arguments, pids = set(map(bytes, files)), []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(FileNotFoundError, ProcessLookupError):
            if not arguments.isdisjoint((process / "cmdline").read_bytes().split(b"\0")):
                pids.append(int(process.name))
    return pids


def send(pids: list[int], how: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, how)


def run_cycle(slot_of: dict[int, int], slots: int, slot_seconds: float) -> None:
    """Lets each process run only in its own slot."""
    for slot in range(slots):
        send([pid for pid, own in slot_of.items() if own != slot], signal.SIGSTOP)
        send([pid for pid, own in slot_of.items() if own == slot], signal.SIGCONT)
        time.sleep(slot_seconds)


def terms(stores: Stores) -> dict[str, int | None]:
    """Each replacement of the server, and each election, begins a term."""
    answers = {"server": stores.cluster.run("--json", "server", "show"), "lockd": stores.cluster.run("--json", "lockd", "show"), "stores": stores.store("show", "--json")}
    return {name: json.loads(answer.stdout or "{}").get("term") for name, answer in answers.items()}


def starve(nemesis: Nemesis, hosts: list[str]) -> bool:
    """Ends all other faults first, so that only the starvation can delay the return of service."""
    stores, harness = nemesis.stores, nemesis.harness
    nemesis.revive_all()
    nemesis.guests.expect_service()
    seconds, (slots, slot_seconds) = nemesis.random.choice(DURATIONS_SECONDS), nemesis.random.choice(CYCLES)
    # A quota on a cgroup or a virtual machine stops all daemons together. On an overloaded host, each waits for its own turn.
    are_together = nemesis.random.random() < 0.25
    # The number of daemons depends on the timing, which must not change the seed's later choices.
    chance, before = random.Random(nemesis.random.random()), terms(stores)
    log(f"starve {' '.join(hosts)} for {seconds} s: the daemons run {'together' if are_together else 'separately'} for {slot_seconds} s of every {slots * slot_seconds:g} s")
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        harness.check()
        run_cycle({pid: 0 if are_together else chance.randrange(slots) for pid in daemons_of(stores, hosts)}, slots, slot_seconds)
    send(daemons_of(stores, hosts), signal.SIGCONT)
    ended, have_written = time.monotonic(), nemesis.guests.submit(Guest.commit_a_write)

    def serves() -> bool:
        # A guest on an in-place volume can write without a server.
        return have_written() and json.loads(stores.cluster.run("--json", "server", "show").stdout or "{}").get("state") == "serving"

    if not harness.holds_within(TIMEOUT_SECONDS, serves):
        raise Failure(f"service has not returned {TIMEOUT_SECONDS} s after the starvation")
    took = time.monotonic() - ended
    log(f"service returned after {took:.1f} s; terms: " + ", ".join(f"{name} {before[name]} -> {term}" for name, term in terms(stores).items()))
    if took > SERVICE_WITHIN_SECONDS:
        raise Failure(f"service returned {took:.1f} s after the starvation; the limit is {SERVICE_WITHIN_SECONDS} s")
    return True


def starve_one(nemesis: Nemesis) -> bool:
    """Prefers the host of the server and that of the leading store."""
    stores = nemesis.stores
    node = json.loads(stores.cluster.run("--json", "server", "show").stdout or "{}").get("node")
    candidates = [node and f"s{node[1:]}", stores.leader(), nemesis.choose(stores.members)]
    return starve(nemesis, [nemesis.random.choice([host for host in candidates if host])])


def starve_all(nemesis: Nemesis) -> bool:
    return starve(nemesis, nemesis.stores.hosts)
