"""Translation of the variables that a script sets itself: `$var`, `$avp`, `$xavp` and `$json`.

A variable is a Python local if one function uses it, and an entry of `request.values` otherwise.
There are two exceptions. A `$var` that may be read before it is set keeps its value from request to
request, as it does in a process of the original server. An AVP whose older values can become
visible is stored as a list of all its values.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

from sipherd.converter.language.scope import LIFETIME_RESPONSE, TranslationScope
from sipherd.converter.language.variables import (
    PER_PROCESS_VARIABLE_CLASSES,
    resolved_variable_name,
    script_variable_name,
    translate_variable,
)
from sipherd.converter.output.code import (
    ADDITION_PRECEDENCE,
    ANY_TYPE,
    BOOL_TYPE,
    INT_TYPE,
    NONE_LITERAL,
    NONE_TYPE,
    NULLABLE_TYPES,
    OPTIONAL_INT_TYPE,
    OPTIONAL_STR_TYPE,
    STR_OR_INT_TYPE,
    STR_TYPE,
    PythonExpression,
    as_int,
    as_str,
    build_expression_with_default,
    is_not_converted_placeholder,
    quote_python_string,
    str_literal,
)
from sipherd.converter.script.index import ScriptIndex
from sipherd.converter.script.variable_syntax import ParsedVariable

ZERO_LITERAL: Final = PythonExpression("0", INT_TYPE)
_MEMBER_TYPES_BY_UNION_TYPE: Final = {
    STR_TYPE: {STR_TYPE},
    INT_TYPE: {INT_TYPE},
    NONE_TYPE: {NONE_TYPE},
    OPTIONAL_STR_TYPE: {STR_TYPE, NONE_TYPE},
    OPTIONAL_INT_TYPE: {INT_TYPE, NONE_TYPE},
    STR_OR_INT_TYPE: {STR_TYPE, INT_TYPE},
    ANY_TYPE: {STR_TYPE, INT_TYPE, NONE_TYPE},
}
# Kamailio does not expand a variable in a field's name.
_XAVP_NAME_PATTERN: Final = re.compile(r"\w+(?:\[([^\]]+)\])?(?:=>(\$?\w+)(?:\[0\])?)?")
_SUPPORTED_AVP_MODPARAMS: Final = ("auth.username_spec", "auth.password_spec", "load_credentials")
# AVPs that modules set without a modparam: auth_db, dispatcher, drouting, load_balancer and others
_DEFAULT_AVP_NAMES: Final = re.compile(r"rpid|serial_branch|(?:ds|lb|qr|cc|mp|_+)_\w+|0x\w+")
# a prefix of keys in `scope.constants`
_MODPARAM_VARIABLE_KEY_PREFIX: Final = "the modparam that names"
# What the variable that a module parameter names says about the selected gateway.
_GATEWAY_FIELD_BY_MODPARAM: Final = {
    "modparam dispatcher.attrs_avp": "attrs",
    "modparam dispatcher.dst_avp": "uri",
    "modparam drouting.gw_attrs_avp": "attrs",
    "modparam drouting.gw_id_avp": "name",
    "_dsdst_=>attrs": "attrs",
    "_dsdst_=>uri": "uri",
}
# Facts about an AVP, which are collected like the value types of a variable.
_AVP_USAGE_READ_BY_INDEX = "indexed"
_AVP_USAGE_POPPED = "popped"
_AVP_USAGE_WRITTEN_REPEATEDLY = "repeated"


def translate_variable_index(scope: TranslationScope, index_text: str) -> str:
    """Translate the index of a script variable, which is a number or another variable, into Python."""
    if re.fullmatch(r"-?\d+", index_text):
        return str(int(index_text))
    if index_text.startswith("$"):
        return as_int(translate_variable(scope, index_text)).as_parenthesized_operand(ADDITION_PRECEDENCE)
    return scope.report_unsupported(f"[{index_text}]", "unknown index").text


def sql_result_key(name: str) -> str:
    """Return a Python string literal: the key under which `request.values` stores an SQL result."""
    return quote_python_string(f"result {name.strip().lower()}")


def initial_value_from_modparam(scope: TranslationScope, modparam_name: str, variable_name: str) -> PythonExpression:
    """Return the value that a modparam such as `pv.varset` gives a variable; 0 without one."""
    for line in scope.modparam(modparam_name).splitlines():
        if line.startswith(f"{variable_name}="):
            kind, _, value = line.partition("=")[2].partition(":")
            return as_int(str_literal(value)) if kind.lower() == "i" else str_literal(value)
    return ZERO_LITERAL


def find_modparam_that_refers_to(scope: TranslationScope, variable: ParsedVariable) -> str:
    """Return the name of the module parameter whose value is this script variable, in the form
    "modparam MODULE.NAME", or "" if there is none.
    """
    if _MODPARAM_VARIABLE_KEY_PREFIX not in scope.constants:
        scope.constants[_MODPARAM_VARIABLE_KEY_PREFIX] = ""
        for setting, value in list(scope.constants.items()):
            if not setting.startswith("modparam ") or setting.endswith(_SUPPORTED_AVP_MODPARAMS):
                continue
            named = re.findall(r"\$\(?(\w+)\((?:[si]:)?([\w.-]+)", value)
            named += [(item, value) for item in re.findall("x?avp", setting.partition(".")[2])]
            scope.constants |= {f"{_MODPARAM_VARIABLE_KEY_PREFIX} {base} {name}": setting for base, name in named}
    return scope.constants.get(
        f"{_MODPARAM_VARIABLE_KEY_PREFIX} {variable.variable_class} {script_variable_name(variable)}", ""
    )


def _known_types(scope: TranslationScope, name: str) -> set[str]:
    """Return the types of the values assigned to a script variable, as far as they are known yet."""
    previous = scope.previous_pass_variable_usage.get(name)
    return scope.get_variable_usage(name).value_types | (previous.value_types if previous else set())


def _union_type(members: set[str]) -> str:
    """Return the single value type that covers all the given types, such as "str | None".

    A variable that has only been null gets `ANY_TYPE`, because a later route may still set it.
    """
    return next(
        (kind for kind, item in _MEMBER_TYPES_BY_UNION_TYPE.items() if item == members != {NONE_TYPE}), ANY_TYPE
    )


def _record_write(scope: TranslationScope, name: str, kind: str) -> None:
    usage = scope.get_variable_usage(name)
    usage.writing_routes.add(scope.current_function.name)
    usage.lifetimes |= scope.variable_lifetimes(is_avp=True)
    usage.value_types |= _MEMBER_TYPES_BY_UNION_TYPE.get(kind, _MEMBER_TYPES_BY_UNION_TYPE[ANY_TYPE])


def _avp_needs_stack(scope: TranslationScope, name: str) -> bool:
    """Return True if an AVP must be stored as a list, because the script reads its older values."""
    facts = _known_types(scope, f"stack {name}")
    writes = sum(fact.startswith("write") for fact in facts)
    return _AVP_USAGE_READ_BY_INDEX in facts or (
        _AVP_USAGE_POPPED in facts and (_AVP_USAGE_WRITTEN_REPEATEDLY in facts or writes > 2)
    )


def build_avp_list_expression(scope: TranslationScope, variable: ParsedVariable, value_type: str = "") -> str:
    """Return the code for the list of an AVP's values; `value_type` is the type of new values."""
    name = resolved_variable_name(scope, variable)
    scope.get_variable_usage(f"stack {name}").value_types.add(_AVP_USAGE_READ_BY_INDEX)
    if value_type:
        _record_write(scope, name, value_type)
    else:
        scope.get_variable_usage(name).reading_routes.add(scope.current_function.name)
    return f"avps(request, {quote_python_string(name)})"


