"""Finds actions that would be lost in the parts of a script that are not converted to code.

An example is the handling of CANCEL, which sipherd's core does itself.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final

from sipherd.converter.language.flow_state import methods_tested_by_condition
from sipherd.converter.script.grammar import (
    AssignStatement,
    BinaryOperation,
    Expression,
    ExpressionStatement,
    FunctionCall,
    IfStatement,
    RouteBlock,
    Statement,
    UnaryOperation,
    format_expression,
    walk_expression,
)
from sipherd.converter.script.index import LOG_FUNCTIONS
from sipherd.converter.script.statements import child_statements
from sipherd.converter.tables.functions import CONVERSION_BY_FUNCTION_NAME
from sipherd.converter.tables.mappings import SEVERITY_MINOR, SEVERITY_ROUTING, SEVERITY_SECURITY, split_words

# The modes of the functions that only test something, respond, or do what the core does anyway.
_MODES_OF_CALLS_SAFE_TO_OMIT: Final = frozenset(
    split_words(
        "done bool force_rport is_method has_totag loose_route is_direction route_type is_first_hop"
        " check_transaction is_local is_next_hop_set nat_test has_body max_forwards t_is_set"
        " arm reply reply_error challenge record_route route_parameter anchor_media"
        " accounting fix_contact find_gateway check_address registered response_test"
        " consume_credentials ruri_alias new_transaction"
    )
)
_MODES_THAT_SET_A_DESTINATION: Final = split_words(
    "relay change_user change_host set_uri substitute_uri set_next_hop send_socket lookup dispatch"
)
_DESTINATION_VARIABLES: Final = split_words("$ru $ruri $rU $rd $rp $du $fs $socket_out")
_VAR_OR_AVP_PATTERN: Final = re.compile(r"\$\(?(?:var|x?avp)\(")
# Routes whose usual work sipherd does in its own way, with the further actions that this covers.
_REDUNDANT_CALLS_REGEX_BY_ROUTE: Final = {
    "xhttp:request": r"jsonrpc_dispatch|xhttp_reply",  # see [control] http
    "local_route": r"acc_(?:db|log)_request|script_trace",  # a call that times out has a CDR
    "error_route": r"script_trace",  # a malformed request gets 400
}
_WS_UPGRADE_VARIABLE_PATTERN: Final = re.compile(r"(?i)\$(?:Rp|rm|null|hdr\((?:Upgrade|Connection|Host)\))")
RouteBlocksByTypeAndName = Mapping[tuple[str, str], RouteBlock]


def translator_names_for_expression(expression: Expression) -> set[str]:
    """Return the `conversion_mode` of each OpenSIPS function that an expression calls. The mode
    comes from `CONVERSION_BY_FUNCTION_NAME` and says how the converter translates the function.
    """
    calls = (node.name for node in walk_expression(expression) if isinstance(node, FunctionCall))
    return {CONVERSION_BY_FUNCTION_NAME[name].conversion_mode for name in calls if name in CONVERSION_BY_FUNCTION_NAME}


def _tested_methods(test: Expression) -> set[str] | None:
    """Return the SIP methods for which a condition can be true; None if it can be true for any method."""
    if isinstance(test, BinaryOperation) and test.operator in ("&&", "||"):
        left, right = _tested_methods(test.left), _tested_methods(test.right)
        return left | right if left and right else left or right
    return methods_tested_by_condition(test, {})


def condition_matches_sip_method(condition: Expression, method: str, expected_result: bool = True) -> bool:
    """Return True if a script condition checks for `method` and can be true for such a request.
    With `expected_result=False`, return True if it can be false for one, so that the `else` block
    runs.
    """
    if isinstance(condition, UnaryOperation) and condition.operator == "!":
        return condition_matches_sip_method(condition.operand, method, not expected_result)
    if isinstance(condition, BinaryOperation) and condition.operator == "!=":
        return condition_matches_sip_method(
            BinaryOperation("==", condition.left, condition.right), method, not expected_result
        )
    if isinstance(condition, BinaryOperation) and condition.operator in ("&&", "||"):
        return condition_matches_sip_method(condition.left, method, expected_result) or condition_matches_sip_method(
            condition.right, method, expected_result
        )
    return expected_result and method in (methods_tested_by_condition(condition, {}) or ())


def called_functions(statement: Statement) -> list[FunctionCall]:
    """Return the function calls in a statement's own condition or value. Function calls in its
    nested blocks are left out.
    """
    value = getattr(statement, "test", None) or getattr(statement, "value", None)
    return [node for node in walk_expression(value) if isinstance(node, FunctionCall)] if value else []


def walk_statements(
    statements: list[Statement], routes: RouteBlocksByTypeAndName, method: str = ""
) -> Iterator[Statement]:
    """Yield the statements, those in their blocks, and those in the routes that they call.

    With `method`, which is ACK or CANCEL, leave out the blocks that are for other methods.
    """
    waiting, seen = statements[::-1], set()
    while waiting:
        current = waiting.pop()
        if method and isinstance(current, IfStatement) and _tested_methods(current.test):
            is_taken = condition_matches_sip_method(current.test, method)
            waiting += reversed(current.then_body if is_taken else current.else_body)
            continue
        yield current
        inner = child_statements(current)
        for call in called_functions(current):
            if (key := (call.name, first_argument_text(call))) in routes and key not in seen:
                seen.add(key)
                inner += routes[key].body
        waiting += reversed(inner)


def find_unconverted_actions(
    statements: list[Statement], routes: RouteBlocksByTypeAndName, method: str = ""
) -> Iterator[str]:
    """Yield the script text of each call or assignment in `statements` whose effect would be lost
    by not converting them.
    """
    reached = [*walk_statements(statements, routes, method)]
    # t_relay() sends a CANCEL to its INVITE's branches, and the flow analysis follows an ACK.
    ignores_destination = bool(method) and not any(
        call.name == "forward" for statement in reached for call in called_functions(statement)
    )
    for statement in reached:
        if isinstance(statement, AssignStatement):
            target = format_expression(statement.target)
            is_ignored = ignores_destination and target in _DESTINATION_VARIABLES
            if not (is_ignored or _VAR_OR_AVP_PATTERN.match(target)):
                yield f"{target} = {format_expression(statement.value)}"
        for call in called_functions(statement):
            is_route = (call.name, first_argument_text(call)) in routes
            if not is_route and not _is_safe_to_omit(call, bool(method), ignores_destination):
                yield format_expression(call)


def severity_of_unconverted_route(block: RouteBlock, routes: RouteBlocksByTypeAndName) -> str:
    """Return the report severity for a route block that is not converted, such as an event route."""
    statements = [*walk_statements(block.body, routes)]
    names = {call.name for node in statements for call in called_functions(node)}
    tests = " ".join(format_expression(node.test) for node in statements if hasattr(node, "test"))
    if "ws_handle_handshake" in names and re.search(r"[$@]|_ip\b", _WS_UPGRADE_VARIABLE_PATTERN.sub("", tests)):
        return SEVERITY_SECURITY  # the script restricts who may connect
    if replaced := _REDUNDANT_CALLS_REGEX_BY_ROUTE.get(block.name or block.route_type):
        actions = find_unconverted_actions(block.body, routes)
        is_minor = all(re.match(replaced, action) for action in actions)
    else:
        is_minor = names <= {*LOG_FUNCTIONS} and all(
            isinstance(node, IfStatement | ExpressionStatement) for node in statements
        )
    return SEVERITY_MINOR if is_minor and not block.syntax_error else SEVERITY_ROUTING


def first_argument_text(function_call: FunctionCall) -> str:
    """Return the text of a call's first argument, without quotes."""
    return format_expression(function_call.arguments[0]).strip("\"'") if function_call.arguments else ""


