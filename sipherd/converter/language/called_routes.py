"""Translation of `route(X)` and of the other ways in which a script calls a route."""

from __future__ import annotations

import re
from itertools import product
from typing import Final

from sipherd.converter.language.arguments import (
    ScriptFunctionTranslator,
    argument_text,
    reject_script_function_call,
    translate_argument,
)
from sipherd.converter.language.flow_state import DataFlowState
from sipherd.converter.language.scope import (
    MAIN_ROUTE,
    ROUTING_PHASE_REPLY,
    SUBROUTE_TYPES,
    TranslatedRouteSummary,
    TranslationScope,
)
from sipherd.converter.output.code import (
    ADDITION_PRECEDENCE,
    ANY_TYPE,
    BOOL_TYPE,
    COMPARISON_PRECEDENCE,
    FALSE_LITERAL,
    INT_TYPE,
    NONE_LITERAL,
    TRUE_LITERAL,
    PythonExpression,
    as_int,
)
from sipherd.converter.output.layout import IfNode, JumpNode
from sipherd.converter.script.grammar import FunctionCall, format_expression
from sipherd.converter.script.variable_syntax import ParsedVariable


def translate_route_call(scope: TranslationScope, call: FunctionCall, result_type: str = "") -> PythonExpression:
    """Translate a `route(X)` call. `result_type` is the type as which the script uses the route's
    return code, or "" if it is ignored.
    """
    name = re.sub(r"[\"'\s]", "", format_expression(call.arguments[0])) if call.arguments else ""
    kind = SUBROUTE_TYPES[scope.routing_phase]
    if not name or (kind, name) not in scope.route_blocks:
        code = scope.report_unsupported(f"route({name})", "there is no such route")
        if not result_type:
            scope.emit_expression_as_statement(code)
        return code
    prefix = f"{scope.function_name_by_route['route', name]}_param_"
    values = [scope.translate_value_expression(argument) for argument in call.arguments[1:]]
    while scope.is_variable_assigned(f"{prefix}{len(values) + 1}"):  # by another call of the route
        values.append(NONE_LITERAL)
    for number, value in enumerate(values, 1):
        scope.write_variable(f"{prefix}{number}", value)
    key = scope.mark_route_reachable(kind, name)
    scope.record_data_flow_at_route_call(key, scope.flow_state)
    summary = scope.previous_pass_route_summaries.get(key) or TranslatedRouteSummary()
    function = scope.function_name_by_route[kind, name]
    text = f"{function}(request{', reply' * (scope.routing_phase == ROUTING_PHASE_REPLY)})"
    scope.return_code, scope.function_with_unknown_error_code, code = None, "", TRUE_LITERAL
    if result_type:
        kinds = scope.current_function.return_type_by_route
        kinds[key] = INT_TYPE if INT_TYPE in (result_type, kinds.get(key)) else result_type
        code = _emit_call_with_result(scope, PythonExpression(text, result_type), summary)
    else:
        _emit_route_call(scope, text, summary)
    _update_flow_state_after_route_call(scope, summary)
    return code


def translate_route_parameter(scope: TranslationScope, variable: ParsedVariable) -> PythonExpression:
    """Translate `$param(1)`, an argument of the current route."""
    route = scope.function_name_by_route.get(("route", scope.current_function.name.partition("[")[2][:-1]), "route")
    return scope.generate_variable_read_code(f"{route}_param_{variable.argument}", ANY_TYPE)


def _emit_route_call(scope: TranslationScope, text: str, summary: TranslatedRouteSummary) -> None:
    """Emit a call of a route whose return code is ignored. If that route executes `exit`, the
    generated caller exits too.
    """
    if "exit" not in summary.ways_to_leave_route:
        scope.skip_statement("the route does nothing that sipherd needs")
        if summary.has_side_effect:
            scope.emit_line(text)
    elif "return" not in summary.ways_to_leave_route:
        scope.emit_line(text)
        scope.emitted_nodes.append(JumpNode("exit"))
    else:
        has_exited = PythonExpression(text, BOOL_TYPE)
        if summary.return_type:
            has_exited = PythonExpression(f"{text} is None", BOOL_TYPE, COMPARISON_PRECEDENCE)
        scope.emitted_nodes.append(IfNode(has_exited, [JumpNode("exit")], []))