# -- reading --------------------------------------------------------------------------------------


def translate_script_variable_read(scope: TranslationScope, text: str, variable: ParsedVariable) -> PythonExpression:
    """Translate a read of a `$var`, `$avp`, `$xavp`, `$xavu`, `$json` or `$uac_req`."""
    if "$" in script_variable_name(variable):
        return scope.report_unsupported(text, "the variable's name is computed at run time")
    name = resolved_variable_name(scope, variable)
    setting = find_modparam_that_refers_to(scope, variable)
    if setting in scope.variable_read_translators:
        return scope.variable_read_translators[setting](scope, variable)
    field = _GATEWAY_FIELD_BY_MODPARAM.get(setting) or _GATEWAY_FIELD_BY_MODPARAM.get(
        variable.argument.replace("[0]", "")
    )
    if field and variable.subscript in ("", "0"):
        return PythonExpression(f'selected_gateway_attribute(request, "{field}")', OPTIONAL_STR_TYPE)
    if field and setting:
        return scope.report_unsupported(text, f"only the first value of {setting} is available")
    scope.get_variable_usage(name).reading_routes.add(scope.current_function.name)
    initial = NONE_LITERAL
    if variable.variable_class in ("var", "vz") and scope.is_kamailio:
        initial = initial_value_from_modparam(scope, "pv.varset", variable.argument)
    if scope.pass_number and not _known_types(scope, name) and initial in (NONE_LITERAL, ZERO_LITERAL):
        if setting:
            return scope.report_unsupported(text, f"only {setting} sets it")
        if _may_be_set_outside_converted_code(scope, variable):
            scope.add_report_note(f"{text}: no converted statement sets it")
    if variable.variable_class in ("avp", "xavp") and scope.may_read_value_set_in_other_route_type(name, is_avp=True):
        scope.add_report_note(f"{text}: the original hides the request's AVPs from the reply route")
    if variable.variable_class == "avp" and (variable.subscript not in ("", "0") or _avp_needs_stack(scope, name)):
        return _read_avp_stack(scope, variable, name)
    if variable.subscript not in ("", "0"):
        return scope.report_unsupported(text, "this variable has no index")
    if variable.variable_class == "xavp":
        return _read_xavp(scope, text, variable, name)
    code = _read_scalar_variable(scope, variable, name, initial)
    if variable.variable_class == "json":
        path = variable.argument[len(script_variable_name(variable)) :]
        return PythonExpression(f"item_or_none({generate_json_lookup_code(scope, code, path, '/')})", ANY_TYPE)
    return code


