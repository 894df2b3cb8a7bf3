"""Translation state at one point of the script: current route, flow facts and variables."""

from __future__ import annotations

import re
from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field
from keyword import kwlist
from typing import Any, Final, TypeVar

from workers.convert.code import (
    AND,
    ANY,
    ATOM,
    BOOL,
    BYTES,
    COMPARED,
    INT,
    NEGATED,
    TEXT,
    TRUE,
    PythonExpression,
    as_bytes,
    as_int,
    is_side_effect_free,
    logical_and,
    negate_expression,
    quote_python_string,
    split_outside_brackets,
)
from workers.convert.flow_state import FlowState, initial_flow_state, narrow_state_by_condition
from workers.convert.grammar import (
    AssignStatement,
    Call,
    Expression,
    Literal,
    RouteBlock,
    Statement,
    format_expression,
    walk_expression,
)
from workers.convert.layout import IfNode, LineNode, Nodes, code_on_returning_paths
from workers.convert.mappings import CALLS, split_words
from workers.convert.report import DECIDE, ReportCollector, ReportEntry
from workers.convert.tokens import TEXT as QUOTED
from workers.convert.tokens import unquote_string_literal

REQUEST, REPLY, FAILURE = "request", "reply", "failure"
# Keys in `TranslationScope.constants` for facts about the script as a whole.
KEEPS_REGISTRATIONS = "mid_registrar counts registrations itself"
ADDS_PATH = "mid_registrar adds a Path"
CALLED_BY_PATH = "calls come by the Path that this script adds"
CODECS = "a variable names codecs for rtpengine"
TOPOLOGY_HIDING = "a module hides the sides of all calls"
CALL_ID_PREFIX = "th_callid_prefix of topology_hiding"
KAMAILIO = "the script is Kamailio's"
REWRITES_URI = "ds_select_domain() puts the gateway's host into the Request-URI"
BY_PRIORITY = "ds_select_dst() takes the gateway with the highest priority"
BY_WEIGHT = "ds_select_dst() shares calls by the weights of the gateways"
DISPATCHER_FROM_FILE = "the sets of dispatcher come from a file, not from a table"
CHANGES_URI = "do_routing() puts the gateway into the Request-URI"
CHANGES_FROM_OR_TO = "the script changes From or To"
DIALOG_FLAG = "the flag that begins a dialog, dlg_flag"
CHECKS_PRELOADED_ROUTE = "the script looks at the Route of new requests"
DEFAULT_REPLY_ROUTE: Final = "onreply_route[]"  # the default reply route, which needs no arming
REPLY_SUBROUTE = "answered"  # route kind for a plain route called from a reply route


class StatementNeededError(Exception):
    """Raised when translating an operand would need a separate statement before the expression.

    That is not possible if the operand is only evaluated conditionally, like the right side of
    `&&`.
    """


@dataclass(slots=True)
class RouteSummary:
    """The result of translating one script route: its Python code and what a call of it does.

    It records, for example, whether the route can `exit` or change the destination. The routes that
    call it and the next translation pass use this information.
    """

    nodes: Nodes = field(default_factory=list)
    jump_kinds: set[str] = field(default_factory=lambda: {"exit", "return"})
    translated_entry_state: FlowState | None = None  # the entry facts it was translated with
    before: FlowState | None = None  # the entry facts found since then
    exit_state: FlowState | None = None
    return_kind: str = ""  # BOOL or INT if a caller uses its return value
    can_be_inlined: bool = False
    has_effect: bool = True
    changes_destination: bool = False  # it may change the Request-URI or the next hop
    initial_values: dict[str, str] = field(default_factory=dict)
    parameters: dict[str, str] = field(default_factory=dict)


@dataclass(slots=True)
class VariableUsage:
    """Usage of a script variable: the routes that read and write it, and its value types."""

    reading_routes: set[str] = field(default_factory=set)
    writing_routes: set[str] = field(default_factory=set)
    value_types: set[str] = field(default_factory=set)
    may_be_none: bool = False  # the script tests it for null
    persists_across_runs: bool = False  # a route may read the value from its own previous run


ResultT = TypeVar("ResultT")


