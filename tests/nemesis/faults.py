"""The faults and operator actions, and the rules that keep them within what a replicated pool promises to survive.

An action returns False if the rules forbid it at the moment.
"""

import os
import random
import shutil
import signal
from collections.abc import Callable
from pathlib import Path

import damage
from guest import Guests
from harness import log
from stores import CLIENTS, Stores

PAUSES_SECONDS = [0, 0, 0.1, 0.3, 1, 1, 2.5]
# Stores that run together for a second know how far each has got.
ACQUAINTED_SECONDS = 1.5


class Nemesis:
    def __init__(self, stores: Stores, guests: Guests, seed: int) -> None:
        self.stores, self.guests, self.harness = stores, guests, stores.harness
        self.random, self.size = random.Random(seed), len(stores.members)
        # Older copies of replicas. Every member has since seen the replica further on.
        self.copies: dict[str, Path] = {}
        # Replicas stay in these sets until they follow and a scrub has succeeded.
        self.damaged: set[str] = set()
        self.joining: set[str] = set()
        # The host of an `add` or `remove` that failed, and may still take effect.
        self.undecided: set[str] = set()
        self.have_members_changed = self.has_restored = False

    def recover(self) -> None:
        """Ends every fault, and expects the pool to heal with no more help than a scrub."""
        log("recover")
        self.revive_all()
        self.guests.expect_service()
        self.stores.wait_until_well(self.stores.members - self.undecided)
        for host in self.undecided - set(self.stores.states()):
            self.stores.members.remove(host)
        self.stores.wait_until_well()
        # Reads go to the leader, so a damaged replica must lead before a scrub repairs it.
        for host in sorted(self.damaged & self.stores.members):
            self.order("move", host)
            self.guests.check_all()
        log("scrub")
        self.stores.scrub()
        self.stores.wait_until_well()
        self.guests.check_all()
        self.harness.check_logs()
        if self.damaged:
            # A later power cut must not undo a part of what this test has written into a replica.
            os.sync()
        self.damaged, self.joining, self.undecided = set(), set(), set()
        self.have_members_changed = self.has_restored = False

    def pause(self) -> None:
        self.harness.pause(self.random.choice(PAUSES_SECONDS))

    def available(self) -> set[str]:
        return self.stores.running() - self.stores.frozen

    def must_serve(self) -> bool:
        members = self.stores.members
        needed = len(members) if self.stores.quorum == "all" else len(members) // 2 + 1
        healthy = (self.available() & members) - self.damaged
        return len(healthy) >= needed and not self.stores.is_cut and not self.have_members_changed

    def may_have_leader(self) -> bool:
        return 2 * len(self.available() & self.stores.members) > len(self.stores.members)

    def is_minority(self, damaged: set[str], members: set[str]) -> bool:
        return 2 * len(damaged & members) < len(members - self.joining)

    def choose(self, hosts: set[str]) -> str | None:
        return self.random.choice(sorted(hosts)) if hosts else None

    def choose_some(self, hosts: set[str]) -> list[str]:
        """Usually one host, and sometimes all of them."""
        count = self.random.choice([1, 1, 1, 1, 2, 2, len(hosts)])
        return self.random.sample(sorted(hosts), min(count, len(hosts)))

    def choose_victim(self, hosts: set[str]) -> str | None:
        """One of `hosts` whose damage leaves a majority of the voters sound."""
        members = self.stores.members
        allowed = {host for host in hosts & members if self.is_minority(self.damaged | {host}, members)}
        return None if self.undecided else self.choose(allowed)

    def order(self, *words: str) -> bool:
        """An order may fail, as when the leader is lost meanwhile."""
        result = self.stores.store(*words)
        log(f"store {' '.join(words)}: {result.stderr.strip() or 'done'}")
        return result.returncode == 0

    def stop(self, host: str, how: signal.Signals | None = None) -> None:
        how = how or self.random.choice([signal.SIGKILL, signal.SIGTERM])
        if host in self.stores.running():
            log(f"{'kill' if how == signal.SIGKILL else 'stop'} {host}")
            self.stores.stop(host, how)

    def revive(self, host: str) -> None:
        if host in self.stores.frozen:
            log(f"thaw {host}")
            self.stores.thaw(host)
        elif host not in self.stores.running():
            log(f"start {host}")
            self.stores.start(host)

    def revive_one(self) -> bool:
        host = self.choose((self.stores.members | self.stores.frozen) - self.available())
        if host:
            self.revive(host)
        return host is not None

    def revive_all(self) -> None:
        """The members return in a random order, so that the first of them may hold an election without the rest."""
        if self.stores.is_cut:
            log("heal the partition")
            self.stores.cut([])
        away = sorted((self.stores.members | self.stores.frozen) - self.available())
        for index, host in enumerate(self.random.sample(away, len(away))):
            self.harness.pause(self.random.choice(PAUSES_SECONDS) if index else 0)
            self.revive(host)

    def stop_some(self, how: signal.Signals) -> bool:
        hosts = self.choose_some(self.stores.running())
        for host in hosts:
            self.stop(host, how)
        return bool(hosts)

    def crash_and_restart(self) -> bool:
        hosts = self.choose_some(self.stores.running())
        for host in hosts:
            self.stop(host, signal.SIGKILL)
        for host in hosts:
            self.revive(host)
        return bool(hosts)

    def cut_power(self) -> bool:
        hosts = self.choose_some(self.stores.running())
        if hosts:
            log(f"cut the power of {' '.join(hosts)}")
            self.stores.cut_power(hosts)
        return bool(hosts)

    def freeze_some(self) -> bool:
        hosts = self.choose_some(self.available())
        for host in hosts:
            log(f"freeze {host}")
            self.stores.freeze(host)
        return bool(hosts)

    def partition(self) -> bool:
        """The clients are on the larger side, or reach both sides. Some cuts work in one direction only."""
        hosts = self.stores.members | self.stores.running()
        few = self.random.sample(sorted(hosts), self.random.randint(1, len(hosts) // 2))
        rest = sorted(hosts - set(few)) + self.random.choice([[], [CLIENTS]])
        arrow = self.random.choice(["<->", "<->", "->", "<-"])
        log(f"cut {' '.join(few)} {arrow} {' '.join(rest)}")
        outgoing = [(one, other) for one in few for other in rest if ">" in arrow]
        self.stores.cut(outgoing + [(other, one) for one in few for other in rest if "<" in arrow])
        return True

    def move(self) -> bool:
        host = self.choose(self.available() & self.stores.members)
        if not host or not self.may_have_leader() or self.stores.is_cut:
            return False
        self.order("move", host)
        return True

    def may_change_members(self) -> bool:
        """A new member would not recognise a restored replica."""
        return self.may_have_leader() and not self.stores.is_cut and not self.undecided and not self.has_restored

    def change_members(self, host: str, *words: str) -> bool:
        self.have_members_changed = True
        self.copies.clear()
        is_done = self.order(*words)
        if not is_done:
            self.undecided.add(host)
        return is_done

    def add(self) -> bool:
        spares = set(self.stores.hosts) - self.stores.members
        host = self.choose(spares - self.stores.running()) or self.choose(spares)
        if not host or len(self.stores.members) > self.size or not self.may_change_members():
            return False
        log(f"start {host} with an empty directory")
        self.stores.wipe(host)
        self.stores.start(host)
        self.harness.pause(0.5)
        self.stores.members.add(host)
        self.joining.add(host)
        self.change_members(host, "add", f"{host}={self.stores.address(host)}")
        return True

    def remove(self, among: set[str] | None = None) -> bool:
        """The removed store usually keeps running."""
        members = self.stores.members
        host = self.choose({host for host in (among or members) - self.joining if self.is_minority(self.damaged, members - {host})})
        if not host or len(members - self.joining) < self.size - len(self.joining) or not self.may_change_members():
            return False
        if self.change_members(host, "remove", host):
            members.remove(host)
            if self.random.random() < 0.25:
                self.stop(host)
        return True

    def wipe(self, among: set[str] | None = None) -> bool:
        host = self.choose_victim(among or self.stores.members)
        if not host:
            return False
        log(f"kill and wipe {host}")
        self.damaged.add(host)
        self.stores.wipe(host)
        self.revive(host)
        return True

    def keep_copy(self) -> None:
        """Copies a frozen or stopped replica of a healthy pool, and lets the other stores see it advance."""
        host = self.random.choice(sorted(self.stores.members))
        if self.random.random() < 0.5:
            self.stop(host, signal.SIGTERM)
        else:
            self.stores.freeze(host)
        log(f"copy the directory of {host}")
        self.copies[host] = self.harness.root / f"{host}-copy"
        shutil.rmtree(self.copies[host], ignore_errors=True)
        # A frozen store's writes may still be in progress in the kernel.
        self.harness.pause(0.2)
        damage.copy(self.stores.dir(host), self.copies[host])
        self.revive(host)
        self.stores.wait_until_well()
        self.guests.expect_service()
        self.harness.pause(ACQUAINTED_SECONDS)
        # What a store has seen survives its crash only with its next checkpoint.
        self.stores.wait_for_checkpoints()

    def restore(self, among: set[str] | None = None) -> bool:
        host = self.choose_victim((among or self.stores.members) & set(self.copies))
        if not host:
            return False
        log(f"kill {host}, and put its directory back from the older copy")
        self.damaged.add(host)
        self.has_restored = True
        self.stores.wipe(host)
        damage.copy(self.copies[host], self.stores.dir(host))
        self.revive(host)
        return True

    def damage_file(self) -> bool:
        host = self.choose_victim(self.stores.members)
        if not host:
            return False
        is_older = host in self.copies and self.random.random() < 0.3
        source = self.copies[host] if is_older else self.stores.dir(host)
        file = damage.choose_file(self.random, source)
        if not file:
            return False
        name, way = file.relative_to(source), self.random.choice(damage.WAYS)

        def strike() -> None:
            state = "running" if host in self.stores.running() else "stopped"
            try:
                if is_older:
                    damage.copy(file, self.stores.dir(host) / name)
                what = "put back the older copy" if is_older else f"{way}, {damage.damage(self.random, file, way)}"
            except FileNotFoundError:
                what = "nothing, because the file is gone"
            log(f"damage {name} of the {state} {host}: {what}")

        self.damaged.add(host)
        is_stopped_first = self.random.random() < 0.5
        if is_older or damage.kind_of(name) == "journal":
            self.strike_before_witnesses(host, strike, is_stopped_first)
        elif is_stopped_first:
            self.stop(host)
            strike()
            self.revive(host)
        else:
            strike()
        return True

    def strike_before_witnesses(self, host: str, strike: Callable[[], None], is_stopped_first: bool) -> None:
        """Only the other stores can recognise some older copies, so the replica restarts while all of them run."""
        self.revive_all()
        self.stores.wait_until_well(self.stores.members - self.undecided)
        self.harness.pause(ACQUAINTED_SECONDS)
        if not is_stopped_first:
            strike()
            self.pause()
        self.stop(host)
        if is_stopped_first:
            strike()
        self.stores.wait_until_well(set())
        self.revive(host)
        self.harness.pause(ACQUAINTED_SECONDS)
        self.stores.wait_until_well({host})
