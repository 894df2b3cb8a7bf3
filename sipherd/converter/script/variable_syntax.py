"""Parses script `$variables` and the strings that contain them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from typing import Final, NamedTuple

from sipherd.converter.script.grammar import Variable
from sipherd.converter.script.tokens import _offset_after_closing_bracket

# a regular expression may contain braces itself
_TRANSFORMATION_PATTERN: Final = re.compile(r"\{((?:\\.|[^{}\\]|\{[^{}]*\})*)\}")
# Only these names contain a dot; after any other, a dot is text.
_VARIABLE_NAME_PATTERN: Final = re.compile(r"\$(?:(?:ct|err|from|to|ruri|ouri|auth|src|msg)\.\w+|\w+|[?$(])")


class ParsedVariable(NamedTuple):
    """A parsed variable such as `$(avp(s:x)[1]{s.len})`: class, name, index, transformations."""

    variable_class: str
    argument: str
    subscript: str
    transformations: tuple[str, ...]


@cache
def parse_variable(text: str) -> ParsedVariable:
    """Split a script variable into class, name, subscript and transformations. Text that cannot be
    parsed is left in the subscript.
    """
    inner = text.lstrip("$")
    if inner.startswith("(") and inner.endswith(")"):
        inner = inner[1:-1].lstrip("$")
    at = 0
    while at < len(inner) and inner[at] != "{":
        at = _offset_after_closing_bracket(inner, at) if inner[at] in "([" else at + 1
    match = re.match(r"@?[\w.:?]+", inner)
    base = match[0] if match else inner[:at]
    argument, rest = "", inner[len(base) : at]
    if rest.startswith("("):
        end = _offset_after_closing_bracket(rest, 0)
        argument, rest = rest[1 : end - 1], rest[end:]
    subscript = rest[1:-1].strip() if rest[:1] + rest[-1:] == "[]" else rest
    subscript += _TRANSFORMATION_PATTERN.sub("", inner[at:])
    return ParsedVariable(base, argument, subscript, tuple(_TRANSFORMATION_PATTERN.findall(inner[at:])))


def split_format_string(text: str) -> Iterator[str | Variable]:
    """Yield the literal texts and the variables of a string such as "sip:$rU@$(rd{s.trim})"."""
    start = 0
    while match := _VARIABLE_NAME_PATTERN.search(text, start):
        end = match.end() - match[0].endswith("(")
        if match[0] != "$$" and text[end : end + 1] == "(":
            end = _offset_after_closing_bracket(text, end)
        if match.start() > start:
            yield text[start : match.start()]
        yield "$" if match[0] == "$$" else Variable(text[match.start() : end])
        start = end
    if text[start:]:
        yield text[start:]
