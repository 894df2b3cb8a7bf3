"""Finds the line numbers of TOML keys for error messages, which tomllib does not provide."""

from __future__ import annotations

import re

_TABLE_HEADER_PATTERN = re.compile(r"\s*\[\[?\s*([^\[\]]+?)\s*\]\]?\s*(?:#.*)?$")
_KEY_SEGMENT_REGEX = r"""(?:[A-Za-z0-9_-]+|"[^"]*"|'[^']*')"""
_KEY_ASSIGNMENT_PATTERN = re.compile(rf"\s*({_KEY_SEGMENT_REGEX}(?:\s*\.\s*{_KEY_SEGMENT_REGEX})*)\s*=")
_QUOTED_STRING_PATTERN = re.compile(r'"(?:\\.|[^"\\])*"|\'[^\']*\'')
_MULTILINE_QUOTES = ('"""', "'''")

KeyLineNumbers = dict[tuple[str, ...], int]


def find_key_lines(text: str) -> KeyLineNumbers:
    """Return the 1-based line number of every table and key in a TOML text, by path.

    The path of a table in an array of tables includes its index, counted from 0.
    """
    line_numbers: KeyLineNumbers = {}
    last_index: dict[tuple[str, ...], int] = {}  # per array of tables
    table: tuple[str, ...] = ()
    depth, open_quotes = 0, ""
    for line_number, line in enumerate(text.split("\n"), 1):
        if open_quotes:
            open_quotes = "" if open_quotes in line else open_quotes
            continue
        if depth == 0:
            if header := _TABLE_HEADER_PATTERN.match(line):
                *outer, name = _split_key(header[1])
                table = ()
                for part in outer:
                    table += (part,)
                    table += (str(last_index[table]),) if table in last_index else ()
                table += (name,)
                line_numbers.setdefault(table, line_number)
                if line.lstrip().startswith("[["):
                    last_index[table] = last_index.get(table, -1) + 1
                    table += (str(last_index[table]),)
                    line_numbers[table] = line_number
                continue
            if key := _KEY_ASSIGNMENT_PATTERN.match(line):
                line_numbers.setdefault(table + _split_key(key[1]), line_number)
        open_quotes = next((delimiter for delimiter in _MULTILINE_QUOTES if line.count(delimiter) % 2), "")
        depth = max(0, depth + _bracket_balance(line))
    return line_numbers


def line_of_key(key_lines: KeyLineNumbers, path: tuple[str, ...]) -> int | None:
    """Return the line number of a TOML key. `path` holds the parts of its dotted name. If the key
    is not in the file, return the line of the nearest enclosing table or key, or None if there is
    none.
    """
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
    code = _QUOTED_STRING_PATTERN.sub("", line).partition("#")[0]
    return sum(code.count(bracket) for bracket in "[{") - sum(code.count(bracket) for bracket in "]}")