class PreviousPassResults(dict[str, ResultT]):
    """The results of the previous translation pass, by key.

    Every lookup is recorded, so that a route is only translated again if a result it depends on has
    changed.
    """

    def __init__(self, found: dict[str, ResultT]) -> None:
        super().__init__(found)
        self.dependencies: dict[str, ResultT | None] = {}

    def get(self, key: str, default: Any = None) -> Any:
        """Return the value for `key` and record the lookup as a dependency."""
        found = super().get(key)
        self.dependencies[key] = found
        return default if found is None else found

    def have_dependencies_changed(self, asked: dict[str, ResultT | None]) -> bool:
        """Return True if any of the results that a route's translation used has changed since.

        `asked` maps each key that was looked up to the value that was found at the time.
        """
        return any(
            super(PreviousPassResults, self).get(key) != found for key, found in asked.items()
        )


@dataclass(slots=True)
class RouteFunction:
    """State of the route that is currently being translated into a function."""

    name: str
    context: str
    initial_values: dict[str, str] = field(default_factory=dict)
    parameters: dict[str, str] = field(default_factory=dict)
    assigned_variables: set[str] = field(default_factory=set)
    no_gateway_nodes: Nodes | None = None  # code to run if no gateway is free
    # its source statements, until a relay uses them
    no_gateway_statements: list[Statement] = field(default_factory=list)
    continues_without_gateway: bool = False  # the script continues if relay_to() finds no gateway
    inlined_routes: list[str] = field(default_factory=list)
    # Results for the next pass.
    variable_usage: dict[str, VariableUsage] = field(default_factory=dict)
    reached_routes: dict[str, None] = field(default_factory=dict)
    flow_state_by_called_route: dict[str, FlowState] = field(default_factory=dict)
    return_kinds: dict[str, str] = field(default_factory=dict)


@dataclass(slots=True)
class RouteTranslation:
    """The translation of one route, stored with the inputs that it depended on.

    The next translation pass reuses it if none of those inputs has changed.
    """

    function: RouteFunction
    summary: RouteSummary
    entry_state: FlowState | None
    route_dependencies: dict[str, RouteSummary | None]
    variable_dependencies: dict[str, VariableUsage | None]
    report_verdicts: list[tuple[int, int, ReportEntry]]


