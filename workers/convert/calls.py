"""Translates a call of a script function by its row in mappings.py."""

from __future__ import annotations

from typing import Final

from workers.convert import (
    called_routes,
    destinations,
    dialogs,
    gateways,
    identity,
    media,
    messages,
    relays,
    responses,
)
from workers.convert.arguments import Handler, check_arguments, reject_call
from workers.convert.code import ATOM, BOOL, COMPARED, TRUE, PythonExpression
from workers.convert.grammar import Call, format_expression
from workers.convert.mappings import FUNCTION_MAP, SAFETY, NameMapping
from workers.convert.scope import TranslationScope
from workers.convert.value_functions import VALUE_FUNCTIONS

_TOPICS: Final = (
    called_routes,
    destinations,
    dialogs,
    gateways,
    identity,
    media,
    messages,
    relays,
    responses,
)
HANDLERS: Final[dict[str, Handler]] = {
    mode: handler for topic in _TOPICS for mode, handler in topic.HANDLERS.items()
}


def translate_call(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate a call into a Python expression, emitting any statements that must precede it."""
    row = FUNCTION_MAP.get(call.name)
    if call.name == "msg_apply_changes":
        scope.add_facts(removed=scope.path.facts_like(messages.ADDED_HEADER))
    outer, scope.rc_in_arguments, scope.rc = scope.rc_in_arguments, scope.rc, None
    try:
        if call.name in VALUE_FUNCTIONS:
            return VALUE_FUNCTIONS[call.name](scope, call)
        if row is None:
            return reject_call(scope, call, "unknown function", SAFETY)
        return _translate_row(scope, call, row)
    except IndexError:
        return reject_call(scope, call, "an argument is missing", SAFETY)
    finally:
        scope.rc_in_arguments = outer
        scope.inexact_rc = call.name if row and row.has_error_codes else ""


def _translate_row(scope: TranslationScope, call: Call, row: NameMapping) -> PythonExpression:
    mode, text = row.conversion_mode, row.sipherd_equivalent
    if mode == "missing":
        return reject_call(scope, call, text, row.severity)
    if mode == "remark":
        scope.add_report_note(f"{format_expression(call)}: {text}", row.severity)
        return TRUE
    if "await " in text and mode != "arm" and not scope.can_await:
        return reject_call(scope, call, "an on_reply handler cannot wait", row.severity)
    if rejection := check_arguments(scope, call, row.arguments, row.severity):
        return rejection
    if mode == "done":
        return scope.skip(text)
    if mode == "bool":
        return PythonExpression(text, BOOL, COMPARED if " " in text else ATOM)
    if mode == "act":
        scope.emit_line(text)
        return TRUE
    return HANDLERS[mode](scope, call)
