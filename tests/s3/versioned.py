"""Tests of a versioned bucket with object lock, and a hypervisor's key that cannot delete. They need MinIO."""

import json
from datetime import UTC, datetime

from disks import Disk
from host import Host, expect, expect_error
from servers import Key, Server


def key_with(server: Server, name: str, rules: object) -> Key:
    key, policy = Key(), server.dir / "policy.json"
    policy.write_text(json.dumps({"Version": "2012-10-17", "Statement": rules}))
    server.mc("admin", "user", "add", "s3", key.id, key.secret)
    server.mc("admin", "policy", "create", "s3", name, policy)
    server.mc("admin", "policy", "attach", "s3", name, "--user", key.id)
    return key


def locked_repository(host: Host, server: Server, name: str, *read_only: str) -> Key:
    """Makes the backups NAME@a and NAME@b with a key that cannot delete, and cannot write to the `read_only` paths."""
    server.mc("mb", "--with-lock", f"s3/{name}")
    server.mc("retention", "set", "--default", "compliance", "30d", f"s3/{name}")
    host.repo("init", name, server.endpoint, server.key)
    bucket = f"arn:aws:s3:::{name}"
    rules = [
        {"Effect": "Allow", "Action": ["s3:ListBucket"], "Resource": [bucket]},
        {"Effect": "Allow", "Action": ["s3:GetObject", "s3:PutObject"], "Resource": [f"{bucket}/{host.PREFIX}/*"]},
    ]
    if read_only:
        rules.append({"Effect": "Deny", "Action": ["s3:PutObject"], "Resource": [f"{bucket}/{host.PREFIX}/{path}" for path in read_only]})
    key = key_with(server, name, rules)
    host.repo("add", name, server.endpoint, key)
    disk = Disk(host, name).create(2)
    host.back_up(disk, "a")
    disk.rewrite(0.02)
    host.back_up(disk, "b")
    return key


def a_key_that_cannot_delete_backs_up_but_cannot_prune(host: Host, server: Server) -> None:
    locked_repository(host, server, "locked", "forgotten/*", "config*", "policy")
    before = server.objects("locked")
    expect_error(host.run("repo", "forget", "locked", "locked@a"), "access is denied")
    expect_error(host.run("repo", "prune", "locked"), "access is denied")
    expect_error(host.run("repo", "passphrase", "locked", "--passphrase-file", host.passphrase), "access is denied")
    expect(server.objects("locked") == before, "a refused command has changed the bucket")
    host.expect_backups("locked", "locked@a", "locked@b")


def a_key_that_may_only_read_restores(host: Host, server: Server) -> None:
    host.back_up(host.prepare(server, "shelf", 1), "a")
    key = key_with(server, "shelf", [{"Effect": "Allow", "Action": ["s3:ListBucket", "s3:GetObject"], "Resource": ["arn:aws:s3:::shelf*"]}])
    host.repo("add", "shelf", server.endpoint, key)
    host.must("restore", "shelf", "--repo", "shelf", "--as", "shelf-again")
    host.expect_backups("shelf", "shelf@a")


def old_versions_bring_the_repository_back(host: Host, server: Server) -> None:
    key = locked_repository(host, server, "victim")
    last_good = datetime.now(UTC).isoformat()
    host.must("repo", "forget", "victim", "victim@b")
    # The administrator's routine prune carries out what the key has asked for.
    admin = host.without_cluster()
    admin.repo("add", "victim", server.endpoint, server.key)
    expect(admin.query("repo", "prune", "victim")["freed_bytes"], "the prune has deleted no pack")
    for name in server.objects("victim"):
        server.mc("cp", __file__, f"s3/victim/{name}", key=key)
    expect(host.run("repo", "verify", "victim").returncode != 0, "verify accepts overwritten objects")

    server.mc("mb", "--with-lock", "s3/recovered")
    server.mc("cp", "--recursive", "--rewind", last_good, f"s3/victim/{host.PREFIX}/", f"s3/recovered/{host.PREFIX}/")
    host.repo("add", "recovered", server.endpoint, server.key)
    expect(host.back_up(Disk(host, "victim"), "c", "recovered") == "victim@b", "the next backup does not build on the recovered one")
    host.expect_backups("recovered", "victim@a", "victim@b", "victim@c")


TESTS = [a_key_that_cannot_delete_backs_up_but_cannot_prune, a_key_that_may_only_read_restores, old_versions_bring_the_repository_back]
