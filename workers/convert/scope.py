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
    Code,
    as_bytes,
    as_int,
    both,
    is_quiet,
    opposite,
    quoted,
    split,
)
from workers.convert.flow_state import Path, assumed, beginning
from workers.convert.grammar import (
    Assign,
    Block,
    Call,
    Expression,
    Literal,
    Statement,
    parts_of,
    text_of,
)
from workers.convert.layout import Fork, Line, Nodes, before_return
from workers.convert.mappings import CALLS, words
from workers.convert.report import DECIDE, Account, Entry
from workers.convert.tokens import TEXT as QUOTED
from workers.convert.tokens import unquoted

REQUEST, REPLY, FAILURE = "request", "reply", "failure"
# Keys in `Scope.constants` for facts about the script as a whole.
KEEPS_REGISTRATIONS = "mid_registrar counts registrations itself"
ADDS_PATH = "mid_registrar adds a Path"
CALLED_BY_PATH = "calls come by the Path that this script adds"
CODECS = "a variable names codecs for rtpengine"
HIDES = "a module hides the sides of all calls"
CALL_ID_PREFIX = "th_callid_prefix of topology_hiding"
KAMAILIO = "the script is Kamailio's"
REWRITES_URI = "ds_select_domain() puts the gateway's host into the Request-URI"
BY_PRIORITY = "ds_select_dst() takes the gateway with the highest priority"
BY_WEIGHT = "ds_select_dst() shares calls by the weights of the gateways"
FROM_LIST = "the sets of dispatcher come from a file, not from a table"
CHANGES_URI = "do_routing() puts the gateway into the Request-URI"
CHANGES_SIDES = "the script changes From or To"
DIALOG_FLAG = "the flag that begins a dialog, dlg_flag"
KNOWS_ROUTE = "the script looks at the Route of new requests"
EVERY_REPLY: Final = "onreply_route[]"  # the default reply route, which needs no arming
ANSWERED = "answered"  # route kind for a plain route called from a reply route


class Entangled(Exception):
    """Raised when a conditionally evaluated operand needs a statement emitted before it."""


@dataclass(slots=True)
class Known:
    """Results of translating a route, used by its callers and by the next pass."""

    nodes: Nodes = field(default_factory=list)
    leaves: set[str] = field(default_factory=lambda: {"exit", "return"})
    entered: Path | None = None  # the entry facts it was translated with
    before: Path | None = None  # the entry facts found since then
    after: Path | None = None
    asked: str = ""  # BOOL or INT if a caller uses its return value
    is_short: bool = False
    is_of_use: bool = True
    moves: bool = False  # it may change the Request-URI or the next hop
    initial: dict[str, str] = field(default_factory=dict)
    parameters: dict[str, str] = field(default_factory=dict)


@dataclass(slots=True)
class Kept:
    """Usage of a script variable: the routes that read and write it, and its value types."""

    readers: set[str] = field(default_factory=set)
    writers: set[str] = field(default_factory=set)
    kinds: set[str] = field(default_factory=set)
    may_be_none: bool = False  # the script tests it for null
    lasts: bool = False  # a route may read the value from its own previous run


Fact = TypeVar("Fact")


class Learned(dict[str, Fact]):
    """Results of the previous pass; records which keys the current route depends on."""

    def __init__(self, found: dict[str, Fact]) -> None:
        super().__init__(found)
        self.asked: dict[str, Fact | None] = {}

    def get(self, key: str, default: Any = None) -> Any:
        """Return the value for `key` and record the lookup as a dependency."""
        found = super().get(key)
        self.asked[key] = found
        return default if found is None else found

    def has_changed(self, asked: dict[str, Fact | None]) -> bool:
        """Return True if any recorded lookup would now give a different value."""
        return any(super(Learned, self).get(key) != found for key, found in asked.items())


