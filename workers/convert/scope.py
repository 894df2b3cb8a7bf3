"""What the translation of one place knows: the route, the request so far, the variables."""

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
# Notes among the constants: what the whole script says somewhere.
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
EVERY_REPLY: Final = "onreply_route[]"  # nobody has to arm it
ANSWERED = "answered"  # the kind of a route that a reply's route calls


class Entangled(Exception):
    """A part of a condition needs a line before it, and must not always be asked."""


@dataclass(slots=True)
class Known:
    """What the last pass has found out about a route."""

    nodes: Nodes = field(default_factory=list)
    leaves: set[str] = field(default_factory=lambda: {"exit", "return"})
    entered: Path | None = None  # what it has been translated for
    before: Path | None = None  # what has been found to come in since
    after: Path | None = None
    asked: str = ""  # BOOL or INT where a caller looks at what it returns
    is_short: bool = False
    is_of_use: bool = True
    moves: bool = False  # it may give the request another Request-URI or next hop
    initial: dict[str, str] = field(default_factory=dict)
    parameters: dict[str, str] = field(default_factory=dict)


@dataclass(slots=True)
class Kept:
    """A variable of the script: who writes and who reads it, and what it holds."""

    readers: set[str] = field(default_factory=set)
    writers: set[str] = field(default_factory=set)
    kinds: set[str] = field(default_factory=set)
    may_be_none: bool = False  # somebody asks whether it has a value at all
    lasts: bool = False  # a route may read what it has left there the last time


Fact = TypeVar("Fact")


class Learned(dict[str, Fact]):
    """What the last pass has found out, with what the route at hand has asked for."""

    def __init__(self, found: dict[str, Fact]) -> None:
        super().__init__(found)
        self.asked: dict[str, Fact | None] = {}

    def get(self, key: str, default: Any = None) -> Any:
        """A fact; whoever has asked has to look again when it changes."""
        found = super().get(key)
        self.asked[key] = found
        return default if found is None else found

    def has_changed(self, asked: dict[str, Fact | None]) -> bool:
        """Whether another answer would be given to what was asked for."""
        return any(super(Learned, self).get(key) != found for key, found in asked.items())


@dataclass(slots=True)
class Function:
    """The route that is being translated."""

    name: str
    context: str
    initial: dict[str, str] = field(default_factory=dict)
    parameters: dict[str, str] = field(default_factory=dict)
    assigned: set[str] = field(default_factory=set)
    unplaced: Nodes | None = None  # what is done when no gateway is free
    refusal: list[Statement] = field(default_factory=list)  # the same, if no relay knows of it
    follows: bool = False  # the script goes on if relay_to() finds no gateway
    inlined: list[str] = field(default_factory=list)
    # What it tells the next pass.
    keeps: dict[str, Kept] = field(default_factory=dict)
    reaches: dict[str, None] = field(default_factory=dict)
    calls: dict[str, Path] = field(default_factory=dict)
    asks: dict[str, str] = field(default_factory=dict)


@dataclass(slots=True)
class Work:
    """A translated route, and all that it has come of."""

    function: Function
    known: Known
    before: Path | None
    routes: dict[str, Known | None]
    variables: dict[str, Kept | None]
    marks: list[tuple[int, int, Entry]]


