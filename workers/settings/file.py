"""The configuration file: read, checked as a whole, and frozen.

All mistakes are reported at once, one sentence each with file and line. Relative paths are taken
from the folder of the file, so that `sipherd ctl -c FILE` works from anywhere.
"""

from __future__ import annotations

import json
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Any, get_args

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from proxy.errors import ConfigError
from workers.settings.cross_checks import mistakes_in
from workers.settings.sections import Config
from workers.settings.toml_file import RUNTIME_DIR, data_of, text_of
from workers.settings.toml_lines import find_lines, line_of
from workers.settings.value_types import Section


def load(path: Path) -> Config:
    """The configuration in the file `path`; a ConfigError names every mistake in it."""
    path = path.absolute()
    text = text_of(path)
    return _validated(path, text, data_of(path, text))


def _validated(path: Path, text: str, data: dict[str, Any]) -> Config:
    lines = find_lines(text)
    mistakes: list[tuple[int, str]] = []
    if "path" in data:
        mistakes.append((line_of(lines, ("path",)) or 1, "unknown setting path"))
    data.setdefault("node", {})
    if isinstance(data["node"], dict):
        data["node"].setdefault("runtime_dir", RUNTIME_DIR)
    data.setdefault("storage", {})
    try:
        config = Config.model_validate({**data, "path": path}, context={"folder": path.parent})
    except ValidationError as failure:
        for error in _distinct(failure.errors()):
            where = tuple(str(part) for part in error["loc"])
            mistakes.append((_line(text, lines, where, error), _sentence(error)))
    else:
        mistakes += [(line_of(lines, where) or 1, words) for where, words in mistakes_in(config)]
    if mistakes:
        raise ConfigError([f"{path}:{line}: {words}." for line, words in sorted(mistakes)])
    return config


def _distinct(errors: list[ErrorDetails]) -> list[ErrorDetails]:
    """Without those that say that a list is too short because entries of it are mistakes."""
    places = {error["loc"][:-1] for error in errors}
    return [each for each in errors if each["type"] != "too_short" or each["loc"] not in places]


def _line(
    text: str, lines: dict[tuple[str, ...], int], path: tuple[str, ...], error: ErrorDetails
) -> int:
    """The line of the key, or of the element itself where the value is an array."""
    line = line_of(lines, path) or 1
    value = error["input"]
    if path[-1:] and path[-1].isdigit() and isinstance(value, str):
        for number, content in enumerate(text.split("\n")[line - 1 :], line):
            if json.dumps(value, ensure_ascii=False) in content or f"'{value}'" in content:
                return number
    return line


_KEY = "[key]"  # pydantic's mark for a mistake in a name, not in its value
_WORDS = {
    "int_type": "must be a whole number",
    "float_type": "must be a number",
    "finite_number": "must be a finite number",
    "string_type": "must be text in quotes",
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


def _sentence(error: ErrorDetails) -> str:
    name = _name(error["loc"])
    kind = error["type"]
    if kind == "extra_forbidden":
        return _unknown(name, error["loc"], error["input"])
    if kind in {"model_type", "model_attributes_type"}:
        section = ".".join(_parts(error["loc"]))
        return f"{name} is a section: write [{section}] on a line of its own"
    context = error.get("ctx") or {}
    if kind == "value_error":
        words = str(context["error"])
    elif kind in _WORDS:
        words = _WORDS[kind].format(**context)
    else:
        words = error["msg"]
    if _has_settings(error["input"]) or {"secret", "url", "urls", "password"} & set(error["loc"]):
        return f"{name} {words}"
    shown = _shown(error["input"])
    if kind not in _WORDS:
        return f"{name} {shown} {words}"
    is_quoted = kind.endswith("_type") and _means_a_value(error["input"])
    hint = ": leave out the quotes" if is_quoted else ""
    return f"{name} {words}, not {shown}{hint}"


def _has_settings(value: object) -> bool:
    """Whether it is a table or holds one, in which a password may stand."""
    if isinstance(value, list):
        return any(map(_has_settings, value))
    return isinstance(value, (dict, Section))


def _unknown(name: str, loc: tuple[int | str, ...], found: object) -> str:
    """What nobody knows, and what somebody may have meant by it."""
    from difflib import get_close_matches  # no start waits for it

    *sections, last = map(str, loc)
    if not sections and not isinstance(found, dict):
        return f"{last} stands in no section: write its section above it, such as [node]"
    model: Any = Config
    for section in sections:  # what is no field is a name of the user's, or a place in a list
        field = getattr(model, "model_fields", {}).get(section)
        model = model if field is None else _model_in(field.annotation)
    known = list(getattr(model, "model_fields", {}))
    near = get_close_matches(last, known, 1)
    names = ", ".join(each if sections else f"[{each}]" for each in near or known)
    what = "setting" if sections else "section"
    return f"unknown {what} {name}" + (names and f": {'perhaps' if near else 'there are'} {names}")


def _model_in(kind: Any) -> Any:
    """The section that a type holds, be it in a dict or a list."""
    if hasattr(kind, "model_fields"):
        return kind
    return next(filter(None, map(_model_in, get_args(kind))), None)


def _means_a_value(found: object) -> bool:
    """Whether it is text that would be a number, true or false without its quotes."""
    with suppress(tomllib.TOMLDecodeError):
        return isinstance(found, str) and not isinstance(tomllib.loads(f"x = {found}")["x"], str)
    return False


def _parts(loc: tuple[int | str, ...]) -> list[str]:
    return [part for part in loc if isinstance(part, str) and part != _KEY]


def _name(loc: tuple[int | str, ...]) -> str:
    section, *rest = _parts(loc) or ["the file"]
    return f"[{section}] {'.'.join(rest)}" if rest else f"[{section}]"


def _shown(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    text = json.dumps(value, ensure_ascii=False, default=str)
    text = "".join(each if each.isprintable() else f"\\u{ord(each):04x}" for each in text)
    return text if len(text) <= 80 else f"{text[:77]}..."
