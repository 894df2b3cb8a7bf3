"""Golden files with expected test output, as `=== title` sections or as one row per name."""

from __future__ import annotations

from pathlib import Path

import pytest


def sections(path: Path) -> list[tuple[str, str]]:
    """Return the title and text of each section of a golden file."""
    parts = (part.partition("\n") for part in path.read_text().split("\n=== ")[1:])
    return [(title, text.strip("\n")) for title, _, text in parts]


def recorded(request: pytest.FixtureRequest, path: Path, title: str, text: str, found: str) -> str:
    """Return a section's expected text; with --rewrite, replace it with `found` first."""
    if not request.config.getoption("--rewrite"):
        return text
    old, new = (f"=== {title}\n{each}\n" for each in (text, found))
    path.write_text(path.read_text().replace(old, new))
    return found


def recorded_row(request: pytest.FixtureRequest, path: Path, name: str, found: str) -> str:
    """Return the expected row for a name; with --rewrite, replace it with `found` first."""
    known = path.read_text().splitlines() if path.exists() else []
    rows = dict(line.split(": ", 1) for line in known)
    if request.config.getoption("--rewrite"):
        rows[name] = found
        path.write_text("".join(f"{each}: {row}\n" for each, row in sorted(rows.items())))
    return rows[name]


def recorded_section(request: pytest.FixtureRequest, path: Path, title: str, found: str) -> str:
    """Return the expected text for a title; with --rewrite, add or replace its section first."""
    known = dict(sections(path)) if path.exists() else {}
    if request.config.getoption("--rewrite"):
        known[title] = found
        parts = (f"\n=== {each}\n{text}\n" for each, text in sorted(known.items()))
        path.write_text(f"# Output of {request.path.name}; --rewrite updates it.\n{''.join(parts)}")
    assert title in known, f"{path.name} has no section {title}: record it with --rewrite"
    return known[title]
