"""Translation of `if` and `while` statements, and of the return code `$rc` around them."""

from __future__ import annotations

import re
from dataclasses import replace
from functools import reduce
from operator import or_
from typing import Final

from sipherd.converter.functions.access import IS_AUTHENTICATED_EXPRESSION
from sipherd.converter.functions.messages import record_script_property
from sipherd.converter.language.expressions import USE_SEPARATE_CONDITION_HINT
from sipherd.converter.language.flow_state import UNREACHABLE_CODE_STATE, DataFlowFact, DataFlowState
from sipherd.converter.language.matching import build_method_test, highest_status_code_matching
from sipherd.converter.language.scope import ROUTING_PHASE_REQUEST, SCRIPT_HANDLES_ACKS_DIFFERENTLY, TranslationScope
from sipherd.converter.language.unconverted_actions import (
    called_functions,
    condition_matches_sip_method,
    find_unconverted_actions,
    translator_names_for_expression,
    walk_statements,
)
from sipherd.converter.output.code import (
    AUTH_FAILURE_RETURN_CODE,
    FALSE_LITERAL,
    INT_TYPE,
    LOOKUP_FAILURE_RETURN_CODE,
    TRUE_LITERAL,
    PythonExpression,
    is_side_effect_free,
    logical_and,
    negate_expression,
    parse_python_expression,
    simplify_return_code,
)
from sipherd.converter.output.layout import (
    CodeNodes,
    IfNode,
    JumpNode,
    LoopNode,
    has_only_log_statements,
    simplify_nodes,
)
from sipherd.converter.output.report import VERDICT_NOTHING_TO_DO
from sipherd.converter.runtime.values import to_int_or_zero
from sipherd.converter.script.grammar import (
    BinaryOperation,
    Expression,
    FunctionCall,
    IfStatement,
    JumpStatement,
    Statement,
    UnaryOperation,
    WhileStatement,
    contains_function_call,
    format_expression,
)
from sipherd.converter.script.index import LOG_FUNCTIONS
from sipherd.converter.script.variable_syntax import ParsedVariable
from sipherd.converter.tables.mappings import SEVERITY_MINOR, SEVERITY_ROUTING, split_words

SUCCESS_RETURN_CODE: Final = PythonExpression("1", INT_TYPE)
FAILURE_RETURN_CODE: Final = PythonExpression("-1", INT_TYPE)
# values of `scope.return_code` that only apply if the call has failed; it returns 1 on success
RETURN_CODES_VALID_ONLY_ON_FAILURE: Final = (FAILURE_RETURN_CODE, LOOKUP_FAILURE_RETURN_CODE, AUTH_FAILURE_RETURN_CODE)
RETURN_CODE_READ_PATTERN: Final = re.compile(r"\$\(?(?:rc|retcode)\b\)?|\$\?|\bretcode\b")
DEFAULT_UNREACHABLE_CODE_REASON: Final = "no request gets here"
# Tests that are only constant where they are constant in the original too, or that have own notes.
_MODES_NOT_REPORTED_IF_CONSTANT: Final = frozenset(
    split_words(
        "is_method has_totag route_type route_exists check_transaction flood_check flag is_local"
        " loose_route bool has_body nat_test find_gateway check_address response_test uac_auth"
        " next_contacts route_parameter"
    )
)
# Functions whose failure is in tables/differences, if the script only responds.
_CALL_WITH_DOCUMENTED_FAILURE_PATTERN: Final = re.compile(
    r"\b(?:t_relay\w*|forward|t_newtran|sanity_check|sipmsg_validate)\("
)
_FLAG_ASSIGNMENT_PATTERN: Final = re.compile(r'(?:request\.values\[")?(\w+)(?:"\])? = True')
_UNSUPPORTED_CALL_PATTERN: Final = re.compile(r"not_converted\(['\"]\S+ !?\w+\(")


