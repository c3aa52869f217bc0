"""Tests of the requests that csnap sends, and of servers that fail, are full, or use TLS. They need MinIO."""

import json
import threading
from http.server import ThreadingHTTPServer

from disks import MIB, Disk
from host import Host, expect, expect_error
from proxy import Fault, Handler, Proxy
from servers import Server, cut_off, minio, succeeds, tool


def throttling_and_cut_connections_are_retried(host: Host, server: Server) -> None:
    proxy = Proxy(server.address)
    disk = host.prepare(server, "flaky", 8, proxy.endpoint)
    for folder in ["/packs/", "/indexes/", "/backups/"]:
        proxy.plan("PUT", folder, Fault.SLOW_DOWN, Fault.CUT_REQUEST, Fault.LOSE_ANSWER, Fault.PAGE_AS_SUCCESS)
    host.back_up(disk, "a")
    for text in ["/packs/", "/indexes/", "list-type"]:
        proxy.plan("GET", text, Fault.SLOW_DOWN, Fault.CUT_ANSWER, Fault.LOSE_ANSWER, Fault.ERROR_AS_SUCCESS, Fault.PAGE_AS_SUCCESS)
    host.expect_restores("flaky", "flaky@a")
    proxy.plan("POST", "delete", Fault.SLOW_DOWN, Fault.CUT_ANSWER, Fault.ERROR_AS_SUCCESS)
    host.must("repo", "prune", "flaky")
    # Verify must not take a short download for damage.
    proxy.plan("GET", "/packs/", Fault.CUT_ANSWER, Fault.CUT_ANSWER)
    host.expect_backups("flaky", "flaky@a")
    expect(not proxy.planned, f"no request met these faults: {proxy.planned}")


def a_redirect_is_not_followed(host: Host, server: Server) -> None:
    proxy, elsewhere = Proxy(server.address), Proxy(server.address)
    proxy.redirect_to = elsewhere.endpoint
    snapshot = host.prepare(server, "moved", 1, proxy.endpoint).snapshot("a")
    for method, text in [("GET", "/config"), ("PUT", "/packs/")]:
        proxy.plan(method, text, Fault.REDIRECT)
        result = host.run("backup", snapshot, "--repo", "moved")
        expect(not elsewhere.requests, f"csnap followed a redirect: {elsewhere.requests}")
        expect_error(result, "check the endpoint")
    host.expect_backups("moved")


def a_backup_lists_no_packs_and_deletes_nothing(host: Host, server: Server) -> None:
    proxy, packs = Proxy(server.address), f"{host.PREFIX}/packs/"
    disk = host.prepare(server, "frugal", 2, proxy.endpoint)
    proxy.requests.clear()
    for name in "ab":
        disk.rewrite(0.02)
        host.back_up(disk, name)
    forbidden = [request for request in proxy.requests if request.lists(packs) or request.deletes()]
    expect(not forbidden, f"a backup sent {forbidden}")
    written = [request.target for request in proxy.requests if request.method == "PUT" and not request.target.endswith("/roster")]
    expect(len(written) == len(set(written)), f"a backup overwrote an object: {written}")
    host.must("repo", "prune", "frugal")
    is_seen = any(request.lists(packs) for request in proxy.requests) and any(request.deletes() for request in proxy.requests)
    expect(is_seen, "the proxy does not recognise the listing and the deletes of a prune")


def a_full_server_lists_no_backup(host: Host, _: Server) -> None:
    data = host.harness.root / "small" / "data"
    data.mkdir(parents=True)
    tool("mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", data)
    server = minio(host.harness, "small")
    snapshot = host.snapshot(host.prepare(server, "cramped", 24), "a")
    tool("mount", "-o", "remount,size=8m", data)
    expect_error(host.run("backup", snapshot, "--repo", "cramped"), "is full")
    host.expect_backups("cramped")
    tool("mount", "-o", "remount,size=256m", data)
    # MinIO caches the amount of free space.
    host.harness.wait_until("the backup fits", lambda: host.run("backup", snapshot, "--repo", "cramped").returncode == 0)
    host.expect_backups("cramped", snapshot)
    host.harness.stop("small")
    tool("umount", data)


