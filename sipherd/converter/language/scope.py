"""The converter's state while translating a script: current route, flow analysis and variables."""

from __future__ import annotations

import builtins
import re
from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from keyword import kwlist
from typing import Any, Final, TypeVar

from sipherd.converter.language.flow_state import (
    REQUEST_ARRIVAL_STATE,
    UNREACHABLE_CODE_STATE,
    DataFlowFact,
    DataFlowState,
    state_in_if_branch,
)
from sipherd.converter.output.code import (
    ANY_TYPE,
    BOOL_TYPE,
    FALSE_LITERAL,
    NOT_PRECEDENCE,
    TRUE_LITERAL,
    PythonExpression,
    is_not_converted_placeholder,
    is_side_effect_free,
    logical_and,
    negate_expression,
    parse_python_expression,
    quote_python_string,
    split_outside_brackets,
)
from sipherd.converter.output.layout import CodeNodes, IfNode, SimpleStatementNode
from sipherd.converter.output.report import VERDICT_NEEDS_DECISION, ReportCollector, ReportEntry
from sipherd.converter.runtime.source import IMPORT_LINE_BY_NAME, SOURCE_BY_HELPER_FUNCTION
from sipherd.converter.script.grammar import (
    AssignStatement,
    Expression,
    FunctionCall,
    Literal,
    RouteBlock,
    Statement,
    format_expression,
    walk_expression,
)
from sipherd.converter.script.index import LOG_FUNCTIONS, ScriptIndex
from sipherd.converter.script.tokens import STRING_TOKEN, unquote_string_literal
from sipherd.converter.tables.mappings import SEVERITY_ROUTING, split_words

ROUTING_PHASE_REQUEST = "request"
ROUTING_PHASE_REPLY = "reply"
ROUTING_PHASE_FAILURE = "failure"
ROUTING_PHASE_BRANCH = "branch"
# A plain route is translated once for each context that calls it, under a route type of its own.
SUBROUTE_TYPES: Final = {
    ROUTING_PHASE_REQUEST: "route",
    **{
        context: f"route on {context}" for context in (ROUTING_PHASE_REPLY, ROUTING_PHASE_FAILURE, ROUTING_PHASE_BRANCH)
    },
}
ROUTING_PHASE_BY_ROUTE_TYPE: Final = {
    "onreply_route": ROUTING_PHASE_REPLY,
    "failure_route": ROUTING_PHASE_FAILURE,
    "branch_route": ROUTING_PHASE_BRANCH,
    **{kind: context for context, kind in SUBROUTE_TYPES.items()},
}
# What a route does: it only sets flags, only logs or changes the response, or anything else.
SIDE_EFFECT_SETS_FLAG = "flag"
SIDE_EFFECT_LOGS_OR_EDITS_REPLY = "message"
SIDE_EFFECT_OTHER = "other"
LIFETIME_TRANSACTION, LIFETIME_RESPONSE = "transaction", "response"
MAIN_ROUTE: Final = "route[]"
DEFAULT_ONREPLY_ROUTE_KEY: Final = "onreply_route[]"  # it needs no arming
# Keys in `TranslationScope.constants` for facts about the script as a whole.
SCRIPT_PROPERTY_IS_KAMAILIO = "the script is Kamailio's"
SCRIPT_PROPERTY_DISPATCHES_BY_PRIORITY = "ds_select_dst() takes the gateway with the highest priority"
SCRIPT_PROPERTY_DISPATCHES_BY_WEIGHT = "ds_select_dst() shares calls by the weights of the gateways"
SCRIPT_PROPERTY_USES_DISPATCHER_FILE = "the sets of dispatcher come from a file, not from a table"
SCRIPT_PROPERTY_SENDS_BYE_AT_TIMEOUT = "the script ends calls at their timeout"
SCRIPT_PROPERTY_EXTRA_CDR_FIELDS = "the extra CDR fields, as name=variable"
SCRIPT_PROPERTY_CHECKS_PRELOADED_ROUTE = "the script looks at the Route of new requests"
SCRIPT_PROPERTY_ROUTES_ACKS = "the policy gets the ACKs, and the flow analysis includes them"
# A key in `TranslationScope.variable_usage`, which each pass recomputes.
SCRIPT_HANDLES_ACKS_DIFFERENTLY = "the script may do more with an ACK than the core does by default"


