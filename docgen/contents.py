"""Generates the README's table of pages from the menu in mkdocs.yml, and the manual's opening from the README."""

from __future__ import annotations

import re
from pathlib import Path

SITE_SETTINGS = Path(__file__).resolve().parent.parent / "mkdocs.yml"
README = SITE_SETTINGS.with_name("README.md")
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


def render_opening() -> str:
    """Return the README's text between its title and its first section, with links that work from docs/."""
    opening = README.read_text().partition("\n\n")[2].partition("\n## ")[0]
    return opening.replace("](#", "](../README.md#").replace("](docs/", "](")