class Scope:
    """One pass over all routes that are reached; the next one knows what this has found out."""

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
        self.returning = Path({})  # what is known where the route at hand has returned so far
        self.function = Function("", REQUEST)
        self.nodes: Nodes = []
        self.above: list[Statement] = []  # in this block
        self.rest: list[Statement] = []  # and below
        self.row = 0
        self.last_row = 0
        self.rc: Code | None = None
        self.tries: dict[str, set[int]] = last.tries if last else {}
        self.unneeded: set[str] = set()  # what is read for its own sake, or for the log
        self.number: int = last.number + 1 if last else 0
        self.settled: dict[str, str] = last.settled_next if last else {}
        self.settled_next: dict[str, str] = dict(self.settled)
        self.twins: dict[tuple[str, str], str] = last.twins if last else {}
        self.repeated: set[str] = last.repeated if last else set()  # routes that may run again
        self.results: dict[str, Code] = {}  # what `$var(rc) = $rc` has kept
        self.leaking = last.leaks() if last else frozenset()
        self.calling = ""  # the function whose arguments are looked at
        self.conditional = 0  # within the second half of an `and`, where no line can go before
        self.constants: dict[str, str] = last.constants if last else {}
        self.passwords: dict[int, str] = last.passwords if last else {}  # find_password, by line
        self.checks_identity: bool = last.checks_identity if last else False

    def leaks(self) -> frozenset[str]:
        """The destinations that a function has chosen for its caller."""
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
        """The destinations that a function may have set when it returns."""
        found = set(_SETS.findall(before_return(self.found[key].nodes)[0])) - {"on_failure"}
        arms = self.works[key].function.keeps.get("on_failure", Kept()).kinds  # without a line
        return found | (_chosen(after) & {"on_failure"} if arms else set())

    # -- what the translator does ---------------------------------------------------------------

    @abstractmethod
    def block(self, statements: list[Statement]) -> Nodes:
        """Statements one after another, as far as they are reached."""

    @abstractmethod
    def test(self, value: Expression) -> Code:
        """A condition."""

    @abstractmethod
    def value(self, value: Expression) -> Code:
        """What an expression gives."""

    @abstractmethod
    def proven(self, value: Expression) -> Code | None:
        """What a question for a password has returned, if it is one."""

    def does_something(self, kind: str, name: str) -> bool:
        """Whether an armed route does more than write to the log."""
        if (kind, name) not in self.blocks:
            return False
        known = self.known.get(self.reach(kind, name))
        return known is None or known.is_of_use

    def is_kept(self, name: str) -> bool:
        """Whether any line has given a variable a value."""
        kept = self.kept.get(name) or self.function.keeps.get(name)
        return kept is not None and bool(kept.kinds)

    def is_never_written(self, name: str) -> bool:
        """Whether a variable must come from a module, for no line gives it a value."""
        kept = self.kept.get(name)
        return self.number > 0 and kept is not None and not kept.kinds

    def is_read_here(self, name: str) -> bool:
        """Whether this function reads a variable, or any does if all share it."""
        kept = self.kept.get(name)
        readers = kept.readers if kept else set()
        return bool(readers) if self.is_shared(name) else self.function.name in readers

    @abstractmethod
    def read_entry(self, base: str, argument: str) -> Code:
        """`$sht(name=>key)`."""

    @abstractmethod
    def write_entry(self, argument: str, code: Code) -> None:
        """`$sht(name=>key) = value`."""

    def reach(self, kind: str, name: str) -> str:
        """A route that is called or armed: it will be translated as well."""
        key = f"{kind}[{name}]"
        self.function.reaches.setdefault(key)
        return key

    def effect(self, code: Code) -> None:
        """Have something done for its own sake."""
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
        """One more line of the function."""
        if self.conditional:
            raise Entangled
        self.nodes.append(Line(text, note))

    def assumed(self, path: Path, test: Expression, holds: bool) -> Path:
        """Those requests for which a condition holds, as far as it says anything of them."""
        if self.function.context == REPLY and any(
            isinstance(each, Call) and each.name == "has_totag" for each in parts_of(test)
        ):
            return path.copy()  # it asks for the To tag of the answer
        return assumed(path, test, holds, self.defined)

    @abstractmethod
    def fork(self, test: Code, then: Nodes, other: Nodes) -> None:
        """A condition."""

    # -- what cannot be carried over --------------------------------------------------------------

    def refusal(self, what: str) -> str:
        """A statement that gives the caller a 500."""
        return f"raise NotImplementedError({quoted(f'{self.places[self.row]} {what}')})"

    def missing(self, what: str, why: str, cost: str = CALLS) -> Code:
        """In place of what sipherd does not have: it refuses, and the report names it."""
        short = what if len(what) < 58 else what[:54] + "..."
        self.account.mark(self.row, self.last_row, DECIDE, f"{short}: {why}", cost)
        return Code(f"missing({quoted(f'{self.places[self.row]} {short}')})", ANY)

    def remark(self, text: str, cost: str) -> None:
        """What differs and has to be looked at."""
        self.account.mark(self.row, self.last_row, DECIDE, text, cost)

    def text_above(self, variable: str) -> str | None:
        """The text that a line just above has put into a variable."""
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
        """What is known of a variable in this pass."""
        return self.function.keeps.setdefault(name, Kept())

    def is_read(self, name: str) -> bool:
        """Whether anybody reads a variable, as far as the last pass could see."""
        kept = self.kept.get(name)
        return not self.kept or (kept is not None and bool(kept.readers))

    def is_shared(self, name: str) -> bool:
        """Whether several functions or calls use it, so that it has to live in request.values."""
        if name == "user":
            return False  # the credentials of the request say it everywhere
        if name in DESTINATIONS:
            return name in self.leaking
        kept = self.kept.get(name)
        if kept is None:
            return False
        return len(kept.readers | kept.writers) > 1 or (kept.lasts and bool(kept.writers))

    def kind_of(self, name: str) -> str:
        """What a variable holds: numbers, truths, or texts if it ever holds one."""
        kept = self.kept.get(name)
        kinds = {BYTES if each == "text" else each for each in (kept.kinds if kept else ())}
        kinds -= {"none"}
        return kinds.pop() if len(kinds) == 1 and kept and not kept.may_be_none else ANY

    def has_value(self, name: str) -> bool:
        """Whether a variable must have got a value before this place."""
        kinds = (self.kept.get(name) or self.keep(name)).kinds
        return name in self.function.assigned and "none" not in kinds

    def is_text(self, name: str) -> bool:
        """Whether a variable ever holds a text."""
        kept = self.kept.get(name)
        return kept is None or bool(kept.kinds & {BYTES, TEXT})

    def is_number(self, name: str) -> bool:
        """Whether a variable holds numbers alone."""
        kept = self.kept.get(name)
        return kept is not None and kept.kinds - {"none"} == {INT}

    def knows_null(self, name: str) -> bool:
        """Whether somebody asks if a variable has a value at all."""
        kept = self.kept.get(name)
        return kept is not None and kept.may_be_none

    def read(self, name: str, is_zero: bool = False) -> Code:
        """The value of a variable; until it gets one it is nothing, or 0."""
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
        """Give a variable a value, if anybody reads it."""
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
        """What callers may have chosen already."""
        known = self.known.get(self.function.name)
        return _chosen(known.before) if known and known.before else set()

    def given(self, name: str, value: Code) -> Code:
        """A result that others may look at later."""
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
    """The destinations that may have been chosen on the way to a place."""
    return path.where | path.uris | ({"on_failure"} if path.failures - {""} else set())


def _alternative(text: str) -> Code:
    """One of the things that `or` joins."""
    if len(split(text, (" and ",))) > 1:
        return Code(text, BOOL, AND)
    return Code(
        text, BOOL, NEGATED if text.startswith("not ") else COMPARED if "=" in text else ATOM
    )


HEADERS: Final = "reply_headers"  # what append_to_reply() has said
# Where a request goes: functions hand these on to those that they call.
DESTINATIONS: Final = ("targets", "next_hop", "gateways", "on_failure")
# Where lookup() has found nobody, and the script goes on: to the Request-URI.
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
    """Each route's name as Python has names; none twice."""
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


# What a policy uses itself: neither a route nor a variable is called so.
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
