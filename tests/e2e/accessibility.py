"""Checks a page in Chromium with axe-core, which comes from the npm registry, and for horizontal scrolling."""

from __future__ import annotations

import subprocess
import tarfile
import tempfile
from functools import cache
from pathlib import Path

from tests.e2e.page_viewer import Viewer

AXE_VERSION = "4.14.2"
_ARCHIVE = Path(__file__).resolve().parents[2] / "build" / f"axe-core-{AXE_VERSION}.tgz"
# All default rules (WCAG A and AA, and best practices), and WCAG 2.2's size of targets, which is off by default.
_FIND_VIOLATIONS = """async () => {
    const dialog = document.querySelector("dialog[open]");
    const options = {rules: {"target-size": {enabled: true}}, resultTypes: ["violations"], preload: false};
    const {violations} = await axe.run(dialog ?? document, options);
    const scrolling = [document.documentElement, dialog].filter((x) => x && x.scrollWidth > x.clientWidth);
    const findCause = (x) => [...x.querySelectorAll("*")]
        .findLast((y) => y.getBoundingClientRect().left + Math.max(y.scrollWidth, y.offsetWidth) > x.clientWidth);
    return [
        ...violations.flatMap(({id, nodes}) => nodes.map((x) => `${id}: ${x.html} ${x.failureSummary}`)),
        ...scrolling.map((x) => `horizontal-scrolling: ${x.scrollWidth} pixels, ${findCause(x)?.outerHTML}`),
    ];
}"""


@cache
def read_axe() -> str:
    """Return axe-core's script. The first call in a checkout downloads it."""
    if not _ARCHIVE.exists():
        _ARCHIVE.parent.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=_ARCHIVE.parent) as directory:
            command = ["npm", "pack", "--loglevel=error", f"axe-core@{AXE_VERSION}"]
            subprocess.run(command, cwd=directory, check=True, timeout=300)
            Path(directory, _ARCHIVE.name).replace(_ARCHIVE)
    with tarfile.open(_ARCHIVE) as archive:
        return archive.extractfile("package/axe.min.js").read().decode()


def find_violations(viewer: Viewer) -> list[str]:
    """Return what is wrong with the open dialog, or else with the page. Each text begins with its rule."""
    if not viewer.evaluate("'axe' in window"):
        viewer.evaluate(read_axe())
    return viewer.call(_FIND_VIOLATIONS)
