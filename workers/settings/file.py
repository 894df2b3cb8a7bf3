"""Reads and validates the configuration file into an immutable `Config`.

All errors are reported at once, each with its file and line. Relative paths are resolved against
the file's directory, so `sipherd ctl -c FILE` works from anywhere.
"""

from __future__ import annotations

import json
import tomllib
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, get_args

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from proxy.errors import ConfigError
from workers.settings.certain_mistakes import find_certain_mistakes
from workers.settings.cross_checks import SettingProblem, find_cross_setting_errors
from workers.settings.host_values import AddressUnavailable
from workers.settings.node_identity import add_default_bind
from workers.settings.removed import find_removed_settings
from workers.settings.secret_values import NeededSecrets
from workers.settings.sections import Config
from workers.settings.toml_file import DEFAULT_RUNTIME_DIR, parse_config_toml, read_config_text
from workers.settings.toml_lines import find_key_lines, line_of_key
from workers.settings.value_types import SettingsSection


class UnavailableAddressError(ConfigError):
    """A configuration whose only fault is a name or an interface without an address, so a later start may succeed."""


def load_config(path: Path, secrets: NeededSecrets = NeededSecrets.ALL, text: str | None = None) -> Config:
    """Load the configuration file. Raise a ConfigError that lists every error in it.

    A secret that is not needed gets a placeholder if its environment variable is unset. With `text`, load that as if
    it were the file's content.
    """
    path = path.absolute()
    if text is None:
        text = read_config_text(path)
    return _validate_config(path, text, parse_config_toml(path, text), secrets)


def load_server_config(path: Path, text: str | None = None) -> Config:
    """Load a configuration that a server is to run with. Also reject certain mistakes and removed settings.

    Removed settings are reported first, because other errors may follow from them.
    """
    path = path.absolute()
    if text is None:
        text = read_config_text(path)
    removed = format_problems(path, text, find_removed_settings(parse_config_toml(path, text)))
    try:
        config = load_config(path, text=text)
    except ConfigError as error:
        if removed:
            raise ConfigError(removed + error.errors) from None
        raise
    if errors := removed + format_problems(path, text, find_certain_mistakes(config)):
        raise ConfigError(errors)
    return config


def format_problems(path: Path, text: str, problems: Iterable[SettingProblem]) -> list[str]:
    """Return a message with the file and the line for each problem of a configuration."""
    lines = find_key_lines(text)
    return _format_messages(path, [(line_of_key(lines, key_path) or 1, message) for key_path, message in problems])


def _format_messages(path: Path, messages: list[tuple[int, str]]) -> list[str]:
    return [f"{path}:{line}: {message}." for line, message in sorted(messages)]


def _validate_config(path: Path, text: str, data: dict[str, Any], secrets: NeededSecrets) -> Config:
    lines = find_key_lines(text)
    messages: list[tuple[int, str]] = []
    if "path" in data:
        messages.append((line_of_key(lines, ("path",)) or 1, "unknown setting path"))
    for (section, name), _ in [*find_removed_settings(data)]:
        del data[section][name]
    data.setdefault("node", {})
    if isinstance(data["node"], dict):
        data["node"].setdefault("runtime_dir", DEFAULT_RUNTIME_DIR)
    data.setdefault("storage", {})
    add_default_bind(data, path.parent)
    unavailable_count = 0
    try:
        config = Config.model_validate({**data, "path": path}, context={"folder": path.parent, "secrets": secrets})
    except ValidationError as failure:
        for error in _drop_redundant_length_errors(failure.errors()):
            key_path = tuple(str(part) for part in error["loc"])
            messages.append((_error_line(text, lines, key_path, error), _format_error(error)))
            unavailable_count += isinstance(error.get("ctx", {}).get("error"), AddressUnavailable)
    else:
        messages += [
            (line_of_key(lines, key_path) or 1, message) for key_path, message in find_cross_setting_errors(config)
        ]
    if messages:
        error_class = UnavailableAddressError if unavailable_count == len(messages) else ConfigError
        raise error_class(_format_messages(path, messages))
    return config


def _drop_redundant_length_errors(errors: list[ErrorDetails]) -> list[ErrorDetails]:
    """Drop "list too short" errors that only result from invalid entries in that list."""
    parents = {error["loc"][:-1] for error in errors}
    return [item for item in errors if item["type"] != "too_short" or item["loc"] not in parents]


def _error_line(text: str, lines: dict[tuple[str, ...], int], path: tuple[str, ...], error: ErrorDetails) -> int:
    """Return the line number in the configuration file to report for a validation error.

    This is the line of the setting's key or, for an invalid string in an array, the line of that
    string.

    Args:
        text: The file's contents.
        lines: The line number of each TOML key, from `find_key_lines`.
        path: The parts of the invalid setting's dotted name.
    """
    line = line_of_key(lines, path) or 1
    value = error["input"]
    if path[-1:] and path[-1].isdigit() and isinstance(value, str):
        for number, content in enumerate(text.split("\n")[line - 1 :], line):
            if json.dumps(value, ensure_ascii=False) in content or f"'{value}'" in content:
                return number
    return line


