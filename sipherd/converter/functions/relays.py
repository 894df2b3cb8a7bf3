"""Translation of t_relay(), the routes that it runs, its timers and its result."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from proxy.features.uac.policy_requests import CALL_CONTROL_METHODS
from sipherd.converter.functions.access import report_ignored_auth_failure
from sipherd.converter.functions.destinations import (
    NO_NEW_TARGET_SINCE_RELAY_FACT,
    SCRIPT_CHECKS_FOR_NEW_TARGET,
    emit_code_to_set_relay_option,
)
from sipherd.converter.functions.dialogs import emit_cdr_fields
from sipherd.converter.functions.media import emit_media_anchoring_for_late_offer, report_missing_record_route_or_path
from sipherd.converter.functions.messages import build_out_of_dialog_condition, record_script_property
from sipherd.converter.language.arguments import (
    ScriptFunctionTranslator,
    argument_text,
    reject_script_function_call,
    translate_argument,
)
from sipherd.converter.language.flow_state import ACK_MASK, DataFlowFact
from sipherd.converter.language.matching import highest_status_code_matching, translate_status_regex_to_comparisons
from sipherd.converter.language.scope import (
    DEFAULT_ONREPLY_ROUTE_KEY,
    ROUTING_PHASE_BRANCH,
    ROUTING_PHASE_FAILURE,
    ROUTING_PHASE_REPLY,
    ROUTING_PHASE_REQUEST,
    SCRIPT_HANDLES_ACKS_DIFFERENTLY,
    SCRIPT_PROPERTY_CHECKS_PRELOADED_ROUTE,
    SIDE_EFFECT_OTHER,
    SIDE_EFFECT_SETS_FLAG,
    TranslationScope,
)
from sipherd.converter.language.variables import resolved_variable_name, translate_format_string, translate_variable
from sipherd.converter.output.code import (
    BOOL_TYPE,
    COMPARISON_PRECEDENCE,
    FALSE_LITERAL,
    INT_TYPE,
    NONE_LITERAL,
    NOT_PRECEDENCE,
    STR_TYPE,
    TRUE_LITERAL,
    PythonExpression,
    as_int,
    as_str,
    int_literal_value,
    logical_and,
    negate_expression,
    parse_python_expression,
)
from sipherd.converter.output.layout import IfNode
from sipherd.converter.script.grammar import FunctionCall, IfStatement, format_expression
from sipherd.converter.script.variable_syntax import ParsedVariable, parse_variable
from sipherd.converter.tables.mappings import SEVERITY_MINOR, SEVERITY_ROUTING

_CODE_FOR_FAILED_RELAY_RESULT: Final = 'request.values["failure"]'
_CODE_FOR_FAILED_RELAY_STATUS: Final = "failure_status(request)"
# Kamailio marks a branch as replied only after the failure route for its final response has run.
_CODE_FOR_FAILURE_TESTS: Final = {
    "t_branch_timeout": f"is_timeout({_CODE_FOR_FAILED_RELAY_RESULT})",
    "t_any_timeout": 'any(is_timeout(attempt) for attempt in request.values["attempts"])',
    "t_branch_replied": f"{_CODE_FOR_FAILED_RELAY_RESULT}.had_provisional",
    "t_any_replied": f"{_CODE_FOR_FAILED_RELAY_RESULT}.had_provisional"
    ' or any(attempt.had_response for attempt in request.values["attempts"][:-1])',
}
_NO_RESPONSE_REPORT_TEXT: Final = "there is no response at this point"
# The key in `request.values` that holds the armed route of each type.
_ARMED_ROUTE_KEY_BY_ROUTE_TYPE: Final = {
    "failure_route": "on_failure",
    "branch_route": "on_branch",
    "onreply_route": "on_reply",
}
_ROUTE_TYPE_BY_T_ON_FUNCTION: Final = {f"t_{name}": kind for kind, name in _ARMED_ROUTE_KEY_BY_ROUTE_TYPE.items()}
_RELAY_FLAGS_PATTERN: Final = re.compile(r"0x[0-9a-fA-F]+|[0-9]|(?:(?:no|pass|allow)-[\w-]+,? ?)*")
# flags that only suppress the original's own 100 and 477 responses, or pass on a Reason header
_IGNORABLE_RELAY_FLAGS_PATTERN: Final = re.compile(r"(?:0x)?0*[0-3]|(?:(?:no-auto-477|pass-reason-hdr),? ?)*")
_NEXT_HOP_ADDRESS_PATTERN: Final = re.compile(
    r"(?:sip:)?(?:(udp|tcp|tls|ws|wss):)?(\[[^\]]+\]|[^:;\[\]]+)(?::(\d+|\$[^:;]+))?"
)
# AVPs that module parameters name, and that t_relay() reads; their values are seconds
_RELAY_KEYWORD_BY_TIMER_AVP_MODPARAM: Final = {
    "tm.fr_inv_timer_avp": "timeout",
    "tm.fr_timer_avp": "response_timeout",
    "dialog.timeout_avp": "",
}


def _convert_relay(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `t_relay()`, using the destination that the preceding statements have set."""
    if scope.routing_phase in (ROUTING_PHASE_REPLY, ROUTING_PHASE_BRANCH):
        return reject_script_function_call(scope, call, f"a {scope.routing_phase} route cannot relay")
    if call.name == "forward" and scope.may_data_flow_fact_hold(DataFlowFact.MULTIPLE_BRANCHES):
        scope.emit_line('request.values.pop("branches", None)', "forward() does not fork")
    next_hop = _translate_address_argument(scope, call)
    if next_hop is None:
        return reject_script_function_call(scope, call, "pass the address as relay(next_hop=)")
    is_allowed = _build_can_relay_again_condition(scope)
    if is_allowed == FALSE_LITERAL:
        scope.skip_statement("Kamailio does not relay again to an unchanged destination")
        return FALSE_LITERAL
    if is_allowed == TRUE_LITERAL:
        _report_inherited_branch_changes(scope)
    report_ignored_auth_failure(scope)
    _record_ack_differences(scope, next_hop)
    _emit_preloaded_route_removal(scope)
    _emit_timeout_avps(scope)
    emit_cdr_fields(scope)
    emit_media_anchoring_for_late_offer(scope)
    armed = {kind: _record_entry_state_of_t_on_routes(scope, kind) for kind in _ARMED_ROUTE_KEY_BY_ROUTE_TYPE}
    _report_t_relay_differences(scope, armed["failure_route"])
    report_missing_record_route_or_path(scope)
    if call.name == "forward" and (any(armed.values()) or scope.routing_phase == ROUTING_PHASE_FAILURE):
        scope.add_report_note("forward() was stateless, but here it acts like t_relay()")
    code = _build_relay_call(scope, armed["failure_route"] or armed["branch_route"], next_hop)
    if scope.routing_phase == ROUTING_PHASE_FAILURE:
        is_allowed = PythonExpression(code, BOOL_TYPE)
    else:
        if is_allowed != TRUE_LITERAL:  # the relay changes what the test reads
            scope.emit_line(f"result = {is_allowed.text}")
            is_allowed = PythonExpression("result", BOOL_TYPE)
        scope.emit_conditional_line(is_allowed, code)
        scope.write_variable("relayed", TRUE_LITERAL)
    is_awaited = armed["failure_route"] or scope.may_data_flow_fact_hold(DataFlowFact.GATEWAY_SELECTED)
    scope.update_data_flow_facts(
        DataFlowFact.REQUEST_RELAYED,
        NO_NEW_TARGET_SINCE_RELAY_FACT,
        *[DataFlowFact.RELAY_RESULT_AWAITED] * is_awaited,
        removed=[
            DataFlowFact.NOT_YET_REPLIED_OR_RELAYED,
            DataFlowFact.URI_OR_NEXT_HOP_CHANGED,
            DataFlowFact.MULTIPLE_BRANCHES,
            *_t_on_routes_cleared_by_relay(scope),
        ],
    )
    return is_allowed


