"""Storage of the variables that a script sets itself: `$var`, `$avp`, `$xavp` and `$json`.

A variable is a Python local if one function uses it, and an entry of `request.values` otherwise.
Two cases need more. A `$var` that may be read before it is set keeps its value from request to
request, as it does in a process of the original server. An AVP whose older values can become
visible is a stack.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Final

from workers.convert.code import (
    ANY,
    BOOL,
    INT,
    MIXED,
    NONE,
    NOTHING,
    NULLABLE,
    OPTIONAL,
    OPTIONAL_INT,
    STR,
    PythonExpression,
    as_int,
    as_str,
    is_unsupported,
    quote_python_string,
    str_literal,
    with_default,
)
from workers.convert.mappings import CALLS
from workers.convert.scope import DEFAULT_REPLY_ROUTE, REPLY, TranslationScope
from workers.convert.variables import (
    PROCESS_VARIABLE_CLASSES,
    ParsedVariable,
    is_kamailio,
    resolved_variable_name,
    script_variable_name,
    translate_variable,
)

ZERO: Final = PythonExpression("0", INT)
_MEMBERS: Final = {
    STR: {STR},
    INT: {INT},
    NONE: {NONE},
    OPTIONAL: {STR, NONE},
    OPTIONAL_INT: {INT, NONE},
    MIXED: {STR, INT},
    ANY: {STR, INT, NONE},
}
_XAVP: Final = re.compile(r"\w+(?:\[([^\]]+)\])?(?:=>(\w+)(?:\[0\])?)?")
_HONOURED_PARAMETERS: Final = ("auth.username_spec", "auth.password_spec", "load_credentials")
# AVPs that modules set without a modparam: auth_db, dispatcher, drouting, load_balancer and others
_DEFAULT_AVP_NAMES: Final = re.compile(r"rpid|serial_branch|(?:ds|lb|qr|cc|mp|_+)_\w+|0x\w+")
_SHARED_WITH: Final = "the modparam that names"  # a prefix of keys in `scope.constants`
# What the variable that a module parameter names says about the selected gateway.
_GATEWAY_FIELDS: Final = {
    "modparam dispatcher.attrs_avp": "attrs",
    "modparam drouting.gw_attrs_avp": "attrs",
    "modparam drouting.gw_id_avp": "name",
    "_dsdst_=>attrs": "attrs",
    "_dsdst_=>uri": "uri",
}
# Facts about an AVP, which are collected like the value types of a variable.
_INDEXED, _POPPED, _REPEATED = "indexed", "popped", "repeated"


def translate_index(scope: TranslationScope, text: str) -> str:
    """Return the Python code for an index, which is a number or a variable."""
    if re.fullmatch(r"-?\d+", text):
        return str(int(text))
    if text.startswith("$"):
        return as_int(translate_variable(scope, text)).text
    return scope.report_unsupported(f"[{text}]", "unknown index").text


def sql_result_key(name: str) -> str:
    """Return the code for the key of a named SQL result in `request.values`."""
    return quote_python_string(f"result {name.strip().lower()}")


def initial_parameter_value(scope: TranslationScope, setting: str, name: str) -> PythonExpression:
    """Return the value that a modparam such as `pv.varset` gives a variable; 0 without one."""
    for line in scope.modparam(setting).splitlines():
        if line.startswith(f"{name}="):
            kind, _, value = line.partition("=")[2].partition(":")
            return as_int(str_literal(value)) if kind.lower() == "i" else str_literal(value)
    return ZERO


def parameter_naming(scope: TranslationScope, named: ParsedVariable) -> str:
    """Return the "modparam MODULE.NAME" that shares a variable with a module, or ""."""
    if _SHARED_WITH not in scope.constants:
        scope.constants[_SHARED_WITH] = ""
        for setting, value in list(scope.constants.items()):
            if not setting.startswith("modparam ") or setting.endswith(_HONOURED_PARAMETERS):
                continue
            found = re.findall(r"\$\(?(\w+)\((?:[si]:)?([\w.-]+)", value)
            found += [(each, value) for each in re.findall("x?avp", setting.partition(".")[2])]
            scope.constants |= {f"{_SHARED_WITH} {base} {name}": setting for base, name in found}
    return scope.constants.get(f"{_SHARED_WITH} {named.base} {script_variable_name(named)}", "")


def _known_types(scope: TranslationScope, name: str) -> set[str]:
    """Return what the previous pass and the current route so far have recorded under a name."""
    previous = scope.previous_variables.get(name)
    return scope.get_variable_usage(name).value_types | (
        previous.value_types if previous else set()
    )


def _kind(members: set[str]) -> str:
    """Return the type with these members. One that is only null may yet be set by a later route."""
    return next((kind for kind, each in _MEMBERS.items() if each == members != {NONE}), ANY)


def _record_write(scope: TranslationScope, name: str, kind: str) -> None:
    usage = scope.get_variable_usage(name)
    usage.writing_routes.add(scope.function.name)
    usage.value_types |= _MEMBERS.get(kind, _MEMBERS[ANY])


def _is_stack(scope: TranslationScope, name: str) -> bool:
    """Return True unless an AVP's newest value is the only one that the script can ever see."""
    facts = _known_types(scope, f"stack {name}")
    writes = len(facts - {_INDEXED, _POPPED, _REPEATED})
    return _INDEXED in facts or (_POPPED in facts and (_REPEATED in facts or writes > 2))