def a_quota_lists_no_backup(host: Host, server: Server) -> None:
    snapshot = host.prepare(server, "capped", 4).snapshot("a")
    server.mc("quota", "set", "s3/capped", "--size", "1MiB")
    expect_error(host.run("backup", snapshot, "--repo", "capped"), "is full")
    host.expect_backups("capped")


def commands_and_schedules_get_out_of_a_full_bucket(host: Host, _: Server) -> None:
    server = minio(host.harness, "counting", scans_often=True)
    disk = host.prepare(server, "stuffed", 2)
    host.back_up(disk, "a")
    schedule = ["schedule", "set", "stuffed", "--every", "1s", "--keep", "1", "--backup-to", "stuffed"]
    disk.rewrite(1)
    host.must(*schedule)
    host.harness.wait_until("there are four backups", lambda: len(host.listed("stuffed")) >= 4)
    server.mc("quota", "set", "s3/stuffed", "--size", "1B")
    empty = host.harness.root / "empty"
    empty.touch()
    host.harness.wait_until("not even a mark fits", lambda: not succeeds(*server.client(server.key), "cp", empty, "s3/stuffed/mark"))
    host.harness.wait_until("health says why", lambda: "is full" in host.run("health").stdout)
    before = server.stored_bytes("stuffed")
    host.must("repo", "forget", "stuffed", "stuffed@a")
    host.must("repo", "prune", "stuffed")
    expect(server.stored_bytes("stuffed") < before - MIB, "the prune has freed nothing")
    host.must(*schedule, "--backup-keep", "1", "--force")
    host.harness.wait_until("the retention applies", lambda: len(host.listed("stuffed")) == 1)
    host.must("schedule", "remove", "stuffed")
    host.must("repo", "verify", "stuffed")
    host.must("repo", "remove", "stuffed")
    host.harness.stop("counting")


def missing_features_are_worked_around_and_refusals_get_their_cures(host: Host, server: Server) -> None:
    proxy = Proxy(server.address)
    proxy.plan("PUT", "/roster", Fault.NOT_IMPLEMENTED)
    host.back_up(host.prepare(server, "plain", 1, proxy.endpoint), "a")
    for fault, cure in [(Fault.EXPIRED_TOKEN, "session token"), (Fault.ARCHIVED, "storage class")]:
        proxy.plan("GET", "/packs/", fault)
        expect_error(host.run("restore", "plain", "--repo", "plain", "--as", "copy"), cure)
    host.must("repo", "forget", "plain", "plain@a")
    proxy.plan("POST", "delete", *[Fault.NOT_IMPLEMENTED] * 100)
    host.must("repo", "prune", "plain")
    expect(not any("/packs/" in name for name in server.objects("plain")), "single deletes have left packs")


def a_proxy_reaches_a_virtual_host(host: Host, server: Server) -> None:
    """Only the proxy knows where that host is."""
    proxy = Proxy(server.address)
    server.mc("mb", "s3/virtual")
    expect_error(host.try_repo("init", "virtual", server.endpoint, server.key, "--virtual-host"), "needs a host name")
    host.repo("init", "virtual", "http://s3.test", server.key, "--virtual-host", "--proxy", proxy.endpoint)
    host.back_up(Disk(host, "virtual").create(1), "a")
    host.must("repo", "prune", "virtual")
    host.expect_backups("virtual", "virtual@a")
    expect(all(request.target.startswith("http://virtual.s3.test/") for request in proxy.requests), f"the proxy got {proxy.requests}")


