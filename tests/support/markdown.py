"""Heading anchors and code blocks of Markdown documents."""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"
FENCED = re.compile(r"^```.*?^```", re.MULTILINE | re.DOTALL)
HEADING = re.compile(r"^#{1,6} +(.+?) *$", re.MULTILINE)


def anchors(path: Path) -> set[str]:
    """Return the anchors of a document's headings, as code hosting sites generate them."""
    text = FENCED.sub("", path.read_text(encoding="utf-8"))
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in HEADING.findall(text)}


def read_section_blocks(page: str) -> dict[str, dict[str, str]]:
    """Return the last code block of each language in each section of a page of the manual, by heading."""
    sections = (DOCS / page).read_text(encoding="utf-8").split("\n## ")[1:]
    return {each.partition("\n")[0]: dict(re.findall(r"(?ms)^```(\w+)\n(.*?)^```", each)) for each in sections}
