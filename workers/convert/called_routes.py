"""Translates route blocks that a script calls or arms (failure_route, branch_route).

Each becomes a Python function call or inline code.
"""

from __future__ import annotations

import re
from typing import Final

from workers.convert.arguments import translate_argument
from workers.convert.code import (
    BOOL,
    COMPARED,
    INT,
    NEGATED,
    TRUE,
    PythonExpression,
    logical_and,
    logical_or,
    quote_python_string,
)
from workers.convert.flow_state import FlowFact, FlowState, RequestKind
from workers.convert.grammar import Call, format_expression
from workers.convert.layout import (
    IfNode,
    JumpNode,
    LineNode,
    Nodes,
    collect_jump_kinds,
    iter_statement_texts,
    simplify_nodes,
)
from workers.convert.mappings import CALLS
from workers.convert.matching import build_method_test
from workers.convert.scope import REPLY, REPLY_SUBROUTE, REQUEST, RouteSummary, TranslationScope

ANCHOR: Final = "request.anchor_media()"
NEW_CALL: Final = ("INVITE", False)


def emit_failure_routes(scope: TranslationScope, name: str, unplaced: Nodes | None) -> None:
    """Emit code that runs the failure_route set by t_on_failure() if the relay has failed.

    `name` is the generated variable that holds the relay's outcome. `unplaced`, if given, is the
    code to run when no gateway could be tried at all.
    """
    if unplaced:
        scope.nodes.append(
            IfNode(PythonExpression(f"not {name}.tried", BOOL, NEGATED), unplaced, [])
        )
    failed = PythonExpression(f"{name}.status >= 300", BOOL, COMPARED)
    armed: dict[str, set[RequestKind]] = {}
    for key, facts in scope.path.facts.items():
        routes = {_effective_failure_route(scope, fact.failure) for fact in facts}
        armed.setdefault(routes.pop() if len(routes) == 1 else "?", set()).add(key)
    if "?" in armed:  # on_failure covers all requests, so one condition and one call suffice
        armed = {"?": set(scope.path.facts)}
    for route, keys in sorted(armed.items()):
        if not route:
            continue
        test = logical_and(_condition_for_keys(scope, keys), failed)
        if route == "?":
            called = consume_next_relay_setting(scope, "on_failure")
            test = logical_and(test, PythonExpression(called))
            text = f"{called}(request, {name})"
        else:
            _record_failure_uri(scope, f"failure_route[{route}]", keys)
            text = _route_call_text(scope, f"failure_route[{route}]", "failure_route", route, name)
        scope.nodes.append(IfNode(test, [LineNode(text)], []))


def _record_failure_uri(scope: TranslationScope, key: str, keys: set[RequestKind]) -> None:
    """Record the routing state with which a failure_route is entered, for its later translation.

    In particular, a failure_route still sees the Request-URI that lookup() set before the relay.
    """
    seen = FlowState({each: scope.path.facts[each] for each in keys})
    seen.map_facts(lambda fact: [FlowFact(where=fact.uri, uri=fact.uri, acted=True)])
    calls = scope.function.flow_state_by_called_route
    calls[key] = calls[key].merged_with(seen) if key in calls else seen


def consume_next_relay_setting(scope: TranslationScope, name: str) -> str:
    """Return the Python code that reads a value meant for the next relay, such as the next hop.

    If routes share the value through `request.values`, also emit a line that removes it from there,
    so that it applies to one relay only.
    """
    code = scope.read_variable(name)
    if not scope.is_variable_shared(name):
        return code.text
    default = code.text.rpartition(", ")[2].rstrip(")") if ", " in code.text else "None"
    scope.emit_line(f"{name} = request.values.pop({quote_python_string(name)}, {default})")
    return name


def emit_branch_routes(scope: TranslationScope) -> None:
    """Emit the code of the branch_routes set by t_on_branch(), placing it before the relay call."""
    armed: dict[str, set[RequestKind]] = {}
    coming = dict(scope.path.facts)
    for key, facts in coming.items():
        for fact in facts:
            armed.setdefault(fact.branch, set()).add(key)
    for name, keys in sorted(armed.items()):
        if not name or not scope.route_has_effect("branch_route", name):
            continue
        outer, scope.nodes = scope.nodes, []
        route, calls = (
            scope.mark_route_reachable("branch_route", name),
            scope.function.flow_state_by_called_route,
        )
        moves = (scope.previous_routes.get(route) or RouteSummary()).changes_destination
        if moves or not _inline_if_short(scope, route, "branch_route", name):
            before = calls.get(route)
            seen = FlowState({key: coming[key] for key in keys})
            # the Request-URI is the branch target's
            seen.map_facts(lambda fact: [FlowFact(uri=fact.uri)])
            calls[route] = before.merged_with(seen) if before else seen
            if moves:
                _inline_branch_route(scope, name, keys)
            else:
                scope.emit_line(
                    _route_call_text(scope, route, "branch_route", name), "for each branch"
                )
        made, scope.nodes = scope.nodes, outer
        if set(iter_statement_texts(made)) == {ANCHOR}:  # media anchoring only applies to new calls
            if NEW_CALL in keys and any(not fact.branch for fact in coming[NEW_CALL]):
                scope.add_report_note(f"media is anchored even without branch_route[{name}]", CALLS)
            scope.nodes += [
                each for each in made if ANCHOR not in iter_statement_texts(scope.nodes)
            ]
            continue
        if any(fact.branch != name for key in keys for fact in coming[key]):
            scope.add_report_note(f"branch_route[{name}] is not always armed here", CALLS)
        test = _condition_for_keys(scope, keys)
        scope.nodes += made if test == TRUE else [IfNode(test, made, [])]


