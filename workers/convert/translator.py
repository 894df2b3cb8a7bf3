"""Translates route blocks into functions, statement by statement, using the flow facts."""

from __future__ import annotations

import re
from functools import reduce
from typing import Final, NamedTuple

from workers.convert.assignments import condition_to_return_code, translate_assignment
from workers.convert.called_routes import ANCHOR, translate_route_call
from workers.convert.code import (
    ADDED,
    ANY,
    BOOL,
    FALSE,
    INT,
    LOOKUP_FAILURE_CODE,
    TRUE,
    PythonExpression,
    as_int,
    is_side_effect_free,
    negate_expression,
    simplify_return_code,
)
from workers.convert.expressions import ON_ITS_OWN, translate_condition, translate_value
from workers.convert.flow_state import FlowState, initial_flow_state
from workers.convert.gateway_selection import (
    NOTE_503,
    NOTE_CONTINUES,
    GatewaySelectionSite,
    insert_no_gateway_fallback,
    merge_gateway_checks,
    report_unsupported_result_use,
    warn_if_gateway_check_moved,
)
from workers.convert.grammar import (
    AssignStatement,
    BinaryOperation,
    Call,
    Expression,
    ExpressionStatement,
    IfStatement,
    JumpStatement,
    Literal,
    RouteBlock,
    Statement,
    SwitchStatement,
    UnaryOperation,
    Variable,
    WhileStatement,
    format_expression,
    has_call,
    walk_expression,
)
from workers.convert.idioms import (
    function_always_succeeds,
    has_external_lookup,
    has_unknown_side_effects,
    is_nat_test,
    is_other_branch_redundant,
    only_rejects_request,
    reads_return_code,
    select_media_relay_branch,
    uses_media_relay,
)
from workers.convert.layout import (
    IfNode,
    JumpNode,
    LineNode,
    LoopNode,
    Nodes,
    all_paths_reach_text,
    always_ends_in_jump,
    always_falls_through,
    collect_jump_kinds,
    drop_trailing_returns,
    find_closing_bracket,
    flatten_code,
    has_only_log_statements,
    has_side_effect_condition,
    inline_variables,
    is_log_line,
    is_short_enough_to_inline,
    iter_statement_texts,
    simplify_nodes,
)
from workers.convert.mappings import CALLS, COMFORT, FUNCTION_MAP, SAFETY
from workers.convert.relays import RESOURCE, is_retry_of_exhausted_set
from workers.convert.report import CARRIED, DECIDE, NOTHING_TO_DO, ReportEntry
from workers.convert.scope import (
    DESTINATIONS,
    FAILURE,
    GATEWAY_SELECTION_CALLS,
    HEADERS,
    LOOKUP_FAILED,
    REPLY,
    REPLY_SUBROUTE,
    REQUEST,
    RouteFunction,
    RouteSummary,
    StatementNeededError,
    TranslationScope,
    VariableUsage,
)
from workers.convert.shared_tables import translate_table_read, translate_table_write
from workers.convert.switches import switch_to_if_chain
from workers.convert.tokens import NUMBER
from workers.convert.unset import script_constant_value
from workers.convert.variables import (
    SCRIPT_VARIABLE_CLASSES,
    parse_variable,
    resolved_variable_name,
)

ROUTE_CONTEXTS: Final = {
    "route": REQUEST,
    "branch_route": REQUEST,
    "failure_route": FAILURE,
    "onreply_route": REPLY,
    REPLY_SUBROUTE: REPLY,
}
# `$rc` values of a failed call that returns 1 on success
FAILURE_CODES: Final = (PythonExpression("-1", INT), LOOKUP_FAILURE_CODE)


class LoopBreaks(NamedTuple):
    """Collects what is known about the request at each `break` in a script loop.

    These states are also possible in the code that follows the loop.
    """

    inlining_depth: int  # inlining depth at the loop; in a deeper route, `break` ends that route
    flow_states: list[FlowState]