@lru_cache(8)
def _assigned_names(script: ScriptIndex, variable_class: str) -> frozenset[str]:
    """Return the lower-case names of the variables of this class that the script assigns."""
    assignments = script.assignments(variable_class)
    return frozenset(script_variable_name(each.variable).lower() for each in assignments)


def _may_be_set_outside_converted_code(scope: TranslationScope, variable: ParsedVariable) -> bool:
    """Return True if a script variable may get a value from a module or from unconverted code.

    Calls of unconverted functions are ignored, because the conversion report lists them anyway.
    """
    name = script_variable_name(variable)
    assigned = _assigned_names(scope.script, variable.variable_class)
    if variable.variable_class == "xavp" or name.lower() in assigned:
        return True
    by_module = _DEFAULT_AVP_NAMES.fullmatch(name) or scope.script.find_function_calls("lookup_domain")
    return variable.variable_class == "avp" and bool(by_module)


def avps_local_to_reply_route(scope: TranslationScope) -> list[str]:
    """Return the keys in `request.values` of the AVPs that the old server keeps only while it handles one response."""
    return sorted(
        name
        for (kind, _), name in scope.python_name_by_script_name.items()
        if kind in ("avp", "xavp")
        and (usage := scope.variable_usage.get(name))
        and usage.lifetimes == {LIFETIME_RESPONSE}
    )


def _read_scalar_variable(
    scope: TranslationScope, variable: ParsedVariable, name: str, initial: PythonExpression
) -> PythonExpression:
    members, key = _known_types(scope, name), quote_python_string(name)
    is_set = name in scope.current_function.assigned_variables
    usage, previous = scope.get_variable_usage(name), scope.previous_pass_variable_usage.get(name)
    is_recursive = scope.current_function.name in scope.current_function.reachable_route_keys
    usage.may_be_read_from_earlier_route_run |= is_recursive or not is_set
    kind = _union_type(members if is_set else members | {initial.kind})
    may_be_stale = usage.may_be_read_from_earlier_route_run or (
        previous and previous.may_be_read_from_earlier_route_run
    )
    if variable.variable_class in PER_PROCESS_VARIABLE_CLASSES and may_be_stale:
        default = "" if is_set or initial == NONE_LITERAL else f", {initial.text}"
        return PythonExpression(f"var(request, {key}{default})", kind)
    if not is_set:
        return PythonExpression(f"request.values.get({key})", kind)
    return PythonExpression(f"request.values[{key}]" if _must_store_in_request_values(scope, name) else name, kind)


