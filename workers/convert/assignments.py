"""Translation of assignments to script `$variables`."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Final

from workers.convert.code import (
    ATOM,
    BOOL,
    BYTES,
    FALSE,
    GIVEN,
    INT,
    NONE,
    NOTHING,
    OR,
    TRUE,
    UNFOUND,
    Code,
    as_bytes,
    as_int,
    as_text_argument,
    constant,
    in_bytes,
    literal,
    quoted,
    split,
)
from workers.convert.gateway_selection import remark_on
from workers.convert.grammar import Assign, Binary, Call, Variable, has_call, text_of
from workers.convert.layout import Fork, Line, Node, Nodes
from workers.convert.mappings import CALLS, COMFORT
from workers.convert.scope import KAMAILIO, MISSED, Scope
from workers.convert.unset import may_be_unset
from workers.convert.variables import IN_DIALOG, OF_URI, OWN, Named, may_miss, name_in, parts


def assign(scope: Scope, statement: Assign) -> None:
    """Translate the assignment `$x = value`."""
    if not isinstance(statement.target, Variable):
        scope.effect(
            scope.missing(
                text_of(statement.target), "the target of the assignment is not a variable"
            )
        )
        return
    named = parts(statement.target.text)
    if _has_other_name(scope, named):
        what = f"{statement.target.text} = {text_of(statement.value)}"
        scope.effect(scope.missing(what, "variable names computed at run time are not supported"))
        return
    rc = scope.rc if text_of(statement.value) in ("$rc", "$retcode") else None
    if named.base in OWN and rc and (rc == UNFOUND or re.fullmatch(r"-?\d+", rc.text)):
        _keep_result(scope, name_in(scope, named), rc)
        return
    scope.results.pop(name_in(scope, named), None)
    value = statement.value
    proven = scope.proven(value)
    if proven and named.base in OWN:
        _keep_result(scope, name_in(scope, named), proven)
        return
    if named.base in OWN and not scope.is_read(name_in(scope, named)):
        scope.keep(name_in(scope, named))
        if has_call(value) or _COUNTS.search(text_of(value)):  # evaluated only for its side effects
            scope.effect(scope.value(value))
        return
    remark_on(scope, value)
    if statement.sign not in ("=", ":="):
        value = Binary(statement.sign[0], statement.target, value)
    if named.base in _ASSIGNERS or named.base in OWN:
        scope.unneeded = {name_in(scope, named)} if named.base in OWN else set()
        code = proven or scope.value(value)
        scope.unneeded = set()
        if isinstance(value, Call) and code.kind in (BOOL, "list"):
            code = as_result(code)
        if isinstance(value, Variable) and named.base in OWN and may_be_unset(scope, value):
            code = _of_unset(scope, named, parts(value.text), code)
        give(scope, statement.target.text, code)
    else:
        what = f"{statement.target.text} = {text_of(value)}"
        scope.effect(scope.missing(what, "this variable cannot be assigned in sipherd"))


def _keep_result(scope: Scope, name: str, result: Code) -> None:
    """Assign a call's return code to a variable, and track it as a known value if it is local."""
    scope.write(name, result)
    if not scope.number:  # first pass: it is not yet known whether another route changes it
        scope.keep(name).readers.add(scope.function.name)
    if scope.is_shared(name):
        scope.results.pop(name, None)
    else:
        scope.results[name] = result


def _has_other_name(scope: Scope, named: Named) -> bool:
    """Return True for an indirectly named variable, like `$avp($var(x))`, that the script reads."""
    is_said = named.base in OWN and "$" in named.argument
    return is_said and scope.is_read(name_in(scope, named))


_COUNTS: Final = re.compile(r"\$\(?sht(?:inc|dec)\b")


def as_result(code: Code) -> Code:
    """Convert a condition into a script return code: 1 for true, -1 for false."""
    if code in (TRUE, FALSE):
        return Code("1" if code == TRUE else "-1", INT)
    return Code(f"1 if {code.text} else -1", INT, GIVEN)