class TranslationScope:
    """The converter's working state during one pass over a script's routes.

    The translation functions use it to emit Python code, to add notes to the conversion report, and
    to look up what is known about the request and the script's variables at the current statement.
    """

    def __init__(
        self,
        blocks: Mapping[tuple[str, str], RouteBlock],
        defined: Mapping[str, str],
        locations: list[str],
        report: ReportCollector,
        last: TranslationScope | None = None,
    ) -> None:
        self.blocks = blocks
        self.names: dict[tuple[str, str], str] = (
            last.names if last else _route_function_names(blocks)
        )
        self.defined = defined
        self.locations = locations
        self.report = report
        self.previous_routes: PreviousPassResults[RouteSummary] = PreviousPassResults(
            last.route_summaries if last else {}
        )
        self.previous_variables: PreviousPassResults[VariableUsage] = PreviousPassResults(
            last.variable_usage if last else {}
        )
        self.return_kinds: dict[str, str] = last.next_return_kinds if last else {}
        self.next_return_kinds: dict[str, str] = {}
        self.route_summaries: dict[str, RouteSummary] = {}
        self.variable_usage: dict[str, VariableUsage] = {}
        self.translations: dict[str, RouteTranslation] = {}
        self.path = initial_flow_state()
        self.returning = FlowState({})  # flow facts at the current route's returns so far
        self.function = RouteFunction("", REQUEST)
        self.nodes: Nodes = []
        self.above: list[Statement] = []  # earlier statements of the current block
        self.rest: list[Statement] = []  # later statements of the current block
        self.row = 0
        self.last_row = 0
        self.rc: PythonExpression | None = None
        self.failover_statuses: dict[str, set[int]] = last.failover_statuses if last else {}
        # variables whose reads do not count: self-updates and logging
        self.unneeded: set[str] = set()
        self.pass_number: int = last.pass_number + 1 if last else 0
        self.settled: dict[str, str] = last.settled_next if last else {}
        self.settled_next: dict[str, str] = dict(self.settled)
        self.twins: dict[tuple[str, str], str] = last.twins if last else {}
        # routes that may run more than once
        self.repeated: set[str] = last.repeated if last else set()
        self.results: dict[str, PythonExpression] = {}  # return codes saved by `$var(rc) = $rc`
        self.escaping = last._escaping_destinations() if last else frozenset()
        self.calling = ""  # the function whose arguments are being translated
        # depth inside right operands of `and`/`or`, where no line can be emitted
        self.conditional = 0
        self.constants: dict[str, str] = last.constants if last else {}
        # find_password source, by line
        self.passwords: dict[int, str] = last.passwords if last else {}
        self.checks_identity: bool = last.checks_identity if last else False

    def _escaping_destinations(self) -> frozenset[str]:
        """Return the routing variables, such as `targets`, that a route sets for its caller.

        Their values must outlive the generated function, so they are stored in `request.values`.
        """
        found: set[str] = set()
        for key, known in self.route_summaries.items():
            if known.exit_state is not None and key != "route[]":
                before = known.before or FlowState({})
                found |= (
                    known.exit_state.destination_variables | known.exit_state.uri_variables
                ) - (before.destination_variables | before.uri_variables)
                if known.exit_state.armed_failure_routes - before.armed_failure_routes - {""}:
                    found.add("on_failure")
                if key.startswith("route["):
                    found |= _destinations_in(before) & self._destinations_set_by(
                        key, known.exit_state
                    )
        return frozenset(found)

    def _destinations_set_by(self, key: str, after: FlowState) -> set[str]:
        """Return the routing variables, such as `targets`, that a route may leave set."""
        found = set(_SETS.findall(code_on_returning_paths(self.route_summaries[key].nodes)[0])) - {
            "on_failure"
        }
        # arming a failure_route may emit no line
        arms = (
            self.translations[key]
            .function.variable_usage.get("on_failure", VariableUsage())
            .value_types
        )
        return found | (_destinations_in(after) & {"on_failure"} if arms else set())

    # -- implemented by the translator ----------------------------------------------------------

    @abstractmethod
    def translate_block(self, statements: list[Statement]) -> Nodes:
        """Translate a list of statements, up to the first unreachable one."""

    @abstractmethod
    def translate_as_condition(self, value: Expression) -> PythonExpression:
        """Translate an expression used as a condition."""

    @abstractmethod
    def translate_as_value(self, value: Expression) -> PythonExpression:
        """Translate an expression used as a value."""

    @abstractmethod
    def translate_auth_return_code(self, value: Expression) -> PythonExpression | None:
        """Translate an authentication call, such as `www_authorize()`, whose return code is used.

        Return the Python expression for that code, or None if `value` is not an authentication
        call.
        """

    def route_has_effect(self, kind: str, name: str) -> bool:
        """Return True if a route, such as a failure_route, exists and does more than log.

        The route is also marked as reachable, so that it gets translated.
        """
        if (kind, name) not in self.blocks:
            return False
        known = self.previous_routes.get(self.mark_route_reachable(kind, name))
        return known is None or known.has_effect

    def is_variable_assigned(self, name: str) -> bool:
        """Return True if any statement assigns the variable."""
        kept = self.previous_variables.get(name) or self.function.variable_usage.get(name)
        return kept is not None and bool(kept.value_types)

    def is_variable_never_written(self, name: str) -> bool:
        """Return True if no statement assigns the variable, so that a module must provide it."""
        kept = self.previous_variables.get(name)
        return self.pass_number > 0 and kept is not None and not kept.value_types

    def is_variable_read_in_route(self, name: str) -> bool:
        """Return True if this route reads the variable, or any route does if it is shared."""
        kept = self.previous_variables.get(name)
        readers = kept.reading_routes if kept else set()
        return bool(readers) if self.is_variable_shared(name) else self.function.name in readers

    @abstractmethod
    def translate_sht_read(self, base: str, argument: str) -> PythonExpression:
        """Translate a read of the hash table entry `$sht(name=>key)`."""

    @abstractmethod
    def translate_sht_write(self, argument: str, code: PythonExpression) -> None:
        """Translate the hash table assignment `$sht(name=>key) = value`."""

    def mark_route_reachable(self, kind: str, name: str) -> str:
        """Record that the script uses a route, so that the route will be translated too.

        Return the route's key, such as "failure_route[X]".
        """
        key = f"{kind}[{name}]"
        self.function.reached_routes.setdefault(key)
        return key

    def emit_side_effects(self, code: PythonExpression) -> None:
        """Emit a Python expression whose value is unused as a statement of the generated policy.

        Nothing is emitted if the expression has no side effects.
        """
        text = code.text if code.level < NEGATED else code.text.removeprefix("not ")
        missing = re.fullmatch(r"missing\((.*)\)", text)
        if missing:
            self.emit_line(f"raise NotImplementedError({missing[1]})")
        elif not is_side_effect_free(code):
            *before, last = split_outside_brackets(text, (" or ",))
            line = LineNode(re.sub(r"^\((\w+) := (.*)\)$", r"\1 = \2", last.removeprefix(" or ")))
            if not before:
                self.emit_line(line.text)
                return
            test = TRUE
            for each in before:
                test = logical_and(test, negate_expression(_alternative(each.removeprefix(" or "))))
            self.nodes.append(IfNode(test, [line], []))

    def emit_line(self, text: str, note: str = "") -> None:
        """Append a line of Python to the block that is being generated.

        Raise `StatementNeededError` while translating an operand that is only evaluated
        conditionally, such as the right side of `&&`, because no statement can be placed there.
        """
        if self.conditional:
            raise StatementNeededError
        self.nodes.append(LineNode(text, note))

    def narrow_flow_state(self, path: FlowState, test: Expression, holds: bool) -> FlowState:
        """Return what is known about the request inside one branch of an `if` statement.

        `path` is the state before the `if`. The result keeps only the kinds of request for which
        the condition `test` can have the truth value `holds`.
        """
        if self.function.context == REPLY and any(
            isinstance(each, Call) and each.name == "has_totag" for each in walk_expression(test)
        ):
            return path.copy()  # here it tests the response's To tag
        return narrow_state_by_condition(path, test, holds, self.defined)

    @abstractmethod
    def emit_if(self, test: PythonExpression, then: Nodes, other: Nodes) -> None:
        """Emit an `if` statement with the given branches."""

    # -- unsupported constructs -------------------------------------------------------------------

    def build_not_implemented_raise(self, what: str) -> str:
        """Return a `raise NotImplementedError` statement, which results in a 500 response."""
        return (
            "raise "
            f"NotImplementedError({quote_python_string(f'{self.locations[self.row]} {what}')})"
        )

    def report_unsupported(self, what: str, why: str, cost: str = CALLS) -> PythonExpression:
        """Report an unsupported construct and return code that fails the request with 500."""
        short = what if len(what) < 58 else what[:54] + "..."
        self.report.record_verdict(self.row, self.last_row, DECIDE, f"{short}: {why}", cost)
        return PythonExpression(
            f"missing({quote_python_string(f'{self.locations[self.row]} {short}')})", ANY
        )

    def add_report_note(self, text: str, cost: str) -> None:
        """Add a note on the current script statement to the conversion report.

        The note describes a difference in behaviour that the operator must review. `cost` is its
        severity.
        """
        self.report.record_verdict(self.row, self.last_row, DECIDE, text, cost)

    def last_assigned_literal(self, variable: str) -> str | None:
        """Return the string constant that the script has just assigned to a variable, or None.

        Only the assignments directly before the current statement are searched.
        """
        for each in reversed(self.above):
            if not isinstance(each, AssignStatement):
                return None
            said = each.value
            if format_expression(each.target) == variable:
                is_text = isinstance(said, Literal) and said.kind == QUOTED
                return unquote_string_literal(format_expression(said)) if is_text else None
        return None

    # -- variables --------------------------------------------------------------------------------

    def get_variable_usage(self, name: str) -> VariableUsage:
        """Return the current route's usage record for a variable, creating it if needed."""
        return self.function.variable_usage.setdefault(name, VariableUsage())

    def is_variable_read(self, name: str) -> bool:
        """Return True if any route read this script variable in the previous translation pass.

        Also return True if that is not known yet.
        """
        kept = self.previous_variables.get(name)
        return not self.previous_variables or (kept is not None and bool(kept.reading_routes))

    def is_variable_shared(self, name: str) -> bool:
        """Return True if a script variable must be stored in `request.values`.

        That is needed when its value must outlive one call of the generated function.
        """
        if name == "user":
            return False  # every function can get it from the request's credentials
        if name in DESTINATIONS:
            return name in self.escaping
        kept = self.previous_variables.get(name)
        if kept is None:
            return False
        return len(kept.reading_routes | kept.writing_routes) > 1 or (
            kept.persists_across_runs and bool(kept.writing_routes)
        )

    def variable_value_type(self, name: str) -> str:
        """Return a variable's value type, or `ANY` if it has several or may be null."""
        kept = self.previous_variables.get(name)
        kinds = {BYTES if each == "text" else each for each in (kept.value_types if kept else ())}
        kinds -= {"none"}
        return kinds.pop() if len(kinds) == 1 and kept and not kept.may_be_none else ANY

    def is_variable_initialized(self, name: str) -> bool:
        """Return True if a variable has certainly been given a value before this point."""
        kinds = (self.previous_variables.get(name) or self.get_variable_usage(name)).value_types
        return name in self.function.assigned_variables and "none" not in kinds

    def variable_may_be_string(self, name: str) -> bool:
        """Return True if a variable may hold a string."""
        kept = self.previous_variables.get(name)
        return kept is None or bool(kept.value_types & {BYTES, TEXT})

    def is_integer_variable(self, name: str) -> bool:
        """Return True if a variable only ever holds integers."""
        kept = self.previous_variables.get(name)
        return kept is not None and kept.value_types - {"none"} == {INT}

    def is_null_tested(self, name: str) -> bool:
        """Return True if the script tests the variable for null."""
        kept = self.previous_variables.get(name)
        return kept is not None and kept.may_be_none

    def read_variable(self, name: str, is_zero: bool = False) -> PythonExpression:
        """Return the Python code that reads a script variable.

        An unassigned variable reads as empty, or as 0 if `is_zero` is set.
        """
        if name not in self.unneeded:
            self.get_variable_usage(name).reading_routes.add(self.function.name)
        if name not in self.function.assigned_variables and self.function.name in self.repeated:
            self.get_variable_usage(name).persists_across_runs = True
        kind = self.variable_value_type(name)
        empty = {BYTES: 'b""', INT: "0", BOOL: "False"}.get(kind, "None")
        if is_zero and kind != BOOL:
            empty = 'b"0"' if kind == BYTES else "0"
        if self.is_variable_shared(name):
            default = "" if empty == "None" else f", {empty}"
            return PythonExpression(
                f"request.values.get({quote_python_string(name)}{default})", kind
            )
        if name not in self.function.assigned_variables:
            if name in DESTINATIONS and name in self._inherited_destinations():
                self.function.parameters[name] = empty
            else:
                self.function.initial_values.setdefault(name, empty)
        return PythonExpression(name, kind)

    def write_variable(self, name: str, value: PythonExpression) -> None:
        """Emit an assignment to a variable, or only its side effects if it is never read."""
        kept = self.get_variable_usage(name)
        kept.value_types.add("none" if value.text.startswith("missing(") else value.kind)
        if not self.is_variable_read(name):
            if not is_side_effect_free(value):
                self.emit_side_effects(value)
            return
        kept.writing_routes.add(self.function.name)
        kind = self.variable_value_type(name)
        if kind == BYTES or value.kind == TEXT:
            value = as_bytes(value)
        elif kind == INT:
            value = as_int(value)
        self.function.assigned_variables.add(name)
        found = re.fullmatch(r"\((\w+\.first\.get\(.*)\)", value.text)
        place = (
            f"request.values[{quote_python_string(name)}]"
            if self.is_variable_shared(name)
            else name
        )
        self.emit_line(f"{place} = {found[1] if found else value.text}")

    def _inherited_destinations(self) -> set[str]:
        """Return the destination variables that the current route's callers may have set."""
        known = self.previous_routes.get(self.function.name)
        return _destinations_in(known.before) if known and known.before else set()

    def capture_in_variable(self, name: str, value: PythonExpression) -> PythonExpression:
        """Return a Python expression that evaluates `value` and also assigns it to a variable.

        If the script never reads the variable `name`, return `value` unchanged.
        """
        if not self.is_variable_read(name):
            self.get_variable_usage(name).value_types.add(value.kind)
            return value
        kept = self.get_variable_usage(name)
        kept.value_types.add(value.kind)
        kept.writing_routes.add(self.function.name)
        if not self.is_variable_shared(name):
            self.function.assigned_variables.add(name)
            return PythonExpression(f"({name} := {value.text})", value.kind)
        if self.conditional:
            return PythonExpression(
                f"keep(request, {quote_python_string(name)}, {value.text})", value.kind
            )
        self.emit_line(f"{name} = {value.text}")
        self.emit_line(f"request.values[{quote_python_string(name)}] = {name}")
        return PythonExpression(name, value.kind)


