"""Finds every complete policy of the README, the manual and conf/."""

from __future__ import annotations

import re
from pathlib import Path

from loadtests.nodes.tutorial import tutorial_policy

ROOT = Path(__file__).resolve().parents[2]


def read_published_policies() -> dict[str, str]:
    """Return the source of each policy, by its file's name and its position in a page."""
    sources = {path.name: path.read_text() for path in sorted((ROOT / "conf").rglob("*.py"))}
    # not docs/reference, whose examples are fragments of handlers
    for page in [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]:
        blocks = re.findall(r"(?ms)^```python\n(.*?)^```", page.read_text())
        sources |= {f"{page.name}-{number}": text for number, text in enumerate(blocks, 1)}
    return {"service": tutorial_policy()} | {
        name: text
        for name, text in sources.items()
        if re.search(r"(?m)^(@sipherd\.on_request\(|@install)", text) and "@sipherd.on_every" not in text
    }
