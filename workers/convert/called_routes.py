"""Translation of routes that are called or armed, as function calls or inline code."""

from __future__ import annotations

import re
from typing import Final

from workers.convert.arguments import argument
from workers.convert.code import BOOL, COMPARED, INT, NEGATED, TRUE, Code, both, either, quoted
from workers.convert.flow_state import Fact, Key, Path
from workers.convert.grammar import Call, text_of
from workers.convert.layout import Fork, Leave, Line, Nodes, leaves, lines_in, neat
from workers.convert.mappings import CALLS
from workers.convert.matching import method_in
from workers.convert.scope import ANSWERED, REPLY, REQUEST, Known, Scope

ANCHOR: Final = "request.anchor_media()"
NEW_CALL: Final = ("INVITE", False)


def after_relay(scope: Scope, name: str, unplaced: Nodes | None) -> None:
    """Emit the code after a relay: the armed failure_route, if the relay failed."""
    if unplaced:
        scope.nodes.append(Fork(Code(f"not {name}.tried", BOOL, NEGATED), unplaced, []))
    failed = Code(f"{name}.status >= 300", BOOL, COMPARED)
    armed: dict[str, set[Key]] = {}
    for key, facts in scope.path.facts.items():
        routes = {_useful(scope, fact.failure) for fact in facts}
        armed.setdefault(routes.pop() if len(routes) == 1 else "?", set()).add(key)
    if "?" in armed:  # on_failure covers all requests, so one condition and one call suffice
        armed = {"?": set(scope.path.facts)}
    for route, keys in sorted(armed.items()):
        if not route:
            continue
        test = both(_for_those(scope, keys), failed)
        if route == "?":
            called = taken(scope, "on_failure")
            test = both(test, Code(called))
            text = f"{called}(request, {name})"
        else:
            _tell_uri(scope, f"failure_route[{route}]", keys)
            text = _text_of_call(scope, f"failure_route[{route}]", "failure_route", route, name)
        scope.nodes.append(Fork(test, [Line(text)], []))


def _tell_uri(scope: Scope, key: str, keys: set[Key]) -> None:
    """Record that a failure_route still sees the Request-URI that lookup() set."""
    seen = Path({each: scope.path.facts[each] for each in keys})
    seen.turn(lambda fact: [Fact(where=fact.uri, uri=fact.uri, acted=True)])
    calls = scope.function.calls
    calls[key] = calls[key].joined(seen) if key in calls else seen


def taken(scope: Scope, name: str) -> str:
    """Return the code that reads a value set for the next relay, consuming it if it is shared."""
    code = scope.read(name)
    if not scope.is_shared(name):
        return code.text
    default = code.text.rpartition(", ")[2].rstrip(")") if ", " in code.text else "None"
    scope.line(f"{name} = request.values.pop({quoted(name)}, {default})")
    return name


def branch_routes(scope: Scope) -> None:
    """Emit the code of the armed branch_routes before the relay."""
    armed: dict[str, set[Key]] = {}
    coming = dict(scope.path.facts)
    for key, facts in coming.items():
        for fact in facts:
            armed.setdefault(fact.branch, set()).add(key)
    for name, keys in sorted(armed.items()):
        if not name or not scope.does_something("branch_route", name):
            continue
        outer, scope.nodes = scope.nodes, []
        route, calls = scope.reach("branch_route", name), scope.function.calls
        moves = (scope.known.get(route) or Known()).moves
        if moves or not _write_out(scope, route, "branch_route", name):
            before = calls.get(route)
            seen = Path({key: coming[key] for key in keys})
            seen.turn(lambda fact: [Fact(uri=fact.uri)])  # the Request-URI is the branch target's
            calls[route] = before.joined(seen) if before else seen
            if moves:
                _move_branches(scope, name, keys)
            else:
                scope.line(_text_of_call(scope, route, "branch_route", name), "for each branch")
        made, scope.nodes = scope.nodes, outer
        if set(lines_in(made)) == {ANCHOR}:  # media anchoring only applies to new calls
            if NEW_CALL in keys and any(not fact.branch for fact in coming[NEW_CALL]):
                scope.remark(f"media is anchored even without branch_route[{name}]", CALLS)
            scope.nodes += [each for each in made if ANCHOR not in lines_in(scope.nodes)]
            continue
        if any(fact.branch != name for key in keys for fact in coming[key]):
            scope.remark(f"branch_route[{name}] is not always armed here", CALLS)
        test = _for_those(scope, keys)
        scope.nodes += made if test == TRUE else [Fork(test, made, [])]


def _move_branches(scope: Scope, name: str, keys: set[Key]) -> None:
    """Inline a branch_route that changes the destination, so that the relay uses it."""
    key, assigned = f"branch_route[{name}]", set(scope.function.assigned)
    others = scope.path.only(lambda each: each not in keys)
    scope.path = scope.path.only(lambda each: each in keys)
    if "targets" in scope.path.where:
        scope.remark(f"{key} changes the destination: runs once, not per branch", CALLS)
    if key in scope.function.inlined or not _in_place(scope, key, "branch_route", name):
        scope.effect(scope.missing(key, "it changes a branch's destination but may exit first"))
    scope.path = scope.path.joined(others)
    if others:
        scope.function.assigned = assigned


def _for_those(scope: Scope, keys: set[Key]) -> Code:
    """Build a condition that is true for exactly the request kinds in `keys`."""
    if keys == set(scope.path.facts):
        return TRUE
    methods, ups = {method for method, _ in keys}, {up for _, up in keys}
    if keys != {key for key in scope.path.facts if key[0] in methods and key[1] in ups}:
        new, in_dialog = ({key for key in keys if key[1] == up} for up in (False, True))
        return either(_for_those(scope, new), _for_those(scope, in_dialog))
    test = method_in(scope, methods)
    if len(ups) == 1 and scope.path.in_dialog is None:
        is_up = Code("request.in_dialog", BOOL)
        test = both(test, is_up if True in ups else Code("not request.in_dialog", BOOL, NEGATED))
    return test