class RouteTranslator(TranslationScope):
    """Translates a route block into the node tree of a Python function."""

    enclosing_loop: LoopBreaks | None = None  # enclosing loop; without one, `break` ends the route
    gateway_selections: list[GatewaySelectionSite]  # gateway selections in the current block

    # -- routes -------------------------------------------------------------------------------

    def translate_route(
        self, key: str, block: RouteBlock, before: FlowState | None
    ) -> RouteSummary:
        """Translate a script route into Python, given what is known of the request on entry."""
        context = ROUTE_CONTEXTS.get(key.partition("[")[0], REQUEST)
        self.path = before.copy() if before else initial_flow_state(acted=context != REQUEST)
        if context == FAILURE:
            self.path.set_fact_fields(failed=True)
        self.function, self.results, self.gateway_selections = RouteFunction(key, context), {}, []
        if key in self.settled and not self.return_kinds.get(key):
            return self._settled(key, block)
        self.settled_next.pop(key, None)  # a caller now uses its return value
        entered, marks = self.path.copy(), len(self.report.marks)
        self.rc = None
        self.report.record_verdict(
            block.first_line,
            block.last_line,
            CARRIED,
            f"routing.py, {key.replace(REPLY_SUBROUTE, 'route', 1)}",
        )
        if block.syntax_error:
            self.row, reason = block.syntax_error.row, f"syntax error: {block.syntax_error.why}"
            self.report.record_verdict(self.row, self.row, DECIDE, reason)
            return RouteSummary([LineNode(self.build_not_implemented_raise(reason))], {"return"})
        self.returning = FlowState({})
        nodes = simplify_nodes(self.translate_block(self._with_implicit_return(key, block.body)))
        self._report_lost_fallback()
        nodes = inline_variables(nodes, (*DESTINATIONS, RESOURCE, HEADERS), flatten_code(nodes))
        if context == REQUEST and key == "route[]" and self.path and not always_ends_in_jump(nodes):
            self._drop_if_unhandled(nodes, self.path.replied_or_relayed_values)
        if not self.return_kinds.get(key):
            nodes = drop_trailing_returns(nodes, context != REQUEST or key == "route[]")
        if self.path:
            self.returning = self.returning.merged_with(self.path)
        lines = [line for line in iter_statement_texts(nodes) if not self._has_no_effect(line)]
        if self._only_anchors_media(key, nodes, lines, entered, marks):
            self.settled_next[key] = ANCHOR if lines else ""
        found, moves = collect_jump_kinds(nodes), self._changes_destination()
        if not always_ends_in_jump(nodes):
            found.add("return")
        return RouteSummary(
            nodes=nodes,
            jump_kinds=found,
            translated_entry_state=entered,
            exit_state=self.returning,
            return_kind=self.return_kinds.get(key, ""),
            can_be_inlined=is_short_enough_to_inline(nodes),
            has_effect=bool(lines)
            or has_side_effect_condition(nodes)
            or (moves and key.startswith("branch_route[")),
            changes_destination=moves,
            initial_values=self.function.initial_values,
            parameters=self.function.parameters,
        )

    def _changes_destination(self) -> bool:
        """Return True if the current route, or one it calls, changes the request's destination."""
        if any(
            self.function.variable_usage.get(each, VariableUsage()).value_types
            for each in ("targets", "next_hop")
        ):
            return True
        routes = (
            key for key in self.function.flow_state_by_called_route if key.startswith("route[")
        )
        return any(
            (self.previous_routes.get(key) or RouteSummary()).changes_destination for key in routes
        )

    def _with_implicit_return(self, key: str, body: list[Statement]) -> list[Statement]:
        """Return a route's statements with a final call `f();` rewritten as `return f();`.

        This makes the route's implicit return code explicit. It is only done if a caller uses that
        code.
        """
        last = body[-1] if body and self.return_kinds.get(key) else None
        if not isinstance(last, ExpressionStatement) or not isinstance(last.value, Call):
            return body
        if last.value.name in GATEWAY_SELECTION_CALLS or function_always_succeeds(last.value.name):
            return body
        back = JumpStatement(
            last.first_line, last.last_line, "return", last.value, comments=last.comments
        )
        return [*body[:-1], back]

    def _only_anchors_media(
        self, key: str, nodes: Nodes, lines: list[str], entered: FlowState, marks: int
    ) -> bool:
        """Return True if a translated route has no effect other than anchoring the media."""
        return bool(
            self.pass_number
            and not self.return_kinds.get(key)
            and set(lines) <= {ANCHOR}
            and (not lines or all_paths_reach_text(nodes, ANCHOR))
            and "exit" not in collect_jump_kinds(nodes)
            and self.returning == entered
            and not any(
                self.function.variable_usage.get(each, VariableUsage()).value_types
                for each in DESTINATIONS
            )
            and not has_side_effect_condition(nodes)
            and all(each.verdict != DECIDE for _, _, each in self.report.marks[marks:])
        )

    def _settled(self, key: str, block: RouteBlock) -> RouteSummary:
        """Return the translation result for a trivial route without translating it again.

        An earlier pass has found that the route only engages the media relay, or only writes to the
        log.
        """
        line = self.settled[key]
        self.report.record_verdict(
            block.first_line,
            block.last_line,
            CARRIED if line else NOTHING_TO_DO,
            "media is always anchored" if line else "only writes to the log",
        )
        return RouteSummary(
            [LineNode(line)] if line else [],
            {"return"},
            self.path,
            None,
            self.path,
            "",
            True,
            bool(line),
        )

    def _has_no_effect(self, line: str) -> bool:
        """Return True if a line only logs or sets a variable that only this route reads."""
        kept = re.match(r'(?:request\.values\["(\w+)"\]|(\w+)) = (.*)', line)
        if kept and kept[1] != "on_reply" and is_side_effect_free(PythonExpression(kept[3])):
            readers = (
                self.previous_variables.get(kept[1] or kept[2]) or VariableUsage()
            ).reading_routes
            return readers <= {self.function.name}
        return is_log_line(line)

    def _drop_if_unhandled(self, nodes: Nodes, acted: set[bool]) -> None:
        """Append `request.drop()` on the paths where the script ends without a reply or relay."""
        if acted == {False}:
            nodes.append(LineNode("request.drop()"))
            return
        last = next((each for each in reversed(nodes) if not _is_log_node(each)), None)
        if acted == {True, False} and isinstance(last, IfNode):
            for way, has_acted in zip(
                (last.then, last.other), last.replied_or_relayed_by_branch, strict=True
            ):
                self._drop_if_unhandled(way, has_acted)

    # -- statements ---------------------------------------------------------------------------

    def translate_block(self, statements: list[Statement]) -> Nodes:
        """Translate a list of statements, up to the first unreachable one."""
        outer, self.nodes, self.gateway_selections = (self.nodes, self.gateway_selections), [], []
        is_main = self.function.name == "route[]" and statements is self.blocks["route", ""].body
        unplaced = self.function.no_gateway_nodes
        statements = merge_gateway_checks(statements)
        for at, statement in enumerate(statements):
            self.above, self.rest = statements[:at], statements[at + 1 :]
            if not self.path:
                rest = statements[at:]
                self.report.record_verdict(
                    rest[0].first_line, rest[-1].last_line, NOTHING_TO_DO, "unreachable"
                )
                break
            self._translate_statement(statement)
        for choice in self.gateway_selections:
            warn_if_gateway_check_moved(
                self, choice, not is_main and False in self.path.replied_or_relayed_values
            )
        # no gateway selection is pending
        if "gateways" not in self.path.destination_variables | self.returning.destination_variables:
            self.function.no_gateway_nodes = unplaced
        made, (self.nodes, self.gateway_selections) = self.nodes, outer
        return made

    def _translate_statement(self, statement: Statement) -> None:
        """Translate one statement; it emits nothing if the core already does its work."""
        before, rc, row = self.nodes[:], self.rc, (self.row, self.last_row)
        self.row, self.last_row, self.rc = statement.first_line, statement.last_line, None
        _STATEMENTS[type(statement)](self, statement, rc)  # type: ignore[operator]
        if [*map(id, self.nodes)] == [*map(id, before)]:
            text = (
                "handled by the core"
                if isinstance(statement, ExpressionStatement | IfStatement)
                else "the result is never used"
            )
            self.report.record_verdict(
                statement.first_line, statement.last_line, NOTHING_TO_DO, text
            )
        elif statement.comments:  # the new line may have replaced the previous one
            node = self.nodes[min(len(before), len(self.nodes) - 1)]
            node.comments = statement.comments + node.comments
        self.row, self.last_row = row

    def _action(self, statement: ExpressionStatement, rc: PythonExpression | None) -> None:
        value, is_asked = statement.value, reads_return_code(self.rest)
        is_route = isinstance(value, Call) and value.name == "route"
        if isinstance(value, Call) and is_route:
            if not is_asked:
                translate_route_call(self, value)
                return
            code = translate_route_call(self, value, INT)
        elif is_asked and (proven := self.translate_auth_return_code(value)):
            self.rc = proven
            return
        else:
            before = self.path.copy()
            code = self.translate_as_condition(value)
            if is_asked:
                report_unsupported_result_use(self, value)
            elif isinstance(value, Call) and value.name in GATEWAY_SELECTION_CALLS and code == TRUE:
                self.report.record_verdict(self.row, self.last_row, CARRIED, NOTE_CONTINUES)
            if code != FALSE:
                self._allow_lookup_failure(value, before)
        if not is_asked and code.text.endswith(" is not None") and self._is_auth_call(value):
            self.add_report_note(
                "the authentication result is ignored, so every request passes", SAFETY
            )
            return
        if not is_asked or "missing(" in code.text:
            self.emit_side_effects(code)
            self._exit_after_challenge(value)
            return
        missed = self.rc or PythonExpression("-1", INT)
        if missed not in FAILURE_CODES:  # the return code is more than success or failure
            self.emit_side_effects(code)
        elif code in (TRUE, FALSE):
            self.rc = PythonExpression("1" if code == TRUE else "-1", INT)
        else:
            if code.text != "result":
                self.emit_line(f"result = {code.text}")
            self.rc = PythonExpression(
                "result" if is_route else f"(1 if result else {missed.text})", INT
            )

    def translate_auth_return_code(self, value: Expression) -> PythonExpression | None:
        """Translate an authentication call, such as `www_authorize()`, whose return code is used.

        The emitted code exits if authentication fails, so the return code is always 1. Return None
        if `value` is not an authentication call.
        """
        if not self._is_auth_call(value) or self.conditional:
            return None
        code = self.translate_as_condition(value)
        path = self.path.copy()
        self.emit_if(negate_expression(code), [JumpNode("exit")], [])
        self.path = path
        self.report.record_verdict(
            self.row, self.last_row, CARRIED, "authorize() sends the rejection"
        )
        return PythonExpression("1", INT)

    def _is_auth_call(self, value: Expression) -> bool:
        word = FUNCTION_MAP.get(value.name) if isinstance(value, Call) else None
        return word is not None and "authorize(" in word.sipherd_equivalent

    def _exit_after_challenge(self, value: Expression) -> None:
        """Emit an exit after `www_challenge()` or a similar call if the script has omitted it.

        The generated policy thus never continues with a request that it has challenged.
        """
        if not isinstance(value, Call) or value.name not in CHALLENGES:
            return
        route = [self.function.name, *self.function.inlined_routes][-1]
        # its return value is ignored
        is_forgotten = route != "route[]" and not self.return_kinds.get(route)
        back = ("return", "break") if is_forgotten else ()
        jumps = [each for each in self.rest if isinstance(each, JumpStatement)]
        if all(each.kind in back and not self._is_zero(each.value) for each in jumps):
            self.report.record_verdict(self.row, self.last_row, CARRIED, "processing ends here")
            self.translate_exit()

    def _if(self, statement: IfStatement, rc: PythonExpression | None) -> None:
        test = statement.test
        if self._arms_by_default(statement):
            return
        if is_nat_test(test) and self._guards_media(statement):
            self._folded([statement], "media is anchored for every call, with or without NAT")
            self.nodes += simplify_nodes(self.translate_block(select_media_relay_branch(statement)))
            return
        if self._is_gateway_selection(test):
            self._translate_selection(statement, rc)
            return
        parts = self._split_external_lookup(statement)
        if parts is not None:
            self._if(parts, rc)
            return
        self.rc = rc
        marks, before, read = len(self.report.marks), self.path.copy(), self._read_so_far()
        code = self.translate_as_condition(test)
        asked = self.report.marks[marks:]
        held_rc, failed_rc = self._return_codes(test, code)
        start, self.rc = self.path, held_rc
        self.path = self.narrow_flow_state(start, test, True) if code != FALSE else FlowState({})
        self._apply_lookup_result(test, True, before)
        assigned = self.function.assigned_variables
        self.function.assigned_variables = set(assigned)
        results = dict(self.results)
        then = self._translate_branch(code, True, statement.then)
        self.results, results = results, self.results
        mine = self.function.assigned_variables if self.path else None
        self.function.assigned_variables = set(assigned)
        after, self.rc = self.path, failed_rc
        self.path = self.narrow_flow_state(start, test, False) if code != TRUE else FlowState({})
        self._apply_lookup_result(test, False, before)
        other = self._translate_branch(code, False, statement.other)
        its = self.function.assigned_variables if self.path else mine
        self.function.assigned_variables = (its or set()) & (
            mine if mine is not None else its or set()
        )
        self._join_results(after, results)
        acted = after.replied_or_relayed_values, self.path.replied_or_relayed_values
        self.rc = _rc_after_if(statement, (after, self.path), (held_rc, failed_rc))
        self.path = after.merged_with(self.path) if after or self.path else FlowState({})
        self._report_dead_branch(statement, code, then, other)
        is_conditional = self._emit_branches(code, then, other, asked, read)
        if is_conditional and isinstance(made := self.nodes[-1], IfNode):
            made.replied_or_relayed_by_branch = acted

    def _emit_branches(
        self,
        code: PythonExpression,
        then: Nodes,
        other: Nodes,
        asked: list[tuple[int, int, ReportEntry]],
        read: set[str],
    ) -> bool:
        """Emit an `if` whose condition and branches are translated, simplifying it if possible.

        Return True if a Python `if` was emitted, and False if the condition is constant or both
        branches are empty.
        """
        doing = {line for line in iter_statement_texts([*then, *other]) if not is_log_line(line)}
        may_act = has_unknown_side_effects(code.text) or any(
            ON_ITS_OWN in each.explanation for *_, each in asked
        )
        acts = may_act or not is_side_effect_free(
            PythonExpression(re.sub(r"missing\(", "(", code.text))
        )
        is_anchored = doing == {ANCHOR} and all(
            all_paths_reach_text(way, ANCHOR) for way in (then, other)
        )
        if is_anchored and not acts and always_falls_through([*then, *other]):
            # both branches anchor media, whatever their flags
            then, other, code = [LineNode(ANCHOR)], [], TRUE
            self._discard_condition(asked, read)
        if "missing(" in code.text and not may_act and has_only_log_statements([*then, *other]):
            # an unsupported test that only guards logging must not fail the request
            then = other = []
        if code in (TRUE, FALSE):
            self.nodes += then if code == TRUE else other
        elif then or other:
            self.emit_if(code, then, other)
            return True
        elif acts:
            self.emit_side_effects(code)
        else:  # nothing depends on the condition
            self._discard_condition(asked, read)
        return False

    def _join_results(self, after: FlowState, results: dict[str, PythonExpression]) -> None:
        """Update the tracked return codes where the two branches of an `if` join.

        The translator remembers which variables hold a saved return code, as after `$var(rc) =
        $rc`. An entry is kept only if it is the same in both branches.
        """
        if after:
            known = self.results if self.path else results
            self.results = {name: each for name, each in results.items() if known.get(name) == each}

    def _report_dead_branch(
        self, statement: IfStatement, code: PythonExpression, then: Nodes, other: Nodes
    ) -> None:
        """Report the branch that a constant condition makes unreachable."""
        if code == FALSE and not then:
            self._folded(statement.then, "unreachable, or handled by the core")
        if code == TRUE and not other:
            self._folded(statement.other, "handled by the core")

    def _read_so_far(self) -> set[str]:
        """Return the variables that the current route has read so far."""
        return {name for name, kept in self.function.variable_usage.items() if kept.reading_routes}

    def _discard_condition(self, asked: list[tuple[int, int, ReportEntry]], read: set[str]) -> None:
        """Undo the bookkeeping for an `if` condition that was left out of the generated code.

        Its conversion report notes are removed, and variables that only this condition read count
        as unread again.
        """
        self.report.marks = [each for each in self.report.marks if each not in asked]
        for name in self._read_so_far() - read:
            self.function.variable_usage[name].reading_routes.clear()

    def _arms_by_default(self, statement: IfStatement) -> bool:
        """Translate the idiom `if (!t_is_set("failure_route")) t_on_failure("X");`.

        Return False if the statement is not this idiom.
        """
        test = statement.test.operand if isinstance(statement.test, UnaryOperation) else None
        if not isinstance(test, Call) or test.name != "t_is_set":
            return False
        if len(statement.then) != 1 or statement.other:
            return False
        action = statement.then[0]
        call = action.value if isinstance(action, ExpressionStatement) else None
        if not isinstance(call, Call) or call.name not in ARMING or not call.arguments:
            return False
        name, fact = format_expression(call.arguments[0]).strip("\"'"), ARMING[call.name]
        if not fact:
            if self.route_has_effect("onreply_route", name):
                self.emit_line(
                    f'request.values.setdefault("on_reply", {self.names["onreply_route", name]})'
                )
            return True
        if fact == "failure" and ("failure_route", name) not in self.blocks:
            return True
        if fact == "failure":
            self.path.map_facts(lambda each: [each._replace(failure=each.failure or name)])
            if self.is_variable_read_in_route("on_failure"):
                before, value = (
                    self.read_variable("on_failure").text,
                    self.names["failure_route", name],
                )
                self.write_variable("on_failure", PythonExpression(f"{before} or {value}", ANY))
        else:
            self.path.map_facts(lambda each: [each._replace(branch=each.branch or name)])
        return True

    def _guards_media(self, statement: IfStatement) -> bool:
        """Return True if a condition only decides which calls use the media relay."""
        inside = [*statement.then, *statement.other]
        if isinstance(statement.test, UnaryOperation) and all(
            isinstance(each, JumpStatement) for each in inside
        ):
            inside = self.rest
        is_harmless = self.function.context == REPLY or self._is_in_branch_route()
        jumps = ("return", "break", "exit") if is_harmless else ("return", "break")
        return uses_media_relay(inside) and is_other_branch_redundant(statement, jumps)

    def _folded(self, statements: list[Statement], why: str) -> None:
        if statements:
            self.report.record_verdict(
                statements[0].first_line, statements[-1].last_line, NOTHING_TO_DO, why
            )

    def emit_if(self, test: PythonExpression, then: Nodes, other: Nodes) -> None:
        """Emit an `if` statement, moving a walrus assignment in its test to a line before it."""
        found = re.fullmatch(r"(not )?\((\w+) := (.*)\)( is (?:not )?None)?", test.text)
        if found and find_closing_bracket(test.text, len(found[1] or "")) == found.end(3):
            self.emit_line(f"{found[2]} = {found[3]}")
            test = PythonExpression(
                f"{found[1] or ''}{found[2]}{found[4] or ''}", test.kind, test.level
            )
        self.nodes.append(IfNode(test, then, other))

    def _return_codes(
        self, test: Expression, code: PythonExpression
    ) -> tuple[PythonExpression | None, PythonExpression | None]:
        """Return the values of `$rc` when a condition is true and when it is false."""
        asked = test.operand if isinstance(test, UnaryOperation) and test.operator == "!" else test
        if self.rc is not None:
            then, other = (
                simplify_return_code(self.rc, code),
                simplify_return_code(self.rc, negate_expression(code)),
            )
            if self.rc in FAILURE_CODES and _succeeds(test, True):
                then = PythonExpression("1", INT)
            if self.rc in FAILURE_CODES and _succeeds(test, False):
                other = PythonExpression("1", INT)
            return then, other
        if not isinstance(asked, Call) or asked.name == "route":
            return None, None
        both_ways = PythonExpression("1", INT), PythonExpression("-1", INT)
        return both_ways if asked is test else both_ways[::-1]

    def _translate_branch(
        self, code: PythonExpression, holds: bool, statements: list[Statement]
    ) -> Nodes:
        """Translate the `then` or `else` branch of a script `if` into Python statements.

        If the branch runs after a failed authorize(), which has already replied, it is made to end
        with an exit.
        """
        refused = re.search(r"authorize\([^)]*\)\)? is (not )?None", code.text)
        if not (refused and (refused[1] is None) == holds and " or " not in code.text):
            return simplify_nodes(self.translate_block(statements))
        self.path.set_fact_fields(acted=True)
        nodes = simplify_nodes(self.translate_block(statements))
        if self.path:
            self.report.record_verdict(self.row, self.row, CARRIED, "processing ends here")
            nodes.append(JumpNode("exit"))
            self.path = FlowState({})
        return nodes

    def _allow_lookup_failure(self, value: Expression, before: FlowState) -> None:
        """Account for a `lookup()` whose result the script ignores, and which may have failed.

        Afterwards the translator assumes that the destination is either the contacts found or the
        previous one.
        """
        found = self.path.copy()
        self._apply_lookup_result(value, False, before)
        self.path = found.merged_with(self.path)

    def _apply_lookup_result(self, test: Expression, holds: bool, before: FlowState) -> None:
        """Update the known relay destination for one branch of an `if` that tests `lookup()`.

        Where the lookup has succeeded, the destination is the contacts found. Where it has failed,
        the destination from before the call, given by `before`, still applies.
        """
        found = _lookup_succeeded(test, holds)
        if found and "targets" in self.path.destination_variables:
            self.path = self.path.with_destination(["targets"])
        asks = any(
            isinstance(each, Call) and each.name == "lookup" for each in walk_expression(test)
        )
        if found or not asks or not self.path:
            return
        olds = {
            (fact.where or LOOKUP_FAILED, fact.uri)
            for facts in before.facts.values()
            for fact in facts
        }
        # `lookup() && x` is false: the lookup may still have succeeded
        perhaps = self.path.copy() if found is None else FlowState({})
        self.path.map_facts(
            lambda fact: [fact._replace(where=where, uri=uri) for where, uri in sorted(olds)]
        )
        self.path = self.path.merged_with(perhaps)

    def _split_external_lookup(self, statement: IfStatement) -> IfStatement | None:
        """Rewrite `if (a && f(x))` as two nested `if` statements if `f` makes an SQL or HTTP query.

        The query becomes a Python statement of its own, which must run only if `a` is true. Return
        None for any other `if`.
        """
        test = statement.test
        if statement.other or not isinstance(test, BinaryOperation) or test.operator != "&&":
            return None
        if not has_external_lookup(test.right):
            return None
        inner = IfStatement(
            statement.first_line, statement.last_line, test.right, statement.then, []
        )
        return IfStatement(statement.first_line, statement.last_line, test.left, [inner], [])

    # -- gateway selection and its failure handling ---------------------------------------------

    def _is_gateway_selection(self, test: Expression) -> bool:
        """Return True if a condition is a gateway selection, possibly negated."""
        inner = test.operand if isinstance(test, UnaryOperation) and test.operator == "!" else test
        if not isinstance(inner, Call) or inner.name not in GATEWAY_SELECTION_CALLS:
            return False
        return self.function.context != REPLY and not is_retry_of_exhausted_set(self, inner)

    def _translate_selection(self, statement: IfStatement, rc: PythonExpression | None) -> None:
        """Translate `if (!ds_select_dst(...)) {...}`, moving its body behind `relay_to()`."""
        test, found, refused, below = statement.test, statement.then, statement.other, self.rest
        if isinstance(test, UnaryOperation):
            test, found, refused = test.operand, refused, found
        hops = {each if each == "next_hop" else "" for each in self.path.destination_variables}
        self.emit_side_effects(self.translate_as_condition(test))
        chosen = self.path.copy()
        self.path.map_facts(lambda fact: [fact._replace(where=each, acted=False) for each in hops])
        start = self.path.copy()
        function = self.function
        before, function.no_gateway_nodes = function.no_gateway_nodes, None
        assigned = set(function.assigned_variables)
        none_free, after_none = simplify_nodes(self.translate_block(refused)), self.path
        inner = function.no_gateway_nodes
        self.path, function.no_gateway_nodes = chosen, before
        function.assigned_variables = set(assigned)
        made = self._translate_success_branch(found)
        function.assigned_variables = set(assigned)
        placed = insert_no_gateway_fallback(made, none_free)
        is_open = "gateways" in self.path.destination_variables
        # the failure branch selects other gateways and continues below
        if is_open and "gateways" in after_none.destination_variables:
            path, self.path, function.no_gateway_nodes = self.path, after_none.copy(), inner
            none_free = [
                *none_free,
                *_nodes_from_relay(simplify_nodes(self.translate_block(below))),
            ]
            self.path, function.no_gateway_nodes, function.assigned_variables = (
                path,
                before,
                assigned,
            )
        elif (
            is_open and False in after_none.replied_or_relayed_values and (none_free or not refused)
        ):
            self.add_report_note(NOTE_CONTINUES, CALLS)
        at = len(self.nodes)
        self.nodes += placed or made
        if found or not after_none:
            goes_on = bool(placed) and False in after_none.replied_or_relayed_values
            self.gateway_selections.append(
                GatewaySelectionSite(statement.first_line, at, len(self.nodes), none_free, goes_on)
            )
        if placed:
            self.path = self.path.merged_with(after_none)
            if is_open and (
                (refused and not after_none) or "gateways" in after_none.destination_variables
            ):
                self._defer_no_gateway_code(none_free, refused)
        elif refused or self.path:
            self._defer_no_gateway_code(none_free, refused)
        else:  # `if (ds_select_dst(...)) return;`: the following code handles the failure
            self.path = start
            self._defer_no_gateway_code(simplify_nodes(self.translate_block(below)), below)
            self.path = FlowState({})

    def _translate_success_branch(self, statements: list[Statement]) -> Nodes:
        """Translate the `if` branch that runs when a gateway selection has succeeded.

        Each generated `relay_to()` in it stores its result, so that later code can test whether a
        gateway was available.
        """
        function = self.function
        outer = function.no_gateway_nodes, function.continues_without_gateway
        function.no_gateway_nodes, function.continues_without_gateway = None, True
        made = simplify_nodes(self.translate_block(statements))
        function.no_gateway_nodes, function.continues_without_gateway = outer
        return made

    def _defer_no_gateway_code(self, none_free: Nodes, refused: list[Statement]) -> None:
        """Save the script's "no gateway available" code, to be emitted after the next `relay_to()`.

        It replaces any such code saved for an earlier gateway selection.
        """
        if flatten_code(self.function.no_gateway_nodes or []) not in ("", flatten_code(none_free)):
            self._report_lost_fallback()
        self.function.no_gateway_nodes, self.function.no_gateway_statements = none_free, refused

    def _report_lost_fallback(self) -> None:
        """Note in the report that the script's "no gateway available" code was not converted.

        That code must follow the `relay_to()` call, which is not possible if the relay is in
        another route.
        """
        refusal = self.function.no_gateway_statements
        if not refusal:
            return
        self.report.record_verdict(
            refusal[0].first_line,
            refusal[-1].last_line,
            NOTHING_TO_DO if only_rejects_request(refusal, "503") else DECIDE,
            NOTE_503,
            COMFORT if only_rejects_request(refusal) else CALLS,
        )

    # -- the other statements -------------------------------------------------------------------

    def _while(self, statement: WhileStatement, rc: PythonExpression | None) -> None:
        outer, assigned, marks = (
            self.enclosing_loop,
            self.function.assigned_variables,
            len(self.report.marks),
        )
        while True:  # iterate until the flow facts at the loop head are stable
            before, self.results = self.path.copy(), {}
            del self.report.marks[marks:]
            self.function.assigned_variables = set(assigned)
            self.enclosing_loop = loop = LoopBreaks(len(self.function.inlined_routes), [])
            code = self._loop_condition(statement.test)
            asked = self.path.copy()
            body = simplify_nodes(self.translate_block(statement.body))
            self.path = before.merged_with(self.path)
            if self.path == before:
                break
        self.path, self.results = reduce(FlowState.merged_with, loop.flow_states, asked), {}
        # the body may not run at all
        self.enclosing_loop, self.function.assigned_variables = outer, assigned
        if body or not is_side_effect_free(code):
            self.nodes.append(LoopNode(code, body))

    def _loop_condition(self, test: Expression) -> PythonExpression:
        """Translate a loop condition; it is unsupported if it needs a statement before it."""
        nodes = len(self.nodes)
        self.conditional += 1
        try:
            before = self.path.copy()
            code = self.translate_as_condition(test)
            self._allow_lookup_failure(test, before)
        except StatementNeededError:
            code = TRUE
        finally:
            self.conditional -= 1
        if len(self.nodes) == nodes and not (code == TRUE and has_call(test)):
            return code
        del self.nodes[nodes:]
        return self.report_unsupported(
            format_expression(test), "evaluate this condition inside the loop"
        )

    def _switch(self, statement: SwitchStatement, rc: PythonExpression | None) -> None:
        """Translate a `switch` into a chain of conditions."""
        value = statement.value
        if has_call(value):  # evaluate it only once for all cases
            value = Variable("$var(switched)")
            self._translate_statement(
                AssignStatement(
                    statement.first_line, statement.first_line, value, "=", statement.value
                )
            )
        named = parse_variable(value.text) if isinstance(value, Variable) else None
        if (
            named
            and named.base in SCRIPT_VARIABLE_CLASSES
            and (kept := self.results.get(resolved_variable_name(self, named)))
        ):
            value, rc = Variable("$rc"), kept  # saved earlier by `$var(rc) = $rc`
        for each in switch_to_if_chain(statement, value):
            self.rc = rc
            self._translate_statement(each)

    def _jump(self, statement: JumpStatement, rc: PythonExpression | None) -> None:
        if (
            statement.kind == "break"
            and self.enclosing_loop
            and self.enclosing_loop.inlining_depth == len(self.function.inlined_routes)
        ):
            self.enclosing_loop.flow_states.append(self.path)
            self.nodes.append(JumpNode("break"))
            self.path = FlowState({})
            return
        is_over = self.function.name == "route[]" and not self.function.inlined_routes
        given = statement.value
        is_asked = self.function.name in self.return_kinds and not self.function.inlined_routes
        if given and has_call(given) and not is_asked:
            # for its side effects
            self._action(
                ExpressionStatement(statement.first_line, statement.last_line, given), None
            )
            if not self.path:
                return
        if statement.kind in ("drop", "exit") or self._is_zero(given) or is_over:
            self.translate_exit(statement.kind == "drop")
            return
        if given and _may_be_zero(given):
            rows, zero = (statement.first_line, statement.last_line), Literal(NUMBER, "0")
            self._if(
                IfStatement(
                    *rows,
                    BinaryOperation("==", given, zero),
                    [JumpStatement(*rows, "exit", None)],
                    [],
                ),
                rc,
            )
        number = self._return_value(given) if is_asked else ""
        self.returning = self.returning.merged_with(self.path)
        self.nodes.append(JumpNode("return", number))
        self.path = FlowState({})

    def _is_zero(self, value: Expression | None) -> bool:
        """Return True if a `return` value is the constant 0, which ends the script."""
        return value is not None and script_constant_value(self, value) == 0

    def _return_value(self, value: Expression | None) -> str:
        if value is None:
            return "1" if self.return_kinds[self.function.name] == INT else "True"
        is_call = isinstance(value, Call) and value.name != "route"
        before = self.path.copy()
        code = self.translate_as_condition(value) if is_call else self.translate_as_value(value)
        self._allow_lookup_failure(value, before)
        if self.return_kinds[self.function.name] == INT:
            return condition_to_return_code(code).text if is_call else as_int(code).text
        if is_call:
            return code.text if code.kind == BOOL else f"bool({code.text})"
        if re.fullmatch(r"-?\d+", code.text):
            return str(int(code.text) > 0)
        return f"{as_int(code).as_operand(ADDED)} > 0"

    def translate_exit(self, drops: bool = False) -> None:
        """Translate `exit` or `drop`; a request without a reply or relay is dropped silently."""
        if self._is_in_branch_route():
            if drops:
                self.emit_side_effects(
                    self.report_unsupported("drop", "single branches cannot be dropped", CALLS)
                )
            self.returning = self.returning.merged_with(self.path)
            self.nodes.append(JumpNode("return"))
            self.path = FlowState({})
            return
        if self.function.context == REPLY:
            if drops:
                self.emit_line("reply.drop()")
        else:
            self._drop_if_unhandled(self.nodes, self.path.replied_or_relayed_values)
        self.nodes.append(JumpNode("exit"))
        self.path = FlowState({})

    def _is_in_branch_route(self) -> bool:
        """Return True inside a branch_route, where the relay continues even after an exit."""
        routes = [self.function.name, *self.function.inlined_routes]
        return any(each.startswith("branch_route[") for each in routes)

    def _assign(self, statement: AssignStatement, rc: PythonExpression | None) -> None:
        self.rc, before = rc, self.path.copy()
        translate_assignment(self, statement)
        self._allow_lookup_failure(statement.value, before)

    # -- expressions ----------------------------------------------------------------------------

    def translate_as_condition(self, value: Expression) -> PythonExpression:
        """Translate an expression used as a condition."""
        return translate_condition(self, value)

    def translate_as_value(self, value: Expression) -> PythonExpression:
        """Translate an expression used as a value."""
        return translate_value(self, value)

    def translate_sht_read(self, base: str, argument: str) -> PythonExpression:
        """Translate a read of the hash table entry `$sht(name=>key)`."""
        return translate_table_read(self, base, argument)

    def translate_sht_write(self, argument: str, code: PythonExpression) -> None:
        """Translate the hash table assignment `$sht(name=>key) = value`."""
        translate_table_write(self, argument, code)