def _report_inherited_branch_changes(scope: TranslationScope) -> None:
    """Report a second relay in the request route, if a branch route may have run for the first."""
    if (
        scope.routing_phase == ROUTING_PHASE_REQUEST
        and scope.may_data_flow_fact_hold(DataFlowFact.REQUEST_RELAYED)
        and scope.is_variable_assigned("on_branch")
    ):
        scope.add_report_note("a second relay keeps the changes of the first one's branch_route")


def _record_ack_differences(scope: TranslationScope, next_hop: str) -> None:
    """Record whether the core would forward an ACK differently from this relay."""
    state = scope.flow_state.restricted_to_request_types(ACK_MASK)
    differences = (DataFlowFact.OWN_ROUTE_UNCHECKED, DataFlowFact.URI_OR_NEXT_HOP_CHANGED, DataFlowFact.MESSAGE_EDITED)
    if state and (next_hop or any(map(state.request_types_where_fact_may_hold, differences))):
        record_script_property(scope, SCRIPT_HANDLES_ACKS_DIFFERENTLY)


def _build_relay_call(scope: TranslationScope, has_routes: bool, next_hop: str) -> str:
    """Return the Python code that replaces a `t_relay()`. It is a plain `request.relay()` unless
    the script needs a helper function, for example to run `t_on_*()` routes or to use a selected
    gateway.
    """
    option = next_hop and f", next_hop={next_hop}"
    if scope.routing_phase == ROUTING_PHASE_FAILURE:
        may_repeat = scope.is_kamailio and scope.may_data_flow_fact_hold(NO_NEW_TARGET_SINCE_RELAY_FACT)
        if may_repeat:
            record_script_property(scope, SCRIPT_CHECKS_FOR_NEW_TARGET)
        option += ", needs_new_target=True" * may_repeat
        return f"await relay_with_route_blocks(request{option})"
    if has_routes:
        return f"await relay_with_route_blocks(request{option})"
    if scope.may_data_flow_fact_hold(DataFlowFact.GATEWAY_SELECTED):
        return f"await relay(request{option})"
    has_options = scope.may_data_flow_fact_hold(DataFlowFact.NEXT_HOP_SET) or relay_arguments_from_tm_modparams(scope)
    if has_options or (not next_hop and _may_maddr_bypass_host_check(scope)):
        return f"relay(request{option})"
    return f"request.relay({option[2:]})"