@dataclass(slots=True)
class Function:
    """State of the route that is currently being translated into a function."""

    name: str
    context: str
    initial: dict[str, str] = field(default_factory=dict)
    parameters: dict[str, str] = field(default_factory=dict)
    assigned: set[str] = field(default_factory=set)
    unplaced: Nodes | None = None  # code to run if no gateway is free
    # its source statements, until a relay uses them
    refusal: list[Statement] = field(default_factory=list)
    follows: bool = False  # the script continues if relay_to() finds no gateway
    inlined: list[str] = field(default_factory=list)
    # Results for the next pass.
    keeps: dict[str, Kept] = field(default_factory=dict)
    reaches: dict[str, None] = field(default_factory=dict)
    calls: dict[str, Path] = field(default_factory=dict)
    asks: dict[str, str] = field(default_factory=dict)


@dataclass(slots=True)
class Work:
    """A translated route with the inputs it depended on, for reuse in the next pass."""

    function: Function
    known: Known
    before: Path | None
    routes: dict[str, Known | None]
    variables: dict[str, Kept | None]
    marks: list[tuple[int, int, Entry]]


class Scope:
    """State of one translation pass: emitted code, flow facts, variables and route results."""

    def __init__(
        self,
        blocks: Mapping[tuple[str, str], Block],
        defined: Mapping[str, str],
        places: list[str],
        account: Account,
        last: Scope | None = None,
    ) -> None:
        self.blocks = blocks
        self.names: dict[tuple[str, str], str] = last.names if last else names_of(blocks)
        self.defined = defined
        self.places = places
        self.account = account
        self.known: Learned[Known] = Learned(last.found if last else {})
        self.kept: Learned[Kept] = Learned(last.keeping if last else {})
        self.asked: dict[str, str] = last.asked_next if last else {}
        self.asked_next: dict[str, str] = {}
        self.found: dict[str, Known] = {}
        self.keeping: dict[str, Kept] = {}
        self.works: dict[str, Work] = {}
        self.path = beginning()
        self.returning = Path({})  # flow facts at the current route's returns so far
        self.function = Function("", REQUEST)
        self.nodes: Nodes = []
        self.above: list[Statement] = []  # earlier statements of the current block
        self.rest: list[Statement] = []  # later statements of the current block
        self.row = 0
        self.last_row = 0
        self.rc: Code | None = None
        self.tries: dict[str, set[int]] = last.tries if last else {}
        # variables whose reads do not count: self-updates and logging
        self.unneeded: set[str] = set()
        self.number: int = last.number + 1 if last else 0
        self.settled: dict[str, str] = last.settled_next if last else {}
        self.settled_next: dict[str, str] = dict(self.settled)
        self.twins: dict[tuple[str, str], str] = last.twins if last else {}
        # routes that may run more than once
        self.repeated: set[str] = last.repeated if last else set()
        self.results: dict[str, Code] = {}  # return codes saved by `$var(rc) = $rc`
        self.leaking = last.leaks() if last else frozenset()
        self.calling = ""  # the function whose arguments are being translated
        # depth inside right operands of `and`/`or`, where no line can be emitted
        self.conditional = 0
        self.constants: dict[str, str] = last.constants if last else {}
        # find_password source, by line
        self.passwords: dict[int, str] = last.passwords if last else {}
        self.checks_identity: bool = last.checks_identity if last else False

    def leaks(self) -> frozenset[str]:
        """Return the destination variables that a called route sets for its caller."""
        found: set[str] = set()
        for key, known in self.found.items():
            if known.after is not None and key != "route[]":
                before = known.before or Path({})
                found |= (known.after.where | known.after.uris) - (before.where | before.uris)
                if known.after.failures - before.failures - {""}:
                    found.add("on_failure")
                if key.startswith("route["):
                    found |= _chosen(before) & self._chosen_anew(key, known.after)
        return frozenset(found)

    def _chosen_anew(self, key: str, after: Path) -> set[str]:
        """Return the destination variables that a route may have set when it returns."""
        found = set(_SETS.findall(before_return(self.found[key].nodes)[0])) - {"on_failure"}
        # arming a failure_route may emit no line
        arms = self.works[key].function.keeps.get("on_failure", Kept()).kinds
        return found | (_chosen(after) & {"on_failure"} if arms else set())

    # -- implemented by the translator ----------------------------------------------------------

    @abstractmethod
    def block(self, statements: list[Statement]) -> Nodes:
        """Translate a list of statements, up to the first unreachable one."""

    @abstractmethod
    def test(self, value: Expression) -> Code:
        """Translate an expression used as a condition."""

    @abstractmethod
    def value(self, value: Expression) -> Code:
        """Translate an expression used as a value."""

    @abstractmethod
    def proven(self, value: Expression) -> Code | None:
        """Translate an authentication call into its return code; None for other expressions."""

    def does_something(self, kind: str, name: str) -> bool:
        """Return True if an armed route exists and does more than log."""
        if (kind, name) not in self.blocks:
            return False
        known = self.known.get(self.reach(kind, name))
        return known is None or known.is_of_use

    def is_kept(self, name: str) -> bool:
        """Return True if any statement assigns the variable."""
        kept = self.kept.get(name) or self.function.keeps.get(name)
        return kept is not None and bool(kept.kinds)

    def is_never_written(self, name: str) -> bool:
        """Return True if no statement assigns the variable, so that a module must provide it."""
        kept = self.kept.get(name)
        return self.number > 0 and kept is not None and not kept.kinds

    def is_read_here(self, name: str) -> bool:
        """Return True if this route reads the variable, or any route does if it is shared."""
        kept = self.kept.get(name)
        readers = kept.readers if kept else set()
        return bool(readers) if self.is_shared(name) else self.function.name in readers

    @abstractmethod
    def read_entry(self, base: str, argument: str) -> Code:
        """Translate a read of the hash table entry `$sht(name=>key)`."""

    @abstractmethod
    def write_entry(self, argument: str, code: Code) -> None:
        """Translate the hash table assignment `$sht(name=>key) = value`."""

    def reach(self, kind: str, name: str) -> str:
        """Mark a called or armed route for translation and return its key."""
        key = f"{kind}[{name}]"
        self.function.reaches.setdefault(key)
        return key

    def effect(self, code: Code) -> None:
        """Emit an expression as a statement if it has side effects."""
        text = code.text if code.level < NEGATED else code.text.removeprefix("not ")
        missing = re.fullmatch(r"missing\((.*)\)", text)
        if missing:
            self.line(f"raise NotImplementedError({missing[1]})")
        elif not is_quiet(code):
            *before, last = split(text, (" or ",))
            line = Line(re.sub(r"^\((\w+) := (.*)\)$", r"\1 = \2", last.removeprefix(" or ")))
            if not before:
                self.line(line.text)
                return
            test = TRUE
            for each in before:
                test = both(test, opposite(_alternative(each.removeprefix(" or "))))
            self.nodes.append(Fork(test, [line], []))

    def line(self, text: str, note: str = "") -> None:
        """Append a line to the current block; raise `Entangled` inside a conditional operand."""
        if self.conditional:
            raise Entangled
        self.nodes.append(Line(text, note))

    def assumed(self, path: Path, test: Expression, holds: bool) -> Path:
        """Return `path` narrowed to the requests for which `test` can evaluate to `holds`."""
        if self.function.context == REPLY and any(
            isinstance(each, Call) and each.name == "has_totag" for each in parts_of(test)
        ):
            return path.copy()  # here it tests the response's To tag
        return assumed(path, test, holds, self.defined)

    @abstractmethod
    def fork(self, test: Code, then: Nodes, other: Nodes) -> None:
        """Emit an `if` statement with the given branches."""

    # -- unsupported constructs -------------------------------------------------------------------

    def refusal(self, what: str) -> str:
        """Return a `raise NotImplementedError` statement, which results in a 500 response."""
        return f"raise NotImplementedError({quoted(f'{self.places[self.row]} {what}')})"

    def missing(self, what: str, why: str, cost: str = CALLS) -> Code:
        """Report an unsupported construct and return code that fails the request with 500."""
        short = what if len(what) < 58 else what[:54] + "..."
        self.account.mark(self.row, self.last_row, DECIDE, f"{short}: {why}", cost)
        return Code(f"missing({quoted(f'{self.places[self.row]} {short}')})", ANY)

    def remark(self, text: str, cost: str) -> None:
        """Add a report note on the current statement about a difference that needs a decision."""
        self.account.mark(self.row, self.last_row, DECIDE, text, cost)

    def text_above(self, variable: str) -> str | None:
        """Return the string literal that the directly preceding assignments gave a variable, or
        None.
        """
        for each in reversed(self.above):
            if not isinstance(each, Assign):
                return None
            said = each.value
            if text_of(each.target) == variable:
                is_text = isinstance(said, Literal) and said.kind == QUOTED
                return unquoted(text_of(said)) if is_text else None
        return None

    # -- variables --------------------------------------------------------------------------------

    def keep(self, name: str) -> Kept:
        """Return the current route's usage record for a variable, creating it if needed."""
        return self.function.keeps.setdefault(name, Kept())

    def is_read(self, name: str) -> bool:
        """Return True if any route read the variable in the previous pass, or if that is
        unknown.
        """
        kept = self.kept.get(name)
        return not self.kept or (kept is not None and bool(kept.readers))

    def is_shared(self, name: str) -> bool:
        """Return True if a variable outlives one function call and must be in request.values."""
        if name == "user":
            return False  # every function can get it from the request's credentials
        if name in DESTINATIONS:
            return name in self.leaking
        kept = self.kept.get(name)
        if kept is None:
            return False
        return len(kept.readers | kept.writers) > 1 or (kept.lasts and bool(kept.writers))

    def kind_of(self, name: str) -> str:
        """Return a variable's value type, or `ANY` if it has several or may be null."""
        kept = self.kept.get(name)
        kinds = {BYTES if each == "text" else each for each in (kept.kinds if kept else ())}
        kinds -= {"none"}
        return kinds.pop() if len(kinds) == 1 and kept and not kept.may_be_none else ANY

    def has_value(self, name: str) -> bool:
        """Return True if a variable has certainly been given a value before this point."""
        kinds = (self.kept.get(name) or self.keep(name)).kinds
        return name in self.function.assigned and "none" not in kinds

    def is_text(self, name: str) -> bool:
        """Return True if a variable may hold a string."""
        kept = self.kept.get(name)
        return kept is None or bool(kept.kinds & {BYTES, TEXT})

    def is_number(self, name: str) -> bool:
        """Return True if a variable only ever holds integers."""
        kept = self.kept.get(name)
        return kept is not None and kept.kinds - {"none"} == {INT}

    def knows_null(self, name: str) -> bool:
        """Return True if the script tests the variable for null."""
        kept = self.kept.get(name)
        return kept is not None and kept.may_be_none

    def read(self, name: str, is_zero: bool = False) -> Code:
        """Return the code that reads a variable; unassigned it is empty, or 0 with `is_zero`."""
        if name not in self.unneeded:
            self.keep(name).readers.add(self.function.name)
        if name not in self.function.assigned and self.function.name in self.repeated:
            self.keep(name).lasts = True
        kind = self.kind_of(name)
        empty = {BYTES: 'b""', INT: "0", BOOL: "False"}.get(kind, "None")
        if is_zero and kind != BOOL:
            empty = 'b"0"' if kind == BYTES else "0"
        if self.is_shared(name):
            default = "" if empty == "None" else f", {empty}"
            return Code(f"request.values.get({quoted(name)}{default})", kind)
        if name not in self.function.assigned:
            if name in DESTINATIONS and name in self.entering():
                self.function.parameters[name] = empty
            else:
                self.function.initial.setdefault(name, empty)
        return Code(name, kind)

    def write(self, name: str, value: Code) -> None:
        """Emit an assignment to a variable, or only its side effects if it is never read."""
        kept = self.keep(name)
        kept.kinds.add("none" if value.text.startswith("missing(") else value.kind)
        if not self.is_read(name):
            if not is_quiet(value):
                self.effect(value)
            return
        kept.writers.add(self.function.name)
        kind = self.kind_of(name)
        if kind == BYTES or value.kind == TEXT:
            value = as_bytes(value)
        elif kind == INT:
            value = as_int(value)
        self.function.assigned.add(name)
        found = re.fullmatch(r"\((\w+\.first\.get\(.*)\)", value.text)
        place = f"request.values[{quoted(name)}]" if self.is_shared(name) else name
        self.line(f"{place} = {found[1] if found else value.text}")

    def entering(self) -> set[str]:
        """Return the destination variables that the current route's callers may have set."""
        known = self.known.get(self.function.name)
        return _chosen(known.before) if known and known.before else set()

    def given(self, name: str, value: Code) -> Code:
        """Return code that evaluates `value` and also stores it in `name` if that is read later."""
        if not self.is_read(name):
            self.keep(name).kinds.add(value.kind)
            return value
        kept = self.keep(name)
        kept.kinds.add(value.kind)
        kept.writers.add(self.function.name)
        if not self.is_shared(name):
            self.function.assigned.add(name)
            return Code(f"({name} := {value.text})", value.kind)
        if self.conditional:
            return Code(f"keep(request, {quoted(name)}, {value.text})", value.kind)
        self.line(f"{name} = {value.text}")
        self.line(f"request.values[{quoted(name)}] = {name}")
        return Code(name, value.kind)