def _must_store_in_request_values(scope: TranslationScope, name: str) -> bool:
    previous = scope.previous_pass_variable_usage.get(name)
    is_local = previous and previous.reading_routes and not previous.may_be_read_from_earlier_route_run
    return not is_local or scope.must_variable_outlive_function(name)


def _read_avp_stack(scope: TranslationScope, variable: ParsedVariable, name: str) -> PythonExpression:
    if variable.subscript == "*":
        return PythonExpression(f"join_values({build_avp_list_expression(scope, variable)})", OPTIONAL_STR_TYPE)
    index = ""
    if variable.subscript not in ("", "0"):
        build_avp_list_expression(scope, variable)
        if variable.subscript.startswith("-") and scope.is_kamailio:
            scope.add_report_note("a negative AVP index gives null in Kamailio 5.6, not here")
        index = f", {translate_variable_index(scope, variable.subscript)}"
    kind = _union_type(_known_types(scope, name) | {NONE_TYPE})
    return PythonExpression(f'avp(request, "{name}"{index})', kind)


def _read_xavp(scope: TranslationScope, text: str, variable: ParsedVariable, name: str) -> PythonExpression:
    match = _XAVP_NAME_PATTERN.fullmatch(variable.argument)
    if not match:
        return scope.report_unsupported(text, "only $xavp(name[index]=>field) is supported")
    index = "" if match[1] in (None, "0") else f", {translate_variable_index(scope, match[1])}"
    if match[2] is None:
        return PythonExpression(f'avp(request, "{name}"{index})', ANY_TYPE)
    kind = _union_type(_known_types(scope, name) | {NONE_TYPE})
    return PythonExpression(f'xavp(request, "{name}", "{match[2]}"{index})', kind)


def generate_json_lookup_code(scope: TranslationScope, document: PythonExpression, path: str, separator: str) -> str:
    """Return a `read_json_path()` call for a path such as `users[0].name`."""
    steps = [as_str(document).text]
    for index, key in re.findall(rf"\[([^\]]*)\]|([^\[{separator}]+)", path):
        is_variable = key.startswith("$")
        name = as_str(translate_variable(scope, key)) if is_variable else str_literal(key)
        if "$" in key[1:]:
            name = scope.report_unsupported(path, "a key is partly computed at run time")
        steps.append(name.text if key else translate_variable_index(scope, index))
    return f"read_json_path({', '.join(steps)})"


# -- writing --------------------------------------------------------------------------------------


def emit_script_variable_assignment(
    scope: TranslationScope, source_text: str, variable: ParsedVariable, value_code: PythonExpression
) -> None:
    """Emit an assignment to a script variable. It is emitted even if no converted code reads the
    variable, because an unconverted statement might.
    """
    is_member = variable.variable_class == "json" and variable.argument != script_variable_name(variable)
    if (
        "$" in script_variable_name(variable)
        or is_member
        or (variable.variable_class == "xavu" and _has_fields(scope, variable))
        or (variable.subscript and variable.variable_class != "avp")
    ):
        reason = "only whole variables with a constant name can be assigned"
        reason += ", or `$json(name/key) = value`" * is_member
        scope.emit_expression_as_statement(scope.report_unsupported(source_text, reason))
        return
    name = resolved_variable_name(scope, variable)
    value_code = as_int(value_code) if value_code.kind in (BOOL_TYPE, "list") else value_code
    if variable.variable_class in ("var", "vz") and scope.is_kamailio:
        value_code = build_expression_with_default(value_code, ZERO_LITERAL)
    _record_write(scope, name, NONE_TYPE if is_not_converted_placeholder(value_code) else value_code.kind)
    if variable.variable_class == "avp":
        facts = scope.get_variable_usage(f"stack {name}").value_types
        writes = sum(fact.startswith("write") for fact in facts)
        facts.add(f"write {writes} in {scope.current_function.name}")
        if value_code.kind in NULLABLE_TYPES and variable.subscript != "*":
            facts.add(_AVP_USAGE_POPPED)
        facts |= {_AVP_USAGE_WRITTEN_REPEATEDLY} if _may_statement_run_repeatedly(scope) else set()
    if is_not_converted_placeholder(value_code):
        scope.emit_expression_as_statement(value_code)
    elif variable.variable_class == "xavp":
        _write_xavp(scope, source_text, variable, name, value_code)
    elif variable.variable_class == "avp" and (variable.subscript not in ("", "*") or _avp_needs_stack(scope, name)):
        _write_avp_stack(scope, source_text, variable, value_code)
    else:
        previous = scope.previous_pass_variable_usage.get(name)
        if (
            variable.variable_class in PER_PROCESS_VARIABLE_CLASSES
            and previous
            and previous.may_be_read_from_earlier_route_run
        ):
            scope.emit_line(f'set_var(request, "{name}", {value_code.text})')
        else:
            target = f'request.values["{name}"]' if _must_store_in_request_values(scope, name) else name
            scope.emit_line(f"{target} = {value_code.text}")
        scope.current_function.assigned_variables.add(name)