def _may_maddr_bypass_host_check(scope: TranslationScope) -> bool:
    """Return True if a Kamailio script may allow a request because of its Request-URI's host.
    `request.relay()` would send it to the URI's `maddr` instead, which Kamailio ignores.
    """
    script = scope.script
    is_checked = (
        script.patterns  # as in `uri =~ "@pbx"`
        or script.find_variable_reads("rd", "ru", "ruri", "od", "ou", include_log_statements=False)
        or script.find_function_calls("is_uri_host_local")
    )
    return scope.is_kamailio and not scope.flow_state.in_dialog and bool(is_checked)


def _emit_preloaded_route_removal(scope: TranslationScope) -> None:
    """Emit code that removes preloaded Route headers before relaying, if the script has not handled
    them on this code path.

    If the script never checks for preloaded routes, the policy rejects such requests instead.
    """
    if SCRIPT_PROPERTY_CHECKS_PRELOADED_ROUTE in scope.constants and scope.may_data_flow_fact_hold(
        DataFlowFact.PRELOADED_ROUTE_UNCHECKED
    ):
        test = build_out_of_dialog_condition(scope)
        if scope.is_variable_assigned("follows_route"):
            test = logical_and(test, negate_expression(scope.generate_variable_read_code("follows_route")))
        scope.emit_conditional_line(test, "request.remove_routes()")
        scope.update_data_flow_facts(removed=[DataFlowFact.PRELOADED_ROUTE_UNCHECKED])


def _build_can_relay_again_condition(scope: TranslationScope) -> PythonExpression:
    """Return the condition under which a `t_relay()` in Kamailio's request route succeeds, given
    that an earlier statement may already have relayed the request.

    A request that is already relayed needs a new destination.
    """
    with_fact = scope.flow_state.request_types_where_fact_may_hold
    relayed, changed = (with_fact(DataFlowFact.REQUEST_RELAYED), with_fact(DataFlowFact.URI_OR_NEXT_HOP_CHANGED))
    if not scope.is_kamailio or scope.routing_phase == ROUTING_PHASE_FAILURE or not relayed:
        return TRUE_LITERAL
    if with_fact(DataFlowFact.NOT_YET_REPLIED_OR_RELAYED):  # this is the first relay on some paths
        if changed & relayed:
            scope.add_report_note("a request that is already relayed gets no further branch")
        return negate_expression(scope.generate_variable_read_code("relayed"))
    if changed and with_fact(NO_NEW_TARGET_SINCE_RELAY_FACT):
        scope.add_report_note("Kamailio relays again only if the destination has changed")
    if not changed and with_fact(DataFlowFact.MULTIPLE_BRANCHES):
        scope.add_report_note("Kamailio relays only the new branches; here the first is repeated")
    return TRUE_LITERAL if changed or with_fact(DataFlowFact.MULTIPLE_BRANCHES) else FALSE_LITERAL


