"""Repeats the translation of a script's routes until it reaches a fixed point."""

from __future__ import annotations

from collections import Counter
from functools import partial, reduce
from typing import Final

from sipherd.converter.language.conditions import DEFAULT_UNREACHABLE_CODE_REASON
from sipherd.converter.language.flow_state import ACK_ARRIVAL_STATE, REQUEST_ARRIVAL_STATE, DataFlowState
from sipherd.converter.language.scope import (
    DEFAULT_ONREPLY_ROUTE_KEY,
    MAIN_ROUTE,
    ROUTING_PHASE_BY_ROUTE_TYPE,
    SCRIPT_HANDLES_ACKS_DIFFERENTLY,
    SCRIPT_PROPERTY_ROUTES_ACKS,
    SUBROUTE_TYPES,
    RouteTranslation,
    TranslationScope,
    VariableUsage,
)
from sipherd.converter.language.translator import RouteTranslator
from sipherd.converter.language.unconverted_actions import called_functions, first_argument_text
from sipherd.converter.language.variables import resolve_name_collisions
from sipherd.converter.output.code import INT_TYPE
from sipherd.converter.output.report import (
    VERDICT_CONVERTED,
    VERDICT_NEEDS_DECISION,
    VERDICT_NOTHING_TO_DO,
    ReportCollector,
    ReportEntry,
)
from sipherd.converter.script.grammar import RouteBlock, WhileStatement
from sipherd.converter.script.index import ScriptIndex
from sipherd.converter.script.reading import SourceLine
from sipherd.converter.script.statements import nested_statements

_MAX_PASSES: Final = 30
# passes after which a route's entry facts can only grow
_PASSES_BEFORE_FORCED_CONVERGENCE: Final = 6
_INITIAL_PASSES_WITHOUT_REUSE: Final = 1  # initial passes in which every route is retranslated


def translate_routes(
    blocks: list[RouteBlock], lines: list[SourceLine], script: ScriptIndex, constants: dict[str, str]
) -> tuple[RouteTranslator, ReportCollector]:
    """Translate all routes of a script, and return the translator and its conversion report.

    Running the policy for ACKs costs CPU time. So they are left to the core, unless the translation
    with them finds one that is relayed differently, or the one without them loses an action.
    """
    translate = partial(_translate_until_stable, blocks, lines, script)
    with_acks = constants | {SCRIPT_PROPERTY_ROUTES_ACKS: ""}
    chosen = translate(with_acks)
    if SCRIPT_HANDLES_ACKS_DIFFERENTLY not in chosen.variable_usage:
        # Continue from that result, so that only the routes which ACKs reach are translated again.
        del chosen.constants[SCRIPT_PROPERTY_ROUTES_ACKS]
        chosen.pass_number = _INITIAL_PASSES_WITHOUT_REUSE
        chosen = translate(constants, chosen)
        if SCRIPT_HANDLES_ACKS_DIFFERENTLY in chosen.variable_usage:
            chosen = translate(with_acks)
    return chosen, chosen.report


def _translate_until_stable(
    blocks: list[RouteBlock],
    lines: list[SourceLine],
    script: ScriptIndex,
    constants: dict[str, str],
    last: TranslationPass | None = None,
) -> TranslationPass:
    """Translate all routes until a pass changes nothing, and return that pass. `last` is an earlier
    pass to continue from.
    """
    by_name = {(block.route_type, block.name): block for block in reversed(blocks)}
    plain = [(name, block) for (kind, name), block in by_name.items() if kind == "route" and name]
    by_name |= {(kind, name): block for kind in SUBROUTE_TYPES.values() for name, block in plain}
    locations = [line.location for line in lines]
    for _ in range(_MAX_PASSES):
        now = TranslationPass(by_name, script, locations, ReportCollector(lines), last)
        if last is None:
            now.constants = dict(constants)
            now.python_name_by_script_name = resolve_name_collisions(script, _route_function_names(now))
            now.routes_that_may_run_repeatedly = _routes_that_may_run_repeatedly(blocks)
        if now.run(last):
            break
        last = now
    else:
        now.report.record_verdict(0, 0, VERDICT_NEEDS_DECISION, "the analysis did not settle: review routing.py")
    # A line that needs code in any context is carried over, and one that runs in any is reachable.
    now.report.verdicts_with_line_ranges.sort(
        key=lambda mark: (
            mark[0] == mark[1] and mark[2].verdict == VERDICT_CONVERTED,
            mark[2].explanation != DEFAULT_UNREACHABLE_CODE_REASON,
        )
    )
    return now


