"""The tests that every S3 server must pass."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from disks import MIB, Disk, volume_hash
from host import Host, expect, expect_error
from proxy import Proxy
from servers import Key, Server


def increments_and_clones_cost_what_changed(host: Host, server: Server) -> None:
    # More than one pack.
    disk = host.prepare(server, "golden", 40)
    expect(host.back_up(disk, "a") is None, "the first backup has a base")
    clone = Disk(host, "guest")
    host.must("clone", "golden@a", "guest")
    shutil.copy(disk.image, clone.image)
    for changed in [disk, clone]:
        before, written = server.stored_bytes("golden"), len(changed.rewrite(0.02))
        expect(host.back_up(changed, "b", "golden") == "golden@a", f"{changed.name}@b does not build on golden@a")
        added = server.stored_bytes("golden") - before
        expect(added < written, f"{changed.name}@b added {added} bytes for {written} compressible ones")
    host.expect_backups("golden", "golden@a", "golden@b", "guest@b")
    for name in ["golden", "guest"]:
        host.must("restore", f"{name}@b", "--repo", "golden", "--as", f"{name}-again")
        expect(volume_hash(host, f"{name}-again") == host.hashes[f"{name}@b"], f"the volume restored from {name}@b differs from the snapshot")


def prune_frees_only_forgotten_data(host: Host, server: Server) -> None:
    disk = host.prepare(server, "pruned", 4)
    # The prefix of this object begins like the repository's.
    neighbour = f"{host.PREFIX}b/packs/other"
    server.mc("cp", __file__, f"s3/pruned/{neighbour}")
    for name, share in [("a", 0), ("b", 1), ("c", 0.02)]:
        disk.rewrite(share)
        host.back_up(disk, name)
    before = server.stored_bytes("pruned")
    host.must("repo", "forget", "pruned", "pruned", "--keep", "1")
    reported = host.query("repo", "prune", "pruned")["freed_bytes"]
    freed = before - server.stored_bytes("pruned")
    expect(2 * MIB <= reported <= freed, f"prune reports {reported} bytes, and the bucket shrank by {freed}")
    host.expect_backups("pruned", "pruned@c")
    host.must("repo", "forget", "pruned", "pruned@c")
    host.must("repo", "prune", "pruned")
    lasting = tuple(f"{host.PREFIX}/{name}" for name in ["config", "roster", "clusters/"])
    left = {name for name, length in server.objects("pruned").items() if length}
    expect(neighbour in left and all(name.startswith(lasting) for name in left - {neighbour}), f"the bucket ends with {left}")


def verify_names_the_backup_of_a_lost_pack(host: Host, server: Server) -> None:
    disk = host.prepare(server, "damaged", 2)
    host.back_up(disk, "a")
    objects = server.objects("damaged")
    server.mc("rm", f"s3/damaged/{max(objects, key=lambda name: objects[name])}")
    result = host.run("repo", "verify", "damaged")
    expect_error(result, "is damaged")
    expect("cannot be restored: damaged@a" in result.stdout, f"verify does not name the backup: {result.stdout}")
    host.back_up(disk, "b")
    host.expect_restores("damaged", "damaged@b")


def a_host_without_a_cluster_restores(host: Host, server: Server) -> None:
    host.back_up(host.prepare(server, "rescue", 2), "a")
    other = host.without_cluster()
    other.repo("add", "rescue", server.endpoint, server.key)
    other.expect_backups("rescue", "rescue@a")


def wrong_keys_and_missing_buckets_are_explained(host: Host, server: Server) -> None:
    host.prepare(server, "mistyped", 1)
    other = host.without_cluster()
    for verb in ["init", "add"]:
        for key in [Key(), Key(id=server.key.id)]:
            expect_error(other.try_repo(verb, "mistyped", server.endpoint, key), "access is denied")
        expect_error(other.try_repo(verb, "missing", server.endpoint, server.key), "the bucket does not exist")
    other.passphrase = other.dir / "passphrase"
    other.passphrase.touch(mode=0o600)
    other.passphrase.write_text("not the right one")
    expect_error(other.try_repo("add", "mistyped", server.endpoint, server.key), "passphrase")
    expect(other.query("repo", "list") == [], "a failed command has added a repository")
    server.mc("rb", "--force", "s3/mistyped")
    expect_error(host.run("backup", Disk(host, "mistyped").snapshot("a"), "--repo", "mistyped"), "the bucket does not exist")


def backups_at_once_outlive_listings_that_hide_them(host: Host, server: Server) -> None:
    proxy = Proxy(server.address)
    disk = host.prepare(server, "hidden", 1, proxy.endpoint)
    host.back_up(disk, "a")
    snapshots = [host.snapshot(disk, name) for name in "bcde"]
    # Garage ignores the condition of a write.
    with ThreadPoolExecutor(1 if server.name == "garage" else 4) as commands:
        proxy.hidden = list(commands.map(lambda snapshot: host.query("backup", snapshot, "--repo", "hidden")[0]["id"], snapshots))
    host.must("repo", "forget", "hidden", "hidden@a")
    host.must("repo", "prune", "hidden")
    host.expect_backups("hidden", *snapshots)


def daemons_reveal_no_secret(host: Host, server: Server) -> None:
    """Only a scheduled backup makes a daemon read the secrets."""
    host.prepare(server, "nightly", 1)
    host.must("schedule", "set", "nightly", "--every", "2s", "--keep", "2", "--backup-to", "nightly")
    host.harness.wait_until("a scheduled backup is listed", lambda: host.listed("nightly"))
    for command in ["status", "health", "metrics", "history", "schedule list", "repo list", "repo show nightly"]:
        host.run(*command.split())
        host.run(*command.split(), "--json")
    logs = list(host.dir.glob("*/log"))
    expect(logs, "the daemons have no logs")
    for path in [host.harness.root / "up.log", *logs, *Path("/proc").glob("[0-9]*/cmdline")]:
        try:
            host.expect_no_secret(path.read_text(errors="replace"), str(path))
        except (FileNotFoundError, ProcessLookupError):
            pass  # The process has ended.


TESTS = [
    increments_and_clones_cost_what_changed,
    prune_frees_only_forgotten_data,
    verify_names_the_backup_of_a_lost_pack,
    a_host_without_a_cluster_restores,
    wrong_keys_and_missing_buckets_are_explained,
    backups_at_once_outlive_listings_that_hide_them,
    # This one is last, so that it reads the logs of all tests.
    daemons_reveal_no_secret,
]
