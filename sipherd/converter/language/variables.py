"""The Python names of script `$variables`, and the translation of strings that contain them."""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import cache
from typing import Final

from sipherd.converter.language.scope import RESERVED_PYTHON_NAMES, TranslationScope
from sipherd.converter.output.code import (
    NONE_TYPE,
    NULLABLE_TYPES,
    OPTIONAL_STR_TYPE,
    STR_TYPE,
    PythonExpression,
    as_str,
    build_expression_with_default,
    concatenate,
    quote_python_string,
    str_literal,
    str_literal_value,
)
from sipherd.converter.script.grammar import Expression, Literal, UnaryOperation, Variable, format_expression
from sipherd.converter.script.index import ScriptIndex
from sipherd.converter.script.tokens import NUMBER_TOKEN, STRING_TOKEN, parse_script_number, unquote_string_literal
from sipherd.converter.script.variable_syntax import ParsedVariable, parse_variable, split_format_string

PER_PROCESS_VARIABLE_CLASSES: Final = ("var", "vz", "vn")
SCRIPT_VARIABLE_CLASSES: Final = frozenset([*PER_PROCESS_VARIABLE_CLASSES, "avp", "xavp", "xavu", "json", "uac_req"])
# a transformation of our own: null prints as nothing, as with `+`
NULL_AS_EMPTY_TRANSFORMATION: Final = "joined"


def script_constant_value(scope: TranslationScope, value: Expression) -> str | int | None:
    """Return the value of a string or number constant, or None for any other expression."""
    if isinstance(value, UnaryOperation) and value.operator == "-":
        number = script_constant_value(scope, value.operand)
        return -number if isinstance(number, int) else None
    if not isinstance(value, Literal):
        return None
    text = scope.defines.get(value.text, value.text).strip()
    if value.kind == NUMBER_TOKEN or (value.kind != STRING_TOKEN and re.fullmatch(r"\d+|0x[\da-fA-F]+", text)):
        return parse_script_number(text)
    return unquote_string_literal(text) if text[:1] in ("'", '"') else None


# -- names ----------------------------------------------------------------------------------------


def _to_python_identifier(text: str, prefix: str) -> str:
    name = re.sub(r"\W+", "_", text, flags=re.ASCII).strip("_").lower()
    return f"{prefix}_{name}" if not name or name[0].isdigit() or name in RESERVED_PYTHON_NAMES else name


def _allocate_python_name(names: dict[tuple[str, str], str], identity: tuple[str, str], name: str) -> None:
    """Assign a unique Python name to a script variable, adding a suffix if the name is in use.

    `identity` is the variable's class and name in the script.
    """
    name = f"{name}_{identity[0]}" if ("taken", name) in names else name
    while ("taken", name) in names:
        name += "_"
    names[identity] = names["taken", name] = name


def python_flag_name(text: str) -> str:
    """Return the Python identifier for a script flag."""
    return _to_python_identifier(text, "flag")


def resolve_name_collisions(script: ScriptIndex, routes: Iterable[str]) -> dict[tuple[str, str], str]:
    """Give each flag of a script a Python name that no route and no other flag has."""
    names = {("taken", route): route for route in routes}
    flags = {
        (re.sub("^(?:is|reset|set)|set$", "", call.name), format_expression(call.node.arguments[0]))
        for call in script.calls_matching("(?:re)?set[bs]?flag|is[bs]?flagset")
        if call.arguments
    }
    for identity in sorted({(kind, python_flag_name(flag)) for kind, flag in flags}):
        _allocate_python_name(names, identity, identity[1])
    return names


@cache
def script_variable_name(variable: ParsedVariable) -> str:
    """Return a variable's name in the script, without type prefix; for an XAVP, its root."""
    ends = {"xavp": r"\[|=>", "json": r"[/\[]"}.get(variable.variable_class, "$")
    return re.split(ends, re.sub(r"^[si]:", "", variable.argument.strip()))[0]


