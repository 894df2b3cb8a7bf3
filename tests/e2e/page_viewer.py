"""Drives headless Chromium to view a page, type text and press keys.

It uses the DevTools protocol over a pipe, so no other package is needed.
"""

from __future__ import annotations

import itertools
import json
import os
import select
import subprocess
from pathlib import Path
from typing import Any, Self

from loadtests.nodes.servers import wait_for

CHROMIUM = "chromium --headless=new --no-sandbox --disable-gpu --hide-scrollbars --no-first-run"
WAIT_TIMEOUT_S = 30.0
_COMMAND_TIMEOUT_S = 120.0


class Viewer:
    """A headless Chromium with one tab."""

    def __init__(self, directory: Path) -> None:
        to_browser, self._write = os.pipe()
        self._read, from_browser = os.pipe()
        profile = f"--user-data-dir={directory / 'profile'} --remote-debugging-pipe"
        command = f"exec {CHROMIUM} {profile} 3<&{to_browser} 4>&{from_browser}"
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
        self._session: dict[str, Any] = {}
        target = self.send_command("Target.createTarget", url="about:blank")["targetId"]
        attached = self.send_command("Target.attachToTarget", targetId=target, flatten=True)
        self._session = {"sessionId": attached["sessionId"]}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._write)
        os.close(self._read)

    def send_command(self, method: str, **params: Any) -> dict[str, Any]:
        """Send a DevTools protocol command and return its result."""
        number = next(self._numbers)
        command = {"id": number, "method": method, "params": params, **self._session}
        os.write(self._write, json.dumps(command).encode() + b"\0")
        while True:
            while b"\0" not in self._buffer:
                assert select.select([self._read], [], [], _COMMAND_TIMEOUT_S)[0], f"no response to {method}"
                piece = os.read(self._read, 1 << 20)
                assert piece, "the browser has exited"
                self._buffer += piece
            line, _, self._buffer = self._buffer.partition(b"\0")
            response = json.loads(line)
            if response.get("id") == number:
                assert "error" not in response, response
                result: dict[str, Any] = response["result"]
                return result

    def evaluate(self, expression: str) -> Any:
        """Evaluate a JavaScript expression and return its value."""
        params = {"expression": expression, "returnByValue": True, "awaitPromise": True}
        return self.send_command("Runtime.evaluate", **params)["result"].get("value")

    def wait_for_text(self, text: str) -> None:
        """Wait until the page shows `text`."""
        condition = f"(document.body?.innerText ?? '').includes({json.dumps(text)})"
        wait_for(lambda: self.evaluate(condition), WAIT_TIMEOUT_S)

    def open(self, url: str) -> None:
        """Navigate to a URL and wait until it has loaded."""
        self.send_command("Page.navigate", url=url)
        wait_for(lambda: self.evaluate(f"document.readyState == 'complete' && location.href == '{url}'"))

    def type(self, text: str) -> None:
        """Type text into the focused element and press Enter."""
        self.send_command("Input.insertText", text=text)
        self.press("Enter", 13, "\r")

    def press(self, key: str, code: int, text: str = "") -> None:
        """Press and release one key."""
        key_event = {"key": key, "windowsVirtualKeyCode": code, "text": text}
        self.send_command("Input.dispatchKeyEvent", type="keyDown", **key_event)
        self.send_command("Input.dispatchKeyEvent", type="keyUp", **key_event)

    def resize(self, width: int, height: int, scheme: str = "light") -> None:
        """Show the page at this size, asserting that there is no horizontal scrolling."""
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.send_command("Emulation.setDeviceMetricsOverride", **size)
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        self.send_command("Emulation.setEmulatedMedia", features=features)
        assert self.evaluate("document.documentElement.scrollWidth") <= width
