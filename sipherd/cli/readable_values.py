"""Formats the Unix times, bit masks and state numbers in a command's result as readable text."""

from __future__ import annotations

import time
from textwrap import wrap
from typing import Any, Final

from proxy.dialog.states import DialogState
from proxy.registrar.methods import ALL_METHODS_MASK, METHOD_BITS, OTHER_METHOD_BIT
from workers.runtime.phone_states import PHONE_STATE_LABELS

_UNIX_TIME_FIELD_NAMES: Final = frozenset({"Started", "lifetime", "opened", "since", "until"})
# The result already has these as local time too.
_DATE_FIELD_BY_UNIX_TIME_FIELD: Final = {"timestart": "datestart", "timeout": "dateout", "Timestamp": "Date"}
_DIALOG_STATES: Final[dict[int, str]] = {
    DialogState.UNCONFIRMED: "INVITE sent",
    DialogState.EARLY: "early",
    DialogState.CONFIRMED_NA: "answered, no ACK yet",
    DialogState.CONFIRMED: "confirmed",
    DialogState.DELETED: "ended",
}


def humanize_command_result(value: Any) -> Any:
    """Return a copy of a command's JSON result with Unix times, method masks and dialog states as readable text."""
    if isinstance(value, list):
        return [humanize_command_result(item) for item in value]
    if not isinstance(value, dict):
        return value
    return {
        name: _readable_number(name, item, value) if type(item) is int else humanize_command_result(item)
        for name, item in value.items()
        if _DATE_FIELD_BY_UNIX_TIME_FIELD.get(name) not in value
    }


def label_phone_states(result: dict[str, Any]) -> dict[str, Any]:
    """Return the result of `phone_list` with the names that the console has for the states."""
    phones = [row | {"state": PHONE_STATE_LABELS.get(row["state"], row["state"])} for row in result["Phones"]]
    return {PHONE_STATE_LABELS.get(name, name): value for name, value in result.items()} | {"Phones": phones}


def wrap_list_item(text: str, width: int) -> list[str]:
    """Return the lines of a sentence in a bulleted list."""
    return wrap(f"{text}.", width, initial_indent="- ", subsequent_indent="  ", break_long_words=False)


def _readable_number(name: str, number: int, fields: dict[str, Any]) -> Any:
    if name in _UNIX_TIME_FIELD_NAMES:
        return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(number)) if number else None
    if name == "Methods":
        return _format_method_mask(number)
    if name == "state" and "callid" in fields:
        return f"{number} ({_DIALOG_STATES[number]})"
    return number


def _format_method_mask(mask: int) -> str:
    if mask == ALL_METHODS_MASK:
        return "all"
    bits = {**METHOD_BITS, "others": OTHER_METHOD_BIT}
    return ", ".join(name for name, bit in bits.items() if mask & bit)