class CannotInlineOperandError(Exception):
    """Raised when translating an operand would need a separate statement before the expression.

    That is not possible if the operand is only evaluated conditionally, like the right side of
    `&&`.
    """


@dataclass(slots=True)
class TranslatedRouteSummary:
    """The result of translating one script route: its Python code and what a call of it does.

    It records, for example, whether the route can `exit`. The routes that
    call it and the next translation pass use this information.
    """

    code_nodes: CodeNodes = field(default_factory=list)
    ways_to_leave_route: set[str] = field(default_factory=lambda: {"exit", "return"})
    flow_state_at_entry: DataFlowState | None = None
    flow_state_after_return: DataFlowState | None = None
    added_request_facts: frozenset[str] = frozenset()
    return_type: str = ""  # BOOL_TYPE or INT_TYPE if a caller uses its return value
    has_side_effect: bool = True
    side_effect_kinds: frozenset[str] = frozenset()  # also those of the routes that it calls
    initial_value_by_variable: dict[str, str] = field(default_factory=dict)


@dataclass(slots=True)
class VariableUsage:
    """Usage of a script variable: the routes that read and write it, and its value types."""

    reading_routes: set[str] = field(default_factory=set)
    writing_routes: set[str] = field(default_factory=set)
    value_types: set[str] = field(default_factory=set)
    # of a flag: the kinds of request for which it is read, as a bit mask
    request_type_mask_of_reads: int = 0
    # of an AVP or flag: what the old server stores it with, its transaction or only a response
    lifetimes: set[str] = field(default_factory=set)
    # a route may read the value from its own previous run
    may_be_read_from_earlier_route_run: bool = False


ResultT = TypeVar("ResultT")


class _PreviousAnalysisPassResults(dict[str, ResultT]):
    """A dict of the results that the converter's previous pass over the script produced.

    Every lookup is recorded, so that a route is only translated again if a result it depends on has
    changed.
    """

    def __init__(self, results: dict[str, ResultT]) -> None:
        super().__init__(results)
        self.dependencies: dict[str, ResultT | None] = {}

    def get(self, key: str, default: Any = None) -> Any:
        """Return the previous pass's result for `key`, and record that the current route depends on it."""
        result = super().get(key)
        self.dependencies[key] = result
        return default if result is None else result

    def have_dependencies_changed(self, dependencies: dict[str, ResultT | None]) -> bool:
        """Return True if any of the results that a route's translation used has changed since.

        `dependencies` maps each key that was looked up to the value that was found at the time.
        """
        return any(super(_PreviousAnalysisPassResults, self).get(key) != result for key, result in dependencies.items())


@dataclass(slots=True)
class RouteTranslationState:
    """The converter's state for the script route that it is translating into a Python function."""

    name: str
    routing_phase: str
    initial_value_by_variable: dict[str, str] = field(default_factory=dict)
    assigned_variables: set[str] = field(default_factory=set)
    added_request_facts: set[str] = field(default_factory=set)
    # Results for the next pass.
    variable_usage: dict[str, VariableUsage] = field(default_factory=dict)
    reachable_route_keys: dict[str, None] = field(default_factory=dict)
    flow_state_by_called_route: dict[str, DataFlowState] = field(default_factory=dict)
    return_type_by_route: dict[str, str] = field(default_factory=dict)


@dataclass(slots=True)
class RouteTranslation:
    """The cached translation of one script route, with the inputs from which it was produced.

    The next translation pass reuses it if none of those inputs has changed.
    """

    route_state: RouteTranslationState
    summary: TranslatedRouteSummary
    route_summary_dependencies: dict[str, TranslatedRouteSummary | None]
    variable_usage_dependencies: dict[str, VariableUsage | None]
    verdicts_for_report: list[tuple[int, int, ReportEntry]]