def _useful(scope: Scope, route: str) -> str:
    """Return the name of a failure_route if it has any effect, else ""."""
    return route if scope.does_something("failure_route", route) else ""


def call_route(scope: Scope, call: Call, asked: str = "") -> Code:
    """Translate `route(X)` into a function call, or inline the route if it is short."""
    name = re.sub(r"[\"'\s]", "", text_of(call.arguments[0])) if call.arguments else ""
    kind = ANSWERED if scope.function.context == REPLY else "route"
    if (kind, name) not in scope.blocks:
        code = scope.missing(f"route({name})", "there is no such route")
        if not asked:
            scope.effect(code)
        return code
    for at, each in enumerate(call.arguments[1:], 1):
        scope.write(f"param_{at}", argument(scope, each))
    key = scope.reach(kind, name)
    calls, asks = scope.function.calls, scope.function.asks
    calls[key] = calls[key].joined(scope.path) if key in calls else scope.path.copy()
    if asked:
        scope.rc = None  # the previous call's return code no longer applies
        asks[key] = INT if INT in (asked, asks.get(key)) else asked
        return _ask(scope, key, kind, name, asked)
    if not _write_out(scope, key, kind, name):
        _call(scope, key, kind, name)
    return TRUE


def _write_out(scope: Scope, key: str, kind: str, name: str) -> bool:
    """Inline a short route at its call site; return False if it must be a function."""
    known = scope.known.get(key)
    if known is None or not known.is_short or key in scope.function.inlined:
        return False
    if key in scope.settled:
        if (
            scope.settled[key]
            and scope.function.context == REQUEST
            and NEW_CALL in scope.path.facts
        ):
            scope.line(scope.settled[key], f"{kind}[{name}]")
        return True
    return _in_place(scope, key, kind, name)


def _in_place(scope: Scope, key: str, kind: str, name: str) -> bool:
    """Emit a route's body inline; return False, emitting nothing, if it may return early."""
    start, rows = scope.path.copy(), (scope.row, scope.last_row)
    outer, scope.returning = scope.returning, Path({})
    scope.function.inlined.append(key)
    made = neat(scope.block(scope.blocks[kind, name].body))
    scope.function.inlined.pop()
    after, scope.returning = scope.path.joined(scope.returning), outer
    scope.row, scope.last_row = rows
    if made and isinstance(made[-1], Leave) and made[-1].kind == "return":
        made.pop()
    if "return" in leaves(made):
        scope.path = start
        return False
    scope.path = after
    if made and isinstance(made[0], Line) and not made[0].note:
        made[0].note = f"{kind}[{name}]"
    for node in made:
        node.comments = []
    scope.nodes += made
    return True


def _text_of_call(scope: Scope, key: str, kind: str, name: str, outcome: str = "") -> str:
    """Return the Python call for a route, such as `location(request, targets)`."""
    known = scope.known.get(key)
    takes = known.parameters if known else {}
    given = {}
    for each in takes:
        if each == "on_failure":
            routes = {_useful(scope, route) for route in scope.path.failures}
            if len(routes) == 1:
                (route,) = routes
                if route:
                    given[each] = scope.names["failure_route", route]
                continue
        elif each not in scope.path.where | scope.path.uris:
            continue
        given[each] = scope.read(each).text
    first = ["request", "reply"] if kind == ANSWERED else ["request", *filter(None, [outcome])]
    said = [text if len(takes) == 1 else f"{each}={text}" for each, text in given.items()]
    return f"{scope.names[kind, name]}({', '.join([*first, *said])})"


def _call(scope: Scope, key: str, kind: str, name: str) -> None:
    """Emit a route call whose result is unused, followed by an exit if the route exits."""
    known, start = scope.known.get(key) or Known(), scope.path
    if known.nodes or not known.entered:
        text = _text_of_call(scope, key, kind, name)
        if "exit" not in known.leaves:
            scope.line(text)
        elif "return" in known.leaves:
            # If other callers use the route's return value, None means that it exited the script.
            ended = (
                Code(f"{text} is None", BOOL, COMPARED) if key in scope.asked else Code(text, BOOL)
            )
            scope.nodes.append(Fork(ended, [Leave("exit")], []))
        else:
            scope.line(text)
            scope.nodes.append(Leave("exit"))
            scope.path = Path({})
            return
    _go_on(scope, start, known)


def _ask(scope: Scope, key: str, kind: str, name: str, asked: str) -> Code:
    """Emit a route call whose result is used, and return the code for that result.

    At run time, a None result means that the route exited the script.
    """
    known, start = scope.known.get(key) or Known(), scope.path
    code = Code(_text_of_call(scope, key, kind, name), asked)
    if "exit" in known.leaves:
        scope.line(f"result = {code.text}")
        scope.nodes.append(Fork(Code("result is None", BOOL, COMPARED), [Leave("exit")], []))
        code = Code("result", asked)
    _go_on(scope, start, known)
    if asked == BOOL and scope.asked.get(key) == INT:
        return Code(f"{code.text} > 0", BOOL, COMPARED)
    return code


def _go_on(scope: Scope, start: Path, known: Known) -> None:
    """Update the flow facts after a route call, keeping the request kinds for which it returns."""
    after, entered = known.after, known.entered
    if after is None or entered is None:
        return
    scope.path = Path(
        {
            key: after.facts.get(key, facts)
            for key, facts in start.facts.items()
            if key in after.facts or key not in entered.facts
        }
    )