def _route_function_names(scope: TranslationScope) -> list[str]:
    """Return the function names of all routes except the main one."""
    return [
        name
        for (kind, route), name in scope.function_name_by_route.items()
        if kind in ROUTING_PHASE_BY_ROUTE_TYPE and (kind, route) != ("route", "")
    ]


def _routes_that_may_run_repeatedly(blocks: list[RouteBlock]) -> set[str]:
    """Return the routes that may run more than once for a request."""
    calls = []
    for block in blocks:
        statements = [*nested_statements(block.body)]
        has_loop = any(isinstance(statement, WhileStatement) for statement in statements)
        calls += [
            (f"{block.route_type}[{block.name}]", f"route[{first_argument_text(call)}]")
            for statement in statements
            for call in called_functions(statement)
            if call.name == "route"
        ] * (1 + has_loop)
    repeated = {key for key, times in Counter(key for _, key in calls).items() if times > 1}
    callees: dict[str, set[str]] = {}
    for caller, key in calls:
        callees.setdefault(caller, set()).add(key)
    waiting = [*repeated]
    for caller in waiting:
        waiting += callees.get(caller, set()) - repeated
        repeated.update(callees.get(caller, ()))
    return repeated


class TranslationPass(RouteTranslator):
    """One pass of the converter over all routes that are reachable from the main route.

    A route's translation depends on its callers and on the routes it calls. Each pass therefore
    builds on the results of the previous one, until nothing changes any more.
    """

    # each route's entry facts, by calling route
    route_entry_states: dict[str, dict[str, DataFlowState]]

    def run(self, previous_pass: TranslationPass | None) -> bool:
        """Translate all reachable routes; return True if nothing has changed since `previous_pass`."""
        self.route_entry_states = previous_pass.route_entry_states if previous_pass else {}
        order = _routes_in_dependency_order(previous_pass.translation_by_route) if previous_pass else []
        # Alternate the order, so that facts flow from callers to callees and back.
        waiting = [*(order if self.pass_number % 2 else reversed(order)), MAIN_ROUTE, DEFAULT_ONREPLY_ROUTE_KEY]
        for key in waiting:
            kind, _, name = key[:-1].partition("[")
            if key not in self.translation_by_route and (kind, name) in self.route_blocks:
                translation = self._translate_if_changed(key, self.route_blocks[kind, name], previous_pass)
                self.translation_by_route[key] = translation
                dict.__setitem__(self.previous_pass_route_summaries, key, translation.summary)
                waiting += translation.route_state.reachable_route_keys
        for key in _routes_in_dependency_order(self.translation_by_route):
            self._merge_result(key, self.translation_by_route[key])
        self.translation_by_route = {key: self.translation_by_route[key] for key in self.route_summaries}
        for callers in self.route_entry_states.values():
            for key in callers.keys() - self.translation_by_route.keys():
                del callers[key]
        return (
            previous_pass is not None
            and self.route_summaries == previous_pass.route_summaries
            and self.variable_usage == previous_pass.variable_usage
            and self.next_pass_return_types == previous_pass.next_pass_return_types
        )

    def _flow_state_on_route_entry(self, key: str) -> DataFlowState | None:
        """Return what is known about the request on entry to a route. Return None if no call of
        this route has been translated yet.
        """
        states = [*self.route_entry_states.get(key, {}).values()]
        if key == MAIN_ROUTE and SCRIPT_PROPERTY_ROUTES_ACKS in self.constants:
            states += [REQUEST_ARRIVAL_STATE, ACK_ARRIVAL_STATE]
        known = dict.get(self.previous_pass_route_summaries, key)
        if self.pass_number >= _PASSES_BEFORE_FORCED_CONVERGENCE and known and known.flow_state_at_entry:
            states.append(known.flow_state_at_entry)  # so that the passes end
        return reduce(DataFlowState.merged_with, states) if states else None

    def _translate_if_changed(
        self, key: str, block: RouteBlock, previous_pass: TranslationPass | None
    ) -> RouteTranslation:
        """Translate a route, or reuse the previous result if its inputs are unchanged."""
        state = self._flow_state_on_route_entry(key)
        old = previous_pass.translation_by_route.get(key) if previous_pass else None
        if old and self.pass_number > _INITIAL_PASSES_WITHOUT_REUSE and self._is_translation_current(key, old, state):
            return old
        routes, variables = self.previous_pass_route_summaries, self.previous_pass_variable_usage
        routes.dependencies = {}
        variables.dependencies = {}
        self.report.verdicts_with_line_ranges = []
        summary = self.translate_route(key, block, state)
        for called in old.route_state.flow_state_by_called_route if old else ():
            self.route_entry_states[called].pop(key, None)
        for called, entered in self.current_function.flow_state_by_called_route.items():
            self.route_entry_states.setdefault(called, {})[key] = entered
        verdicts, self.report.verdicts_with_line_ranges = self.report.verdicts_with_line_ranges, []
        return RouteTranslation(self.current_function, summary, routes.dependencies, variables.dependencies, verdicts)

    def _is_translation_current(self, key: str, translation: RouteTranslation, state: DataFlowState | None) -> bool:
        """Return True if nothing that a route's previous translation depended on has changed."""
        return not (
            translation.summary.flow_state_at_entry != (state or REQUEST_ARRIVAL_STATE)
            or translation.summary.return_type != self.return_type_by_route.get(key, "")
            or self.previous_pass_route_summaries.have_dependencies_changed(translation.route_summary_dependencies)
            or self.previous_pass_variable_usage.have_dependencies_changed(translation.variable_usage_dependencies)
        )

    def _merge_result(self, key: str, translation: RouteTranslation) -> None:
        """Add one route's translation (its code, variable usage and report entries) to this pass."""
        self.route_summaries[key] = translation.summary
        for name, usage in translation.route_state.variable_usage.items():
            total = self.variable_usage.setdefault(name, VariableUsage())
            total.reading_routes |= usage.reading_routes
            total.writing_routes |= usage.writing_routes
            total.request_type_mask_of_reads |= usage.request_type_mask_of_reads
            total.lifetimes |= usage.lifetimes
            total.value_types |= usage.value_types
            total.may_be_read_from_earlier_route_run |= usage.may_be_read_from_earlier_route_run
        for route, kind in translation.route_state.return_type_by_route.items():
            self.next_pass_return_types[route] = (
                INT_TYPE if INT_TYPE in (kind, self.next_pass_return_types.get(route)) else kind
            )
        is_omitted = not translation.summary.has_side_effect and not key.startswith("route")
        for first, last, entry in translation.verdicts_for_report:
            if is_omitted and entry.verdict == VERDICT_CONVERTED:
                entry = ReportEntry(VERDICT_NOTHING_TO_DO, f"{key} needs no code in sipherd")
            self.report.verdicts_with_line_ranges.append((first, last, entry))


def _routes_in_dependency_order(translations: dict[str, RouteTranslation]) -> list[str]:
    """Return the reachable routes, each before the routes that call it, unless they call each other in a cycle."""
    order: dict[str, None] = {}
    visited: set[str] = set()
    for first in sorted(translations.keys() & {MAIN_ROUTE, DEFAULT_ONREPLY_ROUTE_KEY}):
        stack = [(first, iter(translations[first].route_state.reachable_route_keys))] if first not in visited else []
        visited.add(first)
        while stack:
            key, rest = stack[-1]
            following = next((item for item in rest if item not in visited and item in translations), None)
            if following is None:
                order[key] = None
                stack.pop()
            else:
                visited.add(following)
                stack.append((following, iter(translations[following].route_state.reachable_route_keys)))
    return list(order)
