"""Finds the imports of a source file without parsing it, which also works for Cython."""

from __future__ import annotations

import re
from collections.abc import Iterator

_FROM = re.compile(r"^\s*from\s+([\w.]+)\s+c?import\s+(?:\(([^)]*)\)|([^#\n]*))", re.MULTILINE)
_PLAIN = re.compile(r"^\s*c?import\s+([\w., ]+)", re.MULTILINE)


def scan_imports(text: str) -> Iterator[str]:
    """Yield the imports and cimports in source text. "from a import b" also yields a.b, which may be a module."""
    for name, in_parentheses, on_the_line in _FROM.findall(text):
        yield name
        for part in (in_parentheses or on_the_line).split(","):
            if word := part.split(" as ")[0].strip():
                yield f"{name}.{word}"
    for names in _PLAIN.findall(text):
        for part in names.split(","):
            yield part.split(" as ")[0].strip()
