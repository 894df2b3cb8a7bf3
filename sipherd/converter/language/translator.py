"""Translation of a script's route blocks into Python functions, statement by statement."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Final

from sipherd.converter.functions import destinations, dialogs, messages, relays
from sipherd.converter.functions.access import IS_AUTHENTICATED_EXPRESSION
from sipherd.converter.language.assignments import translate_assignment
from sipherd.converter.language.called_routes import translate_route_call, translate_route_parameter
from sipherd.converter.language.conditions import (
    FAILURE_RETURN_CODE,
    RETURN_CODE_READ_PATTERN,
    RETURN_CODES_VALID_ONLY_ON_FAILURE,
    SUCCESS_RETURN_CODE,
    explain_why_code_is_unreachable,
    report_unsupported_error_code_check,
    translate_if,
    translate_rc_variable,
    translate_while,
)
from sipherd.converter.language.expressions import translate_condition, translate_value
from sipherd.converter.language.flow_state import (
    REQUEST_ARRIVAL_STATE,
    UNREACHABLE_CODE_STATE,
    DataFlowFact,
    DataFlowState,
)
from sipherd.converter.language.scope import (
    DEFAULT_ONREPLY_ROUTE_KEY,
    MAIN_ROUTE,
    ROUTING_PHASE_BRANCH,
    ROUTING_PHASE_BY_ROUTE_TYPE,
    ROUTING_PHASE_REPLY,
    ROUTING_PHASE_REQUEST,
    SIDE_EFFECT_LOGS_OR_EDITS_REPLY,
    SIDE_EFFECT_OTHER,
    SIDE_EFFECT_SETS_FLAG,
    SUBROUTE_TYPES,
    RouteTranslationState,
    TranslatedRouteSummary,
    TranslationScope,
)
from sipherd.converter.language.script_variables import ZERO_LITERAL
from sipherd.converter.language.switches import may_change_between_evaluations, switch_to_if_chain
from sipherd.converter.language.unconverted_actions import find_unconverted_actions
from sipherd.converter.output.code import (
    BOOL_TYPE,
    COMPARISON_PRECEDENCE,
    FALSE_LITERAL,
    INT_TYPE,
    TRUE_LITERAL,
    PythonExpression,
    as_bool,
    as_int,
    binary_operation,
    int_literal_value,
    is_not_converted_placeholder,
    is_side_effect_free,
    negate_expression,
)
from sipherd.converter.output.layout import (
    CodeNodes,
    IfNode,
    JumpNode,
    LoopNode,
    SimpleStatementNode,
    always_ends_in_jump,
    collect_jump_kinds,
    drop_trailing_returns,
    simplify_nodes,
    walk_nodes,
)
from sipherd.converter.output.report import VERDICT_CONVERTED, VERDICT_NEEDS_DECISION, VERDICT_NOTHING_TO_DO
from sipherd.converter.script.grammar import (
    AssignStatement,
    Expression,
    ExpressionStatement,
    FunctionCall,
    IfStatement,
    JumpStatement,
    RouteBlock,
    Statement,
    SwitchStatement,
    Variable,
    WhileStatement,
    format_expression,
)
from sipherd.converter.script.index import LOG_FUNCTIONS, USE_AS_CONDITION, USE_IN_LOG
from sipherd.converter.tables.mappings import SEVERITY_MINOR, SEVERITY_SECURITY

_READER_BY_VARIABLE_CLASS: Final = {
    **destinations.VARIABLE_READ_TRANSLATORS,
    **relays.VARIABLE_READ_TRANSLATORS,
    **dict.fromkeys(("rc", "retcode", "?"), translate_rc_variable),
    "param": translate_route_parameter,
}
_ASSIGNER_BY_VARIABLE_CLASS: Final = (
    destinations.ASSIGNMENT_TRANSLATORS_BY_VARIABLE
    | dialogs.ASSIGNMENT_TRANSLATORS_BY_VARIABLE
    | messages.ASSIGNMENT_TRANSLATORS_BY_VARIABLE
    | relays.ASSIGNMENT_TRANSLATORS_BY_VARIABLE
)
# The uses of a stored return code that give the same result for all error codes.
_SIGN_TESTS: Final = "< 0, <= 0, > 0, >= 0, == 0, != 0, == 1, != 1, < 1, >= 1, > -1, <= -1"
_SIGN_ONLY_USES: Final = frozenset([USE_AS_CONDITION, USE_IN_LOG, *_SIGN_TESTS.split(", ")])


class RouteTranslator(TranslationScope):
    """Translates a route block into the node tree of a Python function."""

    variable_read_translators, variable_assignment_translators = (
        _READER_BY_VARIABLE_CLASS,
        _ASSIGNER_BY_VARIABLE_CLASS,
    )
    # the report's explanation for the converted statements of the current route
    explanation_for_converted_lines = ""

    def translate_route(self, key: str, block: RouteBlock, entry_state: DataFlowState | None) -> TranslatedRouteSummary:
        """Translate a route block into a Python function. `entry_state` is what static analysis has
        determined about the request when the route starts; None means a newly received request.
        """
        kind = key.partition("[")[0]
        context = ROUTING_PHASE_BY_ROUTE_TYPE[kind]
        is_called = kind in SUBROUTE_TYPES.values() and key != MAIN_ROUTE
        self.flow_state = entry_state = entry_state or REQUEST_ARRIVAL_STATE
        if kind == "onreply_route":
            named, default = DataFlowFact.IN_NAMED_REPLY_ROUTE, DataFlowFact.IN_DEFAULT_REPLY_ROUTE
            fact = named if block.name else default
            self.flow_state = entry_state.with_facts([fact, DataFlowFact.FINAL_RESPONSE])
        self.current_function = RouteTranslationState(key, context)
        self.flow_state_at_returns = UNREACHABLE_CODE_STATE
        self.return_code = None
        self.explanation_for_converted_lines = f"routing.py, {'route' if is_called else kind}[{block.name}]"
        if context != ROUTING_PHASE_REQUEST:
            self.routes_that_may_run_repeatedly.add(key)
        self._report_lines_as_converted(block.first_line, block.last_line)
        if block.syntax_error:
            self.statement_first_line = block.syntax_error.line_index
            reason = f"syntax error: {block.syntax_error.reason}"
            self.report.record_verdict(
                self.statement_first_line, self.statement_first_line, VERDICT_NEEDS_DECISION, reason
            )
            return TranslatedRouteSummary(
                [SimpleStatementNode(self.build_not_implemented_statement(reason))], {"return"}
            )
        self.emitted_nodes = self.translate_block(self._with_implicit_return(block.body))
        if key == MAIN_ROUTE and self.flow_state:
            self.translate_exit()
        nodes = simplify_nodes(self.emitted_nodes)
        if key not in self.return_type_by_route:
            while nodes[-1:] == [JumpNode("return")] or (not is_called and nodes[-1:] == [JumpNode("exit")]):
                nodes.pop()
            nodes = drop_trailing_returns(nodes, not is_called)
        jumps = collect_jump_kinds(nodes) | (set() if always_ends_in_jump(nodes) else {"return"})
        effects = self._classify_side_effects(nodes)
        if kind == "failure_route":
            self._report_dependence_on_opensips_version(block)
        return TranslatedRouteSummary(
            code_nodes=nodes,
            ways_to_leave_route=jumps,
            flow_state_at_entry=entry_state,
            flow_state_after_return=self.flow_state_at_returns.merged_with(self.flow_state),
            added_request_facts=frozenset(self.current_function.added_request_facts),
            return_type=self.return_type_by_route.get(key, ""),
            # nothing reads the flags after a failure route that does not relay
            has_side_effect=bool(effects - {SIDE_EFFECT_SETS_FLAG} if kind == "failure_route" else effects),
            side_effect_kinds=effects,
            initial_value_by_variable=self.current_function.initial_value_by_variable,
        )

    def _report_dependence_on_opensips_version(self, failure_route: RouteBlock) -> None:
        """Report a failure route that may relay with the Request-URI that it starts with, unless
        the script shows which one that is.
        """
        is_open = not self.is_kamailio and self.script.is_before_opensips_3_1() is None
        if not is_open or DataFlowFact.REQUEST_RELAYED not in self.current_function.added_request_facts:
            return
        assumed = "before" if self.script.assumes_opensips_older_than_3_1() else "since"
        text = (
            "before OpenSIPS 3.1, this route starts with the last attempt's Request-URI and any"
            " forced socket, and since then with the received ones."
            f" The policy works as {assumed} 3.1: see IS_OLD_OPENSIPS"
        )
        row = failure_route.first_line
        self.report.record_verdict(row, row, VERDICT_NEEDS_DECISION, text)

    def _report_lines_as_converted(self, first_line: int, last_line: int) -> None:
        explanation = self.explanation_for_converted_lines
        self.report.record_verdict(first_line, last_line, VERDICT_CONVERTED, explanation)

    def _classify_side_effects(self, nodes: CodeNodes) -> frozenset[str]:
        """Return the kinds of side effect, such as setting flags, that a route's generated code
        has. Debug logging is ignored.
        """
        called = {self.python_name_of_route(key): key for key in self.current_function.reachable_route_keys}
        kinds = set()
        for node in walk_nodes(nodes):
            is_test = isinstance(node, IfNode | LoopNode)
            text = node.test.text if is_test else getattr(node, "text", "")  # type: ignore[attr-defined]
            call = re.fullmatch(r"(?:not )?(\w+)\(request(?:, reply)?\)", text)
            if call and (known := self.previous_pass_route_summaries.get(called.get(call[1], ""))):
                kinds |= known.side_effect_kinds
            elif text and not (is_test and is_side_effect_free(PythonExpression(text))):
                kinds.add(next(kind for kind, line in _SIDE_EFFECT_KINDS_AND_CODE_REGEXES if re.match(line, text)))
        return frozenset(kinds - {""})

    def _with_implicit_return(self, body: list[Statement]) -> list[Statement]:
        """Rewrite a final `f();` as `return f();` if a caller uses the route's return code."""
        last = body[-1] if body and self.current_function.name in self.return_type_by_route else None
        if isinstance(last, IfStatement):
            then, other = map(self._with_implicit_return, (last.then_body, last.else_body))
            return [*body[:-1], replace(last, then_body=then, else_body=other)]
        if isinstance(last, SwitchStatement | WhileStatement):  # reported, unless it always jumps
            return [*body, JumpStatement(last.last_line, last.last_line, "return", Variable("$rc"))]
        if not isinstance(last, ExpressionStatement) or not isinstance(last.value, FunctionCall):
            return body
        rows = last.first_line, last.last_line
        return [*body[:-1], JumpStatement(*rows, "return", last.value, comments=last.comments)]

    # -- statements ---------------------------------------------------------------------------

    def translate_block(self, statements: list[Statement]) -> CodeNodes:
        """Translate a list of statements, up to the first unreachable one."""
        outer, self.emitted_nodes = (self.emitted_nodes, self.current_block), []
        for at, statement in enumerate(statements):
            if not self.flow_state:
                rows = statement.first_line, statements[-1].last_line
                reason = explain_why_code_is_unreachable(statements[at - 1] if at else None)
                self.report.record_verdict(*rows, VERDICT_NOTHING_TO_DO, reason)
                break
            self.current_block = statements, at
            self._translate_statement(statement)
        code_nodes, (self.emitted_nodes, self.current_block) = self.emitted_nodes, outer
        return code_nodes

    def _translate_statement(self, statement: Statement) -> None:
        """Translate one statement. The conversion report records it as converted, or says why no
        Python code was generated for it.
        """
        outer = (self.statement, self.statement_first_line, self.statement_last_line, self.skip_reasons)
        self.statement = statement
        self.statement_first_line = statement.first_line
        self.statement_last_line = statement.last_line
        self.skip_reasons = []
        size = len(self.emitted_nodes)
        is_late = self.may_data_flow_fact_hold(DataFlowFact.RELAY_RESULT_AWAITED)
        verdict_count = len(self.report.verdicts_with_line_ranges)
        _STATEMENT_TRANSLATORS[type(statement)](self, statement)  # type: ignore[operator]
        code_nodes = self.emitted_nodes[size:]
        if code_nodes:
            code_nodes[0].comments = statement.comments + code_nodes[0].comments
            self._report_lines_as_converted(statement.first_line, statement.last_line)  # such as `else {`
            self._report_lines_as_converted(statement.first_line, statement.first_line)
        elif all(
            first != self.statement_first_line for first, _, _ in self.report.verdicts_with_line_ranges[verdict_count:]
        ):
            reason = self.skip_reasons[-1] if self.skip_reasons else "the result is never used"
            self.report.record_verdict(
                self.statement_first_line, self.statement_last_line, VERDICT_NOTHING_TO_DO, reason
            )
        is_simple = isinstance(statement, ExpressionStatement | AssignStatement)
        if (
            is_late
            and is_simple
            and code_nodes
            and not self.may_data_flow_fact_hold(DataFlowFact.NOT_YET_REPLIED_OR_RELAYED)
            and not self.is_in_log_statement
        ):
            self.add_report_note("this runs only after the relay has its final response")
        self.statement, self.statement_first_line, self.statement_last_line, self.skip_reasons = outer
        self.current_call_if_result_unused = None

    def _translate_call_statement(self, statement: ExpressionStatement) -> None:
        call, following = statement.value, next(iter(self.following_statements(1)), None)
        next_expression = getattr(following, "test", None) or getattr(following, "value", None)
        if (
            isinstance(call, FunctionCall)
            and next_expression
            and RETURN_CODE_READ_PATTERN.search(format_expression(next_expression))
        ):
            self.current_call_if_result_unused = call if call.name in LOG_FUNCTIONS else None
            self.return_code = self.translate_return_code(call)
            return
        self.current_call_if_result_unused = call
        if isinstance(call, FunctionCall) and call.name == "route":
            translate_route_call(self, call)
            return
        code = self.translate_as_condition(call)
        self.emit_expression_as_statement(code)
        self.return_code = (
            (self.return_code or SUCCESS_RETURN_CODE)
            if code == TRUE_LITERAL and self.return_code not in RETURN_CODES_VALID_ONLY_ON_FAILURE
            else None
        )
        if code == IS_AUTHENTICATED_EXPRESSION:
            self.add_report_note("the original ignores the result; authorize() rejects", SEVERITY_SECURITY)

    def translate_return_code(self, call: FunctionCall) -> PythonExpression:
        """Translate a call of a function or route into its return code."""
        if call.name == "route":
            code = translate_route_call(self, call, INT_TYPE)
            return code if self.short_circuit_operand_depth else self._emit_result_assignment(code)
        code = self.translate_as_condition(call)
        if code == IS_AUTHENTICATED_EXPRESSION:
            return self._exit_unless_authenticated()
        if (
            self.function_with_unknown_error_code
            and isinstance(self.statement, AssignStatement)
            and self.script.uses_of(format_expression(self.statement.target)) - _SIGN_ONLY_USES
        ):
            report_unsupported_error_code_check(self)
        if code == TRUE_LITERAL and self.return_code in (None, *RETURN_CODES_VALID_ONLY_ON_FAILURE):
            return SUCCESS_RETURN_CODE
        if is_not_converted_placeholder(code) or self.return_code not in (None, *RETURN_CODES_VALID_ONLY_ON_FAILURE):
            self.emit_expression_as_statement(code)
            return self.return_code or code._replace(kind=INT_TYPE)
        failure = self.return_code or FAILURE_RETURN_CODE
        if code == FALSE_LITERAL:
            return failure
        code = code if self.short_circuit_operand_depth else self._emit_result_assignment(code)
        return PythonExpression(f"(1 if {code.text} else {failure.text})", INT_TYPE)

    def _emit_result_assignment(self, code: PythonExpression) -> PythonExpression:
        if code.text != "result":
            self.emit_line(f"result = {code.text}")
        return PythonExpression("result", code.kind)

    def _exit_unless_authenticated(self) -> PythonExpression:
        """Emit code that ends the script if `authorize()` has sent a challenge or rejection.

        The code after it can then assume that authentication succeeded (return code 1).
        """
        self.emitted_nodes.append(IfNode(negate_expression(IS_AUTHENTICATED_EXPRESSION), [JumpNode("exit")], []))
        loses_actions = any(find_unconverted_actions(self.following_statements(1), self.route_blocks))
        text = "authorize() responds to a failure by itself, so the script's own handling never runs"
        self.add_report_note(text, SEVERITY_SECURITY if loses_actions else SEVERITY_MINOR)
        self.function_with_unknown_error_code = ""
        return SUCCESS_RETURN_CODE

    def _translate_switch(self, statement: SwitchStatement) -> None:
        """Translate a `switch` into a chain of conditions."""
        value, rc = statement.value, self.return_code
        if may_change_between_evaluations(value):  # evaluate it only once for all cases
            value, row = Variable("$var(switched)"), statement.first_line
            self._translate_statement(AssignStatement(row, row, value, "=", statement.value))
        for item in switch_to_if_chain(statement, value):
            self.return_code = rc
            self._translate_statement(item)
        self.return_code = None

    def _translate_jump(self, statement: JumpStatement) -> None:
        if statement.kind == "break" and self.flow_states_at_loop_breaks is not None:
            self.flow_states_at_loop_breaks.append(self.flow_state)
            self._emit_jump(JumpNode("break"))
            return
        value, kind = statement.value, self.return_type_by_route.get(self.current_function.name)
        if isinstance(value, FunctionCall) and kind == BOOL_TYPE and value.name != "route":
            code = as_bool(self.translate_as_condition(value))
        elif isinstance(value, FunctionCall):
            code = self.translate_return_code(value)
        elif value is None:
            code = FAILURE_RETURN_CODE if statement.kind == "break" else SUCCESS_RETURN_CODE
        elif (code := self.translate_value_expression(value)).kind == INT_TYPE or self.is_kamailio:
            code = as_int(code)
        else:
            code = PythonExpression(f"return_code({code.text})", INT_TYPE)
        number, is_top = int_literal_value(code), not self.current_function.name.startswith("route")
        is_last = self.current_function.name == MAIN_ROUTE or is_top
        if not self.flow_state:
            return
        if statement.kind in ("drop", "exit") or number == 0 or is_last:
            self.emit_expression_as_statement(code)
            self.translate_exit(statement.kind == "drop" or self._drops_response(number))
            return
        if number is None and not isinstance(value, FunctionCall):  # 0 ends the script
            self._emit_exit_if_return_code_is_zero(self._emit_result_assignment(code))
            code = PythonExpression("result", INT_TYPE)
        if kind == BOOL_TYPE and code.kind != BOOL_TYPE:
            code = PythonExpression(str(number > 0)) if number else binary_operation(code, ">", ZERO_LITERAL)
        self.flow_state_at_returns = self.flow_state_at_returns.merged_with(self.flow_state)
        self._emit_jump(JumpNode("return", code.text if kind else ""))

    def _drops_response(self, return_code: int | None) -> bool:
        """Return True if ending the script with this code drops the response, as it does in the
        default reply route. Report the cases that the converter cannot decide.
        """
        is_default_route = self.current_function.name == DEFAULT_ONREPLY_ROUTE_KEY
        if is_default_route and return_code is not None:
            return return_code <= 0 if self.is_kamailio else return_code == 0
        is_called_by_it = self.may_data_flow_fact_hold(DataFlowFact.IN_DEFAULT_REPLY_ROUTE)
        if is_default_route or (self.is_kamailio and is_called_by_it and return_code == 0):
            self.add_report_note("in the default reply route, this result may drop the response")
        return False

    def _emit_exit_if_return_code_is_zero(self, code: PythonExpression) -> None:
        outer, path, self.emitted_nodes = self.emitted_nodes, self.flow_state, []
        self.translate_exit()
        outer.append(IfNode(binary_operation(code, "==", ZERO_LITERAL), self.emitted_nodes, []))
        self.emitted_nodes, self.flow_state = outer, path

    def _emit_jump(self, jump: JumpNode) -> None:
        self.emitted_nodes.append(jump)
        self.flow_state = UNREACHABLE_CODE_STATE

    def translate_exit(self, is_drop: bool = False) -> None:
        """Translate `exit` or `drop`; a request without a response or relay is dropped silently."""
        context = self.routing_phase
        if context == ROUTING_PHASE_REQUEST and self.may_data_flow_fact_hold(DataFlowFact.NOT_YET_REPLIED_OR_RELAYED):
            is_relayed = (
                self.generate_variable_read_code("relayed")
                if self.may_data_flow_fact_hold(DataFlowFact.REQUEST_RELAYED)
                else FALSE_LITERAL
            )
            self.emit_conditional_line(negate_expression(is_relayed), "request.drop()")
        elif is_drop and context == ROUTING_PHASE_BRANCH:
            self.emit_line('request.values["drop_branch"] = True')
        elif is_drop and context == ROUTING_PHASE_REPLY:
            self.emit_conditional_line(
                PythonExpression("reply.status < 200", BOOL_TYPE, COMPARISON_PRECEDENCE), "reply.drop()"
            )
            if self.may_data_flow_fact_hold(DataFlowFact.FINAL_RESPONSE) and (
                self.current_function.name == DEFAULT_ONREPLY_ROUTE_KEY
                or self.may_data_flow_fact_hold(DataFlowFact.NOT_YET_REPLIED_OR_RELAYED)
            ):
                self.add_report_note("only provisional responses can be dropped")
        self._emit_jump(JumpNode("exit"))

    # -- expressions ----------------------------------------------------------------------------

    def translate_as_condition(self, value: Expression) -> PythonExpression:
        """Translate an expression used as a condition."""
        return translate_condition(self, value)

    def translate_value_expression(self, expression: Expression) -> PythonExpression:
        """Translate an expression used as a value."""
        return translate_value(self, expression)


_SIDE_EFFECT_KINDS_AND_CODE_REGEXES: Final = (
    ("", r'request\.log\(.*, level="debug"'),
    (SIDE_EFFECT_SETS_FLAG, r'(?:\w+|request\.values\["\w+"\]) = (?:True|False)$'),
    # a failure route would see it
    (SIDE_EFFECT_OTHER, r"reply\.change_status\((?![12]\d\d,)"),
    (SIDE_EFFECT_LOGS_OR_EDITS_REPLY, r"request\.log\(|(?:del )?reply\.|\w+\(reply\b|\w+ = (?!await)"),
    (SIDE_EFFECT_OTHER, ""),
)
_STATEMENT_TRANSLATORS: Final = {
    ExpressionStatement: RouteTranslator._translate_call_statement,
    AssignStatement: translate_assignment,
    IfStatement: translate_if,
    JumpStatement: RouteTranslator._translate_jump,
    SwitchStatement: RouteTranslator._translate_switch,
    WhileStatement: translate_while,
}
