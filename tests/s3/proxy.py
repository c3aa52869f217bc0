"""An HTTP proxy in front of an S3 server. It records every request, and makes chosen ones fail."""

import re
import threading
from dataclasses import dataclass
from enum import Enum, auto
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit


class Fault(Enum):
    SLOW_DOWN = auto()
    CUT_REQUEST = auto()
    # The server has carried the request out.
    LOSE_ANSWER = auto()
    CUT_ANSWER = auto()
    REDIRECT = auto()
    ERROR_AS_SUCCESS = auto()
    PAGE_AS_SUCCESS = auto()
    NOT_IMPLEMENTED = auto()
    EXPIRED_TOKEN = auto()
    ARCHIVED = auto()


ANSWERS = {
    Fault.SLOW_DOWN: (503, b"<Error><Code>SlowDown</Code></Error>"),
    Fault.ERROR_AS_SUCCESS: (200, b"<Error><Code>InternalError</Code></Error>"),
    Fault.PAGE_AS_SUCCESS: (200, b"<html><body>Down for maintenance</body></html>"),
    Fault.NOT_IMPLEMENTED: (501, b"<Error><Code>NotImplemented</Code></Error>"),
    Fault.EXPIRED_TOKEN: (400, b"<Error><Code>ExpiredToken</Code></Error>"),
    Fault.ARCHIVED: (403, b"<Error><Code>InvalidObjectState</Code></Error>"),
}


@dataclass(frozen=True)
class Request:
    method: str
    target: str

    def lists(self, folder: str) -> bool:
        """Whether this is a listing that covers any part of the folder."""
        url = urlsplit(self.target)
        prefix = parse_qs(url.query).get("prefix", [""])[0]
        is_listing = self.method == "GET" and "/" not in url.path.strip("/")
        return is_listing and (folder.startswith(prefix) or prefix.startswith(folder))

    def deletes(self) -> bool:
        return self.method == "DELETE" or "delete" in parse_qs(urlsplit(self.target).query, keep_blank_values=True)


class Proxy(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, upstream: str) -> None:
        super().__init__(("127.0.0.1", 0), Relay)
        self.upstream, self.endpoint = upstream, f"http://127.0.0.1:{self.server_port}"
        self.redirect_to = ""
        # Listings leave out the objects whose names have one of these texts.
        self.hidden: list[str] = []
        self.requests: list[Request] = []
        self.planned: list[tuple[str, str, Fault]] = []
        self.lock = threading.Lock()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def plan(self, method: str, text: str, *faults: Fault) -> None:
        """Each fault hits one request whose target contains the text."""
        self.planned += [(method, text, fault) for fault in faults]

    def fault_for(self, request: Request) -> Fault | None:
        with self.lock:
            self.requests.append(request)
            for nth, (method, text, _) in enumerate(self.planned):
                if method == request.method and text in request.target:
                    return self.planned.pop(nth)[2]
            return None


class Handler(BaseHTTPRequestHandler):
    """Answers one request on each connection, and logs nothing."""

    def log_message(self, *_: object) -> None:
        pass

    def answer(self, status: int, headers: dict[str, str], body: bytes) -> None:
        self.send_response_only(status)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        try:
            self.end_headers()
            self.wfile.write(body)
        except ConnectionError:
            pass  # A command that fails drops its other requests.


class Relay(Handler):
    server: Proxy

    def relay(self) -> None:
        fault = self.server.fault_for(Request(self.command, self.path))
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length // 2 if fault is Fault.CUT_REQUEST else length)
        if fault in ANSWERS:
            self.answer(ANSWERS[fault][0], {"ETag": '"0"'}, ANSWERS[fault][1])
        elif fault is Fault.REDIRECT:
            self.answer(307, {"Location": self.server.redirect_to + self.path}, b"")
        else:
            upstream = HTTPConnection(self.server.upstream)
            # The Host header stays, because the signature covers it.
            upstream.request(self.command, self.path, body, dict(self.headers))
            if fault is not Fault.CUT_REQUEST and len(body) == length:
                self.pass_answer(upstream, fault)
            upstream.close()

    def pass_answer(self, upstream: HTTPConnection, fault: Fault | None) -> None:
        response = upstream.getresponse()
        body = response.read()
        headers = {name.title(): value for name, value in response.getheaders() if name.lower() not in {"connection", "transfer-encoding"}}
        if self.server.hidden and "list-type" in self.path:
            hidden = [b"<KeyCount>", *map(str.encode, self.server.hidden)]
            body = re.sub(rb"<(Contents|KeyCount)>.*?</\1>", lambda row: b"" if any(text in row[0] for text in hidden) else row[0], body)
            headers.pop("Content-Length", None)
        headers.setdefault("Content-Length", str(len(body)))
        if fault is not Fault.LOSE_ANSWER:
            self.answer(response.status, headers, body[: len(body) // 2] if fault is Fault.CUT_ANSWER else body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = relay