_STATEMENTS: Final = {
    ExpressionStatement: RouteTranslator._action,
    AssignStatement: RouteTranslator._assign,
    IfStatement: RouteTranslator._if,
    JumpStatement: RouteTranslator._jump,
    SwitchStatement: RouteTranslator._switch,
    WhileStatement: RouteTranslator._while,
}


CHALLENGES: Final = ("www_challenge", "proxy_challenge", "auth_challenge")
ARMING: Final = {"t_on_failure": "failure", "t_on_branch": "branch", "t_on_reply": ""}


def _lookup_succeeded(test: Expression, holds: bool) -> bool | None:
    """Infer whether `lookup()` succeeded, given that the condition `test` had the value `holds`.

    For example, if `!lookup()` is true, the result is False. Return None if nothing can be
    inferred.
    """
    if isinstance(test, UnaryOperation) and test.operator == "!":
        return _lookup_succeeded(test.operand, not holds)
    if isinstance(test, Call) and test.name == "lookup":
        return holds
    # both operands have that value
    if isinstance(test, BinaryOperation) and test.operator == ("&&" if holds else "||"):
        left, right = _lookup_succeeded(test.left, holds), _lookup_succeeded(test.right, holds)
        return left if right is None else right
    return None


def _succeeds(test: Expression, holds: bool) -> bool:
    """Return True if the outcome of a condition proves that its last function call succeeded.

    `holds` is the truth value that the condition `test` is assumed to have.
    """
    if isinstance(test, UnaryOperation) and test.operator == "!":
        return _succeeds(test.operand, not holds)
    if isinstance(test, BinaryOperation) and test.operator == ("&&" if holds else "||"):
        return _succeeds(test.right, holds)
    return holds and isinstance(test, Call) and test.name != "route"


