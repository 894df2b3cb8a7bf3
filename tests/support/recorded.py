"""Golden files with expected test output, as `=== title` sections or as one row per name."""

from __future__ import annotations

from pathlib import Path

import pytest


def sections(path: Path) -> list[tuple[str, str]]:
    """Return the title and text of each section of a golden file."""
    parts = (part.partition("\n") for part in path.read_text().split("\n=== ")[1:])
    return [(title, text.strip("\n")) for title, _, text in parts]


def recorded(request: pytest.FixtureRequest, path: Path, title: str, text: str, actual: str) -> str:
    """Return a section's expected text; with --rewrite, replace it with `actual` first."""
    if not request.config.getoption("--rewrite"):
        return text
    old, new = (f"=== {title}\n{body}\n" for body in (text, actual))
    path.write_text(path.read_text().replace(old, new))
    return actual


def recorded_row(request: pytest.FixtureRequest, path: Path, name: str, actual: str) -> str:
    """Return the expected row for a name; with --rewrite, replace it with `actual` first."""
    lines = path.read_text().splitlines() if path.exists() else []
    rows = dict(line.split(": ", 1) for line in lines)
    if request.config.getoption("--rewrite"):
        rows[name] = actual
        path.write_text("".join(f"{row_name}: {row}\n" for row_name, row in sorted(rows.items())))
    return rows[name]


def recorded_section(request: pytest.FixtureRequest, path: Path, title: str, actual: str) -> str:
    """Return the expected text for a title; with --rewrite, add or replace its section first."""
    text_by_title = dict(sections(path)) if path.exists() else {}
    if request.config.getoption("--rewrite"):
        text_by_title[title] = actual
        parts = (f"\n=== {heading}\n{text}\n" for heading, text in sorted(text_by_title.items()))
        path.write_text(f"# Output of {request.path.name}; --rewrite updates it.\n{''.join(parts)}")
    assert title in text_by_title, f"{path.name} has no section {title}: record it with --rewrite"
    return text_by_title[title]