def _chosen(path: Path) -> set[str]:
    """Return the destination variables that may be set in a flow state."""
    return path.where | path.uris | ({"on_failure"} if path.failures - {""} else set())


def _alternative(text: str) -> Code:
    """Wrap the text of one `or` operand in a `Code` with the right precedence."""
    if len(split(text, (" and ",))) > 1:
        return Code(text, BOOL, AND)
    return Code(
        text, BOOL, NEGATED if text.startswith("not ") else COMPARED if "=" in text else ATOM
    )


HEADERS: Final = "reply_headers"  # variable that collects append_to_reply() headers
# Destination variables, which functions pass as arguments to the functions they call.
DESTINATIONS: Final = ("targets", "next_hop", "gateways", "on_failure")
# Destination after a failed lookup() if the script continues: the Request-URI.
MISSED: Final = "missed"
_SETS: Final = re.compile(rf'\b({"|".join(DESTINATIONS)})(?:"\])? :?= (?!request\.values\.pop)')
CHOICES: Final = frozenset(
    words(
        "ds_select_dst ds_select_domain ds_select ds_select_routes load_balance lb_start"
        " do_routing route_to_carrier route_to_gw"
    )
)
OUTSIDE: Final = frozenset(
    words(
        "avp_db_query sql_query sql_xquery sql_pvquery sql_query_one sql_select rest_get"
        " rest_post http_client_query http_query http_client_get http_async_query"
        " http_client_post http_post db_is_user_in is_user_in db_does_uri_exist does_uri_exist"
        " is_subscriber"
    )
)