def give(scope: Scope, target: str, code: Code) -> None:
    """Emit an assignment of `code` to the script variable named by `target`."""
    named = parts(target)
    if named.base in OWN and not _has_other_name(scope, named):
        name = name_in(scope, named)
        scope.results.pop(name, None)
        if named.base == "var" and KAMAILIO in scope.constants:
            code = _never_null(scope, name, code)
        elif may_miss(code):
            scope.keep(name).kinds.add(NONE)
            if scope.knows_null(name):
                code = _or_else(code, "None")
        scope.write(name, code)
    elif named.base in _ASSIGNERS:
        _ASSIGNERS[named.base](scope, named, code)
    else:
        scope.effect(scope.missing(target, "this variable cannot be assigned in sipherd"))


def found_by(scope: Scope, question: str, given: dict[str, Code]) -> Code:
    """Emit `found = <lookup>` and, on success, assignments to the call's output variables."""
    scope.line(f"found = {question}")
    give_if(scope, "found", given)
    return Code("found", BOOL)


def give_if(scope: Scope, test: str, given: dict[str, Code]) -> None:
    """Emit assignments that only run if `test` is true; otherwise the variables keep their
    values.
    """
    outer, scope.nodes = scope.nodes, []
    assigned = set(scope.function.assigned)
    for target, code in given.items():
        give(scope, target, code)
    made, scope.nodes, scope.function.assigned = scope.nodes, outer, assigned
    if made:
        scope.nodes.append(Fork(Code(test), made, []))


def _of_unset(scope: Scope, named: Named, source: Named, code: Code) -> Code:
    """Return the code for copying a variable that may be unset, and record that the target may
    be.
    """
    if source.changes[-1:] == ("s.int",) and KAMAILIO not in scope.constants:
        scope.remark("an unset value is NULL in the original, but 0 here", CALLS)
    if source.base not in OWN or source.changes:
        return code
    target, origin = name_in(scope, named), name_in(scope, source)
    scope.keep(target).kinds.add(NONE)
    if named.base == "var" and KAMAILIO in scope.constants:
        return _or_else(code, 'b"0"') if source.base != "var" and code.kind == BYTES else code
    if scope.knows_null(target) or (scope.is_text(target) and not scope.is_text(origin)):
        scope.keep(origin).may_be_none = True
    return code


def _or_else(code: Code, default: str) -> Code:
    """Return code that evaluates to `default` when `code` has no value."""
    found = _WITH_DEFAULT.fullmatch(code.text)
    if found and default != "None":
        return code._replace(text=f"{found[1]}, {default})")
    if found := re.fullmatch(r'\(([\w.()"]+\.first\.get\("\w+"\)) or b""\)', code.text):
        return code if default != "None" else code._replace(text=found[1], level=ATOM)
    return code._replace(text=f"{code.text} or {default}", level=OR)


_WITH_DEFAULT: Final = re.compile(
    r'((?:header|noted)\([^()]*|request\.values\.get\("\w+")(?:, b"")?\)'
)


def _never_null(scope: Scope, name: str, code: Code) -> Code:
    """Return code that yields 0 instead of null, as Kamailio's `$var()` does."""
    if code.kind == NONE or may_miss(code):
        scope.keep(name).kinds.add(NONE)
    if code.kind == NONE:
        return literal("0") if scope.kind_of(name) == BYTES else Code("0", NONE)
    if _ENTRY.fullmatch(code.text):
        return code._replace(text=f"{code.text[:-1]}, 0)")
    return _or_else(code, 'b"0"') if may_miss(code) else code


_ENTRY: Final = re.compile(r'request\.table\("\w+"\)\.get\((?!.*, \d+\)$).*\)')


def _is_null(code: Code) -> bool:
    return code.kind == NONE or constant(code) == ""


