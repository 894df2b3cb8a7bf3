"""Translation of the functions that send or change a response."""

from __future__ import annotations

import re
from typing import Final

from proxy.constants import reason_phrase
from sipherd.converter.functions.access import (
    report_ignored_auth_failure,
    report_ignored_message_edits,
    report_registration_without_authentication,
)
from sipherd.converter.functions.dialogs import build_registrar_save_call
from sipherd.converter.functions.messages import translate_header_lines
from sipherd.converter.language.arguments import (
    ScriptFunctionTranslator,
    argument_text,
    reject_script_function_call,
    translate_argument,
    translate_argument_to_str,
)
from sipherd.converter.language.flow_state import DataFlowFact
from sipherd.converter.language.matching import build_method_test
from sipherd.converter.language.scope import (
    ROUTING_PHASE_BRANCH,
    ROUTING_PHASE_FAILURE,
    ROUTING_PHASE_REPLY,
    ROUTING_PHASE_REQUEST,
    TranslationScope,
)
from sipherd.converter.language.variables import translate_format_string
from sipherd.converter.output.code import (
    BOOL_TYPE,
    NOT_PRECEDENCE,
    TRUE_LITERAL,
    PythonExpression,
    as_int,
    as_str,
    int_literal_value,
    logical_and,
    negate_expression,
    str_literal,
    str_literal_value,
)
from sipherd.converter.output.layout import IfNode, SimpleStatementNode
from sipherd.converter.script.grammar import FunctionCall, format_expression
from sipherd.converter.tables.mappings import SEVERITY_MINOR

_PYTHON_TO_GET_ADDED_REPLY_HEADERS: Final = 'request.values.get("reply_headers", [])'


