"""Changes single settings in a configuration file's text, and keeps its layout and the comments on other lines."""

from __future__ import annotations

import tomllib
from contextlib import suppress

from proxy.errors import SipherdError
from workers.settings.toml_lines import find_key_lines


def set_setting(text: str, section: str, key: str, value: str) -> str:
    """Return the text with a setting replaced or added. `value` is TOML."""
    assignment, expected = f"{key} = {value}", tomllib.loads(text)
    expected.setdefault(section, {}).update(tomllib.loads(assignment))
    lines, numbers = text.splitlines(), find_key_lines(text)
    if start := numbers.get((section, key)):  # the old value may span lines
        edits = [[*lines[: start - 1], assignment, *lines[end:]] for end in range(start, len(lines) + 1)]
    elif header := numbers.get((section,)):
        edits = [[*lines[:header], assignment, *lines[header:]]]
    else:
        edits = [[*lines, "", f"[{section}]", assignment]]
    for edited in ("\n".join([*edit, ""]) for edit in edits):
        with suppress(tomllib.TOMLDecodeError):
            if tomllib.loads(edited) == expected:
                return edited
    raise SipherdError(
        f"cannot set [{section}] {key}: write [{section}] on a line of its own, and its settings below it"
    )