def _inline_branch_route(scope: TranslationScope, name: str, keys: set[RequestKind]) -> None:
    """Emit the body of a branch_route that changes the destination directly before the relay.

    It is inlined rather than called, so that the relay uses the changed destination.
    """
    key, assigned = f"branch_route[{name}]", set(scope.function.assigned_variables)
    others = scope.path.filter_request_kinds(lambda each: each not in keys)
    scope.path = scope.path.filter_request_kinds(lambda each: each in keys)
    if "targets" in scope.path.destination_variables:
        scope.add_report_note(f"{key} changes the destination: runs once, not per branch", CALLS)
    if key in scope.function.inlined_routes or not _inline_route(scope, key, "branch_route", name):
        scope.emit_side_effects(
            scope.report_unsupported(key, "it changes a branch's destination but may exit first")
        )
    scope.path = scope.path.merged_with(others)
    if others:
        scope.function.assigned_variables = assigned


def _condition_for_keys(scope: TranslationScope, keys: set[RequestKind]) -> PythonExpression:
    """Build a Python condition that is true for exactly the given kinds of request.

    Each element of `keys` is a pair of a SIP method and whether the request is in-dialog.
    """
    if keys == set(scope.path.facts):
        return TRUE
    methods, ups = {method for method, _ in keys}, {up for _, up in keys}
    if keys != {key for key in scope.path.facts if key[0] in methods and key[1] in ups}:
        new, in_dialog = ({key for key in keys if key[1] == up} for up in (False, True))
        return logical_or(_condition_for_keys(scope, new), _condition_for_keys(scope, in_dialog))
    test = build_method_test(scope, methods)
    if len(ups) == 1 and scope.path.in_dialog is None:
        is_up = PythonExpression("request.in_dialog", BOOL)
        test = logical_and(
            test, is_up if True in ups else PythonExpression("not request.in_dialog", BOOL, NEGATED)
        )
    return test


def _effective_failure_route(scope: TranslationScope, route: str) -> str:
    """Return the given failure_route name, or "" if the converted route would do nothing."""
    return route if scope.route_has_effect("failure_route", route) else ""


def translate_route_call(scope: TranslationScope, call: Call, asked: str = "") -> PythonExpression:
    """Translate `route(X)` into a function call, or inline the route if it is short."""
    name = re.sub(r"[\"'\s]", "", format_expression(call.arguments[0])) if call.arguments else ""
    kind = REPLY_SUBROUTE if scope.function.context == REPLY else "route"
    if (kind, name) not in scope.blocks:
        code = scope.report_unsupported(f"route({name})", "there is no such route")
        if not asked:
            scope.emit_side_effects(code)
        return code
    for at, each in enumerate(call.arguments[1:], 1):
        scope.write_variable(f"param_{at}", translate_argument(scope, each))
    key = scope.mark_route_reachable(kind, name)
    calls, asks = scope.function.flow_state_by_called_route, scope.function.return_kinds
    calls[key] = calls[key].merged_with(scope.path) if key in calls else scope.path.copy()
    if asked:
        scope.rc = None  # the previous call's return code no longer applies
        asks[key] = INT if INT in (asked, asks.get(key)) else asked
        return _emit_call_with_result(scope, key, kind, name, asked)
    if not _inline_if_short(scope, key, kind, name):
        _emit_call(scope, key, kind, name)
    return TRUE


def _inline_if_short(scope: TranslationScope, key: str, kind: str, name: str) -> bool:
    """Inline a short route at its call site; return False if it must be a function."""
    known = scope.previous_routes.get(key)
    if known is None or not known.can_be_inlined or key in scope.function.inlined_routes:
        return False
    if key in scope.settled:
        if (
            scope.settled[key]
            and scope.function.context == REQUEST
            and NEW_CALL in scope.path.facts
        ):
            scope.emit_line(scope.settled[key], f"{kind}[{name}]")
        return True
    return _inline_route(scope, key, kind, name)