def _nodes_from_relay(nodes: Nodes) -> Nodes:
    """Return a block of generated code from its first relay, gateway selection or jump onwards.

    This is used for code that runs after a failed relay, when the earlier statements have already
    run. Return [] if the block has no such statement.
    """
    for at, node in enumerate(nodes):
        if isinstance(node, JumpNode) or re.search(r"relay|gateways", flatten_code([node])):
            return nodes[at:]
    return []


def _rc_after_if(
    statement: IfStatement,
    ends: tuple[FlowState, FlowState],
    results: tuple[PythonExpression | None, PythonExpression | None],
) -> PythonExpression | None:
    """Return the value of the script's return code `$rc` after an `if` statement.

    Return None if it is unknown, or differs between the branches that reach the end of the `if`.
    """
    ways = zip(ends, (statement.then, statement.other), results, strict=True)
    left = {None if statements else result for end, statements, result in ways if end}
    return left.pop() if len(left) == 1 else None


def _may_be_zero(value: Expression) -> bool:
    """Return True if a return value is computed at run time and so may be 0."""
    if isinstance(value, Variable):
        named = parse_variable(value.text)
        return named.base in SCRIPT_VARIABLE_CLASSES or bool(named.transformations)
    return isinstance(value, BinaryOperation) and value.operator in "+-*/%" and not has_call(value)


def _is_log_node(node: object) -> bool:
    return isinstance(node, LineNode) and is_log_line(node.text)