def names_of(blocks: Mapping[tuple[str, str], Block]) -> dict[tuple[str, str], str]:
    """Return a unique Python function name for each route."""
    found: dict[tuple[str, str], str] = {}
    for kind, route in sorted(blocks, key=lambda each: each[0] != "route"):
        name = re.sub(r"\W+", "_", route).strip("_").lower()
        before = {"route": "route", "onreply_route": "reply"}.get(kind, kind.partition("_")[0])
        if kind == ANSWERED:
            name = f"{name}_{ANSWERED}"
        if f"{kind}[{route}]" == EVERY_REPLY:
            name = "every_reply"
        if not name or name[0].isdigit() or name in TAKEN or name in found.values():
            name = f"{before}_{name}".rstrip("_")
        while name in found.values():
            name += "_"
        found[kind, route] = name
    return found


# Names that the generated policy uses itself, so no route or variable may have them.
TAKEN: Final = frozenset(
    words(
        "request reply outcome way targets next_hop gateways on_failure on_reply on_request"
        " needed reply_headers answer result found phones user server every find_password re"
        " json time ipaddress hashlib base64 os quote unquote parse_uri parse_contacts"
        " part_of address_in target_for uri_with claimed_user contact number_of quotient remainder"
        " field_of header is_within param_of keep missing note noted way_of changed text_of"
        " take_uri uri_of getattr bool bytes dict id int len list str type next iter abs any"
        " isinstance cell_of"
    )
) | set(kwlist)
