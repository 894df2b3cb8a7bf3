"""Generates the README's table of the manual's pages from the site's menu in mkdocs.yml."""

from __future__ import annotations

import re
from pathlib import Path

SITE_SETTINGS = Path(__file__).resolve().parent.parent / "mkdocs.yml"
TOPIC = re.compile(r"^  - (.+):\n((?:      - .+\n)+)", re.MULTILINE)
PAGE = re.compile(r"- (.+): (\S+\.md)")


def render_contents() -> str:
    """Return a table with one row of links for each topic of the menu."""
    menu = SITE_SETTINGS.read_text().partition("\nnav:\n")[2]
    rows = ["| Topic | Pages |", "|---|---|"]
    for topic, pages in TOPIC.findall(menu):
        links = "; ".join(f"[{title}](docs/{path})" for title, path in PAGE.findall(pages))
        rows.append(f"| {topic} | {links} |")
    return "\n".join(rows) + "\n"
