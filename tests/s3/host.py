"""Runs csnap's backup commands as an operator would, and looks for secrets in everything that they print."""

import copy
import json
import os
import secrets
import subprocess
import tempfile
import tomllib
from pathlib import Path
from typing import Any

from disks import Disk, file_hash
from harness import Failure, Harness
from launcher import Cluster
from servers import Key, Server


def expect(holds: object, otherwise: str) -> None:
    if not holds:
        raise Failure(otherwise)


class Host(Cluster):
    """A repository NAME is at s3://NAME/site/a."""

    PREFIX = "site/a"

    def __init__(self, harness: Harness, binary: str) -> None:
        super().__init__(harness, binary)
        self.passphrase = harness.root / "passphrase"
        self.passphrase.touch(mode=0o600)
        self.passphrase.write_text(secrets.token_hex(16))
        self.secrets = {self.passphrase.read_text()}
        self.hashes: dict[str, str] = {}

    def without_cluster(self) -> "Host":
        """Another host, with an empty directory. Its operator knows the passphrase."""
        other = copy.copy(self)
        other.dir = Path(tempfile.mkdtemp(dir=self.harness.root))
        return other

    def run(self, *words: str | Path) -> subprocess.CompletedProcess[str]:
        result = super().run(*words)
        self.expect_no_secret(result.stdout + result.stderr, f"the output of csnap {words[0]}")
        expect("panicked at" not in result.stderr, result.stderr)
        return result

    def expect_no_secret(self, text: str, source: str) -> None:
        expect(not any(secret in text for secret in self.secrets), f"{source} has a secret")

    def query(self, *words: str | Path) -> Any:
        return json.loads(self.must(*words, "--json"))

    def try_repo(self, verb: str, name: str, endpoint: str, key: Key | None, *options: str | Path) -> subprocess.CompletedProcess[str]:
        """Runs `repo init` or `repo add`. No other command has the key in its environment."""
        variables = key.variables() if key else {}
        self.secrets.update([key.secret] if key else [])
        os.environ.update(variables)
        try:
            return self.run("repo", verb, name, f"s3://{name}/{self.PREFIX}", "--endpoint", endpoint, "--passphrase-file", self.passphrase, *options)
        finally:
            for variable in variables:
                del os.environ[variable]

    def repo(self, verb: str, name: str, endpoint: str, key: Key | None, *options: str | Path) -> None:
        result = self.try_repo(verb, name, endpoint, key, *options)
        expect(result.returncode == 0, f"csnap repo {verb}: {result.stderr.strip()}")
        self.secrets.add(tomllib.loads((self.dir / "repos" / f"{name}.toml").read_text())["key"]["secret"])

    def prepare(self, server: Server, name: str, size_mib: int, endpoint: str = "") -> Disk:
        """Creates a bucket, a repository and a volume of one name."""
        server.mc("mb", f"s3/{name}")
        self.repo("init", name, endpoint or server.endpoint, server.key)
        return Disk(self, name).create(size_mib)

    def snapshot(self, disk: Disk, name: str) -> str:
        self.hashes[f"{disk.name}@{name}"] = file_hash(disk.image)
        return disk.snapshot(name)

    def back_up(self, disk: Disk, name: str, repository: str = "") -> Any:
        """Takes a snapshot, and backs it up. Returns the base of the backup, or None."""
        return self.query("backup", self.snapshot(disk, name), "--repo", repository or disk.name)[0]["snapshots"][0]["since"]

    def listed(self, repository: str) -> list[str]:
        return sorted(it["snapshot"] for backup in self.query("repo", "show", repository)["backups"] for it in backup["snapshots"])

    def expect_restores(self, repository: str, snapshot: str) -> None:
        file = self.harness.root / "restored"
        self.must("restore", snapshot, "--repo", repository, "--to-file", file)
        found = file_hash(file)
        file.unlink()
        expect(found == self.hashes[snapshot], f"the file restored from {snapshot} differs from the snapshot")

    def expect_backups(self, repository: str, *snapshots: str) -> None:
        """The repository is undamaged, lists only these snapshots, and restores each exactly."""
        listed = self.listed(repository)
        expect(listed == sorted(snapshots), f"{repository} lists {listed} instead of {sorted(snapshots)}")
        self.must("repo", "verify", repository)
        for snapshot in snapshots:
            self.expect_restores(repository, snapshot)


def expect_error(result: subprocess.CompletedProcess[str], text: str) -> None:
    lines = result.stderr.splitlines()
    is_clear = result.returncode > 0 and len(lines) == 1 and text in lines[0]
    expect(is_clear, f"expected an error of one line with '{text}', but got status {result.returncode} and: {result.stderr.strip()}")
    print(f"        {lines[0]}", flush=True)