def avp_stack(scope: TranslationScope, named: ParsedVariable, adds: str = "") -> str:
    """Return the code for the list of an AVP's values; `adds` is the type of new values."""
    name = resolved_variable_name(scope, named)
    scope.get_variable_usage(f"stack {name}").value_types.add(_INDEXED)
    if adds:
        _record_write(scope, name, adds)
    else:
        scope.get_variable_usage(name).reading_routes.add(scope.function.name)
    return f"avps(request, {quote_python_string(name)})"


# -- reading --------------------------------------------------------------------------------------


def read_script_variable(
    scope: TranslationScope, text: str, named: ParsedVariable
) -> PythonExpression:
    """Translate a read of a `$var`, `$avp`, `$xavp`, `$xavu`, `$json` or `$uac_req`."""
    if "$" in script_variable_name(named):
        return scope.report_unsupported(text, "the variable's name is computed at run time")
    name, setting = resolved_variable_name(scope, named), parameter_naming(scope, named)
    if setting in scope.readers:
        return scope.readers[setting](scope, named)
    field = _GATEWAY_FIELDS.get(setting) or _GATEWAY_FIELDS.get(named.argument.replace("[0]", ""))
    if field and named.subscript in ("", "0"):
        return PythonExpression(f'gateway_field(request, "{field}")', OPTIONAL)
    scope.get_variable_usage(name).reading_routes.add(scope.function.name)
    initial = NOTHING
    if named.base in ("var", "vz") and is_kamailio(scope):
        initial = initial_parameter_value(scope, "pv.varset", named.argument)
    if scope.pass_number and not _known_types(scope, name) and initial in (NOTHING, ZERO):
        if setting:
            return scope.report_unsupported(text, f"only {setting} sets it", CALLS)
        if _may_be_set_elsewhere(scope, named):
            scope.add_report_note(f"{text}: no converted statement sets it", CALLS)
    if named.base in ("avp", "xavp") and _hides_avps(scope, name):
        scope.add_report_note(f"{text}: the original hides the request's AVPs in this route", CALLS)
    if named.base == "avp" and (named.subscript not in ("", "0") or _is_stack(scope, name)):
        return _read_stack(scope, named, name)
    if named.subscript not in ("", "0"):
        return scope.report_unsupported(text, "this variable has no index")
    if named.base == "xavp":
        return _read_xavp(scope, text, named, name)
    code = _read_single_value(scope, named, name, initial)
    if named.base == "json" and (path := named.argument[len(script_variable_name(named)) :]):
        return PythonExpression(f"item({build_json_field(scope, code, path, '/')})", ANY)
    return code


def _may_be_set_elsewhere(scope: TranslationScope, named: ParsedVariable) -> bool:
    """Return True unless a variable that no converted statement sets is certainly never set.

    An unconverted function that could set it needs a decision itself.
    """
    name = script_variable_name(named)
    if named.base == "xavp" or (named.base, name.lower()) in _assigned_variables(scope.script_text):
        return True
    by_module = _DEFAULT_AVP_NAMES.fullmatch(name) or "lookup_domain" in scope.script_text
    return named.base == "avp" and bool(by_module)