def translate_rc_variable(scope: TranslationScope, variable: ParsedVariable) -> PythonExpression:
    """Translate `$rc`, the return code of the last function or route."""
    rc = scope.return_code or scope.return_code_before_current_call
    if rc is None:
        return scope.report_unsupported("$rc", "the last function's return code is not available")
    statement = scope.statement
    text = format_expression(getattr(statement, "test", None) or statement.value)  # type: ignore[union-attr]
    uses = RETURN_CODE_READ_PATTERN.split(text)[1:]
    if rc == AUTH_FAILURE_RETURN_CODE and not scope.is_in_log_statement:
        known = "258" if scope.is_kamailio else "24"
        is_known = all(re.match(f" (?:[<>]=? 0|[=!]= -[{known}]\\b)", use) for use in uses)
        why = "an unknown user gives -2, and a stale nonce the code for missing credentials"
        scope.add_report_note(why, SEVERITY_MINOR if is_known else SEVERITY_ROUTING)
    elif (
        scope.function_with_unknown_error_code
        and not scope.is_in_log_statement
        and not all(re.match(" [<>]=? 0", use) for use in uses)
    ):
        report_unsupported_error_code_check(scope)
    return rc


def report_unsupported_error_code_check(scope: TranslationScope) -> None:
    """Report that the script distinguishes between a function's error return codes, which sipherd does not provide."""
    scope.add_report_note(f"{scope.function_with_unknown_error_code}() returns 1 or -1 here, and no other codes")


def translate_if(scope: TranslationScope, statement: IfStatement) -> None:
    """Translate an `if` statement."""
    test = statement.test
    rc = scope.return_code
    verdict_count = len(scope.report.verdicts_with_line_ranges)
    nodes, before, read = len(scope.emitted_nodes), scope.flow_state, _variables_read(scope)
    assigned = set(scope.current_function.assigned_variables)
    code = scope.translate_as_condition(test)
    needs_lines = any(
        USE_SEPARATE_CONDITION_HINT in report_entry.explanation
        for *_, report_entry in scope.report.verdicts_with_line_ranges[verdict_count:]
    )
    needs_lines |= "authorize" in translator_names_for_expression(test)
    if needs_lines and (nested := _split_condition(statement)):
        del scope.emitted_nodes[nodes:], scope.report.verdicts_with_line_ranges[verdict_count:]
        scope.flow_state = before
        scope.return_code = rc
        scope.current_function.assigned_variables = assigned
        translate_if(scope, nested)
        return
    _check_ack_and_cancel_actions(scope, test, True, statement.then_body, before)
    notes = slice(verdict_count, len(scope.report.verdicts_with_line_ranges))
    read_by_test = _variables_read(scope)
    scope.enclosing_conditions.append(test)
    then, other = _translate_if_branches(scope, statement, code)
    scope.enclosing_conditions.pop()
    _report_dropped_if_branches(scope, statement, code, before)
    may_act = bool(_UNSUPPORTED_CALL_PATTERN.search(code.text)) or not is_side_effect_free(
        PythonExpression(code.text.replace("not_converted(", "str("))
    )
    scope.skip_reasons = scope.skip_reasons or ["no converted statement depends on this condition"]
    if code in (TRUE_LITERAL, FALSE_LITERAL) or (then and then == other and is_side_effect_free(code)):
        scope.emitted_nodes += other if code == FALSE_LITERAL else then
    elif "not_converted(" in code.text and not may_act and has_only_log_statements([*then, *other]):
        return  # an unsupported value that only guards logging must not fail the request
    elif then or other:
        after, scope.flow_state = scope.flow_state, before
        scope.emitted_nodes.append(IfNode(code if other else _skip_unused_nat_test(scope, code, then), then, other))
        scope.flow_state = after
    elif may_act:
        scope.emit_expression_as_statement(code)
    elif len(scope.emitted_nodes) == nodes:  # otherwise the test has emitted code that stays
        del scope.report.verdicts_with_line_ranges[notes]
        for name in read_by_test:
            usage = scope.current_function.variable_usage[name]
            usage.request_type_mask_of_reads = read.get(name, 0)
            if name not in read:
                usage.reading_routes.clear()


