"""Translation of everything that reads or changes the Request-URI and the next hop."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from sipherd.converter.functions.external_lookups import generate_sql_call_code
from sipherd.converter.language.arguments import (
    ScriptFunctionTranslator,
    argument_text,
    reject_script_function_call,
    translate_argument,
    translate_argument_to_str,
)
from sipherd.converter.language.assignments import emit_lookup_and_assign_results
from sipherd.converter.language.flow_state import DataFlowFact
from sipherd.converter.language.scope import ROUTING_PHASE_FAILURE, ROUTING_PHASE_REPLY, TranslationScope
from sipherd.converter.language.transformations import translate_sed_substitution
from sipherd.converter.language.variable_reads import MSG_APPLY_CHANGES_USED_MARKER
from sipherd.converter.language.variables import translate_format_string, translate_variable
from sipherd.converter.output.code import (
    ADDITION_PRECEDENCE,
    ATOM_PRECEDENCE,
    BOOL_TYPE,
    FALSE_LITERAL,
    INT_TYPE,
    LOOKUP_FAILURE_RETURN_CODE,
    NONE_LITERAL,
    NONE_TYPE,
    NULLABLE_TYPES,
    OPTIONAL_INT_TYPE,
    OPTIONAL_STR_TYPE,
    OR_PRECEDENCE,
    STR_TYPE,
    TRUE_LITERAL,
    PythonExpression,
    as_int,
    as_str,
    int_literal_value,
    str_literal_value,
)
from sipherd.converter.runtime.values import to_int_or_zero
from sipherd.converter.script.grammar import FunctionCall, format_expression
from sipherd.converter.script.variable_syntax import ParsedVariable
from sipherd.converter.tables.functions import CONVERSION_BY_FUNCTION_NAME
from sipherd.converter.tables.mappings import SEVERITY_MINOR

_PRIVATE_NETWORK_IN_REGEX: Final = re.compile(r"192\W+168|(?:^|[@^(|])(?:10|172)[\\[]*\.(?![*+])")
NO_NEW_TARGET_SINCE_RELAY_FACT: Final = "no assignment has named a new target since the last relay"
SCRIPT_CHECKS_FOR_NEW_TARGET: Final = "a relay checks at run time that it has a new target"
_NEXT_HOP_FROM_NAT_FACT: Final = "the original may have set $du to a party's address behind NAT"
_RURI_USER_EXPRESSION: Final = "uri_user(request.uri)"


# -- the Request-URI ------------------------------------------------------------------------------


def _read_uri(scope: TranslationScope, variable: ParsedVariable) -> PythonExpression:
    """Translate `$ru` and its parts, which are null in a reply route."""
    if scope.routing_phase == ROUTING_PHASE_REPLY:
        return NONE_LITERAL
    is_kamailio = scope.is_kamailio
    port = PythonExpression("uri_port_or_default(request.uri)", INT_TYPE)
    default = '"UDP"' if is_kamailio else '"tls" if request.uri.scheme == "sips" else "udp"'
    transport = f'request.uri.params.get("transport", {default})'
    return {
        "rU": PythonExpression(f"{_RURI_USER_EXPRESSION} or None", OPTIONAL_STR_TYPE, OR_PRECEDENCE),
        "rd": PythonExpression("uri_host(request.uri)", STR_TYPE),
        "rp": as_str(port) if is_kamailio else port,
        "rP": PythonExpression(transport, STR_TYPE),
    }.get(variable.variable_class, PythonExpression("str(request.uri)", STR_TYPE))


def _emit_new_target_mark(scope: TranslationScope) -> None:
    """In a failure route, Kamailio relays again after any assignment, even of the same value."""
    is_checked = scope.is_variable_assigned(SCRIPT_CHECKS_FOR_NEW_TARGET)
    may_be_first = scope.may_data_flow_fact_hold(NO_NEW_TARGET_SINCE_RELAY_FACT)
    if scope.routing_phase == ROUTING_PHASE_FAILURE and is_checked and may_be_first:
        scope.emit_line("allow_retry_of_failed_target(request)")


def _emit_uri_change(scope: TranslationScope, text: str) -> PythonExpression:
    """Emit the statement `text`, which changes the Request-URI."""
    if scope.routing_phase == ROUTING_PHASE_REPLY:
        return scope.skip_statement("a response has no Request-URI")
    scope.emit_line(text)
    scope.update_data_flow_facts(DataFlowFact.URI_OR_NEXT_HOP_CHANGED, removed=[NO_NEW_TARGET_SINCE_RELAY_FACT])
    return TRUE_LITERAL


def _build_uri_assignment(uri: str) -> str:
    """Return the statement that assigns the Python expression `uri` to the Request-URI."""
    # A computed part may bring a second transport parameter, which sipherd would reject.
    may_have_two = "transport=" in uri.lower() and str_literal_value(PythonExpression(uri, STR_TYPE)) is None
    return f"request.uri = {f'drop_duplicate_transport_params(str({uri}))' if may_have_two else uri}"


def _as_optional_str(code: PythonExpression) -> str:
    """Return Python code for the value of `code` as a str, or as None if it is null."""
    if code.kind not in NULLABLE_TYPES:
        return as_str(code).text
    return code.text if code.kind == OPTIONAL_STR_TYPE else f"apply_unless_null({code.text}, str)"


def _assign_uri(scope: TranslationScope, variable: ParsedVariable, code: PythonExpression) -> None:
    _emit_new_target_mark(scope)
    if variable.variable_class == "rU":
        if int_literal_value(code) is not None:
            scope.add_report_note("the original rejects a number for $rU; here it is assigned")
        _emit_uri_change(scope, f"change_user(request, {as_str(code).text})")
    elif variable.variable_class == "rd":
        _emit_host_change(scope, code, "request.uri.port")
    elif variable.variable_class == "rp":
        _emit_uri_change(scope, f"change_port(request, {as_int(code).text})")
    else:
        uri = _as_optional_str(code)
        if code.kind in NULLABLE_TYPES:  # null leaves the URI as it is, and so does "" in OpenSIPS
            uri = f"if_null({uri}, request.uri)" if scope.is_kamailio else f"{uri} or request.uri"
        if re.match(r"str\(request\.uri\) \+ .@", uri):
            scope.add_report_note("build the URI in a variable: an incomplete one may give 500")
        _emit_uri_change(scope, _build_uri_assignment(uri))


def _emit_host_change(scope: TranslationScope, host: PythonExpression, port: str) -> None:
    """Emit code that changes the Request-URI's host. `port` is used if `host` includes no port."""
    _emit_uri_change(scope, f"change_host(request, {_as_optional_str(host)}{port and f', {port}'})")