def is_called_conditionally(name: str, routes: RouteBlocksByTypeAndName) -> bool:
    """Return True if some requests may not reach `route[name]`, because the main route does not
    call it unconditionally, either directly or through other routes.
    """
    reached = [""]
    for caller in reached:  # the list grows by the routes that are called
        for statement in routes["route", caller].body if ("route", caller) in routes else ():
            call = getattr(statement, "value", None)
            if isinstance(call, FunctionCall) and call.name == "route":
                reached += {first_argument_text(call)}.difference(reached)
    return name not in reached


def _is_safe_to_omit(call: FunctionCall, for_ack_or_cancel: bool, ignores_destination: bool) -> bool:
    row = CONVERSION_BY_FUNCTION_NAME.get(call.name)
    if row is None:
        return call.name in (*LOG_FUNCTIONS, "is_present_hf", "is_avp_set", "pv_isset", "strempty")
    if call.name == "dlg_manage":  # the core matches ACK and CANCEL to their dialog
        return for_ack_or_cancel
    if row.conversion_mode == "flag":
        return for_ack_or_cancel or call.name.startswith("is")
    if row.conversion_mode in _MODES_THAT_SET_A_DESTINATION:
        is_plain_relay = re.fullmatch(r"(?:t_relay|forward)\([^.:$]*", format_expression(call))
        return ignores_destination or (for_ack_or_cancel and bool(is_plain_relay))
    is_limited = row.conversion_mode == "done" and row.arguments[:1] not in ((), ("*",), ("...",))
    if is_limited and first_argument_text(call):
        return bool(re.fullmatch(row.arguments[0], first_argument_text(call)))
    return row.conversion_mode in _MODES_OF_CALLS_SAFE_TO_OMIT
