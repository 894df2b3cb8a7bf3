"""Describes how two sets of files differ, without their secrets."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Callable, Iterator
from difflib import unified_diff
from typing import Any, Final, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from sipherd.cluster_admin.versions import FileEntry, FileSet, list_changed
from workers.settings.secret_values import ENV_PREFIX, FILE_PREFIX
from workers.settings.sections import Config
from workers.settings.text_files import decode_text_file

_MAX_LINES_PER_FILE: Final = 200
_MASK: Final = "***"
_URL_PASSWORD: Final = re.compile(r"((?:sips?:|://)[^:@\s]*:)[^\s]+@")
_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f]")


class DifferenceWriter:
    """Describes changes. `read` returns the content that has a digest."""

    def __init__(self, read: Callable[[str], bytes], config_name: str, shows_policy: bool) -> None:
        self._read = read
        self._config_name = config_name
        self._shows_policy = shows_policy

    def describe(self, old: FileSet, new: FileSet) -> Iterator[str]:
        """Yield a line for each changed file, and below it the changed settings or, on request, lines of Python."""
        for name in list_changed(old, new):
            if name not in new:
                yield f"{name} is removed"
            elif name not in old:
                yield f"{name} is new"
            else:
                yield from self._describe_file(name, old[name], new[name])

    def _describe_file(self, name: str, old: FileEntry, new: FileEntry) -> Iterator[str]:
        if _describe_attributes(old) != _describe_attributes(new):
            yield f"{name} changes from {_describe_attributes(old)} to {_describe_attributes(new)}"
        if not old.digest or not new.digest or old.digest == new.digest:
            return
        lines = []
        if name == self._config_name:
            lines = _compare_settings(self._read(old.digest), self._read(new.digest))
        elif name.endswith(".py"):
            lines = self._compare_code(self._read(old.digest), self._read(new.digest))
        yield f"{name} changes"
        yield from (f"    {_CONTROL_CHARACTER.sub('?', line)}" for line in lines[:_MAX_LINES_PER_FILE])
        if len(lines) > _MAX_LINES_PER_FILE:
            yield f"    and {len(lines) - _MAX_LINES_PER_FILE} more lines"

    def _compare_code(self, old: bytes, new: bytes) -> list[str]:
        """Return the diff only on request, because any literal or comment may be a password."""
        before, after = (content.decode(errors="replace").splitlines() for content in (old, new))
        lines = list(unified_diff(before, after, n=1, lineterm=""))[2:]
        if self._shows_policy:
            return lines
        added, removed = (sum(line.startswith(sign) for line in lines) for sign in "+-")
        return [f"lines: {added} added, {removed} removed; --show-policy prints them"]


def _describe_attributes(entry: FileEntry) -> str:
    if entry.kind == "link":
        return f"a link to {entry.target}"
    return f"a {entry.kind} {entry.mode:04o} {entry.owner}:{entry.group}"


def _compare_settings(old: bytes, new: bytes) -> list[str]:
    """Return the changed settings. Comments are left out, because they may hold a former password."""
    try:
        before, after = (dict(_flatten(tomllib.loads(decode_text_file(x)), Config, ())) for x in (old, new))
    except ValueError:
        return ["one of the two versions is not valid TOML"]
    lines = []
    for path in {**after, **before}:
        if path in before and path in after and before[path][0] == after[path][0]:
            continue
        name = f"[{'.'.join(path[:-1])}] {path[-1]}" if path[1:] else path[0]
        for sign, settings in (("-", before), ("+", after)):
            if path in settings:
                lines.append(f"{sign} {name} = {settings[path][1]}")
    return lines or ["only its comments or its layout"]


def _flatten(value: Any, annotation: Any, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], tuple[Any, str]]]:
    """Yield the path of each setting, with its value and that value as it may be shown.

    `annotation` is the value's type in the settings, or None if it is a secret or unknown.
    """
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _flatten(item, _find_item_type(annotation, key), (*path, key))
    elif isinstance(value, list) and any(isinstance(item, dict) for item in value):
        for number, item in enumerate(value, 1):
            yield from _flatten(item, annotation, (*path, str(number)))
    else:
        yield path, (value, json.dumps(_mask(value, annotation is None), ensure_ascii=False, default=str))


def _mask(value: Any, is_secret: bool) -> Any:
    if isinstance(value, list):
        return [_mask(item, is_secret) for item in value]
    if isinstance(value, str) and value.startswith((ENV_PREFIX, FILE_PREFIX)):
        return value
    if is_secret or isinstance(value, dict):
        return _MASK
    return _URL_PASSWORD.sub(rf"\1{_MASK}@", value) if isinstance(value, str) else value


def _find_item_type(annotation: Any, key: str) -> Any:
    """Return the type of a table's item. A setting is a secret if its field is left out of `repr`."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        fields: dict[str, FieldInfo] = annotation.model_fields
        found = fields.get(key) or next((field for field in fields.values() if field.alias == key), None)
        return found.annotation if found is not None and found.repr else None
    arguments = get_args(annotation)
    if get_origin(annotation) is dict:
        return arguments[1]
    return _find_item_type(arguments[0], key) if arguments else None  # of Annotated, a tuple, or `X | None`
