"""Translation of assignments to script `$variables`."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Final

from workers.convert.code import (
    ATOM,
    BOOL,
    BYTES,
    CONDITIONAL,
    FALSE,
    INT,
    LOOKUP_FAILURE_CODE,
    NONE,
    NOTHING,
    OR,
    TRUE,
    PythonExpression,
    argument_as_bytes,
    as_bytes,
    as_int,
    bytes_literal,
    constant_value,
    format_text_argument,
    quote_python_string,
    split_outside_brackets,
)
from workers.convert.gateway_selection import report_unsupported_result_use
from workers.convert.grammar import (
    AssignStatement,
    BinaryOperation,
    Call,
    Variable,
    format_expression,
    has_call,
)
from workers.convert.layout import CodeNode, IfNode, LineNode, Nodes
from workers.convert.mappings import CALLS, COMFORT
from workers.convert.scope import KAMAILIO, LOOKUP_FAILED, TranslationScope
from workers.convert.unset import may_be_unset
from workers.convert.variables import (
    DIALOG_VARIABLE_CLASSES,
    REQUEST_URI_PARTS,
    SCRIPT_VARIABLE_CLASSES,
    ParsedVariable,
    parse_variable,
    reads_optional_part,
    resolved_variable_name,
)


def translate_assignment(scope: TranslationScope, statement: AssignStatement) -> None:
    """Translate the assignment `$x = value`."""
    if not isinstance(statement.target, Variable):
        scope.emit_side_effects(
            scope.report_unsupported(
                format_expression(statement.target),
                "the target of the assignment is not a variable",
            )
        )
        return
    named = parse_variable(statement.target.text)
    if _is_indirect_name(scope, named):
        what = f"{statement.target.text} = {format_expression(statement.value)}"
        scope.emit_side_effects(
            scope.report_unsupported(what, "variable names computed at run time are not supported")
        )
        return
    name = resolved_variable_name(scope, named)
    is_script_variable = named.base in SCRIPT_VARIABLE_CLASSES
    rc = scope.rc if format_expression(statement.value) in ("$rc", "$retcode") else None
    if is_script_variable and rc and (rc == LOOKUP_FAILURE_CODE or re.fullmatch(r"-?\d+", rc.text)):
        _assign_return_code(scope, name, rc)
        return
    scope.results.pop(name, None)
    value = statement.value
    proven = scope.translate_auth_return_code(value)
    if proven and is_script_variable:
        _assign_return_code(scope, name, proven)
        return
    if is_script_variable and not scope.is_variable_read(name):
        scope.get_variable_usage(name)
        # evaluated only for its side effects
        if has_call(value) or _COUNTS.search(format_expression(value)):
            scope.emit_side_effects(scope.translate_as_value(value))
        return
    report_unsupported_result_use(scope, value)
    if statement.operator not in ("=", ":="):
        value = BinaryOperation(statement.operator[0], statement.target, value)
    if named.base in _ASSIGNERS or is_script_variable:
        scope.unneeded = {name} if is_script_variable else set()
        code = proven or scope.translate_as_value(value)
        scope.unneeded = set()
        if isinstance(value, Call) and code.kind in (BOOL, "list"):
            code = condition_to_return_code(code)
        if isinstance(value, Variable) and is_script_variable and may_be_unset(scope, value):
            code = _copy_maybe_unset(scope, named, parse_variable(value.text), code)
        emit_variable_assignment(scope, statement.target.text, code)
    else:
        what = f"{statement.target.text} = {format_expression(value)}"
        scope.emit_side_effects(
            scope.report_unsupported(what, "this variable cannot be assigned in sipherd")
        )


def _assign_return_code(scope: TranslationScope, name: str, result: PythonExpression) -> None:
    """Emit the assignment of a script function's return code to a script variable.

    Unless the variable is shared with other routes, the translator also remembers which result it
    holds, for later tests of the variable.
    """
    scope.write_variable(name, result)
    if not scope.pass_number:  # first pass: it is not yet known whether another route changes it
        scope.get_variable_usage(name).reading_routes.add(scope.function.name)
    if scope.is_variable_shared(name):
        scope.results.pop(name, None)
    else:
        scope.results[name] = result


def _is_indirect_name(scope: TranslationScope, named: ParsedVariable) -> bool:
    """Return True if a variable's name is computed at run time and the script reads the variable.

    An example of such a name is `$avp($var(x))`.
    """
    is_said = named.base in SCRIPT_VARIABLE_CLASSES and "$" in named.argument
    return is_said and scope.is_variable_read(resolved_variable_name(scope, named))


_COUNTS: Final = re.compile(r"\$\(?sht(?:inc|dec)\b")


def condition_to_return_code(code: PythonExpression) -> PythonExpression:
    """Convert a condition into a script return code: 1 for true, -1 for false."""
    if code in (TRUE, FALSE):
        return PythonExpression("1" if code == TRUE else "-1", INT)
    return PythonExpression(f"1 if {code.text} else -1", INT, CONDITIONAL)


def emit_variable_assignment(scope: TranslationScope, target: str, code: PythonExpression) -> None:
    """Emit an assignment of `code` to the script variable named by `target`."""
    named = parse_variable(target)
    if named.base in SCRIPT_VARIABLE_CLASSES and not _is_indirect_name(scope, named):
        name = resolved_variable_name(scope, named)
        scope.results.pop(name, None)
        if named.base == "var" and KAMAILIO in scope.constants:
            code = _never_null(scope, name, code)
        elif reads_optional_part(code):
            scope.get_variable_usage(name).value_types.add(NONE)
            if scope.is_null_tested(name):
                code = _with_default(code, "None")
        scope.write_variable(name, code)
    elif named.base in _ASSIGNERS:
        _ASSIGNERS[named.base](scope, named, code)
    else:
        scope.emit_side_effects(
            scope.report_unsupported(target, "this variable cannot be assigned in sipherd")
        )


def emit_lookup_with_outputs(
    scope: TranslationScope, lookup_code: str, given: dict[str, PythonExpression]
) -> PythonExpression:
    """Emit code for a script function that looks something up and fills output variables.

    The code is `found = <lookup_code>`, followed by the assignments in `given` (script variable to
    value), which run only if the lookup succeeds. Return the expression `found`.
    """
    scope.emit_line(f"found = {lookup_code}")
    emit_conditional_assignments(scope, "found", given)
    return PythonExpression("found", BOOL)


def emit_conditional_assignments(
    scope: TranslationScope, test: str, given: dict[str, PythonExpression]
) -> None:
    """Emit assignments that only run if `test` is true; otherwise the variables keep their
    values.
    """
    outer, scope.nodes = scope.nodes, []
    assigned = set(scope.function.assigned_variables)
    for target, code in given.items():
        emit_variable_assignment(scope, target, code)
    made, scope.nodes, scope.function.assigned_variables = scope.nodes, outer, assigned
    if made:
        scope.nodes.append(IfNode(PythonExpression(test), made, []))


def _copy_maybe_unset(
    scope: TranslationScope, named: ParsedVariable, source: ParsedVariable, code: PythonExpression
) -> PythonExpression:
    """Return the Python expression to assign in `$a = $b`, where `$b` may be unset.

    The translator also records that `$a` may be unset from then on.
    """
    if source.transformations[-1:] == ("s.int",) and KAMAILIO not in scope.constants:
        scope.add_report_note("an unset value is NULL in the original, but 0 here", CALLS)
    if source.base not in SCRIPT_VARIABLE_CLASSES or source.transformations:
        return code
    target, origin = resolved_variable_name(scope, named), resolved_variable_name(scope, source)
    scope.get_variable_usage(target).value_types.add(NONE)
    if named.base == "var" and KAMAILIO in scope.constants:
        return _with_default(code, 'b"0"') if source.base != "var" and code.kind == BYTES else code
    if scope.is_null_tested(target) or (
        scope.variable_may_be_string(target) and not scope.variable_may_be_string(origin)
    ):
        scope.get_variable_usage(origin).may_be_none = True
    return code


def _with_default(code: PythonExpression, default: str) -> PythonExpression:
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


def _never_null(scope: TranslationScope, name: str, code: PythonExpression) -> PythonExpression:
    """Adapt a value that is assigned to a Kamailio `$var()`, which stores 0 instead of null.

    Return a Python expression that evaluates to 0 where the original would have no value.
    """
    if code.kind == NONE or reads_optional_part(code):
        scope.get_variable_usage(name).value_types.add(NONE)
    if code.kind == NONE:
        return (
            bytes_literal("0")
            if scope.variable_value_type(name) == BYTES
            else PythonExpression("0", NONE)
        )
    if _ENTRY.fullmatch(code.text):
        return code._replace(text=f"{code.text[:-1]}, 0)")
    return _with_default(code, 'b"0"') if reads_optional_part(code) else code


_ENTRY: Final = re.compile(r'request\.table\("\w+"\)\.get\((?!.*, \d+\)$).*\)')


def _is_null(code: PythonExpression) -> bool:
    return code.kind == NONE or constant_value(code) == ""


def _assign_uri_part(
    scope: TranslationScope, named: ParsedVariable, code: PythonExpression
) -> None:
    part = REQUEST_URI_PARTS[named.base][1:]
    if part == "host" and (found := re.fullmatch(r"([^:]+):([0-9]+)", constant_value(code) or "")):
        change_uri(scope, {"host": quote_python_string(found[1]), "port": str(int(found[2]))})
        return
    text = as_int(code).text if part == "port" else format_text_argument(as_bytes(code))
    change_uri(scope, {part: text}, ", port=request.uri.port" if part == "host" else "")


def change_uri(scope: TranslationScope, given: dict[str, str], more: str = "") -> None:
    """Emit code that changes parts of the Request-URI, such as its user or host.

    `given` maps each part to the Python code for its new value. If the previous generated statement
    is also a `change_uri` call, the two are merged where possible.
    """
    if "targets" in scope.path.uri_variables:
        emit_target_uri_change(scope, given, bool(more))
        return
    found = re.fullmatch(
        r"request\.change_uri\((.*)\)", getattr(last_emitted_node(scope), "text", "")
    )
    if found and "request.uri" not in "".join(given.values()):
        old = found[1].removesuffix(", port=request.uri.port")
        changed = {
            each.removeprefix(", ").partition("=")[0]
            for each in split_outside_brackets(old, (", ",))
        }
        takes_port = {"port"} if "host" in given and not more else set()
        if changed.isdisjoint({*given, *takes_port}):
            scope.nodes.pop()
            keeps_port = old != found[1] and "port" not in given
            more = more or (", port=request.uri.port" if keeps_port else "")
            given = {"": old, **given}
            more = "" if "port" in changed else more
    said = ", ".join(f"{name}={value}" if name else value for name, value in given.items())
    scope.emit_line(f"request.change_uri({said}{more})")


def emit_target_uri_change(
    scope: TranslationScope, given: dict[str, str], keeps_port: bool
) -> None:
    """Emit code that changes URI parts, such as user or host, in the generated `targets` list.

    That list holds the destinations that the script has set with `$ru =` or lookup(). A change of
    host also resets the port, unless `keeps_port` is true.
    """
    if "host" in given and not keeps_port:
        given = {"port": "0"} | given
    said = ", ".join(f"{name}={argument_as_bytes(value)}" for name, value in given.items())
    code = PythonExpression(
        f"changed(request, {scope.read_variable('targets').text}, {said})", "list"
    )
    scope.write_variable("targets", code)
    scope.path.map_facts(lambda fact: [fact._replace(where=fact.where or "targets", uri="targets")])


def last_emitted_node(scope: TranslationScope) -> object:
    """Return the last Python statement generated in the current block, or None if it is empty."""
    return scope.nodes[-1] if scope.nodes else None


def _assign_request_uri(
    scope: TranslationScope, named: ParsedVariable, code: PythonExpression
) -> None:
    emit_set_request_uri(scope, code)


def emit_set_request_uri(scope: TranslationScope, code: PythonExpression) -> None:
    """Emit a replacement of the Request-URI, keeping any chosen next hop or gateway."""
    if "gateways" in scope.path.destination_variables:
        scope.emit_line(f"take_uri(request, {as_bytes(code).text})")
        scope.path.map_facts(
            lambda fact: [fact._replace(uri="", where=_explicit_destination(fact.where))]
        )
        return
    scope.write_variable(
        "targets", PythonExpression(f"[target_for({as_bytes(code).text})]", "list")
    )
    scope.path.map_facts(
        lambda fact: [
            fact._replace(uri="targets", where=_explicit_destination(fact.where) or "targets")
        ]
    )


def _explicit_destination(where: str) -> str:
    """Return the kind of destination that stays in effect after the Request-URI is replaced.

    `where` is the current kind. "next_hop" and "gateways" do not depend on the Request-URI and are
    returned unchanged; any other kind gives "".
    """
    return where if where in ("next_hop", "gateways") else ""


def emit_clear_next_hop(scope: TranslationScope) -> None:
    """Emit code that clears the destination URI, so the request goes to its Request-URI."""
    _clear_gateways(scope)
    # a later pass may find a caller that has set it
    scope.get_variable_usage("next_hop").value_types.add(BYTES)
    if "next_hop" in scope.path.destination_variables and scope.is_variable_read("next_hop"):
        scope.write_variable("next_hop", bytes_literal(""))
    own = (
        LOOKUP_FAILED
        if {LOOKUP_FAILED, "targets"}
        & (scope.path.destination_variables | scope.path.uri_variables)
        else ""
    )
    scope.path.map_facts(lambda fact: [fact._replace(where=fact.uri or own)])


def emit_set_next_hop(scope: TranslationScope, code: PythonExpression) -> None:
    """Emit code that sets the next hop (`$du`), which overrides the Request-URI."""
    _clear_gateways(scope)
    scope.write_variable("next_hop", as_bytes(code))
    scope.path.set_fact_fields(where="next_hop")


def _clear_gateways(scope: TranslationScope) -> None:
    """Emit code that clears any previously selected gateways."""
    if "gateways" in scope.path.destination_variables and scope.is_variable_read("gateways"):
        scope.write_variable("gateways", NOTHING)


def _assign_next_hop(
    scope: TranslationScope, named: ParsedVariable, code: PythonExpression
) -> None:
    if _is_null(code):
        emit_clear_next_hop(scope)
        return
    emit_set_next_hop(scope, code)


def _assign_dialog_value(
    scope: TranslationScope, named: ParsedVariable, code: PythonExpression
) -> None:
    if named.base == "dlg_ctx" and named.argument == "timeout":
        translate_dialog_timeout(scope, named, code)
        return
    scope.emit_line(
        f"note(request, {quote_python_string(named.argument)}, "
        f"{format_text_argument(as_bytes(code))})"
    )


def _assign_from_or_to(
    scope: TranslationScope, named: ParsedVariable, code: PythonExpression
) -> None:
    name = {"f": "from", "t": "to"}[named.base[0]]
    part = {"n": "display", "u": "uri", "U": "user", "d": "host"}[named.base[1]]
    emit_from_or_to_change(scope, name, {part: format_text_argument(as_bytes(code))})


def emit_from_or_to_change(scope: TranslationScope, name: str, given: dict[str, str]) -> None:
    """Emit a `change_from()` or `change_to()` call with the given header parts."""
    said = ", ".join(f"{part}={value}" for part, value in given.items())
    scope.emit_line(f"request.change_{name}({said})")


def _assign_invite_timeout(
    scope: TranslationScope, named: ParsedVariable, code: PythonExpression
) -> None:
    number = as_int(code).text
    if number.isdigit():
        number = f"{int(number) / (1000 if int(number) >= 1000 else 1):g}"
    scope.add_report_note(f"request.relay(timeout={number}) must be used for later relays", CALLS)


def translate_dialog_timeout(
    scope: TranslationScope, named: ParsedVariable, code: PythonExpression
) -> None:
    """Translate a dialog timeout by adding `timeout=` to the preceding `create_dialog()` call."""
    seconds, is_told = as_int(code).text, False
    for node in _walk_nodes(scope.nodes) if seconds.isdigit() else ():
        text = node.test.text if isinstance(node, IfNode) else getattr(node, "text", "")
        found = re.search(r"request\.create_dialog\(([^()=]*)(?:timeout=\d+)?\)", text)
        if not found:
            continue
        flags = found[1].rstrip(", ")
        said = f"request.create_dialog({flags}{', ' if flags else ''}timeout={seconds})"
        if isinstance(node, IfNode):
            node.test = node.test._replace(text=text.replace(found[0], said))
        elif isinstance(node, LineNode):
            node.text = text.replace(found[0], said)
        is_told = True
    if not is_told:
        scope.emit_side_effects(
            scope.report_unsupported(f"${named.base}", "request.create_dialog(timeout=)", CALLS)
        )


def _walk_nodes(nodes: Nodes) -> Iterator[CodeNode]:
    """Yield every statement in a block of generated code, including those inside `if` branches."""
    for node in nodes:
        if isinstance(node, IfNode):
            yield from _walk_nodes([*node.then, *node.other])
        yield node


def _ignore_assignment(
    scope: TranslationScope, named: ParsedVariable, code: PythonExpression
) -> None:
    """Emit nothing for an assignment to an accounting or timer variable, such as `$acc_extra`.

    In sipherd these values are configuration settings, not policy code.
    """


def _assign_send_socket(
    scope: TranslationScope, named: ParsedVariable, code: PythonExpression
) -> None:
    scope.add_report_note("the send socket is ignored: sipherd picks it by destination", COMFORT)


_Assigner = Callable[[TranslationScope, ParsedVariable, PythonExpression], None]
_ASSIGNERS: Final[dict[str, _Assigner]] = {
    "sht": lambda scope, named, code: scope.translate_sht_write(named.argument, code),
    "shv": lambda scope, named, code: scope.translate_sht_write(f"shared=>{named.argument}", code),
    **dict.fromkeys(("rU", "rd", "rp"), _assign_uri_part),
    **dict.fromkeys(("ru", "ruri"), _assign_request_uri),
    **dict.fromkeys(("du",), _assign_next_hop),
    **dict.fromkeys(DIALOG_VARIABLE_CLASSES, _assign_dialog_value),
    **dict.fromkeys(("fu", "fn", "fU", "fd", "tu", "tn", "tU", "td"), _assign_from_or_to),
    **dict.fromkeys(("acc_extra", "acc_leg", "T_fr_timeout"), _ignore_assignment),
    "DLG_timeout": translate_dialog_timeout,
    **dict.fromkeys(("fs", "socket_out", "fsn"), _assign_send_socket),
    "T_fr_inv_timeout": _assign_invite_timeout,
}