def _emit_call_with_result(
    scope: TranslationScope, code: PythonExpression, summary: TranslatedRouteSummary
) -> PythonExpression:
    """Emit a call of a route, and return the Python expression for its return code. At run time,
    None means that the route has executed `exit`.
    """
    if "exit" in summary.ways_to_leave_route:
        scope.emit_line(f"result = {code.text}")
        has_exited = PythonExpression("result is None", BOOL_TYPE, COMPARISON_PRECEDENCE)
        scope.emitted_nodes.append(IfNode(has_exited, [JumpNode("exit")], []))
        code = code._replace(text="result")
    if code.kind == BOOL_TYPE and summary.return_type == INT_TYPE:
        return PythonExpression(f"{code.text} > 0", BOOL_TYPE, COMPARISON_PRECEDENCE)
    return code


def _update_flow_state_after_route_call(scope: TranslationScope, summary: TranslatedRouteSummary) -> None:
    """Update the flow analysis state after a `route(X)` call.

    The route's effects are applied. Request types for which it exits cannot reach the code below.
    """
    entered, left = summary.flow_state_at_entry, summary.flow_state_after_return
    if entered is None or left is None:
        return
    scope.current_function.added_request_facts |= summary.added_request_facts
    groups = [
        *scope.flow_state.restricted_to_request_types(
            ~entered.reachable_request_types_mask
        ).request_type_mask_by_facts.items()
    ]
    for (before, calling), (given, entering), (after, returning) in product(
        scope.flow_state.request_type_mask_by_facts.items(),
        entered.request_type_mask_by_facts.items(),
        left.request_type_mask_by_facts.items(),
    ):
        if kinds := calling & entering & returning:  # facts from other callers do not count
            groups.append((after & (before | summary.added_request_facts) | (before - given), kinds))
    scope.flow_state = DataFlowState(groups)


def _convert_route_exists(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Evaluate `route_exists("X")` and `route_if_exists("X")` at conversion time."""
    if "$" in argument_text(scope, call):
        return reject_script_function_call(scope, call, "the route name must be a constant")
    if ("route", argument_text(scope, call)) not in scope.route_blocks:
        scope.skip_statement("there is no such route")
        return FALSE_LITERAL
    if call.name != "route_if_exists":
        return TRUE_LITERAL
    return translate_route_call(scope, call, "" if call is scope.current_call_if_result_unused else BOOL_TYPE)


def _convert_async(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `async(rest_get(...), resume)` into an `await`, followed by the resume route."""
    if not isinstance(call.arguments[0], FunctionCall):
        return reject_script_function_call(scope, call, "the first argument must be a function call")
    scope.emit_expression_as_statement(scope.translate_as_condition(call.arguments[0]))
    if call.arguments[2:]:
        scope.add_report_note("the timeout of async() is not converted: the function has its own")
    if len(call.arguments) > 1:
        translate_route_call(scope, FunctionCall("route", call.arguments[1:2]))
        scope.translate_exit()
    return TRUE_LITERAL


def _convert_sleep(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    time = as_int(translate_argument(scope, call.arguments[0]))
    seconds = (
        f"{time.as_parenthesized_operand(ADDITION_PRECEDENCE + 1)} / 1_000_000" if call.name == "usleep" else time.text
    )
    if call.name == "async_sleep" and scope.current_function.name != MAIN_ROUTE:
        scope.add_report_note("Kamailio ends the script with this route; here its caller continues")
    scope.emit_line(f"await request.sleep({seconds})")
    return TRUE_LITERAL


CALL_TRANSLATORS_BY_MODE: Final[dict[str, ScriptFunctionTranslator]] = {
    "route_exists": _convert_route_exists,
    "async": _convert_async,
    "sleep": _convert_sleep,
}
