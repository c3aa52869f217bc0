"""A round is a few random actions, and then a recovery.

Some actions are sequences. They reach states that single faults reach too seldom, and leave their last faults in place for the next action.
"""

import signal
from collections.abc import Callable

from faults import Nemesis
from guest import Guest
from harness import log
from starvation import starve_all, starve_one
from stores import JOURNAL_MIB

# Enough for an election among the stores that run.
ELECTION_SECONDS = 4
# A sequence goes on after this time, because its steps may be impossible, as when writes need every replica.
STEP_SECONDS = 10
# The server stops writing to the pool this long after the guests.
QUIET_SECONDS = 12


def is_whole(nemesis: Nemesis) -> bool:
    return nemesis.stores.members <= nemesis.available() and not nemesis.stores.is_cut


def let_guests_write(nemesis: Nemesis) -> None:
    seconds = 1 if nemesis.stores.quorum == "all" else STEP_SECONDS
    nemesis.harness.holds_within(seconds, nemesis.guests.submit(Guest.commit_a_write))


def expect_service_of_a_healthy_majority(nemesis: Nemesis) -> None:
    if nemesis.must_serve():
        log("a healthy majority runs: expect service")
        nemesis.guests.expect_service()


def swap_majority(nemesis: Nemesis, fault: Callable[[set[str]], bool] | None = None) -> bool:
    """One majority takes writes, and then another takes over. They share one replica, which suffers `fault` in between."""
    members = nemesis.stores.members
    shared = nemesis.choose(members & set(nemesis.copies)) or nemesis.choose(members)
    if not shared or not is_whole(nemesis):
        return False
    others = nemesis.random.sample(sorted(members - {shared}), len(members) - 1)
    first, second = others[: len(members) // 2], others[len(members) // 2 :]
    for host in second:
        nemesis.stop(host)
    let_guests_write(nemesis)
    for host in [*first, shared]:
        nemesis.stop(host)
    if fault:
        fault({shared})
    for host in [shared, *second]:
        nemesis.revive(host)
    nemesis.harness.pause(ELECTION_SECONDS)
    return True


def interrupt_resync(nemesis: Nemesis) -> bool:
    """A replica misses more than the journal holds. As it returns, the leader may be lost, and the other followers may crash."""
    stores = nemesis.stores
    leader = stores.leader() if is_whole(nemesis) and stores.quorum != "all" else None
    behind = nemesis.choose(stores.members - {leader}) if leader else None
    if not leader or not behind:
        return False
    nemesis.stop(behind)
    log("write more than the journal holds")
    nemesis.harness.holds_within(2 * STEP_SECONDS, nemesis.guests.submit(lambda guest: guest.flood(JOURNAL_MIB * 5 // 8)))
    crashed = sorted(stores.members - {leader, behind}) if nemesis.random.random() < 0.5 else []
    for host in crashed:
        nemesis.stop(host, signal.SIGKILL)
    # The copy takes less time than `store show`, so its start is read from the log.
    output = nemesis.harness.root / f"{behind}.log"
    resyncs = output.read_bytes().count(b"resyncing")
    nemesis.revive(behind)
    nemesis.harness.holds_within(2, lambda: output.read_bytes().count(b"resyncing") > resyncs)
    if nemesis.random.random() < 0.75:
        nemesis.stop(leader, signal.SIGKILL)
    for host in crashed:
        nemesis.revive(host)
    expect_service_of_a_healthy_majority(nemesis)
    return True


def replace(nemesis: Nemesis, among: set[str] | None = None) -> bool:
    """The manual's steps: add a replica, wait until it follows, and remove another."""

    def has_joined() -> bool:
        states = nemesis.stores.states()
        return all(states.get(host) in ("leader", "follower") for host in nemesis.joining)

    if not nemesis.add():
        return False
    if not nemesis.undecided and nemesis.harness.holds_within(STEP_SECONDS, has_joined):
        nemesis.remove(among)
    return True


def replace_while_one_is_away(nemesis: Nemesis) -> bool:
    """The absent replica returns briefly and crashes. It then restarts with only the removed store to talk to."""
    absent = nemesis.choose(nemesis.stores.members)
    if not absent or not is_whole(nemesis) or not nemesis.may_change_members():
        return False
    # In a quiet pool, the change of members stays the last entry that the absent replica receives.
    nemesis.guests.set_idle(True)
    nemesis.harness.pause(nemesis.random.choice([0, QUIET_SECONDS]))
    nemesis.stop(absent)
    if replace(nemesis, among=nemesis.stores.members - {absent}):
        nemesis.revive(absent)
        nemesis.harness.pause(nemesis.random.uniform(0.2, 1.5))
        nemesis.stop(absent, signal.SIGKILL)
        let_guests_write(nemesis)
        for host in sorted(nemesis.available() & nemesis.stores.members):
            log(f"freeze {host}")
            nemesis.stores.freeze(host)
        nemesis.revive(absent)
        nemesis.harness.pause(ELECTION_SECONDS)
    return True


ACTIONS: dict[str, list[Callable[[Nemesis], bool]]] = {
    "kill": [lambda nemesis: nemesis.stop_some(signal.SIGKILL), Nemesis.crash_and_restart],
    "power": [Nemesis.cut_power] * 2,
    "stop": [lambda nemesis: nemesis.stop_some(signal.SIGTERM), swap_majority],
    "freeze": [Nemesis.freeze_some],
    "starve": [starve_one, starve_all],
    "partition": [Nemesis.partition] * 2,
    "move": [Nemesis.move],
    "resync": [interrupt_resync],
    "members": [Nemesis.add, Nemesis.remove, replace, replace_while_one_is_away],
    "wipe": [Nemesis.wipe, lambda nemesis: swap_majority(nemesis, nemesis.wipe)],
    "restore": [Nemesis.restore, lambda nemesis: swap_majority(nemesis, nemesis.restore)],
    "damage": [Nemesis.damage_file] * 7,
}


def play_round(nemesis: Nemesis, kinds: list[str]) -> None:
    chance = nemesis.random
    actions = [action for kind in kinds for action in ACTIONS[kind]]
    actions += [Nemesis.revive_one] * (1 + len(actions) // 8)
    if "restore" in kinds or "damage" in kinds:
        nemesis.keep_copy()
    # Some faults show only while no checkpoint or write covers them up.
    nemesis.guests.set_idle(chance.random() < 0.25)
    for _ in range(chance.randint(2, 6)):
        for action in chance.sample(actions, len(actions)):
            if action(nemesis):
                break
        nemesis.pause()
    nemesis.guests.set_idle(False)
    expect_service_of_a_healthy_majority(nemesis)
    nemesis.recover()
