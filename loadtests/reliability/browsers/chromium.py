"""Headless Chromium, controlled over the DevTools protocol on a pipe."""

from __future__ import annotations

import json
import os
import socket
import subprocess
from itertools import count
from pathlib import Path
from typing import Any

from loadtests.machine.processes import kill_tree
from loadtests.nodes.servers import wait_until

_OPTIONS = (
    *("--headless=new", "--no-sandbox", "--disable-gpu", "--remote-debugging-pipe", "--no-proxy-server"),
    *("--ignore-certificate-errors", "--disable-background-networking", "--disable-component-update"),
    *("--use-fake-device-for-media-stream", "--use-fake-ui-for-media-stream", "--disable-audio-output"),
    *("--autoplay-policy=no-user-gesture-required", "--disable-background-timer-throttling"),
    *("--disable-renderer-backgrounding", "--disable-software-rasterizer", "--disable-extensions", "--no-first-run"),
    "--disable-features=WebRtcHideLocalIpsWithMdns,OptimizationGuideOnDeviceModel",
)
_TIMEOUT_S = 30


class Chromium:
    """One browser process with any number of tabs."""

    def __init__(self, directory: Path) -> None:
        self._pipe, child_end = socket.socketpair()
        self._pipe.settimeout(_TIMEOUT_S)
        self._unread, self._ids = b"", count(1)
        command = ["sh", "-c", 'exec chromium "$@" 3<&0 4>&0', "-", *_OPTIONS, f"--user-data-dir={directory}/chromium"]
        with child_end, (directory / "chromium.log").open("wb") as log:
            environment = {**os.environ, "HOME": str(directory)}
            self._process = subprocess.Popen(
                [*command, "about:blank"], stdin=child_end.fileno(), stdout=log, stderr=log, env=environment
            )

    def close(self) -> None:
        kill_tree(self._process.pid)
        self._process.wait()
        self._pipe.close()

    def command(self, method: str, tab: str = "", **params: object) -> Any:
        """Send a DevTools command to the browser or to one tab, and return its result."""
        request = {"id": next(self._ids), "method": method, "params": params} | ({"sessionId": tab} if tab else {})
        self._pipe.sendall(json.dumps(request).encode() + b"\0")
        while True:
            while b"\0" not in self._unread:
                if not (data := self._pipe.recv(65_536)):
                    raise ConnectionError("Chromium has exited")
                self._unread += data
            text, _, self._unread = self._unread.partition(b"\0")
            if (response := json.loads(text)).get("id") == request["id"]:
                return response["result"]

    def open_tab(self, page: Path) -> str:
        """Load a file in a new tab, and return the tab's ID."""
        target = self.command("Target.createTarget", url=page.as_uri(), newWindow=True, width=200, height=200)
        tab: str = self.command("Target.attachToTarget", flatten=True, **target)["sessionId"]
        wait_until(lambda: self.evaluate(tab, "location.protocol + document.readyState") == "file:complete", _TIMEOUT_S)
        return tab

    def evaluate(self, tab: str, script: str) -> Any:
        """Return the value of a script, or of its promise; raise RuntimeError if it throws."""
        outcome = self.command("Runtime.evaluate", tab, expression=script, awaitPromise=True, returnByValue=True)
        if "exceptionDetails" in outcome:
            raise RuntimeError(outcome["result"].get("description", outcome["exceptionDetails"]["text"]))
        return outcome["result"].get("value")