def _report_t_relay_differences(scope: TranslationScope, has_failure_route: bool) -> None:
    """Add report notes where this `t_relay()` behaves differently in sipherd.

    The differences depend on what the script has done to the request before the relay.
    """
    path = scope.flow_state.restricted_to_request_types(~ACK_MASK)  # an ACK has no responses
    if scope.routing_phase == ROUTING_PHASE_REQUEST and path.reachable_request_types_mask & ~(
        path.request_types_where_fact_may_hold(DataFlowFact.NOT_YET_REPLIED_OR_RELAYED)
        | path.request_types_where_fact_may_hold(DataFlowFact.REQUEST_RELAYED)
    ):
        scope.add_report_note("sipherd does not relay a request that it has responded to")
    reply_routes = (*path.facts_with_prefix("onreply_route["), DEFAULT_ONREPLY_ROUTE_KEY)
    for key in reply_routes if has_failure_route else ():
        route = scope.previous_pass_route_summaries.get(key)
        acts = route and route.side_effect_kinds & {SIDE_EFFECT_SETS_FLAG, SIDE_EFFECT_OTHER}
        if acts and not all(map(_ignores_failure_responses, route.code_nodes)):
            text = f"{key} runs only for forwarded responses, so not before the failure_route"
            scope.add_report_note(text)


def _ignores_failure_responses(node: object) -> bool:
    """Return True if a statement of a reply route only logs, or runs only for 1xx and 2xx."""
    if isinstance(node, IfNode) and not node.else_body:
        return highest_status_code_matching(node.test.text) < 300
    return getattr(node, "text", "").startswith("request.log(")


def relay_arguments_from_tm_modparams(scope: TranslationScope) -> dict[str, float]:
    """Return the keyword arguments that `relay()` needs by default to match the script's tm module
    parameters `fr_timer` and `disable_6xx_block`.
    """
    text = scope.modparam("tm.fr_timer") or scope.modparam("tm.fr_timeout")
    seconds = float(text) if text.isdigit() else 0
    seconds /= 1000 if seconds > 120 else 1  # Kamailio takes small values for seconds
    options = {"response_timeout": seconds} if 0 < seconds < 30 else {}
    continues_on_6xx = scope.is_modparam_enabled("tm.disable_6xx_block")
    return options | ({"continue_on_6xx": True} if continues_on_6xx else {})


def _translate_address_argument(scope: TranslationScope, call: FunctionCall) -> str | None:
    """Return the code for the next hop in a call such as `forward("10.0.0.1", 5060)`.

    Return "" if the call has no address, and None if its arguments are not understood.
    """
    arguments = [argument_text(scope, call, at) for at in range(len(call.arguments))]
    has_port = len(arguments) == 2 and re.fullmatch(r"[1-9]\d+|\$.+", arguments[1])
    if has_port and not _RELAY_FLAGS_PATTERN.fullmatch(arguments[0]):
        arguments = [":".join(arguments)]
    for flags in filter(_RELAY_FLAGS_PATTERN.fullmatch, arguments):
        if not _IGNORABLE_RELAY_FLAGS_PATTERN.fullmatch(flags):
            scope.add_report_note(f"the relay flags {flags} are not converted")
    arguments = [item for item in arguments if not _RELAY_FLAGS_PATTERN.fullmatch(item)]
    transport = call.name.partition("t_relay_to_")[2]
    if not arguments or arguments == ["uri:host", "uri:port"]:
        return None if transport else ""
    match = _NEXT_HOP_ADDRESS_PATTERN.fullmatch(arguments[0])
    if not match or len(arguments) > 1 or arguments[0].isdigit():
        return None
    port, transport = match[3] or "", match[1] or transport
    if not transport and scope.is_kamailio and call.name in ("t_relay", "forward"):
        transport = "$pr"  # these two use the transport on which the request arrived
    hop = f"sip:{match[2]}{port and f':{port}'}{transport and f';transport={transport}'}"
    return as_str(translate_format_string(scope, hop)).text


