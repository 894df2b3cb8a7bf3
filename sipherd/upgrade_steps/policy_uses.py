"""Finds the lines of a policy that behave differently after the upgrade."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from typing import Final

from sipherd.upgrade_steps.installation import Installation, Place
from workers.policy.lint.analysis import ScriptAnalysis
from workers.policy.lint.open_relay import find_reachable_calls
from workers.udp.readiness_gate import create_readiness_gate

_PROVIDER_CONSTANTS: Final = frozenset(("OURS", "PORTED_OUT", "CALLBACK_SECONDS", "CENTS_PER_MINUTE", "FORWARD_CODES"))
_GENERATED_HEADER_CALLS: Final = ("request.headers.add(", "reply.headers.add(", "headers.add(name, value)")
_NAMED_SERVICE: Final = re.compile(r"sips?:[A-Za-z][A-Za-z._-]*@")  # any sender may reach it
_MAX_DEPTH: Final = 4  # ends a variable or a function that refers to itself
_UNAUTHENTICATED: Final = {"in_dialog": False} | dict.fromkeys(
    ("gateway", "source_group", "check_source_address", "authorize")
)
_UNVERIFIED_USER: Final = _UNAUTHENTICATED | {"must_authenticate": True, "is_from_us": True}
_OUTSIDE_CALLER: Final = _UNAUTHENTICATED | {"must_authenticate": False, "is_from_us": False}


def find_attribute(installation: Installation, *names: str) -> Iterator[Place]:
    """Yield each use of an attribute or method with one of these names."""
    for file, node in installation.walk_policy():
        if isinstance(node, ast.Attribute) and node.attr in names:
            yield Place(file, node.lineno)


def find_constants(installation: Installation, *names: str) -> Iterator[Place]:
    """Yield each assignment to a variable with one of these names in the policy's main file."""
    for file, node in installation.walk_policy():
        match node:
            case ast.Name(id=name, ctx=ast.Store()) if name in names and file == installation.config.routing.script:
                yield Place(file, node.lineno, name)


def find_provider_copy(installation: Installation) -> list[Place]:
    """Return the first constant of a policy that has most of the constants of `provider.py`, or nothing."""
    places = sorted(find_constants(installation, *_PROVIDER_CONSTANTS))
    return places[:1] if 2 * len({place.name for place in places}) > len(_PROVIDER_CONSTANTS) else []


def _has_docstring_with(installation: Installation, text: str) -> bool:
    docstring = installation.analysis and ast.get_docstring(installation.analysis.sources[0].tree)
    return text in " ".join((docstring or "").split())


def is_converted(installation: Installation) -> bool:
    """Return True if `sipherd convert` has generated the policy."""
    return _has_docstring_with(installation, "`sipherd convert`")


def find_checked_catch_all(installation: Installation) -> Iterator[Place]:
    """Yield the decorator `on_every_request`, unless it has the argument `default_checks`."""
    if (analysis := installation.analysis) is not None:
        for handler in analysis.list_handlers("on_every_request"):
            if not any("default_checks" in ast.unparse(decorator) for decorator in handler.decorator_list):
                yield Place(analysis.source_file_of_node(handler).path, (*handler.decorator_list, handler)[0].lineno)


def find_reordered_headers(installation: Installation) -> Iterator[Place]:
    """Yield each `headers.add()` to which 1.4 passes `below_added=True`, because 1.0.0 has generated it."""
    if not _has_docstring_with(installation, "by `sipherd convert`"):
        return
    for file, node in installation.walk_policy():
        is_generated = isinstance(node, ast.Call) and ast.unparse(node).startswith(_GENERATED_HEADER_CALLS)
        if is_generated and "below_added=" not in ast.unparse(node) and file == installation.config.routing.script:
            yield Place(file, node.lineno)


def find_failure_comparisons(installation: Installation) -> Iterator[Place]:
    """Yield each comparison with the failure text "no connection"."""
    for file, node in installation.walk_policy():
        if isinstance(node, ast.Compare | ast.MatchValue) and "'no connection'" in ast.unparse(node):
            yield Place(file, node.lineno)