def _report_dropped_if_branches(
    scope: TranslationScope, statement: IfStatement, code: PythonExpression, before: DataFlowState
) -> None:
    """Report the branches of an `if` statement that can never run in sipherd. Such a branch is
    taken only by requests that the core handles itself, or it depends on a function result
    that cannot occur in sipherd.
    """
    test, is_true = statement.test, code == TRUE_LITERAL
    if scope.state_inside_if_branch(before, test, False).possible_sip_methods <= {"ACK"}:
        lost = _unreachable_statements(scope, statement.else_body)
        _check_ack_and_cancel_actions(scope, test, False, lost, before)
    if not is_true and code != FALSE_LITERAL:
        return
    modes = translator_names_for_expression(test) - _MODES_NOT_REPORTED_IF_CONSTANT
    if (modes or _reads_return_code(test)) and scope.state_inside_if_branch(before, test, not is_true):
        _report_unreachable_if_branch(scope, statement, is_true)


def _variables_read(scope: TranslationScope) -> dict[str, int]:
    """Return the script variables read so far in the current route. Each maps to a bit mask of the
    request types (SIP method, initial or in-dialog) for which it is read.
    """
    usages = scope.current_function.variable_usage.items()
    return {name: usage.request_type_mask_of_reads for name, usage in usages if usage.reading_routes}


def _skip_unused_nat_test(scope: TranslationScope, code: PythonExpression, body: CodeNodes) -> PythonExpression:
    """Restrict a NAT test whose only effect is to set flags, so that it runs only for the SIP
    methods for which the script reads those flags.
    """
    flags = [_FLAG_ASSIGNMENT_PATTERN.fullmatch(getattr(line, "text", "")) for line in body]
    if "nat_test(" not in code.text or not all(flags) or not is_side_effect_free(code):
        return code
    kinds = reduce(or_, (scope.request_types_that_read_flag(line[1]) for line in flags if line))
    return logical_and(
        build_method_test(scope, scope.flow_state.restricted_to_request_types(kinds).possible_sip_methods), code
    )


def _split_condition(statement: IfStatement) -> IfStatement | None:
    """Rewrite `if (a && b)` or `if (a || b)` as nested statements; None for any other condition."""
    test = statement.test
    if isinstance(test, UnaryOperation) and test.operator == "!":
        if_statement = replace(
            statement, test=test.operand, then_body=statement.else_body, else_body=statement.then_body
        )
        return _split_condition(if_statement)
    if not isinstance(test, BinaryOperation) or test.operator not in ("&&", "||"):
        return None
    inner: list[Statement] = [replace(statement, test=test.right, comments=[])]
    if test.operator == "&&":
        return replace(statement, test=test.left, then_body=inner)
    return replace(statement, test=test.left, else_body=inner)


def _check_ack_and_cancel_actions(
    scope: TranslationScope, test: Expression, result: bool, body: list[Statement], before: DataFlowState
) -> None:
    """Examine the statements that run if `test` has `result`, if that selects ACK or CANCEL. An
    action for an ACK makes the policy receive ACKs, and one for a CANCEL is reported.
    """
    for method in ("ACK", "CANCEL") if scope.routing_phase == ROUTING_PHASE_REQUEST else ():
        if not condition_matches_sip_method(test, method, result):
            continue
        if not scope.state_inside_if_branch(before, test, result):
            scope.skip_statement(f"sipherd handles this {method} before the policy runs")
        action = next(find_unconverted_actions(body, scope.route_blocks, method), "")
        if action and method == "ACK":
            record_script_property(scope, SCRIPT_HANDLES_ACKS_DIFFERENTLY)
        elif action:
            scope.add_report_note(f"{action} does not run for CANCEL")


