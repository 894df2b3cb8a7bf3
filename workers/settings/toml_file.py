"""Reads a configuration file as raw TOML, before its settings are validated."""

from __future__ import annotations

import os
import re
import tomllib
import unicodedata
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from proxy.errors import ConfigError
from workers.settings.text_files import read_text
from workers.settings.toml_lines import find_key_lines, line_of_key

DEFAULT_RUNTIME_DIR: Final = "var"
_HINT_FOR_INVALID_TOML_LINE: Final = "each line must be a [section], a name = value pair or a # comment"
_SYNTAX_ERROR_HINTS: Final = {
    "Invalid statement": _HINT_FOR_INVALID_TOML_LINE,
    "Expected '=' after a key in a key/value pair": _HINT_FOR_INVALID_TOML_LINE,
    "Invalid value": "strings need quotes, and booleans are true or false",
    "Cannot overwrite a value": "the setting appears twice",
    "Expected newline or end of document after a statement": "only a # comment may follow a value",
}


def read_config_text(path: Path) -> str:
    """Read a configuration file's text. Raise ConfigError if it is unreadable."""
    try:
        return read_text(path)
    except OSError as error:
        raise ConfigError([f"{path}: cannot be read: {error.strerror}."]) from None
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ConfigError([f"{path}:{line}: the file is not valid UTF-8: save it as UTF-8."]) from None


def parse_config_toml(path: Path, text: str) -> dict[str, Any]:
    """Parse a configuration's TOML text. Raise ConfigError with the line of a syntax error."""
    try:
        settings = tomllib.loads(text)
        repr(settings)  # fails for a value that no error message could quote, such as a huge hexadecimal number
    except tomllib.TOMLDecodeError as error:
        raise ConfigError([_format_syntax_error(path, str(error), text)]) from None
    except RecursionError:
        raise ConfigError([f"{path}: a value is nested too deeply."]) from None
    except ValueError:  # Python limits the digits of an integer
        raise ConfigError([f"{path}: a number has too many digits."]) from None
    return settings


def iter_strings(value: object) -> Iterator[str]:
    """Yield all strings in a parsed TOML value."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from iter_strings(item)


def runtime_dir(path: Path) -> Path:
    """Return a configuration's runtime directory, even if the rest of the file is invalid.

    A running server must stay reachable while its configuration file is broken.
    """
    path = path.absolute()
    text = read_config_text(path)
    try:
        node = tomllib.loads(text).get("node", {})
    except (ValueError, RecursionError):
        node = _salvage_runtime_dir_setting(text)
    value = node.get("runtime_dir", DEFAULT_RUNTIME_DIR) if isinstance(node, dict) else DEFAULT_RUNTIME_DIR
    if not isinstance(value, str):
        line = line_of_key(find_key_lines(text), ("node", "runtime_dir"))
        raise ConfigError([f"{path}:{line}: [node] runtime_dir must be a directory path."])
    # like the server, resolve .. without following symlinks
    return Path(os.path.normpath(path.parent / value))


def _salvage_runtime_dir_setting(text: str) -> object:
    """Extract `[node] runtime_dir` from a file that is not valid TOML as a whole."""
    if line_number := find_key_lines(text).get(("node", "runtime_dir")):
        with suppress(ValueError, RecursionError):
            parsed = tomllib.loads(text.split("\n")[line_number - 1])
            return parsed.get("node", parsed)
    return {}


def _format_syntax_error(path: Path, reason: str, text: str) -> str:
    match = re.search(r"^(.*) \(at (?:line (\d+), column (\d+)|end of document)\)$", reason)
    if match is None:
        return f"{path}: {reason}."
    lines = text.split("\n")
    if match[2] is None:
        last_line = len(lines) - text.endswith("\n")
        return f"{path}:{last_line}: invalid TOML: {match[1]}."
    character = lines[int(match[2]) - 1][int(match[3]) - 1 :][:1]
    if not character.isascii():
        hint = f"{_describe_character(character)} is allowed only in quotes and comments"
    elif match[1].startswith("Cannot declare"):
        hint = "merge the two sections"
    else:
        hint = _SYNTAX_ERROR_HINTS.get(match[1], "")
    return f"{path}:{match[2]}: invalid TOML: {match[1]}{hint and f'; {hint}'}."


def _describe_character(character: str) -> str:
    """Return a character's Unicode name and code point, since it may be invisible or a lookalike."""
    return f"{unicodedata.name(character, 'the character').lower()} (U+{ord(character):04X})"
