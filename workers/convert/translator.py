"""Translates route blocks into functions, statement by statement, using the flow facts."""

from __future__ import annotations

import re
from functools import reduce
from typing import Final, NamedTuple

from workers.convert.assignments import as_result, assign
from workers.convert.called_routes import ANCHOR, call_route
from workers.convert.code import (
    ADDED,
    ANY,
    BOOL,
    FALSE,
    INT,
    TRUE,
    UNFOUND,
    Code,
    as_int,
    is_quiet,
    narrowed,
    opposite,
)
from workers.convert.expressions import ON_ITS_OWN, condition, value_of
from workers.convert.flow_state import Path, beginning
from workers.convert.gateway_selection import (
    ANSWERS_503,
    GOES_ON,
    Choice,
    remark_on,
    remark_on_order,
    with_choices,
    with_fallback,
)
from workers.convert.grammar import (
    Action,
    Assign,
    Binary,
    Block,
    Call,
    Expression,
    If,
    Jump,
    Literal,
    Statement,
    Switch,
    Unary,
    Variable,
    While,
    has_call,
    parts_of,
    text_of,
)
from workers.convert.idioms import (
    anchors,
    asks_for_nat,
    asks_outside,
    asks_result,
    does_unknown,
    is_never_asked,
    loses_nothing,
    refuses,
    with_media,
)
from workers.convert.layout import (
    Fork,
    Leave,
    Line,
    Loop,
    Nodes,
    always_says,
    asks_with_effect,
    closes,
    ends,
    flat,
    goes_through,
    inlined,
    is_log,
    is_short,
    leaves,
    lines_in,
    neat,
    only_logs,
    without_idle_end,
)
from workers.convert.mappings import CALLED, CALLS, COMFORT, SAFETY
from workers.convert.relays import RESOURCE, has_tried_all
from workers.convert.report import CARRIED, DECIDE, IDLE, Entry
from workers.convert.scope import (
    ANSWERED,
    CHOICES,
    DESTINATIONS,
    FAILURE,
    HEADERS,
    MISSED,
    REPLY,
    REQUEST,
    Entangled,
    Function,
    Kept,
    Known,
    Scope,
)
from workers.convert.shared_tables import read_entry, write_entry
from workers.convert.switches import as_conditions
from workers.convert.tokens import NUMBER
from workers.convert.unset import constant_in
from workers.convert.variables import OWN, name_in, parts

HANDLED: Final = {
    "route": REQUEST,
    "branch_route": REQUEST,
    "failure_route": FAILURE,
    "onreply_route": REPLY,
    ANSWERED: REPLY,
}
# `$rc` values of a failed call that returns 1 on success
FAILED: Final = (Code("-1", INT), UNFOUND)


class Breaks(NamedTuple):
    """The flow states at each `break` out of a loop."""

    depth: int  # inlining depth at the loop; in a deeper route, `break` ends that route
    paths: list[Path]


