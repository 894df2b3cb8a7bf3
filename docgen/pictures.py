"""Take the manual's screenshots of the console from `sipherd demo --keep`, with headless Chromium.

Usage: `python -m docgen.pictures [--minutes N]`
"""

from __future__ import annotations

import base64
import json
import re
import subprocess
import sys
import time
from argparse import ArgumentParser
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple
from urllib.parse import quote

from loadtests.nodes.servers import wait_for
from loadtests.reliability.browsers.chromium import Chromium
from sipherd.demo.population import FORWARDED_LINE

DIRECTORY: Final = Path(__file__).resolve().parents[1] / "docs/pictures"
_WIDTH: Final = 1_280
_ACCOUNT: Final = "support"


class Picture(NamedTuple):
    """A page of the console. `text` proves that it shows what the manual says."""

    path: str
    height: int
    text: str


PICTURES: Final = {
    "customer.png": Picture(f"/customers/{quote(FORWARDED_LINE.aor)}", 900, "Calls are forwarded"),
    "overview.png": Picture("/", 790, "A failover would succeed"),
}


@contextmanager
def _run_demo() -> Iterator[tuple[str, str]]:
    """Run the demo's provider, and yield the URL of its console and the password of `_ACCOUNT`."""
    command = [sys.executable, "-m", "sipherd", "demo", "--keep"]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as demo:
        assert demo.stdout is not None
        try:
            output = ""
            while not (access := re.search(rf"Accounts +for (\S+) .*\n +{_ACCOUNT} +(\S+) ", output, re.DOTALL)):
                if not (line := demo.stdout.readline()):
                    raise SystemExit(f"{output}The demo has ended without a console.")
                output += line
            yield access[1].rstrip("/"), access[2]
        finally:
            demo.terminate()
            demo.stdout.read()


class _Console:
    """The console in a browser's tab."""

    def __init__(self, browser: Chromium, url: str) -> None:
        self._browser, self._url = browser, url
        target = browser.command("Target.createTarget", url="about:blank")
        self._tab = browser.command("Target.attachToTarget", flatten=True, **target)["sessionId"]

    def log_in(self, password: str) -> None:
        self._open("/", "Log in")
        script = f"""const form = document.querySelector("form");
            form.elements.name.value = {json.dumps(_ACCOUNT)};
            form.elements.password.value = {json.dumps(password)};
            form.submit();"""
        self._browser.evaluate(self._tab, script)
        self._wait_for_text("Log out")

    def capture(self, picture: Picture) -> bytes:
        """Return a page as a PNG file."""
        size = {"width": _WIDTH, "height": picture.height, "deviceScaleFactor": 1, "mobile": False}
        self._browser.command("Emulation.setDeviceMetricsOverride", self._tab, **size)
        self._browser.command("Emulation.setScrollbarsHidden", self._tab, hidden=True)
        self._open(picture.path, picture.text)
        return base64.b64decode(self._browser.command("Page.captureScreenshot", self._tab)["data"])

    def _open(self, path: str, text: str) -> None:
        self._browser.command("Page.navigate", self._tab, url=self._url + path)
        self._wait_for_text(text)

    def _wait_for_text(self, text: str) -> None:
        script = f"document.readyState == 'complete' && document.body.innerText.includes({json.dumps(text)})"
        wait_for(lambda: self._browser.evaluate(self._tab, script))


def main() -> None:
    """Replace the files in docs/pictures."""
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=30, help="of calls, for the charts (default: %(default)s)")
    minutes = parser.parse_args().minutes
    with _run_demo() as (url, password), TemporaryDirectory() as directory:
        time.sleep(60 * minutes)
        with closing(Chromium(Path(directory))) as browser:
            console = _Console(browser, url)
            console.log_in(password)
            for name, picture in PICTURES.items():
                (DIRECTORY / name).write_bytes(console.capture(picture))


if __name__ == "__main__":
    main()