class TranslationScope:
    """The converter's working state during one pass over a script's routes.

    The translation functions use it to emit Python code, to add notes to the conversion report, and
    to look up what is known about the request and the script's variables at the current statement.
    """

    # the translations of the variables that describe routing, by the variable's class
    variable_read_translators: Mapping[str, Callable[..., PythonExpression]]
    variable_assignment_translators: Mapping[str, Callable[..., None]]

    def __init__(
        self,
        route_blocks: Mapping[tuple[str, str], RouteBlock],
        script: ScriptIndex,
        source_location_by_line: list[str],
        report: ReportCollector,
        last: TranslationScope | None = None,
    ) -> None:
        self.route_blocks = route_blocks
        self.script = script
        self.defines = script.defines
        self.source_location_by_line = source_location_by_line
        self.report = report
        self.function_name_by_route: dict[tuple[str, str], str] = (
            last.function_name_by_route if last else _function_names(route_blocks)
        )
        self.constants: dict[str, str] = last.constants if last else {}
        self.python_name_by_script_name: dict[tuple[str, str], str] = last.python_name_by_script_name if last else {}
        # the routes that may run more than once for a request
        self.routes_that_may_run_repeatedly: set[str] = last.routes_that_may_run_repeatedly if last else set()
        self.pass_number: int = last.pass_number + 1 if last else 0
        self.previous_pass_route_summaries = _PreviousAnalysisPassResults[TranslatedRouteSummary](
            last.route_summaries if last else {}
        )
        self.previous_pass_variable_usage = _PreviousAnalysisPassResults[VariableUsage](
            last.variable_usage if last else {}
        )
        self.return_type_by_route: dict[str, str] = last.next_pass_return_types if last else {}
        self.next_pass_return_types: dict[str, str] = {}
        self.route_summaries: dict[str, TranslatedRouteSummary] = {}
        self.variable_usage: dict[str, VariableUsage] = {}
        self.translation_by_route: dict[str, RouteTranslation] = {}
        # The present position in the script.
        self.current_function = RouteTranslationState("", ROUTING_PHASE_REQUEST)
        self.flow_state = REQUEST_ARRIVAL_STATE
        # the facts at the current route's returns so far
        self.flow_state_at_returns = UNREACHABLE_CODE_STATE
        self.emitted_nodes: CodeNodes = []
        self.statement: Statement | None = None
        self.current_block: tuple[list[Statement], int] = [], 0  # with the statement's index
        self.statement_first_line = self.statement_last_line = 0
        self.enclosing_conditions: list[Expression] = []
        # the facts at each `break` of a loop
        self.flow_states_at_loop_breaks: list[DataFlowState] | None = None
        self.return_code: PythonExpression | None = None
        # `$rc` before the present call
        self.return_code_before_current_call: PythonExpression | None = None
        # the last function, if sipherd cannot tell its error codes apart
        self.function_with_unknown_error_code = ""
        self.current_call_if_result_unused: Expression | None = None
        self.skip_reasons: list[str] = []
        # the depth in right operands of `and` and `or`, which cannot emit lines
        self.short_circuit_operand_depth = 0

    @property
    def preceding_statements(self) -> list[Statement]:
        """The last few statements before the current one in its block."""
        statements, at = self.current_block
        return statements[max(at - 8, 0) : at]

    def following_statements(self, limit: int | None = None) -> list[Statement]:
        """Return the statements after the current one in its block, at most `limit` of them."""
        statements, at = self.current_block
        return statements[at + 1 : limit and at + 1 + limit]

    def may_data_flow_fact_hold(self, *facts: str) -> bool:
        """Return True if any of the flow analysis facts, such as "relayed", may be true for a
        request at the current script statement.
        """
        return any(map(self.flow_state.request_types_where_fact_may_hold, facts))

    @property
    def is_kamailio(self) -> bool:
        """True for a Kamailio script, and False for an OpenSIPS script."""
        return SCRIPT_PROPERTY_IS_KAMAILIO in self.constants

    @property
    def hides_topology(self) -> bool:
        """True if the script loads Kamailio's topoh or topos module, which hides the topology of
        every call automatically.
        """
        return any(f"modparam {each}.so" in self.constants for each in ("topoh", "topos"))

    @property
    def routing_phase(self) -> str:
        """The phase of routing in which the current route runs: request, reply, failure or branch."""
        return self.current_function.routing_phase

    @property
    def can_await(self) -> bool:
        """True if the generated code may use `await` here. False in a reply route, because on_reply
        handlers are synchronous.
        """
        return self.current_function.routing_phase != ROUTING_PHASE_REPLY

    @property
    def is_in_log_statement(self) -> bool:
        """True if the script statement that is being translated is a logging call, such as `xlog()`."""
        return (
            isinstance(self.current_call_if_result_unused, FunctionCall)
            and self.current_call_if_result_unused.name in LOG_FUNCTIONS
        )

    def modparam(self, name: str) -> str:
        """Return the value of a core setting or of the parameter MODULE.NAME; "" if not set."""
        return self.constants.get(f"modparam {name}", "")

    def is_modparam_enabled(self, name: str) -> bool:
        """Return True if the script turns on the module parameter MODULE.NAME."""
        return (self.modparam(name) or "0").lower() not in ("0", "no", "false", "off")

    def update_data_flow_facts(self, *added: str, removed: Iterable[str] = ()) -> None:
        """Update the flow analysis: add facts about the request, such as "relayed", and drop `removed`."""
        self.current_function.added_request_facts.update(added)
        self.flow_state = self.flow_state.with_facts(added, removed)

    def skip_statement(self, reason: str) -> PythonExpression:
        """Record for the report why a script statement needs no Python code. Return the Python
        expression `True`, which stands for the statement's successful result.
        """
        self.skip_reasons.append(reason)
        return TRUE_LITERAL

    # -- implemented by the translator ----------------------------------------------------------

    @abstractmethod
    def translate_block(self, statements: list[Statement]) -> CodeNodes:
        """Translate a list of statements, up to the first unreachable one."""

    @abstractmethod
    def translate_as_condition(self, value: Expression) -> PythonExpression:
        """Translate an expression used as a condition."""

    @abstractmethod
    def translate_value_expression(self, expression: Expression) -> PythonExpression:
        """Translate an expression used as a value."""

    @abstractmethod
    def translate_return_code(self, call: FunctionCall) -> PythonExpression:
        """Translate a call of a function or route into its return code."""

    @abstractmethod
    def translate_exit(self, is_drop: bool = False) -> None:
        """Translate `exit`, or `drop` if `is_drop` is set."""

    def use_route_if_not_empty(self, route_type: str, name: str) -> bool:
        """Return True if a route exists and does something, and mark it for translation."""
        if (route_type, name) not in self.route_blocks:
            return False
        known = self.previous_pass_route_summaries.get(self.mark_route_reachable(route_type, name))
        return known is None or known.has_side_effect

    def is_variable_assigned(self, name: str) -> bool:
        """Return True if the script assigns a value to this variable anywhere."""
        usage = self.previous_pass_variable_usage.get(name) or self.current_function.variable_usage.get(name)
        return usage is not None and bool(usage.value_types)

    def mark_route_reachable(self, route_type: str, name: str) -> str:
        """Record that the script uses a route, so that the route will be translated too.

        Return the route's key, such as "failure_route[X]".
        """
        key = f"{route_type}[{name}]"
        self.current_function.reachable_route_keys.setdefault(key)
        return key

    def python_name_of_route(self, route_key: str) -> str:
        """Return the name of the Python function that is generated for a route. `route_key`
        identifies the route, for example "route[RELAY]".
        """
        kind, _, name = route_key[:-1].partition("[")
        return self.function_name_by_route[kind, name]

    def record_data_flow_at_route_call(self, called_route_key: str, data_flow_state: DataFlowState) -> None:
        """Record the flow analysis state with which the current route calls `called_route_key`."""
        calls = self.current_function.flow_state_by_called_route
        calls[called_route_key] = (
            calls[called_route_key].merged_with(data_flow_state) if called_route_key in calls else data_flow_state
        )

    def emit_expression_as_statement(self, expression: PythonExpression) -> None:
        """Emit an expression as a statement of the generated policy, because only its side effects are needed.

        Nothing is emitted if the expression has no side effects.
        """
        text = expression.text if expression.precedence < NOT_PRECEDENCE else expression.text.removeprefix("not ")
        if is_not_converted_placeholder(PythonExpression(text)):
            self.emit_line(f"raise NotImplementedError{text.removeprefix('not_converted')}")
        elif not is_side_effect_free(expression):
            *before, last = split_outside_brackets(text, (" or ",))
            line = SimpleStatementNode(re.sub(r"^\((\w+) := (.*)\)$", r"\1 = \2", last.removeprefix(" or ")))
            if not before:
                self.emit_line(line.text)
                return
            test = TRUE_LITERAL
            for item in before:
                operand = parse_python_expression(item.removeprefix(" or "), BOOL_TYPE)
                test = logical_and(test, negate_expression(operand))
            self.emitted_nodes.append(IfNode(test, [line], []))

    def emit_line(self, text: str, note: str = "") -> None:
        """Append a line of Python to the block that is being generated.

        Raise `CannotInlineOperandError` while translating an operand that is only evaluated
        conditionally, such as the right side of `&&`, because no statement can be placed there.
        """
        if self.short_circuit_operand_depth:
            raise CannotInlineOperandError
        self.emitted_nodes.append(SimpleStatementNode(text, note))

    def emit_conditional_line(self, condition: PythonExpression, text: str) -> None:
        """Emit a line that runs only if `condition` is true."""
        if condition == FALSE_LITERAL:
            return
        self.emit_line(text)
        if condition != TRUE_LITERAL:
            self.emitted_nodes.append(IfNode(condition, [self.emitted_nodes.pop()], []))

    def state_inside_if_branch(
        self, state_before: DataFlowState, condition: Expression, condition_value: bool
    ) -> DataFlowState:
        """Return what is known about the request inside one branch of an `if` statement.

        `state_before` is the state before the `if`. The result keeps only the kinds of request for
        which `condition` can evaluate to `condition_value`.
        """
        if self.current_function.routing_phase == ROUTING_PHASE_REPLY and any(
            isinstance(item, FunctionCall) and item.name == "has_totag" for item in walk_expression(condition)
        ):
            return state_before  # here it tests the response's To tag
        return state_in_if_branch(state_before, condition, condition_value, self.defines)

    # -- unsupported constructs -------------------------------------------------------------------

    def build_not_implemented_statement(self, construct: str) -> str:
        """Return a `raise NotImplementedError` statement, which results in a 500 response."""
        return f"raise NotImplementedError({self._string_literal_with_location(construct)})"

    def _string_literal_with_location(self, construct: str) -> str:
        """Return a Python string literal that contains the current script file and line, and then
        the text `construct`.
        """
        return quote_python_string(f"{self.source_location_by_line[self.statement_first_line]} {construct}")

    def report_unsupported(self, construct: str, reason: str, severity: str = SEVERITY_ROUTING) -> PythonExpression:
        """Report an unsupported construct and return code that fails the request with 500."""
        short = construct if len(construct) < 58 else construct[:54] + "..."
        self.add_report_note(f"{short}: {reason}", severity)
        return PythonExpression(f"not_converted({self._string_literal_with_location(short)})", ANY_TYPE)

    def add_report_note(self, text: str, severity: str = SEVERITY_ROUTING) -> None:
        """Add a note on the current script statement to the conversion report.

        The note describes a difference in behaviour that the operator must review.
        """
        rows = self.statement_first_line, self.statement_last_line
        self.report.record_verdict(*rows, VERDICT_NEEDS_DECISION, text, severity)

    def last_assigned_literal(self, variable: str) -> str | None:
        """Return the string constant that the script has just assigned to a variable, or None.

        Only the assignments directly before the current statement are searched.
        """
        for statement in reversed(self.preceding_statements):
            if not isinstance(statement, AssignStatement):
                return None
            value = statement.value
            if format_expression(statement.target) == variable:
                is_text = isinstance(value, Literal) and value.kind == STRING_TOKEN
                return unquote_string_literal(format_expression(value)) if is_text else None
        return None

    # -- variables --------------------------------------------------------------------------------

    def get_variable_usage(self, name: str) -> VariableUsage:
        """Return the current route's usage record for a variable, creating it if needed."""
        return self.current_function.variable_usage.setdefault(name, VariableUsage())

    def variable_lifetimes(self, is_avp: bool) -> set[str]:
        """Return whether the AVPs or flags that the old server uses at the current statement belong
        to the transaction or to one response. A route with several callers may use both.
        """
        is_shared = self.is_kamailio or not is_avp or self.is_modparam_enabled("tm.onreply_avp_mode")
        lifetime_by_fact = {
            DataFlowFact.IN_DEFAULT_REPLY_ROUTE: LIFETIME_RESPONSE,
            DataFlowFact.IN_NAMED_REPLY_ROUTE: LIFETIME_TRANSACTION if is_shared else LIFETIME_RESPONSE,
        }
        found = {each for fact, each in lifetime_by_fact.items() if self.may_data_flow_fact_hold(fact)}
        return found or {LIFETIME_TRANSACTION}

    def may_read_value_set_in_other_route_type(self, name: str, is_avp: bool) -> bool:
        """Return True if reading an AVP or flag here may give a value that the old server hides,
        because it keeps those of a response apart from those of the transaction.
        """
        usage = self.previous_pass_variable_usage.get(name)
        if not usage or name in self.current_function.assigned_variables:
            return False
        is_hidden = any(usage.lifetimes - {own} for own in self.variable_lifetimes(is_avp))
        return is_hidden and self.routing_phase != ROUTING_PHASE_REQUEST

    def is_variable_read(self, name: str) -> bool:
        """Return True if any route read this script variable in the previous translation pass.

        Also return True if that is not known yet.
        """
        usage = self.previous_pass_variable_usage.get(name)
        return not self.previous_pass_variable_usage or (usage is not None and bool(usage.reading_routes))

    def request_types_that_read_flag(self, flag: str) -> int:
        """Return the bit mask of the request kinds (method, initial or in-dialog) for which the
        script reads a flag; -1 if not known yet.
        """
        usage = self.previous_pass_variable_usage.get(flag)
        if usage is None:
            return 0 if self.previous_pass_variable_usage else -1
        return int(usage.request_type_mask_of_reads)

    def must_variable_outlive_function(self, name: str) -> bool:
        """Return True if a script variable must be stored in `request.values`.

        That is needed when its value must outlive one call of the generated function.
        """
        usage = self.previous_pass_variable_usage.get(name)
        if usage is None:
            return False
        readers, writers = usage.reading_routes, usage.writing_routes
        is_in_several = max(len(readers), len(writers)) > 1 or len(readers | writers) > 1
        return is_in_several or (usage.may_be_read_from_earlier_route_run and bool(writers))

    def generate_variable_read_code(self, name: str, value_type: str = BOOL_TYPE) -> PythonExpression:
        """Return the Python code that reads the variable `name`, which stands for a script flag or
        a route's argument. The read is recorded in the variable's usage.
        """
        usage = self.get_variable_usage(name)
        usage.reading_routes.add(self.current_function.name)
        usage.request_type_mask_of_reads |= self.flow_state.reachable_request_types_mask
        is_assigned = name in self.current_function.assigned_variables
        if not is_assigned and self.current_function.name in self.routes_that_may_run_repeatedly:
            usage.may_be_read_from_earlier_route_run = True
        if self.must_variable_outlive_function(name):
            return PythonExpression(f'request.values.get("{name}")', value_type)
        if not is_assigned:
            self.current_function.initial_value_by_variable.setdefault(
                name, "False" if value_type == BOOL_TYPE else "None"
            )
        return PythonExpression(name, value_type)

    def write_variable(self, name: str, value: PythonExpression) -> None:
        """Emit an assignment to a script variable. If the variable is never read, emit only the
        side effects of evaluating the value.
        """
        usage = self.get_variable_usage(name)
        usage.value_types.add(value.kind)
        usage.lifetimes |= self.variable_lifetimes(is_avp=False)
        if not self.request_types_that_read_flag(name) & self.flow_state.reachable_request_types_mask:
            self.emit_expression_as_statement(value)
            return
        usage.writing_routes.add(self.current_function.name)
        target = f'request.values["{name}"]' if self.must_variable_outlive_function(name) else name
        self.emit_line(f"{target} = {value.text}")
        self.current_function.assigned_variables.add(name)