def _host_or_user(scope: Scope, named: Named, code: Code) -> None:
    part = OF_URI[named.base][1:]
    if part == "host" and (found := re.fullmatch(r"([^:]+):([0-9]+)", constant(code) or "")):
        change_uri(scope, {"host": quoted(found[1]), "port": str(int(found[2]))})
        return
    text = as_int(code).text if part == "port" else as_text_argument(as_bytes(code))
    change_uri(scope, {part: text}, ", port=request.uri.port" if part == "host" else "")


def change_uri(scope: Scope, given: dict[str, str], more: str = "") -> None:
    """Emit a change of Request-URI parts, merged into a directly preceding `change_uri` call."""
    if "targets" in scope.path.uris:
        change_target(scope, given, bool(more))
        return
    found = re.fullmatch(r"request\.change_uri\((.*)\)", getattr(last(scope), "text", ""))
    if found and "request.uri" not in "".join(given.values()):
        old = found[1].removesuffix(", port=request.uri.port")
        changed = {each.removeprefix(", ").partition("=")[0] for each in split(old, (", ",))}
        takes_port = {"port"} if "host" in given and not more else set()
        if changed.isdisjoint({*given, *takes_port}):
            scope.nodes.pop()
            keeps_port = old != found[1] and "port" not in given
            more = more or (", port=request.uri.port" if keeps_port else "")
            given = {"": old, **given}
            more = "" if "port" in changed else more
    said = ", ".join(f"{name}={value}" if name else value for name, value in given.items())
    scope.line(f"request.change_uri({said}{more})")


def change_target(scope: Scope, given: dict[str, str], keeps_port: bool) -> None:
    """Emit a change of URI parts for the targets set by `$ru =` or lookup()."""
    if "host" in given and not keeps_port:
        given = {"port": "0"} | given
    said = ", ".join(f"{name}={in_bytes(value)}" for name, value in given.items())
    code = Code(f"changed(request, {scope.read('targets').text}, {said})", "list")
    scope.write("targets", code)
    scope.path.turn(lambda fact: [fact._replace(where=fact.where or "targets", uri="targets")])


def last(scope: Scope) -> object:
    """Return the last emitted node, or None if there is none."""
    return scope.nodes[-1] if scope.nodes else None


def _uri(scope: Scope, named: Named, code: Code) -> None:
    set_uri(scope, code)


def set_uri(scope: Scope, code: Code) -> None:
    """Emit a replacement of the Request-URI, keeping any chosen next hop or gateway."""
    if "gateways" in scope.path.where:
        scope.line(f"take_uri(request, {as_bytes(code).text})")
        scope.path.turn(lambda fact: [fact._replace(uri="", where=_without_uri(fact.where))])
        return
    scope.write("targets", Code(f"[target_for({as_bytes(code).text})]", "list"))
    scope.path.turn(
        lambda fact: [fact._replace(uri="targets", where=_without_uri(fact.where) or "targets")]
    )


def _without_uri(where: str) -> str:
    """Return `where` if it is a next hop or gateways, which outlast a URI change; else ""."""
    return where if where in ("next_hop", "gateways") else ""


def forget_hop(scope: Scope) -> None:
    """Emit code that clears the destination URI, so the request goes to its Request-URI."""
    _forget_gateways(scope)
    scope.keep("next_hop").kinds.add(BYTES)  # a later pass may find a caller that has set it
    if "next_hop" in scope.path.where and scope.is_read("next_hop"):
        scope.write("next_hop", literal(""))
    own = MISSED if {MISSED, "targets"} & (scope.path.where | scope.path.uris) else ""
    scope.path.turn(lambda fact: [fact._replace(where=fact.uri or own)])


def set_hop(scope: Scope, code: Code) -> None:
    """Emit code that sets the next hop (`$du`), which overrides the Request-URI."""
    _forget_gateways(scope)
    scope.write("next_hop", as_bytes(code))
    scope.path.change(where="next_hop")