def _emit_timeout_avps(scope: TranslationScope) -> None:
    for parameter, option in _RELAY_KEYWORD_BY_TIMER_AVP_MODPARAM.items():
        avp = scope.modparam(parameter)
        avp = avp if avp.startswith("$") else avp and f"$avp({avp})"
        if not avp or not (option or scope.flow_state.is_reachable_by_initial_invite):
            continue
        if not scope.is_variable_assigned(resolved_variable_name(scope, parse_variable(avp))):
            continue
        seconds = as_int(translate_variable(scope, avp)).text
        if option:
            emit_code_to_set_relay_option(scope, option, seconds)
        else:
            scope.emit_line(f"set_dialog_timeout(request, {seconds})")


def _t_on_routes_cleared_by_relay(scope: TranslationScope) -> list[str]:
    """Return the keys of the routes set by `t_on_failure()` or `t_on_branch()` that must be set
    again after a `t_relay()`, because the relay clears them.

    OpenSIPS keeps its branch route.
    """
    kinds = ["failure_route[", *["branch_route["] * (scope.is_kamailio)]
    return [key for kind in kinds for key in scope.flow_state.facts_with_prefix(kind)]


def _record_entry_state_of_t_on_routes(scope: TranslationScope, kind: str) -> bool:
    """Record the request's state at this relay as an entry state of each route that a `t_on_*()`
    function has set, for use when that route is translated.

    `kind` is the route type, such as "failure_route". Return True if any of the routes has an
    effect.
    """
    removed = [
        DataFlowFact.NOT_YET_REPLIED_OR_RELAYED,
        DataFlowFact.RELAY_RESULT_AWAITED,
        DataFlowFact.URI_OR_NEXT_HOP_CHANGED,
        *_t_on_routes_cleared_by_relay(scope),
        *[DataFlowFact.MULTIPLE_BRANCHES] * (kind != "branch_route"),
    ]
    has_effect = False
    added = [DataFlowFact.REQUEST_RELAYED, NO_NEW_TARGET_SINCE_RELAY_FACT] * (kind == "failure_route")
    state = scope.flow_state.with_facts(added, removed)
    for key in scope.flow_state.facts_with_prefix(f"{kind}["):
        # an ACK has no transaction, and so runs none of these routes
        if armed_for := scope.flow_state.request_types_where_fact_may_hold(key) & ~ACK_MASK:
            scope.record_data_flow_at_route_call(key, state.restricted_to_request_types(armed_for))
            has_effect |= scope.use_route_if_not_empty(kind, key[len(kind) + 1 : -1])
    return has_effect


