"""A user's settings as people write them: in the arguments of `sipherd user set`, and in CSV cells."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

import orjson

from proxy.errors import SipherdError
from proxy.features.auth.user_settings import InvalidSettings, SettingProblem, SettingsSchema, SettingValues
from workers.policy.policy_script import load_policy
from workers.provisioning.account_fields import NO_SETTINGS_TEXT
from workers.settings.sections import Config

_ROUND_THOUSANDS: Final = re.compile(r"-?[1-9][0-9]{0,2}\.000")


def load_settings_schema(config: Config) -> SettingsSchema | None:
    """Run the policy in its file, and return its model of settings; None if it declares none."""
    return load_policy(config.routing.script, config.service).settings_schema


def require_settings_schema(config: Config) -> SettingsSchema:
    """Return the policy's model of settings, or raise SipherdError."""
    if (schema := load_settings_schema(config)) is None:
        raise SipherdError(NO_SETTINGS_TEXT)
    return schema


def format_setting(value: Any) -> str:
    """Return a text that `parse_setting` turns back into the value: a string as it is if possible, otherwise JSON."""
    is_plain = isinstance(value, str) and value.isprintable() and [*_readings(value)][:1] == [value]
    return value if is_plain and value else orjson.dumps(value).decode()


def parse_setting(schema: SettingsSchema, name: str, text: str) -> Any:
    """Return the value that a text stands for, or None if it is empty. Raise InvalidSettings if none is valid."""
    value = _first_valid(schema, name, [*_readings(text)]) if text.strip() else None
    if isinstance(value, int) and _ROUND_THOUSANDS.fullmatch(text.strip()):
        raise InvalidSettings([SettingProblem((name,), "the point may separate thousands: write only digits")])
    return value


def parse_assignments(
    schema: SettingsSchema, stored: str, assignments: Sequence[str], inherited: str = ""
) -> SettingValues:
    """Return the changes that arguments such as `channels=5` or `forward.busy=+49…` make to stored settings."""
    changes: SettingValues = {}
    for assignment in assignments:
        path, equals_sign, text = assignment.partition("=")
        name, dot, key = path.partition(".")
        if not (name and equals_sign) or (dot and not key):
            raise SipherdError(f"{path!r} is not an assignment: write NAME=VALUE, or NAME= to remove the value")
        if not dot or name not in schema.field_names:
            changes[name] = parse_setting(schema, name, text)
            continue
        current = changes.get(name) if name in changes else schema.load(stored).valid_values.get(name)
        default = schema.load(inherited).valid_values.get(name, schema.read_default(name))
        entries = default if current is None else current
        others = {each: value for each, value in entries.items() if each != key} if isinstance(entries, dict) else {}
        candidates = [others | {key: value} for value in _readings(text)] if text.strip() else [others]
        value = _first_valid(schema, name, candidates)
        changes[name] = None if value == default and not text.strip() else value
    return changes


def _readings(text: str) -> Iterator[Any]:
    """Yield what a text may mean: JSON, a string, or a list whose items are separated by commas."""
    text = text.strip()
    with suppress(orjson.JSONDecodeError):
        value = orjson.loads(text)
        yield value
        if isinstance(value, list | dict | str):
            return
    yield text
    if not text.startswith(("[", "{", '"')):  # else it is JSON with a mistake
        items = [item.strip() for item in text.split(",")]
        with suppress(orjson.JSONDecodeError):
            yield orjson.loads(f"[{text}]")
        yield items


def _first_valid(schema: SettingsSchema, name: str, candidates: list[Any]) -> Any:
    errors = []
    for value in candidates:
        try:
            return None if value is None else schema.check_value(name, value)
        except InvalidSettings as error:
            errors.append(error)
    # A reading of the wrong type says least about what is wrong.
    raise next((error for error in errors if not error.is_wrong_type), errors[0])