def a_self_signed_certificate_is_trusted_for_its_own_name(host: Host, _: Server) -> None:
    top = host.harness.root / "nas"
    own, trusted = top / "certs" / "public.crt", top / "mc" / "certs" / "CAs"
    own.parent.mkdir(parents=True)
    trusted.mkdir(parents=True)
    issue = ["openssl", "req", "-x509", "-nodes", "-newkey", "rsa:2048", "-subj", "/CN=nas", "-addext", "subjectAltName=IP:127.0.0.1"]
    for certificate in [top / "other", own]:
        tool(*issue, "-keyout", own.with_name("private.key"), "-out", certificate)
    tool("cp", own, trusted)
    server = minio(host.harness, "nas", "https")
    server.mc("mb", "s3/nas")
    for endpoint, certificate in [(server.endpoint, top / "other"), (server.endpoint.replace("127.0.0.1", "localhost"), own)]:
        expect_error(host.try_repo("init", "nas", endpoint, server.key, "--ca-file", certificate), "certificate")
    host.repo("init", "nas", server.endpoint, server.key, "--ca-file", own)
    host.harness.stop("nas")


def https_needs_the_right_authority(host: Host, _: Server) -> None:
    top = host.harness.root / "secure"
    # MinIO's client trusts the certificates in the second directory.
    certs, trusted = top / "certs", top / "mc" / "certs" / "CAs"
    certs.mkdir(parents=True)
    trusted.mkdir(parents=True)
    issue = ["openssl", "req", "-x509", "-nodes", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    for name in ["right", "wrong"]:
        tool(*issue, "-subj", f"/CN={name}", "-keyout", top / f"{name}.key", "-out", trusted / name)
    issue += ["-subj", "/CN=minio", "-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    tool(*issue, "-CA", trusted / "right", "-CAkey", top / "right.key", "-keyout", certs / "private.key", "-out", certs / "public.crt")
    server = minio(host.harness, "secure", "https")
    server.mc("mb", "s3/private")
    expect_error(host.try_repo("init", "private", server.endpoint, server.key), "--ca-file")
    for endpoint, name in [(server.endpoint, "wrong"), (server.endpoint.replace("127.0.0.1", "localhost"), "right")]:
        expect_error(host.try_repo("init", "private", endpoint, server.key, "--ca-file", trusted / name), "certificate")
    host.repo("init", "private", server.endpoint, server.key, "--ca-file", trusted / "right")
    host.back_up(Disk(host, "private").create(2), "a")
    host.expect_backups("private", "private@a")
    host.harness.stop("secure")


def the_metadata_service_is_asked_only_on_request(host: Host, server: Server) -> None:
    """A mock has the service's address, on the loopback interface of the test's network namespace."""
    address, asked = "169.254.169.254", []
    role = {"AccessKeyId": server.key.id, "SecretAccessKey": server.key.secret, "Token": "", "Expiration": "2100-01-01T00:00:00Z"}

    class Metadata(Handler):
        def do_GET(self) -> None:
            asked.append(self.path)
            self.answer(200, {}, json.dumps(role).encode() if self.path.endswith("/mock") else b"mock")

        do_PUT = do_GET

    cut_off()
    tool("ip", "address", "add", f"{address}/32", "dev", "lo")
    threading.Thread(target=ThreadingHTTPServer((address, 80), Metadata).serve_forever, daemon=True).start()
    host.back_up(host.prepare(server, "role", 1), "a")
    other = host.without_cluster()
    expect_error(other.try_repo("add", "role", server.endpoint, None), "AWS_ACCESS_KEY_ID")
    expect(not asked, f"csnap asked the metadata service for {asked}")
    other.repo("add", "role", server.endpoint, None, "--instance-role")
    other.expect_backups("role", "role@a")


TESTS = [
    throttling_and_cut_connections_are_retried,
    a_redirect_is_not_followed,
    a_backup_lists_no_packs_and_deletes_nothing,
    a_full_server_lists_no_backup,
    a_quota_lists_no_backup,
    commands_and_schedules_get_out_of_a_full_bucket,
    missing_features_are_worked_around_and_refusals_get_their_cures,
    a_proxy_reaches_a_virtual_host,
    a_self_signed_certificate_is_trusted_for_its_own_name,
    https_needs_the_right_authority,
    the_metadata_service_is_asked_only_on_request,
]
