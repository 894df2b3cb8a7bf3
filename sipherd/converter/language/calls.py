"""Translation of calls to script functions, according to tables/functions.py."""

from __future__ import annotations

from typing import Final

from sipherd.converter.functions import access, destinations, dialogs, gateways, media, messages, relays, responses
from sipherd.converter.functions.value_functions import VALUE_FUNCTION_TRANSLATORS
from sipherd.converter.language import called_routes
from sipherd.converter.language.arguments import ScriptFunctionTranslator, check_arguments, reject_script_function_call
from sipherd.converter.language.flow_state import DataFlowFact
from sipherd.converter.language.scope import TranslationScope
from sipherd.converter.output.code import (
    ATOM_PRECEDENCE,
    BOOL_TYPE,
    COMPARISON_PRECEDENCE,
    TRUE_LITERAL,
    PythonExpression,
)
from sipherd.converter.script.grammar import FunctionCall, format_expression
from sipherd.converter.tables.functions import CONVERSION_BY_FUNCTION_NAME
from sipherd.converter.tables.mappings import SEVERITY_SECURITY, ConversionRule, split_words

_CALL_TRANSLATOR_MODULES: Final = (
    called_routes,
    destinations,
    dialogs,
    gateways,
    access,
    media,
    messages,
    relays,
    responses,
)
CALL_TRANSLATORS_BY_MODE: Final[dict[str, ScriptFunctionTranslator]] = {
    mode: handler for topic in _CALL_TRANSLATOR_MODULES for mode, handler in topic.CALL_TRANSLATORS_BY_MODE.items()
}
_MODES_THAT_EDIT_THE_MESSAGE: Final = split_words(
    "add_header remove_header add_diversion set_body substitute sdp fix_nated_sdp fix_route"
)


def translate_call(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate a call into a Python expression, emitting any statements that must precede it."""
    row = CONVERSION_BY_FUNCTION_NAME.get(call.name)
    if call.name == "msg_apply_changes":
        added_headers = scope.flow_state.facts_with_prefix(messages.STATE_HEADER_ADDED_PREFIX)
        scope.update_data_flow_facts(DataFlowFact.MSG_APPLY_CHANGES_CALLED, removed=added_headers)
        if scope.may_data_flow_fact_hold(DataFlowFact.REPLY_HEADERS_ADDED):
            scope.emit_line('request.values.pop("reply_headers", None)', "as Kamailio does")
    outer = scope.return_code_before_current_call
    scope.return_code_before_current_call = scope.return_code
    scope.return_code = None
    try:
        if call.name in VALUE_FUNCTION_TRANSLATORS:
            return VALUE_FUNCTION_TRANSLATORS[call.name](scope, call)
        if row is None:
            return reject_script_function_call(scope, call, "unknown function", SEVERITY_SECURITY)
        return _translate_by_function_table_row(scope, call, row)
    except IndexError:
        return reject_script_function_call(scope, call, "an argument is missing", SEVERITY_SECURITY)
    finally:
        scope.return_code_before_current_call = outer
        scope.function_with_unknown_error_code = call.name if row and row.has_multiple_error_codes else ""


def _translate_by_function_table_row(
    scope: TranslationScope, call: FunctionCall, mapping: ConversionRule
) -> PythonExpression:
    mode, text = mapping.conversion_mode, mapping.sipherd_equivalent
    if mode == "missing":
        return reject_script_function_call(scope, call, text, mapping.severity)
    if mode == "remark":
        scope.add_report_note(f"{format_expression(call)}: {text}", mapping.severity)
        return TRUE_LITERAL
    if "await " in text and mode != "arm" and not scope.can_await:
        return reject_script_function_call(scope, call, "an on_reply handler cannot wait", mapping.severity)
    if rejection := check_arguments(scope, call, mapping.arguments, mapping.severity):
        return rejection
    if mode == "done":
        return scope.skip_statement(text)
    if mode == "bool":
        return PythonExpression(text, BOOL_TYPE, COMPARISON_PRECEDENCE if " " in text else ATOM_PRECEDENCE)
    if mode in _MODES_THAT_EDIT_THE_MESSAGE:
        scope.update_data_flow_facts(DataFlowFact.MESSAGE_EDITED)
    return CALL_TRANSLATORS_BY_MODE[mode](scope, call)
