"""Starts real S3 servers on the loopback interface, and administers their buckets with MinIO's client."""

import json
import os
import secrets
import subprocess
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from harness import TIMEOUT_SECONDS, Failure, Harness

TOP = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", TOP / "target")).resolve()
PARTS = Path(os.environ.get("CSNAP_S3", TARGET / "s3")).resolve()
# The network namespace is private, so every port is free.
PORTS = count(9000)


@dataclass(frozen=True)
class Key:
    """An access key, in the only form that Garage accepts."""

    id: str = field(default_factory=lambda: "GK" + secrets.token_hex(12))
    secret: str = field(default_factory=lambda: secrets.token_hex(32))

    def variables(self) -> dict[str, str]:
        return {"AWS_ACCESS_KEY_ID": self.id, "AWS_SECRET_ACCESS_KEY": self.secret}


def tool(*words: str | Path) -> str:
    """Returns the output of a program that must succeed."""
    done = subprocess.run(words, check=False, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    if done.returncode != 0:
        raise Failure(f"{' '.join(map(str, words))}: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


def succeeds(*words: str | Path) -> bool:
    return subprocess.run(words, check=False, capture_output=True, timeout=TIMEOUT_SECONDS).returncode == 0


def program(part: str, path: str) -> str:
    if not (PARTS / part / path).exists():
        raise Failure(f"{part} is missing; run tests/s3/install {part}")
    return str(PARTS / part / path)


def cut_off() -> None:
    """Checks that no other host is reachable, and drops the caller's keys and proxies."""
    if [link["ifname"] for link in json.loads(tool("ip", "-json", "link")) if "UP" in link["flags"]] != ["lo"]:
        raise Failure("the network namespace has an interface other than loopback")
    for name in list(os.environ):
        if name.startswith(("AWS_", "MINIO_", "MC_", "RESTIC_", "GARAGE_")) or name.lower().endswith("_proxy"):
            del os.environ[name]


class Server:
    """An S3 server and its administrator's key. In the arguments of `mc`, its alias is `s3`."""

    def __init__(self, harness: Harness, name: str, scheme: str = "http") -> None:
        self.harness, self.name, self.key = harness, name, Key()
        self.dir = harness.root / name
        self.dir.mkdir(exist_ok=True)
        self.address = f"127.0.0.1:{next(PORTS)}"
        self.endpoint = f"{scheme}://{self.address}"

    def start(self, *command: str | Path) -> None:
        self.harness.spawn(self.name, list(map(str, command)))
        self.harness.wait_until(f"{self.name} listens", lambda: tool("ss", "-Hltn", "src", self.address))

    def client(self, key: Key) -> list[str]:
        alias = self.endpoint.replace("://", f"://{key.id}:{key.secret}@")
        return ["env", f"MC_HOST_s3={alias}", program("minio", "bin/mc"), "--config-dir", str(self.dir / "mc"), "--json"]

    def mc(self, *words: str | Path, key: Key | None = None) -> str:
        return tool(*self.client(key or self.key), *words)

    def await_service(self) -> "Server":
        self.harness.wait_until(f"{self.name} serves", lambda: succeeds(*self.client(self.key), "ls", "s3"))
        return self

    def objects(self, path: str) -> dict[str, int]:
        """The length of each object under BUCKET or BUCKET/PREFIX."""
        entries = map(json.loads, self.mc("ls", "--recursive", f"s3/{path}/").splitlines())
        return {entry["key"]: entry["size"] for entry in entries}

    def stored_bytes(self, path: str) -> int:
        return sum(self.objects(path).values())


def minio(harness: Harness, name: str = "minio", scheme: str = "http", scans_often: bool = False) -> Server:
    """Keeps its objects in NAME/data. For HTTPS, it reads its certificate from NAME/certs."""
    server = Server(harness, name, scheme)
    settings = [f"ROOT_USER={server.key.id}", f"ROOT_PASSWORD={server.key.secret}", "UPDATE=off", "BROWSER=off", "PROMETHEUS_AUTH_TYPE=public"]
    settings += ["DOMAIN=s3.test", "SCANNER_SPEED=fastest"] if scans_often else ["DOMAIN=s3.test"]
    command = ["env", f"HOME={server.dir}", *(f"MINIO_{setting}" for setting in settings), program("minio", "bin/minio"), "server"]
    server.start(*command, "--address", server.address, "--certs-dir", server.dir / "certs", server.dir / "data")
    return server.await_service()


def garage(harness: Harness) -> Server:
    server = Server(harness, "garage")
    rpc = f"127.0.0.1:{next(PORTS)}"
    settings = {
        "data_dir": str(server.dir / "data"),
        "metadata_dir": str(server.dir / "metadata"),
        "db_engine": "sqlite",
        "replication_factor": 1,
        "rpc_secret": secrets.token_hex(32),
        "rpc_bind_addr": rpc,
        "rpc_public_addr": rpc,
        "s3_api.api_bind_addr": server.address,
        "s3_api.s3_region": "us-east-1",
    }
    config = server.dir / "garage.toml"
    config.write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items()))
    command = [program("garage", "bin/garage"), "--config", str(config)]
    server.start(*command, "server")
    harness.wait_until("garage takes commands", lambda: succeeds(*command, "status"))
    node = tool(*command, "node", "id", "--quiet").partition("@")[0]
    tool(*command, "layout", "assign", "--zone", "test", "--capacity", "4G", node)
    tool(*command, "layout", "apply", "--version", "1")
    tool(*command, "key", "import", "--yes", server.key.id, server.key.secret)
    tool(*command, "key", "allow", "--create-bucket", server.key.id)
    return server.await_service()


def radosgw(harness: Harness) -> Server:
    """Needs the Ceph cluster of tests/storage/rados."""
    server = Server(harness, "radosgw")
    # The gateway would create its pools with more placement groups than one OSD takes.
    for pool in [".rgw.root", *(f"default.rgw.{use}" for use in ["control", "meta", "log", "buckets.index", "buckets.data"])]:
        tool("ceph", "osd", "pool", "create", pool, "1")
    tool("radosgw-admin", "user", "create", "--uid=csnap", "--display-name=csnap", "--access-key", server.key.id, "--secret", server.key.secret)
    libraries = ":".join(map(str, PARTS.glob("radosgw/usr/lib/*-linux-gnu")))
    command = ["env", f"LD_LIBRARY_PATH={libraries}", program("radosgw", "usr/bin/radosgw"), "-d", "--name", "client.admin"]
    server.start(*command, "--rgw-data", server.dir, "--rgw-frontends", f"beast endpoint={server.address}")
    return server.await_service()
