"""Drives headless Chromium to view a page, click, type text and press keys.

It uses the DevTools protocol over a pipe, so no other package is needed.
"""

from __future__ import annotations

import itertools
import json
import os
import select
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

from loadtests.machine import processes
from loadtests.nodes.servers import wait_for

CHROMIUM = (
    "chromium --headless=new --no-sandbox --disable-gpu --hide-scrollbars --no-first-run"
    " --disable-smooth-scrolling --disable-features=BackForwardCache,SpareRendererForSitePerProcess"
    " --disable-background-networking --host-resolver-rules='MAP * ~NOTFOUND, EXCLUDE 127.0.0.1'"
)
TIMEOUT_S = 120.0
_KEY_CODES = {"Tab": 9, "Enter": 13, "Escape": 27}


class Viewer:
    """A headless Chromium with one tab. It saves downloads in its directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.errors: list[str] = []  # uncaught exceptions, CSP violations, and static files that have not loaded
        self.questions: list[str] = []  # the texts of `confirm()` and `alert()`
        self.confirms = True  # whether those are accepted
        to_browser, self._write = os.pipe()
        self._read, from_browser = os.pipe()
        profile = f"--user-data-dir={directory / 'profile'} --remote-debugging-pipe"
        command = f"exec {CHROMIUM} {profile} 3<&{to_browser} 4>&{from_browser} about:blank"
        with (directory / "chromium.log").open("wb") as log:
            self.process = subprocess.Popen(
                ["bash", "-c", command],
                pass_fds=(to_browser, from_browser),
                stdout=log,
                stderr=log,
                env={**os.environ, "HOME": str(directory)},
            )
        os.close(to_browser)
        os.close(from_browser)
        self._numbers = itertools.count(1)
        self._buffer = b""
        self._has_loaded = False
        self._session: dict[str, Any] = {}
        self.send_command("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(directory))
        target = self.send_command("Target.createTarget", url="about:blank")["targetId"]
        attached = self.send_command("Target.attachToTarget", targetId=target, flatten=True)
        self._session = {"sessionId": attached["sessionId"]}
        for domain in ("Page", "Runtime", "Log"):
            self.send_command(f"{domain}.enable")
        self.send_command("Emulation.setFocusEmulationEnabled", enabled=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        processes.kill_tree(self.process.pid)
        self.process.wait()
        os.close(self._write)
        os.close(self._read)

    def send_command(self, method: str, **params: Any) -> dict[str, Any]:
        """Send a DevTools protocol command and return its result."""
        number = self._send(method, params)
        while (response := self._receive()).get("id") != number:
            pass
        assert "error" not in response, response
        result: dict[str, Any] = response["result"]
        return result

    def _send(self, method: str, params: dict[str, Any]) -> int:
        number = next(self._numbers)
        command = {"id": number, "method": method, "params": params, **self._session}
        os.write(self._write, json.dumps(command).encode() + b"\0")
        return number

    def _receive(self) -> dict[str, Any]:
        while b"\0" not in self._buffer:
            assert select.select([self._read], [], [], TIMEOUT_S)[0], "the browser does not respond"
            piece = os.read(self._read, 1 << 20)
            assert piece, "the browser has exited"
            self._buffer += piece
        line, _, self._buffer = self._buffer.partition(b"\0")
        message: dict[str, Any] = json.loads(line)
        self._on_event(message.get("method", ""), message.get("params", {}))
        return message

    def _on_event(self, method: str, params: dict[str, Any]) -> None:
        if method == "Page.loadEventFired":
            self._has_loaded = True
        elif method == "Page.javascriptDialogOpening":
            self.questions.append(params["message"])
            self._send("Page.handleJavaScriptDialog", {"accept": self.confirms})
        elif method == "Runtime.exceptionThrown":
            details = params["exceptionDetails"]
            self.errors.append(details.get("exception", {}).get("description", details["text"]))
        elif method == "Log.entryAdded" and (entry := params["entry"])["level"] == "error":
            is_page_status = entry["source"] == "network" and "/static/" not in entry["url"]
            if not is_page_status:
                self.errors.append(entry["text"])

    def evaluate(self, expression: str) -> Any:
        """Evaluate a JavaScript expression and return its value."""
        response = self.send_command("Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in response, (expression[:200], response["result"].get("description"))
        return response["result"].get("value")

    def call(self, function: str, *arguments: Any) -> Any:
        """Call a JavaScript function and return its result."""
        return self.evaluate(f"({function})(...{json.dumps(arguments)})")

    @property
    def text(self) -> str:
        """The visible text."""
        return str(self.evaluate("document.body.innerText"))

    @property
    def status(self) -> int:
        """The HTTP status of the page."""
        return int(self.evaluate("performance.getEntriesByType('navigation')[0].responseStatus"))

    def wait_for_text(self, text: str) -> None:
        """Wait until the page shows `text`."""
        wait_for(lambda: text in self.text, TIMEOUT_S)

    @contextmanager
    def navigation(self) -> Iterator[None]:
        """Wait at the end of the block until the next page has loaded."""
        self.evaluate("window.isPreviousPage = true")
        self._has_loaded = False
        yield
        while True:  # the event of an earlier page may arrive late
            while not self._has_loaded:
                self._receive()
            self._has_loaded = False
            if self.evaluate("!window.isPreviousPage && document.readyState == 'complete'"):
                return

    def open(self, url: str) -> None:
        """Navigate to a URL and wait until it has loaded."""
        with self.navigation():
            self.send_command("Page.navigate", url=url)

    def click(self, selector: str) -> None:
        """Scroll to an element and click it with the mouse, which hits whatever covers it."""
        locate = """(selector) => {
            const element = document.querySelector(selector);
            element.scrollIntoView({block: "center"});
            const box = element.getClientRects()[0];
            return {x: box.x + box.width / 2, y: box.y + box.height / 2};
        }"""
        point = self.call(locate, selector)
        for kind in ("mousePressed", "mouseReleased"):
            self.send_command("Input.dispatchMouseEvent", type=kind, button="left", clickCount=1, **point)

    def type(self, text: str) -> None:
        """Type text into the focused element."""
        self.send_command("Input.insertText", text=text)

    def press(self, key: str) -> None:
        """Press and release a character's key, Tab, Enter or Escape."""
        text = key if len(key) == 1 else "\r" if key == "Enter" else ""
        event = {"key": key, "windowsVirtualKeyCode": _KEY_CODES.get(key, 0), "text": text}
        for kind in ("keyDown", "keyUp"):
            self.send_command("Input.dispatchKeyEvent", type=kind, **event)

    def choose_file(self, selector: str, path: Path) -> None:
        """Select a file in an input."""
        element = self.send_command("Runtime.evaluate", expression=f"document.querySelector({json.dumps(selector)})")
        self.send_command("DOM.setFileInputFiles", objectId=element["result"]["objectId"], files=[str(path)])

    def emulate(self, width: int, height: int, scheme: str = "light") -> None:
        """Show pages at this size and in this colour scheme."""
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.send_command("Emulation.setDeviceMetricsOverride", **size)
        self.send_command("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