def find_realm_uses(installation: Installation) -> Iterator[Place]:
    """Yield each `password_source` handler that reads its argument `realm`."""
    if (analysis := installation.analysis) is not None:
        for handler in analysis.list_handlers("password_source"):
            realm = [*handler.args.posonlyargs, *handler.args.args, handler.args.vararg][:3][-1]
            if realm is not None and (handler, realm.arg) in analysis.variable_reads:
                yield Place(analysis.source_file_of_node(handler).path, handler.lineno)


def find_address_lookup(installation: Installation) -> list[Place]:
    """Return the policy's first lookup in the `address` table, if the server will wait for that table."""
    gate = installation.script and create_readiness_gate(installation.config, installation.script)
    places = sorted(find_attribute(installation, "check_source_address", "source_group"))
    return places[:1] if gate and gate.reads_addresses else []


def find_patched_calls_in_tests(installation: Installation) -> Iterator[Place]:
    """Yield each `message.named()` with a text in the tests next to the policy."""
    directory = installation.config.routing.script.parent
    for file in (*directory.glob("*test*.py"), *directory.glob("test*/*.py")) if installation.analysis else ():
        for number, line in enumerate(file.read_text(errors="replace").split("\n"), 1):
            if re.search(r"""\.message\.named\(f?["']""", line):
                yield Place(file, number)


def find_unauthenticated_calls(installation: Installation) -> Iterator[Place]:
    """Yield each `save`, `relay` and `relay_to` that an unlisted sender may reach without the credentials it now needs.

    Where a condition is unknown, both branches count. So this can name a call that the policy protects by other means.
    """
    analysis, script = installation.analysis, installation.script
    if analysis is None or script is None or not script.has_default_checks:
        return
    handlers = [*analysis.list_handlers("on_request"), *analysis.list_handlers("on_every_request")]
    calls = find_reachable_calls(analysis, handlers, _UNVERIFIED_USER)
    for is_for_us in (True, False):
        reached = find_reachable_calls(analysis, handlers, _OUTSIDE_CALLER | {"is_for_us": is_for_us})
        calls |= {call: method for call, method in reached.items() if _leaves_the_phones(analysis, call, method)}
    for call, method in calls.items():
        if method in ("save", "relay", "relay_to") and all(each.arg != "authenticate" for each in call.keywords):
            yield Place(analysis.source_file_of_node(call).path, call.lineno, method)


def _leaves_the_phones(analysis: ScriptAnalysis, call: ast.Call, method: str) -> bool:
    """Return True for a relay to gateways, to the Request-URI, or to a URI that may have a number."""
    if method != "relay":
        return method == "relay_to"
    targets = [*call.args[:1], *(each.value for each in call.keywords if each.arg == "targets")]
    return not targets or _may_have_number(analysis, targets[0])


def _may_have_number(analysis: ScriptAnalysis, target: ast.expr, depth: int = 0) -> bool:
    """Return True if a relay's target is a URI that the policy builds, unless it names a service. False if unknown."""
    if isinstance(text := analysis.static_value(target), str):
        return not _NAMED_SERVICE.match(text)
    sources: list[ast.expr] = []
    match target:
        case ast.JoinedStr(values=[first, *_]) | ast.BinOp(left=first):
            sources = [first]
        case ast.Call() if function := analysis.resolve_called_function(target):
            sources = [node.value for node in ast.walk(function) if isinstance(node, ast.Return) and node.value]
        case ast.Call(func=called):
            return re.search(r"^str$|\bUri\b|\.(format|replace)$", ast.unparse(called)) is not None
        case ast.Name(id=name):
            assignments = [node for node in ast.walk(analysis.defining_scope(target)) if isinstance(node, ast.Assign)]
            sources = [node.value for node in assignments if ast.unparse(node.targets[0]) == name]
    return depth < _MAX_DEPTH and any(_may_have_number(analysis, source, depth + 1) for source in sources)
