"""An SMTP server and an HTTP server on the machines' bridge, and a program on each machine, as receivers of `csnap notify`."""

import email
import email.policy
import json
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from harness import TIMEOUT_SECONDS, Failure, log
from machines import Site, sh

ADDRESS, SMTP_PORT, HTTP_PORT = "10.0.0.254", 2525, 8080
SECRET = "T0KEN-of-the-webhook"
PROGRAM = '#!/bin/sh\nprintf "%s\\n" "$(cat)" | flock /mnt/shared tee -a /mnt/shared/program.jsonl\n'


class Webhook(BaseHTTPRequestHandler):
    letters: list[Any] = []  # noqa: RUF012 - The server makes a handler for each request.

    def do_POST(self) -> None:
        assert (self.path, self.headers["content-type"]) == (f"/hooks/{SECRET}", "application/json")
        self.letters.append(json.loads(self.rfile.read(int(self.headers["content-length"]))))
        self.send_response_only(204)
        self.end_headers()


class Receivers:
    def __init__(self, site: Site) -> None:
        self.site, self.harness, self.maildir = site, site.harness, site.harness.root / "mail"
        sh(f"ip address add {ADDRESS}/24 dev bridge0")
        self.start()
        for host in site.running():
            host.path("etc/msmtprc").write_text(f"account default\nhost {ADDRESS}\nport {SMTP_PORT}\nfrom {host.name}@example.org\n")
            host.path("usr/local/bin/tell").write_text(PROGRAM)
            host.sh("ln -sf /usr/bin/msmtp /usr/sbin/sendmail; chmod 755 /usr/local /usr/local/bin /usr/local/bin/tell")
        host.sh(f"echo http://{ADDRESS}:{HTTP_PORT}/hooks/{SECRET} | csnap notify add hook --webhook")
        host.must("notify", "add", "mail", "--mail", "ops@example.org")
        host.must("notify", "add", "program", "--program", "/usr/local/bin/tell")
        host.must("notify", "test")
        assert sorted(letter["node"] for letter in Webhook.letters) == sorted(host.name for host in site.running())
        self.expect_agreement()

    def start(self) -> None:
        self.http = ThreadingHTTPServer((ADDRESS, HTTP_PORT), Webhook)
        threading.Thread(target=self.http.serve_forever, daemon=True).start()
        listen = ["--nosetuid", "--debug", "--listen", f"{ADDRESS}:{SMTP_PORT}"]
        self.harness.spawn("smtp", [sys.executable, "-m", "aiosmtpd", *listen, "--class", "aiosmtpd.handlers.Mailbox", str(self.maildir)])
        self.harness.wait_until("the SMTP server listens", lambda: "is listening" in self.harness.output("smtp"))

    @contextmanager
    def down(self) -> Iterator[None]:
        self.http.shutdown()
        self.http.server_close()
        self.harness.stop("smtp")
        yield
        self.start()

    def incidents(self) -> list[Any]:
        return [incident for letter in Webhook.letters for incident in letter["incidents"]]

    def wait_until(self, what: str, holds: Any) -> None:
        """A problem must last before it is told, and a failed delivery is repeated after a pause."""
        if not self.harness.holds_within(2 * TIMEOUT_SECONDS, holds):
            raise Failure(f"the receivers were not told {what}: {self.incidents()}")

    def expect_agreement(self) -> None:
        """All three receivers have got the same incidents, and each of those once."""

        def headlines(texts: list[str]) -> list[str]:
            return sorted(line for text in texts for line in text.splitlines() if line.startswith(("WARNING", "DOWN", "RESOLVED", "This is")))

        def agree() -> bool:
            mails = [email.message_from_bytes(path.read_bytes(), policy=email.policy.default) for path in self.maildir.glob("new/*")]
            runs = (self.site.shared / "program.jsonl").read_text().splitlines()
            posted = headlines([letter["text"] for letter in Webhook.letters])
            return posted == headlines([mail.get_content() for mail in mails]) == headlines([json.loads(run)["text"] for run in runs])

        self.wait_until("the same", agree)
        for key in {incident["key"] for incident in self.incidents()}:
            events = [incident["event"] for incident in self.incidents() if incident["key"] == key]
            assert events == (["problem", "resolved"] * len(events))[: len(events)], (key, events)

    def expect(self, event: str, text: str) -> None:
        seen = len(self.incidents())
        self.wait_until(text, lambda: any(it["event"] == event and text in it["message"] and it["cure"] for it in self.incidents()[seen:]))
        self.expect_agreement()
        log("told: " + "; ".join(f"{it['event']} {it['message']}" for it in self.incidents()[seen:]))

    def expect_all_resolved(self) -> None:
        self.wait_until("of the end", lambda: set({it["key"]: it["event"] for it in self.incidents()}.values()) == {"resolved"})
        self.expect_agreement()
        log(f"{len(self.incidents())} events in {len(Webhook.letters)} messages, each told once")