def _convert_change_user(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `strip(2)`, `strip_tail(2)`, `prefix("+")` and `rewriteuser("100")`."""
    _emit_new_target_mark(scope)
    value = translate_argument(scope, call.arguments[0])
    if call.name == "strip":
        user = f"{_RURI_USER_EXPRESSION}[{as_int(value).text}:]"
    elif call.name == "strip_tail":
        size = as_int(value).as_parenthesized_operand(ATOM_PRECEDENCE)
        user = (
            f"{_RURI_USER_EXPRESSION}[:-{size}]"
            if re.match("[1-9]", size)
            else f"{_RURI_USER_EXPRESSION}[: -{size} or None]"
        )
    elif call.name == "prefix":
        user = f"{as_str(value).as_parenthesized_operand(ADDITION_PRECEDENCE)} + {_RURI_USER_EXPRESSION}"
    else:
        user = as_str(value).text
    return _emit_uri_change(scope, f"change_user(request, {user})")


def _convert_change_host(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `rewritehostport("10.0.0.1:5060")`, `sethost()` and `setport()`."""
    _emit_new_target_mark(scope)
    if "host" not in call.name:
        port = as_int(translate_argument(scope, call.arguments[0])).text
        return _emit_uri_change(scope, f"change_port(request, {port})")
    port = "" if "port" in call.name else "request.uri.port"
    _emit_host_change(scope, translate_argument(scope, call.arguments[0]), port)
    return TRUE_LITERAL


def _convert_set_uri(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `seturi("sip:...")` and `revert_uri()`."""
    is_revert = call.name == "revert_uri"
    if is_revert and scope.is_variable_assigned(MSG_APPLY_CHANGES_USED_MARKER):
        reason = "revert_uri() restores the received URI, even after msg_apply_changes()"
        scope.add_report_note(reason)
    may_change_nothing = is_revert and scope.may_data_flow_fact_hold(NO_NEW_TARGET_SINCE_RELAY_FACT)
    uri = "request.original_uri" if is_revert else translate_argument_to_str(scope, call).text
    if not is_revert:
        _emit_new_target_mark(scope)
    _emit_uri_change(scope, f"request.uri = {uri}")
    scope.update_data_flow_facts(*[NO_NEW_TARGET_SINCE_RELAY_FACT] * may_change_nothing)
    return TRUE_LITERAL


def _convert_substitute_uri(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `subst_uri("/old/new/")` and `subst_user()`, if the script ignores the result."""
    is_user = call.name == "subst_user"
    old = PythonExpression(_RURI_USER_EXPRESSION if is_user else "str(request.uri)", STR_TYPE)
    new = translate_sed_substitution(scope, old, argument_text(scope, call))
    if new is None:
        return reject_script_function_call(scope, call, "use re.sub() on request.uri")
    if call is not scope.current_call_if_result_unused:
        return reject_script_function_call(scope, call, "use re.subn() on request.uri to see whether it matches")
    text = f"{new.as_parenthesized_operand(OR_PRECEDENCE)} or {old.text}"
    change = f"change_user(request, {text})" if is_user else _build_uri_assignment(text)
    return _emit_uri_change(scope, change)


def _convert_alias_lookup(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `alias_db_lookup("dbaliases")`; by default, Kamailio ignores the domain.

    `request.alias_lookup()` would take a timeout for "no alias", and the call might go to the PSTN.
    """
    uses_domain = scope.is_modparam_enabled("alias_db.use_domain") or not (
        scope.is_kamailio or scope.modparam("alias_db.use_domain")
    )
    keys = [("alias_username", "$rU"), ("alias_domain", "$rd")]
    uses_domain &= argument_text(scope, call, 1).lower() != "d"
    return _build_uri_query(scope, call, "username, domain", keys[: 1 + uses_domain])


def _convert_speed_dial(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `sd_lookup("speed_dial")`, which looks up the caller's short numbers."""
    keys = [("username", "$fU"), ("sd_username", "$rU"), ("domain", "$fd"), ("sd_domain", "$rd")]
    key_count = 2 + to_int_or_zero(scope.modparam("speeddial.use_domain"))
    return _build_uri_query(scope, call, "new_uri", keys[:key_count])


def _build_uri_query(
    scope: TranslationScope, call: FunctionCall, columns: str, keys: list[tuple[str, str]]
) -> PythonExpression:
    """Return policy code that looks up a new Request-URI with an SQL query and sets it. The table
    name is the first argument of the script function `call`.
    """
    tests = " AND ".join(f"{name} = :{name}" for name, _ in keys)
    values = {name: translate_variable(scope, variable).text for name, variable in keys}
    statement = f"SELECT {columns} FROM {argument_text(scope, call)} WHERE {tests} LIMIT 1"
    scope.update_data_flow_facts(DataFlowFact.URI_OR_NEXT_HOP_CHANGED)
    text = f"set_uri_from_sql_result(request, {generate_sql_call_code(statement, values)})"
    return PythonExpression(text, BOOL_TYPE)


def _convert_dialplan(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `dp_translate(1, "$rU/$rU", $avp(attrs))`, or the same with separate arguments."""
    plan = as_int(translate_argument(scope, call.arguments[0])).text
    first, *outputs = [argument_text(scope, call, at) for at in range(1, 4)]
    if match := re.fullmatch(r"(\$.*?)/(\$.*)", first or "$rU/$rU"):
        first, outputs = match[1], [match[2], outputs[0]]
    outputs[1] = outputs[1] or scope.modparam("dialplan.attrs_pvar")
    values = (PythonExpression(f"found.{item}", STR_TYPE) for item in ("number", "attrs"))
    assigned = {name: value for name, value in zip(outputs, values, strict=True) if name}
    number = as_str(translate_format_string(scope, first)).text
    plan_argument = "" if plan == "1" else f", plan={plan}"
    return emit_lookup_and_assign_results(scope, f"request.translate({number}{plan_argument})", assigned)


# -- registered contacts --------------------------------------------------------------------------


def _convert_lookup(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate Kamailio's `lookup(table, uri)` and OpenSIPS' `lookup(table, flags, uri)`."""
    if _report_if_location_table_never_filled(scope, call):
        return FALSE_LITERAL
    _define_ignores_user_case_constant(scope)
    flags, index = ("", 1) if scope.is_kamailio else (argument_text(scope, call, 1), 2)
    uri = f", {translate_argument_to_str(scope, call, index).text}" if argument_text(scope, call, index) else ""
    is_filtered = scope.is_modparam_enabled("registrar.method_filtering") or "m" in flags
    is_single = scope.modparam("registrar.append_branches") == "0" or "b" in flags
    is_loose_routed = _report_removal_of_routes(scope)
    scope.return_code = PythonExpression("-1", INT_TYPE) if uri else LOOKUP_FAILURE_RETURN_CODE
    scope.update_data_flow_facts(
        DataFlowFact.NEXT_HOP_SET, DataFlowFact.URI_OR_NEXT_HOP_CHANGED, DataFlowFact.MULTIPLE_BRANCHES
    )
    if scope.script.find_function_calls("fix_nated_register"):
        scope.update_data_flow_facts(_NEXT_HOP_FROM_NAT_FACT)
    if scope.script.find_function_calls("fix_nated_contact") and (
        any(map(_PRIVATE_NETWORK_IN_REGEX.search, scope.script.patterns))
        or scope.script.find_function_calls("is_ip_rfc1918")
    ):
        scope.add_report_note("a contact keeps its private address, for which the script tests")
    options = ", limit=1" * is_single + ", any_method=True" * (not is_filtered)
    options += ", removes_routes=True" * is_loose_routed
    return PythonExpression(f"lookup(request{uri}{options})", BOOL_TYPE)


def _define_ignores_user_case_constant(scope: TranslationScope) -> None:
    """Add the constant `IGNORES_USER_CASE` to the generated policy. It tells `find_contacts()`
    whether to compare user names case-insensitively.
    """
    is_sensitive = scope.modparam("registrar.case_sensitive") or str(int(not scope.is_kamailio))
    scope.constants["IGNORES_USER_CASE"] = str(is_sensitive == "0")


def _report_if_location_table_never_filled(scope: TranslationScope, call: FunctionCall) -> bool:
    """Return True if `call` reads a location table, such as "aliases", that the script never fills
    with `save()`. In that case, also add a note to the conversion report.
    """
    table = argument_text(scope, call)
    saved = [each.argument_text() for each in scope.script.calls_matching(r"\w*save")]
    if not table or table in (saved or ["location"]):
        return False
    text = f"{format_expression(call)}: nothing is saved there; sipherd has one location table"
    scope.add_report_note(text)
    return True


def _convert_registered(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `registered()`, which does not change the destination."""
    if _report_if_location_table_never_filled(scope, call):
        return FALSE_LITERAL
    if call.name == "reg_fetch_contacts" and scope.script.find_variable_reads("ulc"):
        return reject_script_function_call(scope, call, "read the contacts from request.lookup(uri)")
    _define_ignores_user_case_constant(scope)
    if argument_text(scope, call, 1):
        uri = translate_argument_to_str(scope, call, 1).text
    elif scope.is_kamailio:
        uri = "request.to_uri" if scope.routing_phase == ROUTING_PHASE_REPLY else "request.uri"
    else:
        uri = f'{translate_variable(scope, "$tu").text} if request.method == "REGISTER" else '
        uri += translate_variable(scope, "$fu").text
    return PythonExpression(f"bool(find_contacts(request, {uri}))", BOOL_TYPE)


def _convert_append_branch(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    uri = f", {translate_argument_to_str(scope, call).text}" if argument_text(scope, call) else ""
    if call.name == "append_msg_branch":  # it does not copy the next hop
        scope.emit_line(f'request.values.setdefault("branches", []).append(sipherd.Target({uri[2:]}))')
    else:
        scope.emit_line(f"append_branch(request{uri})")
    scope.update_data_flow_facts(DataFlowFact.NEXT_HOP_SET, DataFlowFact.MULTIPLE_BRANCHES)
    return TRUE_LITERAL


# -- the next hop ---------------------------------------------------------------------------------


def _emit_next_hop(scope: TranslationScope, code: PythonExpression) -> None:
    """Emit the code for the assignment `$du = code`. The value replaces any selected contact or
    gateway, and null clears the next hop.
    """
    keeps_gateway = scope.may_data_flow_fact_hold(DataFlowFact.GATEWAY_IN_REQUEST_URI)
    removed: list[str] = [] if keeps_gateway else [DataFlowFact.GATEWAY_SELECTED]
    scope.update_data_flow_facts(removed=[_NEXT_HOP_FROM_NAT_FACT])
    if code.kind == NONE_TYPE or str_literal_value(code) == "":
        if _report_removal_of_routes(scope):
            scope.emit_line("request.remove_routes()")
            scope.update_data_flow_facts(DataFlowFact.MESSAGE_EDITED, removed=[DataFlowFact.NEXT_HOP_FROM_LOOSE_ROUTE])
        if scope.may_data_flow_fact_hold(DataFlowFact.NEXT_HOP_SET):
            scope.emit_line('request.values["destination"] = None')
            scope.update_data_flow_facts(removed=removed)
        else:
            scope.skip_statement("no next hop is set here")
        return
    value = code.text if code.kind == OPTIONAL_STR_TYPE else as_str(code).text
    if scope.may_data_flow_fact_hold(DataFlowFact.MULTIPLE_BRANCHES):  # it may follow lookup()
        scope.emit_line(f"set_destination_uri(request, {value})")
    else:
        scope.emit_line(f'request.values["destination"] = {value}')
    _emit_new_target_mark(scope)
    removed.append(NO_NEW_TARGET_SINCE_RELAY_FACT)
    scope.update_data_flow_facts(DataFlowFact.NEXT_HOP_SET, DataFlowFact.URI_OR_NEXT_HOP_CHANGED, removed=removed)


def _report_removal_of_routes(scope: TranslationScope) -> bool:
    """Return True, and report it, if replacing the next hop means removing the Route headers,
    because `loose_route()` may have made one of them the next hop.
    """
    is_request = scope.routing_phase != ROUTING_PHASE_REPLY
    if is_removed := is_request and scope.may_data_flow_fact_hold(DataFlowFact.NEXT_HOP_FROM_LOOSE_ROUTE):
        scope.add_report_note("further Route headers are removed, not only ignored", SEVERITY_MINOR)
    return is_removed


def _read_next_hop(scope: TranslationScope, variable: ParsedVariable) -> PythonExpression:
    """Translate `$du` and its parts."""
    if scope.routing_phase == ROUTING_PHASE_REPLY:
        return NONE_LITERAL
    if scope.may_data_flow_fact_hold(_NEXT_HOP_FROM_NAT_FACT) and not scope.is_in_log_statement:
        scope.add_report_note(
            "$du may be null where the original had a NAT address: handle_ruri_alias() does not"
            " set it, and lookup() only if sipherd detects NAT"
        )
    if variable.variable_class == "du":
        return PythonExpression("destination_uri(request)", OPTIONAL_STR_TYPE)
    if variable.variable_class == "dd":
        return translate_variable(scope, "$(du{uri.host})")
    port = "uri_port_or_default(destination_uri(request))"
    if variable.variable_class == "dp" and not scope.is_kamailio:
        return PythonExpression(f"(destination_uri(request) and {port})", OPTIONAL_INT_TYPE)
    value = f"str({port})"
    if variable.variable_class == "dP":
        transport = as_str(translate_variable(scope, "$(du{uri.transport})"))
        default = "UDP" if scope.is_kamailio else "udp"
        value = f'({transport.as_parenthesized_operand(OR_PRECEDENCE)} or "{default}")'
    return PythonExpression(f"(destination_uri(request) and {value})", OPTIONAL_STR_TYPE)


def _convert_set_next_hop(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `setdsturi("sip:10.0.0.1")` and `resetdsturi()`."""
    _emit_next_hop(scope, NONE_LITERAL if call.name == "resetdsturi" else translate_argument_to_str(scope, call))
    return TRUE_LITERAL


def emit_code_to_set_relay_option(scope: TranslationScope, name: str, value: str) -> None:
    """Emit policy code that sets an option, such as `timeout`, for later `relay()` calls."""
    if scope.routing_phase == ROUTING_PHASE_REPLY:
        scope.add_report_note(f"{name} cannot be changed once the request is relayed")
        return
    if name == "timeout" and not scope.is_kamailio and value.isdigit() and int(value) > 180:
        scope.add_report_note("a call rings for at most [limits] timer_c_seconds: raise it")
    scope.emit_line(f'set_relay_option(request, "{name}", {value})')
    scope.update_data_flow_facts(DataFlowFact.NEXT_HOP_SET)


def _emit_set_send_socket(scope: TranslationScope, socket: PythonExpression) -> None:
    """Emit `$fs = socket`, where the socket is "udp:192.0.2.1:5060"."""
    if scope.routing_phase == ROUTING_PHASE_REPLY:
        scope.skip_statement("a response leaves by the socket on which its request arrived")
        return
    if re.search(r"(?:^|:)[^\W\d][\w.-]*(?::\d+)?$", str_literal_value(socket) or ""):
        scope.add_report_note(f"{socket.text}: name the socket by its IP address")
    if not scope.is_kamailio and re.search(r"(?i)\W(tcp|tls|wss?):", socket.text):
        scope.add_report_note("the socket does not select the transport: put it in the URI")
    scope.emit_line(f"set_send_socket(request, {as_str(socket).text})")
    scope.update_data_flow_facts(DataFlowFact.NEXT_HOP_SET, DataFlowFact.MESSAGE_EDITED)


def _convert_send_socket(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    _emit_set_send_socket(scope, translate_format_string(scope, argument_text(scope, call)))
    return TRUE_LITERAL


def _convert_ruri_alias(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `handle_ruri_alias()`, which needs no code in sipherd. Add a report note if the
    script writes an `;alias=` parameter itself.
    """
    scope.update_data_flow_facts(_NEXT_HOP_FROM_NAT_FACT)
    if any(";alias=" in text for text in scope.script.strings):
        scope.add_report_note(
            "sipherd does not decode the ;alias= that the script writes:"
            " leave the Contact as it is, and call request.record_route()"
        )
    return scope.skip_statement(CONVERSION_BY_FUNCTION_NAME[call.name].sipherd_equivalent)


CALL_TRANSLATORS_BY_MODE: Final[dict[str, ScriptFunctionTranslator]] = {
    "ruri_alias": _convert_ruri_alias,
    "change_user": _convert_change_user,
    "change_host": _convert_change_host,
    "set_uri": _convert_set_uri,
    "substitute_uri": _convert_substitute_uri,
    "alias_lookup": _convert_alias_lookup,
    "speed_dial": _convert_speed_dial,
    "dialplan": _convert_dialplan,
    "lookup": _convert_lookup,
    "registered": _convert_registered,
    "append_branch": _convert_append_branch,
    "set_next_hop": _convert_set_next_hop,
    "is_next_hop_set": lambda scope, call: PythonExpression(
        f"bool({translate_variable(scope, '$du').text})", BOOL_TYPE
    ),
    "send_socket": _convert_send_socket,
}
VARIABLE_READ_TRANSLATORS: Final[dict[str, Callable[..., PythonExpression]]] = {
    **dict.fromkeys(("ru", "ruri", "rU", "rd", "rp", "rP"), _read_uri),
    **dict.fromkeys(("du", "dd", "dp", "dP"), _read_next_hop),
}
ASSIGNMENT_TRANSLATORS_BY_VARIABLE: Final[dict[str, Callable[..., None]]] = {
    **dict.fromkeys(("ru", "ruri", "rU", "rd", "rp"), _assign_uri),
    "du": lambda scope, variable, code: _emit_next_hop(scope, code),
    **dict.fromkeys(("fs", "socket_out"), lambda scope, variable, code: _emit_set_send_socket(scope, code)),
}