def _has_fields(scope: TranslationScope, root: ParsedVariable) -> bool:
    """Return True if the script uses a field of an XAVP or XAVU, as in `$xavu(root=>field)`."""
    used = scope.script.find_variable_reads(root.variable_class)
    used += [each.variable for each in scope.script.assignments(root.variable_class)]
    pattern = rf"{re.escape(root.argument)}(?:\[.*\])?=>"
    return any(re.match(pattern, each.argument) for each in used)


def _may_statement_run_repeatedly(scope: TranslationScope) -> bool:
    """Return True if the current statement may run more than once for a request."""
    return (
        scope.current_function.name in scope.routes_that_may_run_repeatedly
        or scope.flow_states_at_loop_breaks is not None
    )


def _write_avp_stack(scope: TranslationScope, text: str, variable: ParsedVariable, code: PythonExpression) -> None:
    name, index = resolved_variable_name(scope, variable), variable.subscript
    if not index or (index != "*" and scope.is_kamailio):  # Kamailio ignores a numeric index
        build_avp_list_expression(scope, variable, code.kind)
        scope.emit_line(f'push_avp(request, "{name}", {code.text})')
        return
    stack = build_avp_list_expression(scope, variable, code.kind)
    values = "[]" if code.kind == NONE_TYPE else f"[{code.text}]"
    if code.kind in NULLABLE_TYPES and code.kind != NONE_TYPE:
        values = f"to_list_unless_none({code.text})"
    if index in ("*", "append"):
        scope.emit_line(f"{stack}[:] = {values}" if index == "*" else f"{stack}.extend({values})")
    elif index.startswith("-"):
        scope.emit_expression_as_statement(scope.report_unsupported(text, "a negative index is not supported"))
    else:  # OpenSIPS replaces or removes an existing value, and never adds one
        at = translate_variable_index(scope, index)
        exists = f"{at} < len({stack})"
        scope.emit_line(f"{stack}[{at} : {at} + 1] = {values} if {exists} else []")


def _write_xavp(
    scope: TranslationScope, text: str, variable: ParsedVariable, name: str, code: PythonExpression
) -> None:
    match = _XAVP_NAME_PATTERN.fullmatch(variable.argument)
    if match and match[2] is None and code.kind == NONE_TYPE and match[1] in (None, "0", "*"):
        scope.emit_line(f'del avps(request, "{name}")[:{"" if match[1] == "*" else 1}]')
    elif match and not any(match.groups()) and not _has_fields(scope, variable):
        scope.emit_line(f'push_avp(request, "{name}", {code.text})')
    elif match and match[2] and not variable.argument.endswith("]"):
        index = f", index={translate_variable_index(scope, match[1])}" if match[1] else ""
        scope.emit_line(f'set_xavp(request, "{name}", "{match[2]}", {code.text}{index})')
    else:
        reason = "only $xavp(name[index]=>field) is supported"
        scope.emit_expression_as_statement(scope.report_unsupported(text, reason))