def resolved_variable_name(scope: TranslationScope, variable: ParsedVariable) -> str:
    """Return a variable's Python name, which no route, flag or other variable has."""
    base = "var" if variable.variable_class == "vz" else variable.variable_class
    name = script_variable_name(variable)
    identity = (base, variable.argument.strip() if base == "avp" else name)  # $avp(i:1) is not $avp(1)
    if base == "avp" and scope.is_kamailio:
        # Kamailio ignores case only if the XOR of both names' characters is equal too.
        text = identity[1].removeprefix("s:")
        if re.match(r"(?i)(?:[ft][rud]?|g)\.", text):
            scope.add_report_note(f"$avp({text}): the prefix for an AVP list is not converted")
        identity = base, text.lower() + "^" * (sum(map(str.isupper, text)) % 2)
    if identity not in scope.python_name_by_script_name:
        identifier = _to_python_identifier(f"uac_{name}" if base == "uac_req" else name, base)
        _allocate_python_name(scope.python_name_by_script_name, identity, identifier)
    return scope.python_name_by_script_name[identity]


# -- reading --------------------------------------------------------------------------------------


def translate_variable(scope: TranslationScope, text: str) -> PythonExpression:
    """Translate a read of a variable, including its transformations."""
    return scope.translate_value_expression(Variable(text))


def keep_numeric_variable_as_text(value: Expression) -> Expression:
    """Rewrite a script variable that ends in `{s.int}` or `{uri.port}` so that it is inserted into
    a string with its original digits, rather than as a reformatted number.

    Any other expression is returned unchanged.
    """
    is_number = isinstance(value, Variable) and value.text.endswith(("{s.int})", "{uri.port})"))
    return Variable(format_expression(value)[:-2] + ".text})") if is_number else value


def translate_format_string_part(scope: TranslationScope, literal_or_variable: str | Variable) -> PythonExpression:
    """Translate one literal or variable of a format string. The result has a nullable type if the
    original could print it as "<null>".
    """
    if isinstance(literal_or_variable, str):
        return str_literal(literal_or_variable)
    code = scope.translate_value_expression(keep_numeric_variable_as_text(literal_or_variable))
    # Kamailio's transformations and $route_uri never yield null: they fail, and print nothing.
    changes = parse_variable(literal_or_variable.text).transformations
    can_fail = changes or parse_variable(literal_or_variable.text).variable_class == "route_uri"
    return as_str(code) if (scope.is_kamailio and can_fail) or NULL_AS_EMPTY_TRANSFORMATION in changes else code


def join_format_parts(parts: list[PythonExpression]) -> PythonExpression:
    """Join the translated parts of a format string into one str expression."""
    values = [item for item in parts if str_literal_value(item) is None]
    if all(item.kind == STR_TYPE for item in values) and len(values) < 3:
        return concatenate(parts)
    if len(parts) == 1:
        is_text = parts[0].kind in (OPTIONAL_STR_TYPE, NONE_TYPE)
        if is_text or parts[0].kind not in NULLABLE_TYPES:
            return as_str(build_expression_with_default(parts[0], str_literal("<null>")))
    texts = map(str_literal_value, parts)
    template = "".join("{}" if item is None else re.sub("[{}]", r"\g<0>\g<0>", item) for item in texts)
    arguments = ", ".join(item.text for item in values)
    return PythonExpression(f"format_with_nulls({quote_python_string(template)}, {arguments})", STR_TYPE)


def translate_interpolated_string(scope: TranslationScope, text: str) -> PythonExpression:
    """Translate a string with embedded variables into a str expression; null is "<null>"."""
    return join_format_parts([translate_format_string_part(scope, item) for item in split_format_string(text)])


def translate_format_string(scope: TranslationScope, text: str) -> PythonExpression:
    """Translate a string argument of a script function. If it is a single variable, the result
    keeps that variable's type and may be null.
    """
    parts = list(split_format_string(text))
    if len(parts) == 1 and isinstance(parts[0], Variable):
        return scope.translate_value_expression(parts[0])
    return translate_interpolated_string(scope, text)
