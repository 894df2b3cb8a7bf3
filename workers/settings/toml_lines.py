"""Finds the line numbers of TOML keys for error messages, which tomllib does not provide."""

from __future__ import annotations

import re

_TABLE_HEADER_PATTERN = re.compile(r"\s*\[\[?\s*([^\[\]]+?)\s*\]\]?\s*(?:#.*)?$")
_KEY_SEGMENT_REGEX = r"""(?:[A-Za-z0-9_-]+|"[^"]*"|'[^']*')"""
_KEY_ASSIGNMENT_PATTERN = re.compile(
    rf"\s*({_KEY_SEGMENT_REGEX}(?:\s*\.\s*{_KEY_SEGMENT_REGEX})*)\s*="
)
_QUOTED_STRING_PATTERN = re.compile(r'"(?:\\.|[^"\\])*"|\'[^\']*\'')
_MULTILINE_QUOTES = ('"""', "'''")

KeyLineNumbers = dict[tuple[str, ...], int]


def find_key_lines(text: str) -> KeyLineNumbers:
    """Return the 1-based line number of every table and key in a TOML text, by path.

    The path of a table in an array of tables includes its index, counted from 0.
    """
    found: KeyLineNumbers = {}
    last: dict[tuple[str, ...], int] = {}  # latest index of each array of tables
    table: tuple[str, ...] = ()
    depth, quotes = 0, ""
    for number, line in enumerate(text.split("\n"), 1):
        if quotes:
            quotes = "" if quotes in line else quotes
            continue
        if depth == 0:
            if header := _TABLE_HEADER_PATTERN.match(line):
                *outer, name = _split_key(header[1])
                table = ()
                for part in outer:
                    table += (part,)
                    table += (str(last[table]),) if table in last else ()
                table += (name,)
                found.setdefault(table, number)
                if line.lstrip().startswith("[["):
                    last[table] = last.get(table, -1) + 1
                    table += (str(last[table]),)
                    found[table] = number
                continue
            if key := _KEY_ASSIGNMENT_PATTERN.match(line):
                found.setdefault(table + _split_key(key[1]), number)
        quotes = next((mark for mark in _MULTILINE_QUOTES if line.count(mark) % 2), "")
        depth = max(0, depth + _bracket_balance(line))
    return found


def line_of_key(key_lines: KeyLineNumbers, path: tuple[str, ...]) -> int | None:
    """Return the line of `path` or of its nearest known parent, or None."""
    while path:
        if path in key_lines:
            return key_lines[path]
        path = path[:-1]
    return None


def _split_key(name: str) -> tuple[str, ...]:
    """Split a dotted TOML key, leaving dots inside quotes alone."""
    return tuple(part.strip("\"'") for part in re.findall(_KEY_SEGMENT_REGEX, name)) or (name,)


def _bracket_balance(line: str) -> int:
    """Return the net number of array and inline table brackets that a line opens."""
    bare = _QUOTED_STRING_PATTERN.sub("", line).partition("#")[0]
    return sum(bare.count(mark) for mark in "[{") - sum(bare.count(mark) for mark in "]}")