def _unreachable_statements(scope: TranslationScope, branch: list[Statement]) -> list[Statement]:
    """Return the script statements that can never run because the `if` branch `branch` is never taken."""
    is_reached = scope.flow_state.possible_sip_methods - {"ACK"}
    if is_reached or (branch and isinstance(branch[-1], JumpStatement)):
        return branch
    return [*branch, *scope.following_statements()]


def _reads_return_code(test: Expression) -> bool:
    return bool(RETURN_CODE_READ_PATTERN.search(format_expression(test)))


def _report_unreachable_if_branch(scope: TranslationScope, statement: IfStatement, constant_result: bool) -> None:
    """Report script actions that can never run because their `if` condition is constant in sipherd.

    An example is the failover in `if (!t_relay()) { ... }`, or in `if (t_relay()) exit; ...`.
    """
    lost = _unreachable_statements(scope, statement.else_body if constant_result else statement.then_body)
    why = f"this condition is always {str(constant_result).lower()} in sipherd"
    if action := next(find_unconverted_actions(lost, scope.route_blocks), ""):
        scope.add_report_note(f"{action} never runs: {why}")
    elif not _CALL_WITH_DOCUMENTED_FAILURE_PATTERN.search(format_expression(statement.test)) and not all(
        (calls := called_functions(skipped)) and all(call.name in LOG_FUNCTIONS for call in calls)
        for skipped in walk_statements(lost, scope.route_blocks)
    ):
        scope.add_report_note(why, SEVERITY_MINOR)


def explain_why_code_is_unreachable(cause: Statement | None) -> str:
    """Return the report's reason for dropping code that is unreachable because of `cause`."""
    if isinstance(cause, IfStatement) and "relay" in translator_names_for_expression(cause.test):
        return "sipherd itself responds with 500 if a relay fails, for example on a DNS error"
    if isinstance(cause, IfStatement) and "anchor_media" in translator_names_for_expression(cause.test):
        return "[media] when_unavailable decides what happens if no media relay accepts a call"
    return DEFAULT_UNREACHABLE_CODE_REASON


def _translate_if_branches(scope: TranslationScope, statement: IfStatement, code: PythonExpression) -> list[CodeNodes]:
    """Translate both branches of an `if`, and merge the flow analysis states at their ends."""
    start, assigned = scope.flow_state, scope.current_function.assigned_variables
    rc, inexact_rc = scope.return_code, scope.function_with_unknown_error_code
    reason = "".join(scope.skip_reasons[-1:]) or explain_why_code_is_unreachable(statement)
    branches, ends, assigned_at_ends, codes = list[CodeNodes](), UNREACHABLE_CODE_STATE, [], set()
    for test_result, body in ((True, statement.then_body), (False, statement.else_body)):
        condition = code if test_result else negate_expression(code)
        scope.flow_state = scope.state_inside_if_branch(start, statement.test, test_result)
        scope.return_code = _return_code_in_if_branch(statement.test, test_result, rc, condition)
        scope.function_with_unknown_error_code = inexact_rc
        scope.current_function.assigned_variables = set(assigned)
        if condition == FALSE_LITERAL or not scope.flow_state:
            if body:
                scope.report.record_verdict(body[0].first_line, body[-1].last_line, VERDICT_NOTHING_TO_DO, reason)
            branches.append([])
            continue
        if scope.return_code in RETURN_CODES_VALID_ONLY_ON_FAILURE and "relay" in translator_names_for_expression(
            statement.test
        ):
            scope.update_data_flow_facts(removed=[DataFlowFact.RELAY_RESULT_AWAITED])  # nothing was relayed
        if "reply.status" in code.text and highest_status_code_matching(condition.text) < 200:
            scope.update_data_flow_facts(removed=[DataFlowFact.FINAL_RESPONSE])
        is_rejected = condition.text == negate_expression(IS_AUTHENTICATED_EXPRESSION).text
        if is_rejected:
            scope.update_data_flow_facts(
                DataFlowFact.AUTH_REJECTION_ALREADY_SENT, removed=[DataFlowFact.NOT_YET_REPLIED_OR_RELAYED]
            )
        branches.append(simplify_nodes(scope.translate_block(body)))
        if (
            is_rejected
            and scope.flow_state
            and not scope.may_data_flow_fact_hold(DataFlowFact.AUTH_REJECTION_ALREADY_SENT)
        ):
            branches[-1].append(JumpNode("exit"))  # the script has omitted it after its challenge
        elif scope.flow_state:
            ends = ends.merged_with(scope.flow_state)
            assigned_at_ends.append(scope.current_function.assigned_variables)
            # OpenSIPS overwrites `$rc` with the condition's value if it has no branch to run.
            is_kept = body or scope.is_kamailio
            codes.add(scope.return_code if is_kept else parse_python_expression(f"{test_result:d}", INT_TYPE))
    scope.flow_state, scope.return_code = ends, codes.pop() if len(codes) == 1 else None
    scope.current_function.assigned_variables = set.intersection(*assigned_at_ends or [assigned])
    return branches