class Translator(Scope):
    """Translates a route block into the node tree of a Python function."""

    loop: Breaks | None = None  # enclosing loop; without one, `break` ends the route
    choices: list[Choice]  # gateway selections in the current block

    # -- routes -------------------------------------------------------------------------------

    def route(self, key: str, block: Block, before: Path | None) -> Known:
        """Translate one route with the entry facts `before` and return its summary."""
        context = HANDLED.get(key.partition("[")[0], REQUEST)
        self.path = before.copy() if before else beginning(acted=context != REQUEST)
        if context == FAILURE:
            self.path.change(failed=True)
        self.function, self.results, self.choices = Function(key, context), {}, []
        if key in self.settled and not self.asked.get(key):
            return self._settled(key, block)
        self.settled_next.pop(key, None)  # a caller now uses its return value
        entered, marks = self.path.copy(), len(self.account.marks)
        self.rc = None
        self.account.mark(
            block.first, block.last, CARRIED, f"routing.py, {key.replace(ANSWERED, 'route', 1)}"
        )
        if block.failure:
            self.row = block.failure.row
            self.account.mark(self.row, self.row, DECIDE, f"syntax error: {block.failure.why}")
            return Known([Line(self.refusal(f"syntax error: {block.failure.why}"))], {"return"})
        self.returning = Path({})
        nodes = neat(self.block(self._returning(key, block.body)))
        self._unrefused()
        nodes = inlined(nodes, (*DESTINATIONS, RESOURCE, HEADERS), flat(nodes))
        if context == REQUEST and key == "route[]" and self.path and not ends(nodes):
            self._silence(nodes, self.path.acted)
        if not self.asked.get(key):
            nodes = without_idle_end(nodes, context != REQUEST or key == "route[]")
        if self.path:
            self.returning = self.returning.joined(self.path)
        lines = [line for line in lines_in(nodes) if not self._is_idle(line)]
        if (
            self.number
            and not self.asked.get(key)
            and set(lines) <= {ANCHOR}
            and (not lines or always_says(nodes, ANCHOR))
            and "exit" not in leaves(nodes)
            and self.returning == entered
            and not any(self.function.keeps.get(each, Kept()).kinds for each in DESTINATIONS)
            and not asks_with_effect(nodes)
            and all(each.verdict != DECIDE for _, _, each in self.account.marks[marks:])
        ):
            self.settled_next[key] = ANCHOR if lines else ""
        found, moves = leaves(nodes), self._moves()
        if not ends(nodes):
            found.add("return")
        return Known(
            nodes=nodes,
            leaves=found,
            entered=entered,
            after=self.returning,
            asked=self.asked.get(key, ""),
            is_short=is_short(nodes),
            is_of_use=bool(lines)
            or asks_with_effect(nodes)
            or (moves and key.startswith("branch_route[")),
            moves=moves,
            initial=self.function.initial,
            parameters=self.function.parameters,
        )

    def _moves(self) -> bool:
        """Return True if the current route, or one it calls, changes the request's destination."""
        if any(self.function.keeps.get(each, Kept()).kinds for each in ("targets", "next_hop")):
            return True
        routes = (key for key in self.function.calls if key.startswith("route["))
        return any((self.known.get(key) or Known()).moves for key in routes)

    def _returning(self, key: str, body: list[Statement]) -> list[Statement]:
        """Make a route's final call its return value if a caller uses that value."""
        last = body[-1] if body and self.asked.get(key) else None
        if not isinstance(last, Action) or not isinstance(last.value, Call):
            return body
        if last.value.name in CHOICES or is_never_asked(last.value.name):
            return body
        back = Jump(last.first, last.last, "return", last.value, comments=last.comments)
        return [*body[:-1], back]

    def _settled(self, key: str, block: Block) -> Known:
        """Return the summary of a route already known to only anchor media or only log."""
        line = self.settled[key]
        self.account.mark(
            block.first,
            block.last,
            CARRIED if line else IDLE,
            "media is always anchored" if line else "only writes to the log",
        )
        return Known(
            [Line(line)] if line else [],
            {"return"},
            self.path,
            None,
            self.path,
            "",
            True,
            bool(line),
        )

    def _is_idle(self, line: str) -> bool:
        """Return True if a line only logs or sets a variable that only this route reads."""
        kept = re.match(r'(?:request\.values\["(\w+)"\]|(\w+)) = (.*)', line)
        if kept and kept[1] != "on_reply" and is_quiet(Code(kept[3])):
            readers = (self.kept.get(kept[1] or kept[2]) or Kept()).readers
            return readers <= {self.function.name}
        return is_log(line)

    def _silence(self, nodes: Nodes, acted: set[bool]) -> None:
        """Append `request.drop()` on the paths where the script ends without a reply or relay."""
        if acted == {False}:
            nodes.append(Line("request.drop()"))
            return
        last = next((each for each in reversed(nodes) if not _is_said(each)), None)
        if acted == {True, False} and isinstance(last, Fork):
            for way, has_acted in zip((last.then, last.other), last.acted, strict=True):
                self._silence(way, has_acted)

    # -- statements ---------------------------------------------------------------------------

    def block(self, statements: list[Statement]) -> Nodes:
        """Translate a list of statements, up to the first unreachable one."""
        outer, self.nodes, self.choices = (self.nodes, self.choices), [], []
        is_main = self.function.name == "route[]" and statements is self.blocks["route", ""].body
        unplaced = self.function.unplaced
        statements = with_choices(statements)
        for at, statement in enumerate(statements):
            self.above, self.rest = statements[:at], statements[at + 1 :]
            if not self.path:
                rest = statements[at:]
                self.account.mark(rest[0].first, rest[-1].last, IDLE, "unreachable")
                break
            self.statement(statement)
        for choice in self.choices:
            remark_on_order(self, choice, not is_main and False in self.path.acted)
        # no gateway selection is pending
        if "gateways" not in self.path.where | self.returning.where:
            self.function.unplaced = unplaced
        made, (self.nodes, self.choices) = self.nodes, outer
        return made

    def statement(self, statement: Statement) -> None:
        """Translate one statement; it emits nothing if the core already does its work."""
        before, rc, row = self.nodes[:], self.rc, (self.row, self.last_row)
        self.row, self.last_row, self.rc = statement.first, statement.last, None
        _STATEMENTS[type(statement)](self, statement, rc)  # type: ignore[operator]
        if [*map(id, self.nodes)] == [*map(id, before)]:
            text = (
                "handled by the core"
                if isinstance(statement, Action | If)
                else "the result is never used"
            )
            self.account.mark(statement.first, statement.last, IDLE, text)
        elif statement.comments:  # the new line may have replaced the previous one
            node = self.nodes[min(len(before), len(self.nodes) - 1)]
            node.comments = statement.comments + node.comments
        self.row, self.last_row = row

    def _action(self, statement: Action, rc: Code | None) -> None:
        value, is_asked = statement.value, asks_result(self.rest)
        is_route = isinstance(value, Call) and value.name == "route"
        if isinstance(value, Call) and is_route:
            if not is_asked:
                call_route(self, value)
                return
            code = call_route(self, value, INT)
        elif is_asked and (proven := self.proven(value)):
            self.rc = proven
            return
        else:
            before = self.path.copy()
            code = self.test(value)
            if is_asked:
                remark_on(self, value)
            elif isinstance(value, Call) and value.name in CHOICES and code == TRUE:
                self.account.mark(self.row, self.last_row, CARRIED, GOES_ON)
            if code != FALSE:
                self._go_on_unfound(value, before)
        if not is_asked and code.text.endswith(" is not None") and self._is_proof(value):
            self.remark("the authentication result is ignored, so every request passes", SAFETY)
            return
        if not is_asked or "missing(" in code.text:
            self.effect(code)
            self._end_unproven(value)
            return
        missed = self.rc or Code("-1", INT)
        if missed not in FAILED:  # the return code is more than success or failure
            self.effect(code)
        elif code in (TRUE, FALSE):
            self.rc = Code("1" if code == TRUE else "-1", INT)
        else:
            if code.text != "result":
                self.line(f"result = {code.text}")
            self.rc = Code("result" if is_route else f"(1 if result else {missed.text})", INT)

    def proven(self, value: Expression) -> Code | None:
        """Translate an authentication call whose return code is used; None for other expressions.

        The emitted code exits if authentication fails, so the return code is always 1.
        """
        if not self._is_proof(value) or self.conditional:
            return None
        code = self.test(value)
        path = self.path.copy()
        self.fork(opposite(code), [Leave("exit")], [])
        self.path = path
        self.account.mark(self.row, self.last_row, CARRIED, "authorize() sends the rejection")
        return Code("1", INT)

    def _is_proof(self, value: Expression) -> bool:
        word = CALLED.get(value.name) if isinstance(value, Call) else None
        return word is not None and "authorize(" in word.ours

    def _end_unproven(self, value: Expression) -> None:
        """Exit after a digest challenge even if the script fails to do so."""
        if not isinstance(value, Call) or value.name not in CHALLENGES:
            return
        route = [self.function.name, *self.function.inlined][-1]
        # its return value is ignored
        is_forgotten = route != "route[]" and not self.asked.get(route)
        back = ("return", "break") if is_forgotten else ()
        jumps = [each for each in self.rest if isinstance(each, Jump)]
        if all(each.kind in back and not self._is_zero(each.value) for each in jumps):
            self.account.mark(self.row, self.last_row, CARRIED, "processing ends here")
            self.exit()

    def _if(self, statement: If, rc: Code | None) -> None:
        test = statement.test
        if self._arms_by_default(statement):
            return
        if asks_for_nat(test) and self._guards_media(statement):
            self._folded([statement], "media is anchored for every call, with or without NAT")
            self.nodes += neat(self.block(with_media(statement)))
            return
        if self._is_choice(test):
            self._choose(statement, rc)
            return
        parts = self._split_before_waiting(statement)
        if parts is not None:
            self._if(parts, rc)
            return
        self.rc = rc
        marks, before, read = len(self.account.marks), self.path.copy(), self._read_so_far()
        code = self.test(test)
        asked = self.account.marks[marks:]
        held_rc, failed_rc = self._results(test, code)
        start, self.rc = self.path, held_rc
        self.path = self.assumed(start, test, True) if code != FALSE else Path({})
        self.unfound_if(test, True, before)
        assigned = self.function.assigned
        self.function.assigned = set(assigned)
        results = dict(self.results)
        then = self._way(code, True, statement.then)
        self.results, results = results, self.results
        mine = self.function.assigned if self.path else None
        self.function.assigned = set(assigned)
        after, self.rc = self.path, failed_rc
        self.path = self.assumed(start, test, False) if code != TRUE else Path({})
        self.unfound_if(test, False, before)
        other = self._way(code, False, statement.other)
        its = self.function.assigned if self.path else mine
        self.function.assigned = (its or set()) & (mine if mine is not None else its or set())
        self._join_results(after, results)
        acted = after.acted, self.path.acted
        self.rc = _rc_behind(statement, (after, self.path), (held_rc, failed_rc))
        self.path = after.joined(self.path) if after or self.path else Path({})
        self._never_taken(statement, code, then, other)
        doing = {line for line in lines_in([*then, *other]) if not is_log(line)}
        may_act = does_unknown(code.text) or any(ON_ITS_OWN in each.text for *_, each in asked)
        acts = may_act or not is_quiet(Code(re.sub(r"missing\(", "(", code.text)))
        is_anchored = doing == {ANCHOR} and all(always_says(way, ANCHOR) for way in (then, other))
        if is_anchored and not acts and goes_through([*then, *other]):
            # both branches anchor media, whatever their flags
            then, other, code = [Line(ANCHOR)], [], TRUE
            self._forget(asked, read)
        if "missing(" in code.text and not may_act and only_logs([*then, *other]):
            # an unsupported test that only guards logging must not fail the request
            then = other = []
        if code in (TRUE, FALSE):
            self.nodes += then if code == TRUE else other
        elif then or other:
            self.fork(code, then, other)
            if isinstance(made := self.nodes[-1], Fork):
                made.acted = acted
        elif acts:
            self.effect(code)
        else:  # nothing depends on the condition
            self._forget(asked, read)

    def _join_results(self, after: Path, results: dict[str, Code]) -> None:
        """Keep only the saved return codes on which both branches of an `if` agree."""
        if after:
            known = self.results if self.path else results
            self.results = {name: each for name, each in results.items() if known.get(name) == each}

    def _never_taken(self, statement: If, code: Code, then: Nodes, other: Nodes) -> None:
        """Report the branch that a constant condition makes unreachable."""
        if code == FALSE and not then:
            self._folded(statement.then, "unreachable, or handled by the core")
        if code == TRUE and not other:
            self._folded(statement.other, "handled by the core")

    def _read_so_far(self) -> set[str]:
        """Return the variables that the current route has read so far."""
        return {name for name, kept in self.function.keeps.items() if kept.readers}

    def _forget(self, asked: list[tuple[int, int, Entry]], read: set[str]) -> None:
        """Undo the report notes and variable reads of a condition that has been removed."""
        self.account.marks = [each for each in self.account.marks if each not in asked]
        for name in self._read_so_far() - read:
            self.function.keeps[name].readers.clear()

    def _arms_by_default(self, statement: If) -> bool:
        """Translate `if (!t_is_set("failure_route")) t_on_failure("X");`; False if it is not
        that.
        """
        test = statement.test.value if isinstance(statement.test, Unary) else None
        if not isinstance(test, Call) or test.name != "t_is_set":
            return False
        if len(statement.then) != 1 or statement.other:
            return False
        action = statement.then[0]
        call = action.value if isinstance(action, Action) else None
        if not isinstance(call, Call) or call.name not in ARMING or not call.arguments:
            return False
        name, fact = text_of(call.arguments[0]).strip("\"'"), ARMING[call.name]
        if not fact:
            if self.does_something("onreply_route", name):
                self.line(
                    f'request.values.setdefault("on_reply", {self.names["onreply_route", name]})'
                )
            return True
        if fact == "failure" and ("failure_route", name) not in self.blocks:
            return True
        if fact == "failure":
            self.path.turn(lambda each: [each._replace(failure=each.failure or name)])
            if self.is_read_here("on_failure"):
                before, value = self.read("on_failure").text, self.names["failure_route", name]
                self.write("on_failure", Code(f"{before} or {value}", ANY))
        else:
            self.path.turn(lambda each: [each._replace(branch=each.branch or name)])
        return True

    def _guards_media(self, statement: If) -> bool:
        """Return True if a condition only decides which calls use the media relay."""
        inside = [*statement.then, *statement.other]
        if isinstance(statement.test, Unary) and all(isinstance(each, Jump) for each in inside):
            inside = self.rest
        is_harmless = self.function.context == REPLY or self._is_for_a_branch()
        jumps = ("return", "break", "exit") if is_harmless else ("return", "break")
        return anchors(inside) and loses_nothing(statement, jumps)

    def _folded(self, statements: list[Statement], why: str) -> None:
        if statements:
            self.account.mark(statements[0].first, statements[-1].last, IDLE, why)

    def fork(self, test: Code, then: Nodes, other: Nodes) -> None:
        """Emit an `if` statement, moving a walrus assignment in its test to a line before it."""
        found = re.fullmatch(r"(not )?\((\w+) := (.*)\)( is (?:not )?None)?", test.text)
        if found and closes(test.text, len(found[1] or "")) == found.end(3):
            self.line(f"{found[2]} = {found[3]}")
            test = Code(f"{found[1] or ''}{found[2]}{found[4] or ''}", test.kind, test.level)
        self.nodes.append(Fork(test, then, other))

    def _results(self, test: Expression, code: Code) -> tuple[Code | None, Code | None]:
        """Return the values of `$rc` when a condition is true and when it is false."""
        asked = test.value if isinstance(test, Unary) and test.sign == "!" else test
        if self.rc is not None:
            then, other = narrowed(self.rc, code), narrowed(self.rc, opposite(code))
            if self.rc in FAILED and _succeeds(test, True):
                then = Code("1", INT)
            if self.rc in FAILED and _succeeds(test, False):
                other = Code("1", INT)
            return then, other
        if not isinstance(asked, Call) or asked.name == "route":
            return None, None
        both_ways = Code("1", INT), Code("-1", INT)
        return both_ways if asked is test else both_ways[::-1]

    def _way(self, code: Code, holds: bool, statements: list[Statement]) -> Nodes:
        """Translate one branch of an `if`; the branch for a failed authorize() always exits."""
        refused = re.search(r"authorize\([^)]*\)\)? is (not )?None", code.text)
        if not (refused and (refused[1] is None) == holds and " or " not in code.text):
            return neat(self.block(statements))
        self.path.change(acted=True)
        nodes = neat(self.block(statements))
        if self.path:
            self.account.mark(self.row, self.row, CARRIED, "processing ends here")
            nodes.append(Leave("exit"))
            self.path = Path({})
        return nodes

    def _go_on_unfound(self, value: Expression, before: Path) -> None:
        """Update the flow facts for a `lookup()` whose result is ignored and may be a failure."""
        found = self.path.copy()
        self.unfound_if(value, False, before)
        self.path = found.joined(self.path)

    def unfound_if(self, test: Expression, holds: bool, before: Path) -> None:
        """Restore the previous destination in the flow facts where `lookup()` has failed."""
        found = has_found(test, holds)
        if found and "targets" in self.path.where:
            self.path = self.path.going(["targets"])
        asks = any(isinstance(each, Call) and each.name == "lookup" for each in parts_of(test))
        if found or not asks or not self.path:
            return
        olds = {
            (fact.where or MISSED, fact.uri) for facts in before.facts.values() for fact in facts
        }
        # `lookup() && x` is false: the lookup may still have succeeded
        perhaps = self.path.copy() if found is None else Path({})
        self.path.turn(
            lambda fact: [fact._replace(where=where, uri=uri) for where, uri in sorted(olds)]
        )
        self.path = self.path.joined(perhaps)

    def _split_before_waiting(self, statement: If) -> If | None:
        """Split `if (a && f(x))` into nested ifs if `f` is an external lookup; else return None."""
        test = statement.test
        if statement.other or not isinstance(test, Binary) or test.sign != "&&":
            return None
        if not asks_outside(test.right):
            return None
        inner = If(statement.first, statement.last, test.right, statement.then, [])
        return If(statement.first, statement.last, test.left, [inner], [])

    # -- gateway selection and its failure handling ---------------------------------------------

    def _is_choice(self, test: Expression) -> bool:
        """Return True if a condition is a gateway selection, possibly negated."""
        inner = test.value if isinstance(test, Unary) and test.sign == "!" else test
        if not isinstance(inner, Call) or inner.name not in CHOICES:
            return False
        return self.function.context != REPLY and not has_tried_all(self, inner)

    def _choose(self, statement: If, rc: Code | None) -> None:
        """Translate `if (!ds_select_dst(...)) {...}`, moving the failure branch after
        relay_to().
        """
        test, found, refused, below = statement.test, statement.then, statement.other, self.rest
        if isinstance(test, Unary):
            test, found, refused = test.value, refused, found
        hops = {each if each == "next_hop" else "" for each in self.path.where}
        self.effect(self.test(test))
        chosen = self.path.copy()
        self.path.turn(lambda fact: [fact._replace(where=each, acted=False) for each in hops])
        start = self.path.copy()
        function = self.function
        before, function.unplaced = function.unplaced, None
        assigned = set(function.assigned)
        none_free, after_none = neat(self.block(refused)), self.path
        inner = function.unplaced
        self.path, function.unplaced, function.assigned = chosen, before, set(assigned)
        made = self._for_gateway(found)
        function.assigned = set(assigned)
        placed = with_fallback(made, none_free)
        is_open = "gateways" in self.path.where
        # the failure branch selects other gateways and continues below
        if is_open and "gateways" in after_none.where:
            path, self.path, function.unplaced = self.path, after_none.copy(), inner
            none_free = [*none_free, *from_relay(neat(self.block(below)))]
            self.path, function.unplaced, function.assigned = path, before, assigned
        elif is_open and False in after_none.acted and (none_free or not refused):
            self.remark(GOES_ON, CALLS)
        at = len(self.nodes)
        self.nodes += placed or made
        if found or not after_none:
            goes_on = bool(placed) and False in after_none.acted
            self.choices.append(Choice(statement.first, at, len(self.nodes), none_free, goes_on))
        if placed:
            self.path = self.path.joined(after_none)
            if is_open and ((refused and not after_none) or "gateways" in after_none.where):
                self._leave_to_relay(none_free, refused)
        elif refused or self.path:
            self._leave_to_relay(none_free, refused)
        else:  # `if (ds_select_dst(...)) return;`: the following code handles the failure
            self.path = start
            self._leave_to_relay(neat(self.block(below)), below)
            self.path = Path({})

    def _for_gateway(self, statements: list[Statement]) -> Nodes:
        """Translate the branch for a successful selection; each relay in it saves its result."""
        function = self.function
        outer = function.unplaced, function.follows
        function.unplaced, function.follows = None, True
        made = neat(self.block(statements))
        function.unplaced, function.follows = outer
        return made

    def _leave_to_relay(self, none_free: Nodes, refused: list[Statement]) -> None:
        """Store the no-gateway code for the following relay, replacing any earlier such code."""
        if flat(self.function.unplaced or []) not in ("", flat(none_free)):
            self._unrefused()
        self.function.unplaced, self.function.refusal = none_free, refused

    def _unrefused(self) -> None:
        """Report no-gateway code that is lost because the relay is in another route."""
        refusal = self.function.refusal
        if not refusal:
            return
        self.account.mark(
            refusal[0].first,
            refusal[-1].last,
            IDLE if refuses(refusal, "503") else DECIDE,
            ANSWERS_503,
            COMFORT if refuses(refusal) else CALLS,
        )

    # -- the other statements -------------------------------------------------------------------

    def _while(self, statement: While, rc: Code | None) -> None:
        outer, assigned, marks = self.loop, self.function.assigned, len(self.account.marks)
        while True:  # iterate until the flow facts at the loop head are stable
            before, self.results = self.path.copy(), {}
            del self.account.marks[marks:]
            self.function.assigned = set(assigned)
            self.loop = loop = Breaks(len(self.function.inlined), [])
            code = self._asked_again(statement.test)
            asked = self.path.copy()
            body = neat(self.block(statement.body))
            self.path = before.joined(self.path)
            if self.path == before:
                break
        self.path, self.results = reduce(Path.joined, loop.paths, asked), {}
        self.loop, self.function.assigned = outer, assigned  # the body may not run at all
        if body or not is_quiet(code):
            self.nodes.append(Loop(code, body))

    def _asked_again(self, test: Expression) -> Code:
        """Translate a loop condition; it is unsupported if it needs a statement before it."""
        nodes = len(self.nodes)
        self.conditional += 1
        try:
            before = self.path.copy()
            code = self.test(test)
            self._go_on_unfound(test, before)
        except Entangled:
            code = TRUE
        finally:
            self.conditional -= 1
        if len(self.nodes) == nodes and not (code == TRUE and has_call(test)):
            return code
        del self.nodes[nodes:]
        return self.missing(text_of(test), "evaluate this condition inside the loop")

    def _switch(self, statement: Switch, rc: Code | None) -> None:
        """Translate a `switch` into a chain of conditions."""
        value = statement.value
        if has_call(value):  # evaluate it only once for all cases
            value = Variable("$var(switched)")
            self.statement(Assign(statement.first, statement.first, value, "=", statement.value))
        named = parts(value.text) if isinstance(value, Variable) else None
        if named and named.base in OWN and (kept := self.results.get(name_in(self, named))):
            value, rc = Variable("$rc"), kept  # saved earlier by `$var(rc) = $rc`
        for each in as_conditions(statement, value):
            self.rc = rc
            self.statement(each)

    def _jump(self, statement: Jump, rc: Code | None) -> None:
        if (
            statement.kind == "break"
            and self.loop
            and self.loop.depth == len(self.function.inlined)
        ):
            self.loop.paths.append(self.path)
            self.nodes.append(Leave("break"))
            self.path = Path({})
            return
        is_over = self.function.name == "route[]" and not self.function.inlined
        given = statement.value
        is_asked = self.function.name in self.asked and not self.function.inlined
        if given and has_call(given) and not is_asked:
            # for its side effects
            self._action(Action(statement.first, statement.last, given), None)
            if not self.path:
                return
        if statement.kind in ("drop", "exit") or self._is_zero(given) or is_over:
            self.exit(statement.kind == "drop")
            return
        if given and _may_be_zero(given):
            rows, zero = (statement.first, statement.last), Literal(NUMBER, "0")
            self._if(If(*rows, Binary("==", given, zero), [Jump(*rows, "exit", None)], []), rc)
        number = self._returned(given) if is_asked else ""
        self.returning = self.returning.joined(self.path)
        self.nodes.append(Leave("return", number))
        self.path = Path({})

    def _is_zero(self, value: Expression | None) -> bool:
        """Return True if a `return` value is the constant 0, which ends the script."""
        return value is not None and constant_in(self, value) == 0

    def _returned(self, value: Expression | None) -> str:
        if value is None:
            return "1" if self.asked[self.function.name] == INT else "True"
        is_call = isinstance(value, Call) and value.name != "route"
        before = self.path.copy()
        code = self.test(value) if is_call else self.value(value)
        self._go_on_unfound(value, before)
        if self.asked[self.function.name] == INT:
            return as_result(code).text if is_call else as_int(code).text
        if is_call:
            return code.text if code.kind == BOOL else f"bool({code.text})"
        if re.fullmatch(r"-?\d+", code.text):
            return str(int(code.text) > 0)
        return f"{as_int(code).within(ADDED)} > 0"

    def exit(self, drops: bool = False) -> None:
        """Translate `exit` or `drop`; a request without a reply or relay is dropped silently."""
        if self._is_for_a_branch():
            if drops:
                self.effect(self.missing("drop", "single branches cannot be dropped", CALLS))
            self.returning = self.returning.joined(self.path)
            self.nodes.append(Leave("return"))
            self.path = Path({})
            return
        if self.function.context == REPLY:
            if drops:
                self.line("reply.drop()")
        else:
            self._silence(self.nodes, self.path.acted)
        self.nodes.append(Leave("exit"))
        self.path = Path({})

    def _is_for_a_branch(self) -> bool:
        """Return True inside a branch_route, where the relay continues even after an exit."""
        routes = [self.function.name, *self.function.inlined]
        return any(each.startswith("branch_route[") for each in routes)

    def _assign(self, statement: Assign, rc: Code | None) -> None:
        self.rc, before = rc, self.path.copy()
        assign(self, statement)
        self._go_on_unfound(statement.value, before)

    # -- expressions ----------------------------------------------------------------------------

    def test(self, value: Expression) -> Code:
        """Translate an expression used as a condition."""
        return condition(self, value)

    def value(self, value: Expression) -> Code:
        """Translate an expression used as a value."""
        return value_of(self, value)

    def read_entry(self, base: str, argument: str) -> Code:
        """Translate a read of the hash table entry `$sht(name=>key)`."""
        return read_entry(self, base, argument)

    def write_entry(self, argument: str, code: Code) -> None:
        """Translate the hash table assignment `$sht(name=>key) = value`."""
        write_entry(self, argument, code)