def _inline_route(scope: TranslationScope, key: str, kind: str, name: str) -> bool:
    """Emit a route's body inline; return False, emitting nothing, if it may return early."""
    start, rows = scope.path.copy(), (scope.row, scope.last_row)
    outer, scope.returning = scope.returning, FlowState({})
    scope.function.inlined_routes.append(key)
    made = simplify_nodes(scope.translate_block(scope.blocks[kind, name].body))
    scope.function.inlined_routes.pop()
    after, scope.returning = scope.path.merged_with(scope.returning), outer
    scope.row, scope.last_row = rows
    if made and isinstance(made[-1], JumpNode) and made[-1].kind == "return":
        made.pop()
    if "return" in collect_jump_kinds(made):
        scope.path = start
        return False
    scope.path = after
    if made and isinstance(made[0], LineNode) and not made[0].trailing_comment:
        made[0].trailing_comment = f"{kind}[{name}]"
    for node in made:
        node.comments = []
    scope.nodes += made
    return True


def _route_call_text(
    scope: TranslationScope, key: str, kind: str, name: str, outcome: str = ""
) -> str:
    """Return the Python source that calls the function generated for a route.

    For example, `route(LOCATION)` may become `location(request, targets)`.
    """
    known = scope.previous_routes.get(key)
    takes = known.parameters if known else {}
    given = {}
    for each in takes:
        if each == "on_failure":
            routes = {
                _effective_failure_route(scope, route) for route in scope.path.armed_failure_routes
            }
            if len(routes) == 1:
                (route,) = routes
                if route:
                    given[each] = scope.names["failure_route", route]
                continue
        elif each not in scope.path.destination_variables | scope.path.uri_variables:
            continue
        given[each] = scope.read_variable(each).text
    first = (
        ["request", "reply"] if kind == REPLY_SUBROUTE else ["request", *filter(None, [outcome])]
    )
    said = [text if len(takes) == 1 else f"{each}={text}" for each, text in given.items()]
    return f"{scope.names[kind, name]}({', '.join([*first, *said])})"


def _emit_call(scope: TranslationScope, key: str, kind: str, name: str) -> None:
    """Emit a call of a route's generated function where the script ignores the return code.

    If the route can `exit` the script, also emit the code that then ends the calling function.
    """
    known, start = scope.previous_routes.get(key) or RouteSummary(), scope.path
    if known.nodes or not known.translated_entry_state:
        text = _route_call_text(scope, key, kind, name)
        if "exit" not in known.jump_kinds:
            scope.emit_line(text)
        elif "return" in known.jump_kinds:
            # If other callers use the route's return value, None means that it exited the script.
            ended = (
                PythonExpression(f"{text} is None", BOOL, COMPARED)
                if key in scope.return_kinds
                else PythonExpression(text, BOOL)
            )
            scope.nodes.append(IfNode(ended, [JumpNode("exit")], []))
        else:
            scope.emit_line(text)
            scope.nodes.append(JumpNode("exit"))
            scope.path = FlowState({})
            return
    _update_facts_after_call(scope, start, known)


def _emit_call_with_result(
    scope: TranslationScope, key: str, kind: str, name: str, asked: str
) -> PythonExpression:
    """Emit a route call whose result is used, and return the code for that result.

    At run time, a None result means that the route exited the script.
    """
    known, start = scope.previous_routes.get(key) or RouteSummary(), scope.path
    code = PythonExpression(_route_call_text(scope, key, kind, name), asked)
    if "exit" in known.jump_kinds:
        scope.emit_line(f"result = {code.text}")
        scope.nodes.append(
            IfNode(PythonExpression("result is None", BOOL, COMPARED), [JumpNode("exit")], [])
        )
        code = PythonExpression("result", asked)
    _update_facts_after_call(scope, start, known)
    if asked == BOOL and scope.return_kinds.get(key) == INT:
        return PythonExpression(f"{code.text} > 0", BOOL, COMPARED)
    return code


def _update_facts_after_call(
    scope: TranslationScope, start: FlowState, known: RouteSummary
) -> None:
    """Update what the converter knows about the request after a `route()` call has returned.

    The state at the end of the called route replaces the current one. Kinds of request for which
    the route never returns are dropped, because they cannot reach the code that follows.
    """
    after, entered = known.exit_state, known.translated_entry_state
    if after is None or entered is None:
        return
    scope.path = FlowState(
        {
            key: after.facts.get(key, facts)
            for key, facts in start.facts.items()
            if key in after.facts or key not in entered.facts
        }
    )