@cache
def _assigned_variables(script: str) -> set[tuple[str, str]]:
    """Return the class and lower-case name of each variable that any line of a script assigns."""
    found = re.findall(r"(\w+)\((?:[si]:)?([^()]*)\)(?:\[[^\]]*\]\))?\s*[:+]?=(?![=~])", script)
    return {(base, name.lower()) for base, name in found}


def _hides_avps(scope: TranslationScope, name: str) -> bool:
    """Return True in a reply route that cannot see the value which another route has set."""
    if scope.function.context != REPLY or name in scope.function.assigned_variables:
        return False
    is_off = not is_kamailio(scope) and (scope.modparam("tm.onreply_avp_mode") or "0") == "0"
    previous = scope.previous_variables.get(name)
    is_foreign = previous and any("reply" not in each for each in previous.writing_routes)
    return bool(is_foreign and (is_off or scope.function.name == DEFAULT_REPLY_ROUTE))


def _read_single_value(
    scope: TranslationScope, named: ParsedVariable, name: str, initial: PythonExpression
) -> PythonExpression:
    members, key = _known_types(scope, name), quote_python_string(name)
    is_set = name in scope.function.assigned_variables
    usage, previous = scope.get_variable_usage(name), scope.previous_variables.get(name)
    usage.persists_across_runs |= not is_set
    kind = _kind(members if is_set else members | {initial.kind})
    may_be_stale = usage.persists_across_runs or (previous and previous.persists_across_runs)
    if named.base in PROCESS_VARIABLE_CLASSES and may_be_stale:
        default = "" if is_set or initial == NOTHING else f", {initial.text}"
        return PythonExpression(f"var(request, {key}{default})", kind)
    if not is_set:
        return PythonExpression(f"request.values.get({key})", kind)
    return PythonExpression(f"request.values[{key}]" if _is_shared(scope, name) else name, kind)


def _is_shared(scope: TranslationScope, name: str) -> bool:
    previous = scope.previous_variables.get(name)
    is_local = previous and previous.reading_routes and not previous.persists_across_runs
    return not is_local or scope.is_variable_shared(name)


def _read_stack(scope: TranslationScope, named: ParsedVariable, name: str) -> PythonExpression:
    if named.subscript == "*":
        return PythonExpression(f"joined({avp_stack(scope, named)})", OPTIONAL)
    index = ""
    if named.subscript not in ("", "0"):
        avp_stack(scope, named)
        if named.subscript.startswith("-") and is_kamailio(scope):
            scope.add_report_note(
                "a negative AVP index gives null in Kamailio 5.6, not here", CALLS
            )
        index = f", {translate_index(scope, named.subscript)}"
    kind = _kind(_known_types(scope, name) | {NONE})
    return PythonExpression(f'avp(request, "{name}"{index})', kind)


def _read_xavp(
    scope: TranslationScope, text: str, named: ParsedVariable, name: str
) -> PythonExpression:
    found = _XAVP.fullmatch(named.argument)
    if not found:
        return scope.report_unsupported(text, "only $xavp(name[index]=>field) is supported")
    index = "" if found[1] in (None, "0") else f", {translate_index(scope, found[1])}"
    if found[2] is None:
        return PythonExpression(f'avp(request, "{name}"{index})', ANY)
    kind = _kind(_known_types(scope, name) | {NONE})
    return PythonExpression(f'xavp(request, "{name}", "{found[2]}"{index})', kind)


def build_json_field(
    scope: TranslationScope, document: PythonExpression, path: str, separator: str
) -> str:
    """Return a `json_field()` call for a path such as `users[0].name`."""
    steps = [as_str(document).text]
    for index, key in re.findall(rf"\[([^\]]*)\]|([^\[{separator}]+)", path):
        is_variable = key.startswith("$")
        name = as_str(translate_variable(scope, key)) if is_variable else str_literal(key)
        if "$" in key[1:]:
            name = scope.report_unsupported(path, "a key is partly computed at run time")
        steps.append(name.text if key else translate_index(scope, index))
    return f"json_field({', '.join(steps)})"