def _function_names(blocks: Mapping[tuple[str, str], RouteBlock]) -> dict[tuple[str, str], str]:
    """Return a unique Python function name for each route."""
    names = {("route", ""): "on_request", ("onreply_route", ""): "every_reply"}
    taken = {*RESERVED_PYTHON_NAMES}
    for kind, route in sorted(blocks.keys() - names.keys(), key=lambda k: (k[0] != "route", k)):
        name = re.sub(r"\W+", "_", route).strip("_").lower()
        if kind.startswith("route "):
            name += kind.removeprefix("route").replace(" ", "_")
        if not name[:1].isalpha() or name in taken:
            name = f"{re.split('[_ ]', kind.removeprefix('on'))[0]}_{name}".rstrip("_")
        while name in taken:
            name += "_"
        names[kind, route] = name
        taken.add(name)
    return names


# Names that the generated policy uses itself, so no route or variable may have them.
RESERVED_PYTHON_NAMES: Final = frozenset(
    split_words(
        "request reply server sipherd on_request every_reply answer result found text user"
        " on_failure on_reply on_branch destination branches gateway gateways resource"
        " relay_options lookup_result socket failure attempts first_target last_target first_socket"
        " first_attempt is_serial drop_branch relayed follows_route reply_headers media contact"
        " branch_count dialled_uri uri_gateway"
    )
).union(SOURCE_BY_HELPER_FUNCTION, IMPORT_LINE_BY_NAME, kwlist, dir(builtins))