def _convert_reply(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `sl_send_reply(404, "Not here")` and similar."""
    if scope.routing_phase in (ROUTING_PHASE_REPLY, ROUTING_PHASE_BRANCH):
        return reject_script_function_call(scope, call, f"a {scope.routing_phase} route cannot respond here")
    status = as_int(translate_argument(scope, call.arguments[0]))
    number = int_literal_value(status)
    if number is not None and not 100 <= number <= 699:
        return reject_script_function_call(scope, call, "this is not a status code")
    if number == 100:
        is_other = negate_expression(build_method_test(scope, {"INVITE"}))
        scope.emit_conditional_line(is_other, "request.reply(100)")
        return scope.skip_statement("sipherd sends 100 Trying to an INVITE by itself")
    if scope.may_data_flow_fact_hold(DataFlowFact.AUTH_REJECTION_ALREADY_SENT):
        text = f"{format_expression(call)}: authorize() has already sent 401, 407 or 403"
        scope.add_report_note(text, SEVERITY_MINOR)
        scope.update_data_flow_facts(removed=[DataFlowFact.AUTH_REJECTION_ALREADY_SENT])
        if not scope.may_data_flow_fact_hold(DataFlowFact.NOT_YET_REPLIED_OR_RELAYED):
            return TRUE_LITERAL
    if scope.routing_phase == ROUTING_PHASE_REQUEST and scope.may_data_flow_fact_hold(DataFlowFact.REQUEST_RELAYED):
        text = "a response after the relay cancels it; the original let it continue"
        scope.add_report_note(text)
    arguments = [status.text]
    text = argument_text(scope, call, 1).rstrip("\r\n")
    # Kamailio's t_reply() takes a variable or a constant, but no mixture.
    is_literal = scope.is_kamailio and call.name == "t_reply" and not text.startswith("$")
    reason = str_literal(text) if is_literal else as_str(translate_format_string(scope, text))
    if text and not (number and str_literal_value(reason) == reason_phrase(number).decode()):
        arguments.append(reason.text)
    headers = (
        [_PYTHON_TO_GET_ADDED_REPLY_HEADERS] if scope.may_data_flow_fact_hold(DataFlowFact.REPLY_HEADERS_ADDED) else []
    )
    if number is None or 300 <= number < 400:
        headers.append(f"contact_header_for_3xx(request, {status.text})")
    arguments += [f"headers={' + '.join(headers)}"] if headers else []
    arguments += [f"body={translate_argument_to_str(scope, call, 2).text}"] if call.name.endswith("body") else []
    scope.emit_line(f"request.reply({', '.join(arguments)})")
    if number and number >= 200:
        scope.update_data_flow_facts(removed=[DataFlowFact.NOT_YET_REPLIED_OR_RELAYED])
    return TRUE_LITERAL


def _convert_options_reply(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `options_reply()`, which sends 200 to an OPTIONS whose Request-URI has no user part."""
    report_ignored_message_edits(scope, call)
    has_no_user = PythonExpression("not request.uri.user", BOOL_TYPE, NOT_PRECEDENCE)
    test = logical_and(build_method_test(scope, {"OPTIONS"}), has_no_user)
    encoding = '"Accept-Encoding": "", ' * scope.is_kamailio
    headers = f'{{"Accept": "*/*", {encoding}"Accept-Language": "en"}}'
    scope.emit_conditional_line(test, f"request.reply(200, headers={headers})")
    return test


def _convert_reply_error(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    if scope.routing_phase == ROUTING_PHASE_FAILURE:
        scope.emit_line("request.reply(487 if request.cancelled else 500)")
        return TRUE_LITERAL
    needs_response = scope.may_data_flow_fact_hold(DataFlowFact.NOT_YET_REPLIED_OR_RELAYED)
    if scope.routing_phase != ROUTING_PHASE_REQUEST or not needs_response:
        return scope.skip_statement("relay() and save() send their own error responses")
    scope.emit_line("request.reply(500)")
    scope.update_data_flow_facts(removed=[DataFlowFact.NOT_YET_REPLIED_OR_RELAYED])
    return TRUE_LITERAL


def _convert_append_to_reply(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `append_to_reply()`, which adds headers to all later local responses."""
    lines = translate_header_lines(scope, call)
    if isinstance(lines, PythonExpression):
        return lines
    pairs = lines if isinstance(lines, str) else f"[{', '.join(f'({line})' for line in lines)}]"
    scope.emit_line(f'request.values.setdefault("reply_headers", []).extend({pairs})')
    scope.update_data_flow_facts(DataFlowFact.REPLY_HEADERS_ADDED)
    return TRUE_LITERAL


def _convert_change_status(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    if scope.routing_phase != ROUTING_PHASE_REPLY:
        return reject_script_function_call(scope, call, "only an on_reply handler can change a response")
    if "503" in " ".join(map(format_expression, scope.enclosing_conditions)):
        scope.add_report_note("a 503 runs a reply route only with [routing] forward_503")
    status = as_int(translate_argument(scope, call.arguments[0])).text
    scope.emit_line(f"reply.change_status({status}, {translate_argument_to_str(scope, call, 1).text})")
    return TRUE_LITERAL


def _convert_save(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `save("location")`, which also sends the response unless a flag disables that."""
    flags = argument_text(scope, call, 1)
    number = int(flags, 16) if re.fullmatch("(?:0x)?[0-9]+", flags) else 0
    is_silent = "no-reply" in flags or ("r" in flags and "-" not in flags) or number & 2
    if scope.routing_phase != ROUTING_PHASE_REQUEST:
        return reject_script_function_call(scope, call, "save() works only in the request route")
    if argument_text(scope, call) != "location" and scope.is_modparam_enabled("usrloc.db_mode"):
        text = "only the table location is read, so these phones must register again at the cutover"
        scope.add_report_note(text, SEVERITY_MINOR)
    if len({each.arguments for each in scope.script.find_function_calls("save")}) > 1:
        text = "sipherd has one location table, and one set of [registrar] options for all calls"
        scope.add_report_note(text)
    limit = re.search(r"(?:c|max-contacts=)([1-9]\d*)", flags)
    if limit or number & 4:
        scope.constants["[registrar] max_contacts"] = str(min(int(limit[1]), 32) if limit else 1)
    if number & 4 or re.search("force-|^[^-]*f[^-]*$", flags):
        scope.constants["[registrar] when_full"] = '"replace"'
    if not scope.is_kamailio:
        modes = enumerate(("off", "lazy", "strict"))
        mode = next((name for at, name in modes if re.search(f"p{at}|path-{name}", flags)), "none")
        scope.constants["[registrar] path_mode"] = f'"{mode}"'
    report_ignored_message_edits(scope, call)
    report_ignored_auth_failure(scope)
    report_registration_without_authentication(scope)
    code = build_registrar_save_call(scope)
    if not is_silent:
        scope.update_data_flow_facts(removed=[DataFlowFact.NOT_YET_REPLIED_OR_RELAYED])
        return code
    if code.text != "request.save()":
        scope.add_report_note("without a response, save() stores no branch flag but the NAT flag")
    return PythonExpression("request.save(respond=False)", BOOL_TYPE)


def _convert_handle_subscribe(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    text = (
        "handle_subscribe(): sipherd serves BLF only, to authenticated users of the same domain,"
        " and rejects other events with 489"
    )
    scope.add_report_note(text, SEVERITY_MINOR)
    is_other = PythonExpression("not await request.accept_subscription()", BOOL_TYPE, NOT_PRECEDENCE)
    scope.emitted_nodes.append(IfNode(is_other, [SimpleStatementNode("request.reply(489)")], []))
    scope.update_data_flow_facts(removed=[DataFlowFact.NOT_YET_REPLIED_OR_RELAYED])
    return TRUE_LITERAL


CALL_TRANSLATORS_BY_MODE: Final[dict[str, ScriptFunctionTranslator]] = {
    "reply": _convert_reply,
    "options_reply": _convert_options_reply,
    "reply_error": _convert_reply_error,
    "append_to_reply": _convert_append_to_reply,
    "change_status": _convert_change_status,
    "save": _convert_save,
    "handle_subscribe": _convert_handle_subscribe,
}
