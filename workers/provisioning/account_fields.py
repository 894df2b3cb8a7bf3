"""Validates the fields that users and tenants have in common."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from http import HTTPStatus
from typing import Any, Final

from proxy.features.auth.directory_records import is_public_number
from proxy.features.auth.user_settings import SECRET_MARK, InvalidSettings, decode_settings, merge_settings
from workers.provisioning.account_names import read_new_name, remove_spaces
from workers.provisioning.edits import FieldChanges
from workers.provisioning.problems import ApiProblem, FieldPath, make_http_409_error, make_invalid_value_error
from workers.provisioning.store import SettingsCheck
from workers.settings.sections import Config

NO_SETTINGS_TEXT: Final = "the policy declares no settings: decorate a pydantic model with @sipherd.user_settings"
_VISUAL_SEPARATOR: Final = re.compile(r"[- ()./]")


def parse_public_number(text: str, stored: Collection[str], config: Config, location: FieldPath) -> str:
    """Return a public number as it is to be stored, or "" for an empty text. Raise ApiProblem if it is none.

    A number that the account has `stored` already keeps its notation.
    """
    if not text or (text in stored and is_public_number(text)):
        return text
    try:
        number = read_new_name(text, config, is_forced=False)
    except ValueError as error:
        raise make_invalid_value_error((*location, "number"), str(error)) from None
    number = _VISUAL_SEPARATOR.sub("", remove_spaces(number, config))
    if not is_public_number(number) or (config.service.country and not number.startswith("+")):
        raise make_invalid_value_error((*location, "number"), f"{text} is not a public number: write + and its digits")
    return number


def change_settings(
    check: SettingsCheck | None,
    stored: str,
    changes: Mapping[str, Any],
    inherited: str,
    number: str,
    location: FieldPath,
) -> tuple[str | None, FieldChanges]:
    """Return the new value of the column `settings`, and the fields that change. Raise ApiProblem if one is invalid."""
    if check is None:
        raise make_http_409_error((*location, "settings"), NO_SETTINGS_TEXT)
    try:
        changes = check(stored, changes, inherited, number)
        merged = merge_settings(stored, changes)
    except InvalidSettings as error:
        errors = [((*location, "settings", *problem.path), problem.reason) for problem in error.problems]
        raise ApiProblem(HTTPStatus.UNPROCESSABLE_ENTITY, errors=errors) from None
    old = decode_settings(stored)
    fields: FieldChanges = {
        f"settings.{name}": None if SECRET_MARK + name in changes else (old.get(name), value)
        for name, value in sorted(changes.items())
        if old.get(name) != value
    }
    return merged, fields or ({"settings": None} if (merged or "") != stored else {})


def require_dialog_tracking(config: Config, location: FieldPath) -> None:
    """Raise ApiProblem unless the server can end calls."""
    if not config.dialog.enabled:
        raise make_http_409_error((*location, "end_calls"), "needs [dialog] enabled")