_PYDANTIC_KEY_MARKER = "[key]"  # pydantic's marker for an error in a key rather than its value
_ERROR_MESSAGES = {
    "int_type": "must be an integer",
    "float_type": "must be a number",
    "finite_number": "must be a finite number",
    "string_type": "must be a quoted string",
    "bool_type": "must be true or false",
    "tuple_type": "must be a list in [ ]",
    "greater_than_equal": "must be at least {ge}",
    "greater_than": "must be more than {gt}",
    "less_than_equal": "must be at most {le}",
    "string_too_short": "must have at least {min_length} characters",
    "string_too_long": "must have at most {max_length} characters",
    "too_short": "must have at least {min_length} entry",
    "too_long": "must have at most {max_length} entries",
    "literal_error": "must be {expected}",
    "missing": "is missing",
    "dict_type": "must be a table in {{ }}",
}


def _format_error(error: ErrorDetails) -> str:
    name = _setting_name(error["loc"])
    kind = error["type"]
    if kind == "extra_forbidden":
        return _unknown_key_message(name, error["loc"], error["input"])
    if kind in {"model_type", "model_attributes_type"}:
        section = ".".join(_key_path(error["loc"]))
        return f"{name} is a section: write [{section}] on a line of its own"
    context = error.get("ctx") or {}
    if kind == "value_error":
        message = str(context["error"])
    elif kind in _ERROR_MESSAGES:
        message = _ERROR_MESSAGES[kind].format(**context)
    else:
        message = error["msg"]
    secret_settings = {"secret", "url", "urls", "password", "api_token", "token", "accounts", "witness", "credentials"}
    if _contains_table(error["input"]) or secret_settings & set(error["loc"]):
        return f"{name} {message}"
    value_text = _format_value(error["input"])
    if kind not in _ERROR_MESSAGES:
        return f"{name} {value_text} {message}"
    is_quoted = kind.endswith("_type") and _is_quoted_literal(error["input"])
    hint = ": remove the quotes" if is_quoted else ""
    return f"{name} {message}, not {value_text}{hint}"


def _contains_table(value: object) -> bool:
    """Return True if a value is or contains a TOML table, which could hold a password."""
    if isinstance(value, list):
        return any(map(_contains_table, value))
    return isinstance(value, (dict, SettingsSection))


def _unknown_key_message(name: str, loc: tuple[int | str, ...], value: object) -> str:
    """Return the error message for an unknown setting or section, suggesting valid names.

    Args:
        name: The unknown key as the message shows it.
        loc: The key's path in the file, as pydantic reports it.
        value: The key's value, which is a dict if the key is a section.
    """
    from difflib import get_close_matches  # imported lazily to keep startup fast

    *sections, key = map(str, loc)
    if not sections and not isinstance(value, dict):
        return f"{key} is outside any section: add its section header above it, such as [node]"
    model: Any = Config
    for section in sections:  # a part that is not a field is a user-chosen name or a list index
        field = getattr(model, "model_fields", {}).get(section)
        model = model if field is None else _section_class(field.annotation)
    valid_names = list(getattr(model, "model_fields", {}))
    similar = get_close_matches(key, valid_names, 1)
    names = ", ".join(item if sections else f"[{item}]" for item in similar or valid_names)
    noun = "setting" if sections else "section"
    return f"unknown {noun} {name}" + (names and f": {'perhaps you mean' if similar else 'valid names are'} {names}")


def _section_class(annotation: Any) -> Any:
    """Return the settings class that a type annotation contains, or None if it contains none.

    For example, `dict[str, TableSettings]` gives `TableSettings`.
    """
    if hasattr(annotation, "model_fields"):
        return annotation
    return next(filter(None, map(_section_class, get_args(annotation))), None)


def _is_quoted_literal(value: object) -> bool:
    """Return True if a string would be a TOML number or boolean without its quotes."""
    with suppress(tomllib.TOMLDecodeError):
        return isinstance(value, str) and not isinstance(tomllib.loads(f"x = {value}")["x"], str)
    return False


def _key_path(loc: tuple[int | str, ...]) -> list[str]:
    return [part for part in loc if isinstance(part, str) and part != _PYDANTIC_KEY_MARKER]


def _setting_name(loc: tuple[int | str, ...]) -> str:
    section, *rest = _key_path(loc) or ["the file"]
    return f"[{section}] {'.'.join(rest)}" if rest else f"[{section}]"


def _format_value(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    text = json.dumps(value, ensure_ascii=False, default=str)
    text = "".join(item if item.isprintable() else f"\\u{ord(item):04x}" for item in text)
    return text if len(text) <= 80 else f"{text[:77]}..."
