"""Drives a headless Chromium through ChromeDriver, on the loopback of the test's own network."""

import base64
import json
import socket
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from harness import TIMEOUT_SECONDS, Harness

PORT = 9515
TAB, ENTER, LEFT = "\ue004", "\ue007", "\ue012"


class Browser:
    def __init__(self, harness: Harness) -> None:
        self.base, self.opener = f"http://127.0.0.1:{PORT}/session", urllib.request.build_opener(urllib.request.ProxyHandler({}))
        harness.spawn("chromedriver", ["chromedriver", f"--port={PORT}"])
        harness.wait_until("ChromeDriver listens", self.listens)
        flags = ["--headless", "--no-sandbox", "--disable-gpu", "--disable-background-networking", "--no-proxy-server", f"--user-data-dir={harness.root}/browser"]
        options = {"goog:chromeOptions": {"args": flags}, "goog:loggingPrefs": {"browser": "ALL"}}
        self.base += "/" + self.call("", {"capabilities": {"alwaysMatch": options}})["sessionId"]

    @staticmethod
    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", PORT)) == 0

    def call(self, path: str, body: Any = None) -> Any:
        with self.opener.open(self.base + path, None if body is None else json.dumps(body).encode(), timeout=TIMEOUT_SECONDS) as answer:
            return json.load(answer)["value"]

    def close(self) -> None:
        self.opener.open(urllib.request.Request(self.base, method="DELETE"), timeout=TIMEOUT_SECONDS).close()

    def open(self, url: str) -> None:
        self.call("/url", {"url": url})

    def value(self, expression: str) -> Any:
        return self.call("/execute/sync", {"script": f"return {expression}", "args": []})

    def text(self, selector: str = "body") -> str:
        return str(self.value(f"document.querySelector({json.dumps(selector)})?.innerText ?? ''"))

    def press(self, keys: str) -> None:
        strokes = [{"type": kind, "value": key} for key in keys for kind in ["keyDown", "keyUp"]]
        self.call("/actions", {"actions": [{"type": "key", "id": "keyboard", "actions": strokes}]})

    def touch(self, kind: str, *fingers: tuple[float, float]) -> None:
        self.call("/goog/cdp/execute", {"cmd": "Input.dispatchTouchEvent", "params": {"type": kind, "touchPoints": [{"x": x, "y": y} for x, y in fingers]}})

    def emulate(self, width: int, height: int, scheme: str) -> None:
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}
        for command, parameters in [("setDeviceMetricsOverride", metrics), ("setEmulatedMedia", {"features": [{"name": "prefers-color-scheme", "value": scheme}]})]:
            self.call("/goog/cdp/execute", {"cmd": f"Emulation.{command}", "params": parameters})

    @contextmanager
    def hidden(self) -> Iterator[Callable[[], str]]:
        """Puts another tab in front. Gives a function that reads the title of the hidden one."""
        own = self.call("/window")
        self.value("document.addEventListener('visibilitychange', () => window.wasHidden ||= document.hidden)")
        self.call("/window", {"handle": self.call("/window/new", {"type": "tab"})["handle"]})
        yield lambda: str(self.call("/goog/cdp/execute", {"cmd": "Target.getTargetInfo", "params": {"targetId": own}})["targetInfo"]["title"])
        self.call("/window", {"handle": own})
        assert self.value("window.wasHidden")

    def screenshot(self, file: Path) -> None:
        file.write_bytes(base64.b64decode(self.call("/screenshot")))

    def errors(self) -> list[str]:
        """Since the last call."""
        return [entry["message"] for entry in self.call("/se/log", {"type": "browser"}) if entry["level"] == "SEVERE"]
