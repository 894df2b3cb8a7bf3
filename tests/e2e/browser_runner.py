"""Runs JsSIP in headless Chromium, which polls for commands and reports events over HTTP.

Requires Debian's chromium and npm; JsSIP and esbuild come from the npm registry.
"""

from __future__ import annotations

import contextlib
import functools
import os
import queue
import shutil
import subprocess
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlencode

import pytest

from loadtests.machine import processes
from loadtests.nodes.servers import DOMAIN

SCRIPT = Path(__file__).parent / "browser" / "phone.js"
PACKAGES = ("jssip@3.13.8", "esbuild@0.27.2")
CHROMIUM = (
    *("chromium", "--headless=new", "--no-sandbox", "--disable-gpu", "--ignore-certificate-errors"),
    *("--use-fake-device-for-media-stream", "--use-fake-ui-for-media-stream"),
    "--allow-loopback-in-peer-connection",
)
PAGE = b'<!doctype html><title>phone</title><script type="module" src="/phone.js"></script>'
WAIT_TIMEOUT_S = 40.0


def is_browser_available() -> bool:
    """Return True if Chromium and npm are installed."""
    return bool(shutil.which("chromium") and shutil.which("npm"))


@functools.cache
def bundle() -> bytes:
    """Return the phone script bundled with JsSIP for the browser."""
    with tempfile.TemporaryDirectory(prefix="jssip-") as directory:
        shutil.copy(SCRIPT, directory)
        Path(directory, "package.json").write_text("{}")
        install = ["npm", "install", "--no-audit", "--no-fund", "--loglevel=error", *PACKAGES]
        try:
            subprocess.run(install, cwd=directory, check=True, timeout=120)
        except subprocess.SubprocessError as error:
            pytest.skip(f"npm cannot install JsSIP here: {error}")
        build = ["node_modules/.bin/esbuild", "phone.js", "--bundle", "--format=esm"]
        return subprocess.check_output([*build, "--log-level=error"], cwd=directory, timeout=60)


class Browser:
    """A browser page with one JsSIP phone."""

    def __init__(self, directory: Path, user: str, socket: str) -> None:
        self.commands: queue.Queue[str] = queue.Queue()
        self.events: queue.Queue[str] = queue.Queue()
        self.script = bundle()
        self.pages = ThreadingHTTPServer(("127.0.0.1", 0), self.handler())
        threading.Thread(target=self.pages.serve_forever, daemon=True).start()
        query = urlencode({"socket": socket, "user": user, "domain": DOMAIN})
        url = f"http://127.0.0.1:{self.pages.server_port}/?{query}"
        with (directory / "chromium.log").open("wb") as log:
            self.process = subprocess.Popen(
                [*CHROMIUM, f"--user-data-dir={directory / 'profile'}", url],
                stdout=log,
                stderr=log,
                env={**os.environ, "HOME": str(directory)},
            )

    def handler(self) -> type[BaseHTTPRequestHandler]:
        """Return the HTTP handler class that serves the page."""
        browser = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                if self.path == "/phone.js":
                    self.answer(browser.script, "text/javascript")
                elif self.path == "/order":
                    with contextlib.suppress(queue.Empty):
                        self.answer(browser.commands.get(timeout=1).encode())
                        return
                    self.answer(b"")
                else:
                    self.answer(PAGE, "text/html")

            def do_POST(self) -> None:
                browser.events.put(self.rfile.read(int(self.headers["Content-Length"])).decode())
                self.answer(b"")

            def answer(self, body: bytes, kind: str = "text/plain") -> None:
                self.send_response(200)
                self.send_header("Content-Type", kind)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_: object) -> None: ...

        return Handler

    def expect(self, expected: str) -> None:
        """Assert that the page's next event is `expected`."""
        event = self.events.get(timeout=WAIT_TIMEOUT_S)
        assert event == expected, event

    def stop(self) -> None:
        """Kill the browser's processes and stop the HTTP server."""
        processes.kill_tree(self.process.pid)
        self.process.wait()
        self.pages.shutdown()
        self.pages.server_close()