def _destinations_in(path: FlowState) -> set[str]:
    """Return the routing variables that may have a value at a point in the script.

    These are the generated variables for the relay targets, next hop, gateways and failure_route.
    """
    return (
        path.destination_variables
        | path.uri_variables
        | ({"on_failure"} if path.armed_failure_routes - {""} else set())
    )


def _alternative(text: str) -> PythonExpression:
    """Convert the source text of one operand of an `or` into a `PythonExpression`.

    The operator precedence is inferred from the text, so that parentheses can be added correctly
    later.
    """
    if len(split_outside_brackets(text, (" and ",))) > 1:
        return PythonExpression(text, BOOL, AND)
    return PythonExpression(
        text, BOOL, NEGATED if text.startswith("not ") else COMPARED if "=" in text else ATOM
    )


HEADERS: Final = "reply_headers"  # variable that collects append_to_reply() headers
# Destination variables, which functions pass as arguments to the functions they call.
DESTINATIONS: Final = ("targets", "next_hop", "gateways", "on_failure")
# Destination after a failed lookup() if the script continues: the Request-URI.
LOOKUP_FAILED: Final = "missed"
_SETS: Final = re.compile(rf'\b({"|".join(DESTINATIONS)})(?:"\])? :?= (?!request\.values\.pop)')
GATEWAY_SELECTION_CALLS: Final = frozenset(
    split_words(
        "ds_select_dst ds_select_domain ds_select ds_select_routes load_balance lb_start"
        " do_routing route_to_carrier route_to_gw"
    )
)
EXTERNAL_LOOKUP_CALLS: Final = frozenset(
    split_words(
        "avp_db_query sql_query sql_xquery sql_pvquery sql_query_one sql_select rest_get"
        " rest_post http_client_query http_query http_client_get http_async_query"
        " http_client_post http_post db_is_user_in is_user_in db_does_uri_exist does_uri_exist"
        " is_subscriber"
    )
)