# -- writing --------------------------------------------------------------------------------------


def write_script_variable(
    scope: TranslationScope, text: str, named: ParsedVariable, code: PythonExpression
) -> None:
    """Emit an assignment, even if nothing reads the variable: an unconverted statement may."""
    is_member = named.base == "json" and named.argument != script_variable_name(named)
    if "$" in script_variable_name(named) or is_member or (named.subscript and named.base != "avp"):
        why = "only whole variables with a constant name can be assigned"
        scope.emit_side_effects(scope.report_unsupported(text, why))
        return
    name = resolved_variable_name(scope, named)
    code = as_int(code) if code.kind in (BOOL, "list") else code
    if named.base in ("var", "vz") and is_kamailio(scope):
        code = with_default(code, ZERO)
    _record_write(scope, name, NONE if is_unsupported(code) else code.kind)
    if named.base == "avp":
        facts = scope.get_variable_usage(f"stack {name}").value_types
        facts.add(f"write {len(facts - {_INDEXED, _POPPED, _REPEATED})} in {scope.function.name}")
        facts |= {_POPPED} if code.kind in NULLABLE and named.subscript != "*" else set()
        facts |= {_REPEATED} if _may_repeat(scope) else set()
    if is_unsupported(code):
        scope.emit_side_effects(code)
    elif named.base == "xavp":
        _write_xavp(scope, text, named, name, code)
    elif named.base == "avp" and (named.subscript not in ("", "*") or _is_stack(scope, name)):
        _write_stack(scope, text, named, code)
    else:
        previous = scope.previous_variables.get(name)
        if named.base in PROCESS_VARIABLE_CLASSES and previous and previous.persists_across_runs:
            scope.emit_line(f'set_var(request, "{name}", {code.text})')
        else:
            place = f'request.values["{name}"]' if _is_shared(scope, name) else name
            scope.emit_line(f"{place} = {code.text}")
        scope.function.assigned_variables.add(name)


def _may_repeat(scope: TranslationScope) -> bool:
    """Return True if the current statement may run more than once for a request."""
    return scope.function.name in scope.repeated or scope.loop_exits is not None


def _write_stack(
    scope: TranslationScope, text: str, named: ParsedVariable, code: PythonExpression
) -> None:
    name, index = resolved_variable_name(scope, named), named.subscript
    if not index or (index != "*" and is_kamailio(scope)):  # Kamailio ignores a numeric index
        avp_stack(scope, named, code.kind)
        scope.emit_line(f'push_avp(request, "{name}", {code.text})')
        return
    stack = avp_stack(scope, named, code.kind)
    values = "[]" if code.kind == NONE else f"[{code.text}]"
    if code.kind in NULLABLE and code.kind != NONE:
        values = f"non_null({code.text})"
    if index in ("*", "append"):
        scope.emit_line(f"{stack}[:] = {values}" if index == "*" else f"{stack}.extend({values})")
    elif index.startswith("-"):
        scope.emit_side_effects(scope.report_unsupported(text, "a negative index is not supported"))
    else:  # OpenSIPS replaces or removes an existing value, and never adds one
        at = translate_index(scope, index)
        exists = f"{at} < len({stack})"
        scope.emit_line(f"{stack}[{at} : {at} + 1] = {values} if {exists} else []")


def _write_xavp(
    scope: TranslationScope, text: str, named: ParsedVariable, name: str, code: PythonExpression
) -> None:
    found = _XAVP.fullmatch(named.argument)
    if found and found[2] is None and code.kind == NONE and found[1] in (None, "0", "*"):
        scope.emit_line(f'del avps(request, "{name}")[:{"" if found[1] == "*" else 1}]')
    elif found and found[2] and not named.argument.endswith("]"):
        index = f", index={translate_index(scope, found[1])}" if found[1] else ""
        scope.emit_line(f'set_xavp(request, "{name}", "{found[2]}", {code.text}{index})')
    else:
        why = "only $xavp(name[index]=>field) is supported"
        scope.emit_side_effects(scope.report_unsupported(text, why))