def _return_code_in_if_branch(
    test: Expression, test_result: bool, rc: PythonExpression | None, condition: PythonExpression
) -> PythonExpression | None:
    """Return the value of `$rc` inside one branch of an `if` statement.

    The branch is the one where `test` evaluates to `test_result`. `rc` is the return code left by
    the function calls in `test`.
    """
    if not contains_function_call(test) or (rc is not None and rc not in RETURN_CODES_VALID_ONLY_ON_FAILURE):
        return rc and simplify_return_code(rc, condition)
    if isinstance(test, UnaryOperation) and test.operator == "!":
        return _return_code_in_if_branch(test.operand, not test_result, rc, condition)
    if isinstance(test, BinaryOperation) and test.operator == ("&&" if test_result else "||"):
        return (
            _return_code_in_if_branch(test.right, test_result, rc, condition)
            if contains_function_call(test.right)
            else None
        )
    if not isinstance(test, FunctionCall) or test.name == "route":
        return None
    return SUCCESS_RETURN_CODE if test_result else rc or FAILURE_RETURN_CODE


def translate_while(scope: TranslationScope, statement: WhileStatement) -> None:
    """Translate a `while` loop. As in OpenSIPS and Kamailio, it ends after at most `max_while_loops` iterations."""
    outer, assigned = scope.flow_states_at_loop_breaks, scope.current_function.assigned_variables
    verdict_count = len(scope.report.verdicts_with_line_ranges)
    rows = (statement.first_line, statement.first_line)
    check = IfStatement(*rows, UnaryOperation("!", statement.test), [JumpStatement(*rows, "break", None)], [])
    while True:  # until the facts at the head of the loop are stable
        before, scope.flow_states_at_loop_breaks, scope.return_code = scope.flow_state, [], None
        del scope.report.verdicts_with_line_ranges[verdict_count:]
        scope.current_function.assigned_variables = set(assigned)
        head = scope.translate_block([check])
        body = simplify_nodes(scope.translate_block(statement.body))
        scope.flow_state = before.merged_with(scope.flow_state)
        if scope.flow_state == before:
            break
    scope.return_code = None
    for state in scope.flow_states_at_loop_breaks or ():
        scope.flow_state = scope.flow_state.merged_with(state)
    scope.flow_states_at_loop_breaks, scope.current_function.assigned_variables = outer, assigned
    default = 100 if scope.is_kamailio else 10_000
    limit = to_int_or_zero(scope.modparam("max_while_loops") or default) or 2**31  # 0 is no limit
    if head != [JumpNode("break")]:
        scope.emitted_nodes.append(LoopNode(PythonExpression(f"range({limit})"), [*head, *body]))