_STATEMENTS: Final = {
    Action: Translator._action,
    Assign: Translator._assign,
    If: Translator._if,
    Jump: Translator._jump,
    Switch: Translator._switch,
    While: Translator._while,
}


CHALLENGES: Final = ("www_challenge", "proxy_challenge", "auth_challenge")
ARMING: Final = {"t_on_failure": "failure", "t_on_branch": "branch", "t_on_reply": ""}


def has_found(test: Expression, holds: bool) -> bool | None:
    """Return whether lookup() succeeded if `test` evaluates to `holds`; None if unknown."""
    if isinstance(test, Unary) and test.sign == "!":
        return has_found(test.value, not holds)
    if isinstance(test, Call) and test.name == "lookup":
        return holds
    # both operands have that value
    if isinstance(test, Binary) and test.sign == ("&&" if holds else "||"):
        left, right = has_found(test.left, holds), has_found(test.right, holds)
        return left if right is None else right
    return None


def _succeeds(test: Expression, holds: bool) -> bool:
    """Return True if `test` evaluating to `holds` implies that its last call succeeded."""
    if isinstance(test, Unary) and test.sign == "!":
        return _succeeds(test.value, not holds)
    if isinstance(test, Binary) and test.sign == ("&&" if holds else "||"):
        return _succeeds(test.right, holds)
    return holds and isinstance(test, Call) and test.name != "route"


def from_relay(nodes: Nodes) -> Nodes:
    """Drop the nodes before the first relay or jump, which ran before the failed relay."""
    for at, node in enumerate(nodes):
        if isinstance(node, Leave) or re.search(r"relay|gateways", flat([node])):
            return nodes[at:]
    return []


def _rc_behind(
    statement: If, ends: tuple[Path, Path], results: tuple[Code | None, Code | None]
) -> Code | None:
    """Return the value of `$rc` after an `if` if all continuing branches agree, else None."""
    ways = zip(ends, (statement.then, statement.other), results, strict=True)
    left = {None if statements else result for end, statements, result in ways if end}
    return left.pop() if len(left) == 1 else None


def _may_be_zero(value: Expression) -> bool:
    """Return True if a return value is computed at run time and so may be 0."""
    if isinstance(value, Variable):
        named = parts(value.text)
        return named.base in OWN or bool(named.changes)
    return isinstance(value, Binary) and value.sign in "+-*/%" and not has_call(value)


def _is_said(node: object) -> bool:
    return isinstance(node, Line) and is_log(node.text)