def _forget_gateways(scope: Scope) -> None:
    """Emit code that clears any previously selected gateways."""
    if "gateways" in scope.path.where and scope.is_read("gateways"):
        scope.write("gateways", NOTHING)


def _hop(scope: Scope, named: Named, code: Code) -> None:
    if _is_null(code):
        forget_hop(scope)
        return
    set_hop(scope, code)


def _note(scope: Scope, named: Named, code: Code) -> None:
    if named.base == "dlg_ctx" and named.argument == "timeout":
        limit(scope, named, code)
        return
    scope.line(f"note(request, {quoted(named.argument)}, {as_text_argument(as_bytes(code))})")


def _from(scope: Scope, named: Named, code: Code) -> None:
    name = {"f": "from", "t": "to"}[named.base[0]]
    part = {"n": "display", "u": "uri", "U": "user", "d": "host"}[named.base[1]]
    change_side(scope, name, {part: as_text_argument(as_bytes(code))})


def change_side(scope: Scope, name: str, given: dict[str, str]) -> None:
    """Emit a `change_from()` or `change_to()` call with the given header parts."""
    said = ", ".join(f"{part}={value}" for part, value in given.items())
    scope.line(f"request.change_{name}({said})")


def _timeout(scope: Scope, named: Named, code: Code) -> None:
    number = as_int(code).text
    if number.isdigit():
        number = f"{int(number) / (1000 if int(number) >= 1000 else 1):g}"
    scope.remark(f"request.relay(timeout={number}) must be used for later relays", CALLS)


def limit(scope: Scope, named: Named, code: Code) -> None:
    """Translate a dialog timeout by adding `timeout=` to the preceding `create_dialog()` call."""
    seconds, is_told = as_int(code).text, False
    for node in _all_of(scope.nodes) if seconds.isdigit() else ():
        text = node.test.text if isinstance(node, Fork) else getattr(node, "text", "")
        found = re.search(r"request\.create_dialog\(([^()=]*)(?:timeout=\d+)?\)", text)
        if not found:
            continue
        flags = found[1].rstrip(", ")
        said = f"request.create_dialog({flags}{', ' if flags else ''}timeout={seconds})"
        if isinstance(node, Fork):
            node.test = node.test._replace(text=text.replace(found[0], said))
        elif isinstance(node, Line):
            node.text = text.replace(found[0], said)
        is_told = True
    if not is_told:
        scope.effect(scope.missing(f"${named.base}", "request.create_dialog(timeout=)", CALLS))


def _all_of(nodes: Nodes) -> Iterator[Node]:
    """Yield all nodes of a tree, including those inside conditionals."""
    for node in nodes:
        if isinstance(node, Fork):
            yield from _all_of([*node.then, *node.other])
        yield node


def _nothing(scope: Scope, named: Named, code: Code) -> None:
    """Ignore an assignment to an accounting or timer variable; these become settings."""


def _socket(scope: Scope, named: Named, code: Code) -> None:
    scope.remark("the send socket is ignored: sipherd picks it by destination", COMFORT)


_Assigner = Callable[[Scope, Named, Code], None]
_ASSIGNERS: Final[dict[str, _Assigner]] = {
    "sht": lambda scope, named, code: scope.write_entry(named.argument, code),
    "shv": lambda scope, named, code: scope.write_entry(f"shared=>{named.argument}", code),
    **dict.fromkeys(("rU", "rd", "rp"), _host_or_user),
    **dict.fromkeys(("ru", "ruri"), _uri),
    **dict.fromkeys(("du",), _hop),
    **dict.fromkeys(IN_DIALOG, _note),
    **dict.fromkeys(("fu", "fn", "fU", "fd", "tu", "tn", "tU", "td"), _from),
    **dict.fromkeys(("acc_extra", "acc_leg", "T_fr_timeout"), _nothing),
    "DLG_timeout": limit,
    **dict.fromkeys(("fs", "socket_out", "fsn"), _socket),
    "T_fr_inv_timeout": _timeout,
}