def _route_function_names(
    blocks: Mapping[tuple[str, str], RouteBlock],
) -> dict[tuple[str, str], str]:
    """Return a unique Python function name for each route."""
    found: dict[tuple[str, str], str] = {}
    for kind, route in sorted(blocks, key=lambda each: each[0] != "route"):
        name = re.sub(r"\W+", "_", route).strip("_").lower()
        before = {"route": "route", "onreply_route": "reply"}.get(kind, kind.partition("_")[0])
        if kind == REPLY_SUBROUTE:
            name = f"{name}_{REPLY_SUBROUTE}"
        if f"{kind}[{route}]" == DEFAULT_REPLY_ROUTE:
            name = "every_reply"
        if not name or name[0].isdigit() or name in RESERVED_NAMES or name in found.values():
            name = f"{before}_{name}".rstrip("_")
        while name in found.values():
            name += "_"
        found[kind, route] = name
    return found


# Names that the generated policy uses itself, so no route or variable may have them.
RESERVED_NAMES: Final = frozenset(
    split_words(
        "request reply outcome way targets next_hop gateways on_failure on_reply on_request"
        " needed reply_headers answer result found phones user server every find_password re"
        " json time ipaddress hashlib base64 os quote unquote parse_uri parse_contacts"
        " part_of address_in target_for uri_with claimed_user contact number_of quotient remainder"
        " field_of header is_within param_of keep missing note noted way_of changed text_of"
        " take_uri uri_of getattr bool bytes dict id int len list str type next iter abs any"
        " isinstance cell_of"
    )
) | set(kwlist)