def _convert_t_on_route(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `t_on_failure("X")`, `t_on_branch("X")` and `t_on_reply("X")`."""
    kind, name = _ROUTE_TYPE_BY_T_ON_FUNCTION[call.name], argument_text(scope, call)
    key = _ARMED_ROUTE_KEY_BY_ROUTE_TYPE[kind]
    if "$" in name or scope.routing_phase == ROUTING_PHASE_REPLY:
        return reject_script_function_call(scope, call, f'assign the function to request.values["{key}"]')
    is_defined = bool(name) and (kind, name) in scope.route_blocks
    replaced = scope.flow_state.facts_with_prefix(f"{kind}[")
    scope.update_data_flow_facts(*[f"{kind}[{name}]"] * is_defined, removed=replaced)
    if is_defined and scope.use_route_if_not_empty(kind, name):
        scope.get_variable_usage(key).value_types.add(kind)
        value = scope.function_name_by_route[kind, name]
    elif scope.is_variable_assigned(key):  # it replaces a route that does something
        value = "None"
    else:
        return scope.skip_statement(f"{kind}[{name}] does nothing that sipherd needs")
    if scope.routing_phase == ROUTING_PHASE_BRANCH:
        if scope.may_data_flow_fact_hold(DataFlowFact.MULTIPLE_BRANCHES):
            scope.add_report_note(f"parallel branches all get the {kind} of the last one")
        if replaced and kind == "onreply_route" and not scope.is_kamailio:
            scope.add_report_note(f"this replaces {replaced[0]}, whereas OpenSIPS runs both")
    elif not scope.may_data_flow_fact_hold(DataFlowFact.NOT_YET_REPLIED_OR_RELAYED) and (
        scope.routing_phase == ROUTING_PHASE_REQUEST and scope.may_data_flow_fact_hold(DataFlowFact.REQUEST_RELAYED)
    ):
        scope.add_report_note(f"set the {kind} before the relay")
    scope.emit_line(f'request.values["{key}"] = {value}')
    return TRUE_LITERAL


def _convert_new_transaction(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `t_newtran()`, which sipherd does not need. In Kamailio, failure routes do not see
    changes made to the target after this call. For a Kamailio INVITE that may reach a failure
    route, emit code that saves the current target.
    """
    is_call = scope.routing_phase == ROUTING_PHASE_REQUEST and "INVITE" in scope.flow_state.possible_sip_methods
    if scope.is_kamailio and is_call and scope.script.find_function_calls("t_on_failure"):
        scope.emit_line("save_target_for_failure_route(request)")
    return scope.skip_statement("sipherd creates and ends transactions by itself")


def _convert_t_is_set(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    name = _ARMED_ROUTE_KEY_BY_ROUTE_TYPE.get(argument_text(scope, call))
    statement = scope.statement
    if name is None:
        return reject_script_function_call(scope, call, "unknown type of route")
    body = [*statement.then_body, *statement.else_body] if isinstance(statement, IfStatement) else [None]
    if any(getattr(getattr(item, "value", None), "name", "") != f"t_{name}" for item in body):
        # even an empty route must be stored
        scope.get_variable_usage(name).value_types.add(BOOL_TYPE)
    return PythonExpression(f'"{name}" in request.values', BOOL_TYPE, COMPARISON_PRECEDENCE)


def _convert_current_route_type_check(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `is_reply()`, `t_is_failure_route()` and similar into `True` or `False`. The result
    depends only on the type of the enclosing route block, which is known during conversion.
    """
    scope.skip_statement("the type of the route decides this test")
    if call.name == "is_request":
        return FALSE_LITERAL if scope.routing_phase == ROUTING_PHASE_REPLY else TRUE_LITERAL
    return TRUE_LITERAL if scope.routing_phase in call.name else FALSE_LITERAL


def _convert_check_transaction(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    if scope.routing_phase == ROUTING_PHASE_REPLY and scope.script.find_function_calls("forward"):
        scope.add_report_note("this is always true, because forward() now has a transaction too")
    if scope.routing_phase != ROUTING_PHASE_REQUEST:
        return scope.skip_statement("this route runs only for a message with a transaction")
    scope.skip_statement("a request that matches a transaction never reaches the policy")
    return FALSE_LITERAL


def _convert_response_status_test(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `t_check_status("486|408")` and the tests for a timeout."""
    context, name = scope.routing_phase, call.name
    if context not in (ROUTING_PHASE_REPLY, ROUTING_PHASE_FAILURE):
        return reject_script_function_call(scope, call, _NO_RESPONSE_REPORT_TEXT)
    if not scope.is_kamailio and scope.current_function.name == DEFAULT_ONREPLY_ROUTE_KEY:
        scope.skip_statement("this test is false in OpenSIPS, which has no transaction here yet")
        return FALSE_LITERAL
    if name == "t_check_status":
        status = "reply.status" if context == ROUTING_PHASE_REPLY else _CODE_FOR_FAILED_RELAY_STATUS
        return translate_status_regex_to_comparisons(scope, status, argument_text(scope, call))
    if context == ROUTING_PHASE_REPLY:
        is_known = not name.startswith("t_any")
        return FALSE_LITERAL if is_known else reject_script_function_call(scope, call, "test it in a failure route")
    if name in _CODE_FOR_FAILURE_TESTS:
        return parse_python_expression(_CODE_FOR_FAILURE_TESTS[name], BOOL_TYPE)
    if argument_text(scope, call) == "last":
        text = f"{_CODE_FOR_FAILED_RELAY_RESULT}.response is None"
        return PythonExpression(text, BOOL_TYPE, COMPARISON_PRECEDENCE)
    return PythonExpression(f"not {_CODE_FOR_FAILED_RELAY_RESULT}.had_response", BOOL_TYPE, NOT_PRECEDENCE)


def _convert_response_variable(scope: TranslationScope, variable: ParsedVariable) -> PythonExpression:
    """Translate `$rs` and `$rr` of a response, or `$T_reply_code` and `$T_reply_reason`."""
    is_status = variable.variable_class in ("rs", "T_reply_code")
    if scope.routing_phase == ROUTING_PHASE_REPLY:
        status, reason = "reply.status", "reply.reason"
    elif variable.variable_class in ("rs", "rr"):
        return NONE_LITERAL
    elif scope.routing_phase == ROUTING_PHASE_FAILURE:
        status = _CODE_FOR_FAILED_RELAY_STATUS
        reason = f'getattr({_CODE_FOR_FAILED_RELAY_RESULT}.response, "reason", "Request Timeout")'
    else:
        return scope.report_unsupported(f"${variable.variable_class}", _NO_RESPONSE_REPORT_TEXT)
    return PythonExpression(status, INT_TYPE) if is_status else PythonExpression(reason, STR_TYPE)


def _read_branch_index(scope: TranslationScope, variable: ParsedVariable) -> PythonExpression:
    """Translate `$T_branch_idx`, which numbers the branches of all attempts from 0."""
    if scope.routing_phase == ROUTING_PHASE_BRANCH:
        return PythonExpression('request.values.get("branch_count", 0)', INT_TYPE)
    if scope.routing_phase == ROUTING_PHASE_REQUEST and not scope.is_kamailio:
        return NONE_LITERAL
    return scope.report_unsupported("$T_branch_idx", "only a branch route knows its number")


def _read_transaction_field(scope: TranslationScope, variable: ParsedVariable) -> PythonExpression:
    """Translate Kamailio's `$T(reply_code)` and similar."""
    if variable.argument in ("reply_code", "reply_reason"):
        return translate_variable(scope, f"$T_{variable.argument}")
    if variable.argument == "branch_index":
        return _read_branch_index(scope, variable)
    if variable.argument == "reply_type" and scope.routing_phase == ROUTING_PHASE_FAILURE:
        return PythonExpression(f"int({_CODE_FOR_FAILED_RELAY_RESULT}.response is None)", INT_TYPE)
    reason = "a policy keeps its request across `await`, and has no access to other transactions"
    return scope.report_unsupported(f"$T({variable.argument})", reason)


def _convert_t_set_fr(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `t_set_fr(ring_ms, response_ms)` and `t_reset_fr()` into the timeout options of the
    next relay. An argument of 0 leaves that timeout unchanged.
    """
    for at, option in enumerate(("timeout", "response_timeout")):
        if call.name == "t_reset_fr":
            emit_code_to_set_relay_option(scope, option, "None")
        elif argument_text(scope, call, at) not in ("", "0"):
            time = as_int(translate_argument(scope, call.arguments[at]))
            number = int_literal_value(time)
            seconds = f"{number / 1000:g}" if number else f"{time.as_parenthesized_operand(7)} / 1000"
            emit_code_to_set_relay_option(scope, option, seconds)
    return TRUE_LITERAL


def _convert_timeout_assignment(scope: TranslationScope, variable: ParsedVariable, code: PythonExpression) -> None:
    """Translate OpenSIPS' `$T_fr_inv_timeout = seconds` and `$T_fr_timeout = seconds`."""
    option = "timeout" if "inv" in variable.variable_class else "response_timeout"
    emit_code_to_set_relay_option(scope, option, as_int(code).text)


def _convert_disable_6xx(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    emit_code_to_set_relay_option(scope, "continue_on_6xx", str(argument_text(scope, call) != "0"))
    return TRUE_LITERAL


def _convert_serial_forking(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    scope.emit_line('request.values["is_serial"] = True')
    scope.add_report_note(
        "one relay() tries all contacts in the order of their q values, whatever they respond;"
        " the failure_route runs only afterwards, and finds no further contact"
    )
    return TRUE_LITERAL


def _convert_next_contacts(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    scope.skip_statement("relay() tries all contacts in the order of their q values")
    if scope.routing_phase == ROUTING_PHASE_FAILURE:
        return FALSE_LITERAL
    if call is not scope.current_call_if_result_unused:
        scope.add_report_note(f"{call.name}() is true here, even if there is only one target")
    return TRUE_LITERAL


def _convert_uac_auth(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    scope.add_report_note("relay to a gateway that has a username and a password in sipherd.toml")
    return FALSE_LITERAL


def _convert_b2bua(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `b2b_init_request("top hiding")` into B2BUA mode and a relay."""
    if argument_text(scope, call) != "top hiding":
        return reject_script_function_call(scope, call, "only the B2B scenario 'top hiding' is supported")
    scope.emit_line("request.b2bua()")
    scope.update_data_flow_facts(removed=[DataFlowFact.NOT_RECORD_ROUTED])
    return _convert_relay(scope, FunctionCall(call.name, []))


def _convert_send_request(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `uac_req_send()`, which sends what the script has put into `$uac_req(...)`."""
    assignments = scope.script.assignments("uac_req")
    fields = {each.variable.argument for each in assignments} - {"all"}
    if not {"method", "ruri"} <= fields or fields & {"auser", "apasswd", "evroute"}:
        return reject_script_function_call(scope, call, "use request.send_request(), or a gateway with a password")
    for each in assignments:
        pattern = _REJECTED_VALUE_REGEX_BY_UAC_REQ_FIELD.get(each.variable.argument)
        if pattern and (match := re.search(pattern, each.text)):
            scope.add_report_note(f"send_request() gives 500 for '{match[1]}'")
    for name in sorted(fields - {*_UAC_REQ_FIELDS}):
        text = f"{format_expression(call)}: $uac_req({name}) is not converted"
        scope.add_report_note(text, SEVERITY_MINOR if name == "callid" else SEVERITY_ROUTING)
    values = {name: as_str(translate_variable(scope, f"$uac_req({name})")).text for name in fields}
    for name in ("furi", "ouri"):  # both default to the Request-URI
        values[name] = " or ".join(filter(None, (values.get(name), values["ruri"])))
    given = (code.format(values[name]) for name, code in _UAC_REQ_FIELDS.items() if name in values)
    scope.emit_line(f"request.send_request({', '.join(given)})")
    return TRUE_LITERAL


# Methods that `send_request()` does not send, and headers that it writes itself.
_REJECTED_VALUE_REGEX_BY_UAC_REQ_FIELD: Final = {
    "method": rf"^({'|'.join(CALL_CONTROL_METHODS)}|[A-Z]*[^A-Z$][^$]*)$",
    "hdrs": r"(?i)(?:^|[\n)]|\\n)((?:Route|From|To|Via|CSeq|Call-ID):)",
}
_UAC_REQ_FIELDS: Final = {
    "method": "{}",
    "ruri": "{}",
    "hdrs": "headers=parse_header_names_and_values({})",
    "body": "body={}",
    "furi": 'from_uri=name_addr({}, "uri", bare=True)',
    "turi": 'to_uri=name_addr({}, "uri", bare=True)',
    "ouri": "next_hop={}",  # so a request for a local user passes the policy, as in Kamailio
}
CALL_TRANSLATORS_BY_MODE: Final[dict[str, ScriptFunctionTranslator]] = {
    "relay": _convert_relay,
    "arm": _convert_t_on_route,
    "new_transaction": _convert_new_transaction,
    "t_is_set": _convert_t_is_set,
    "route_type": _convert_current_route_type_check,
    "check_transaction": _convert_check_transaction,
    "response_test": _convert_response_status_test,
    "t_set_fr": _convert_t_set_fr,
    "disable_6xx": _convert_disable_6xx,
    "serial_forking": _convert_serial_forking,
    "next_contacts": _convert_next_contacts,
    "uac_auth": _convert_uac_auth,
    "b2bua": _convert_b2bua,
    "send_request": _convert_send_request,
}
VARIABLE_READ_TRANSLATORS: Final[dict[str, Callable[..., PythonExpression]]] = {
    **dict.fromkeys(("rs", "rr", "T_reply_code", "T_reply_reason"), _convert_response_variable),
    "T_branch_idx": _read_branch_index,
    "T": _read_transaction_field,
}
ASSIGNMENT_TRANSLATORS_BY_VARIABLE: Final[dict[str, Callable[..., None]]] = {
    **dict.fromkeys(("T_fr_inv_timeout", "T_fr_timeout"), _convert_timeout_assignment),
    # the relay reads these AVPs
    **dict.fromkeys((f"modparam {name}" for name in _RELAY_KEYWORD_BY_TIMER_AVP_MODPARAM), lambda *_: None),
}
