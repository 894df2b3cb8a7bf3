"""Translates `$sht(name=>key)`, `$shv(name)` and `cache_store()` into shared tables."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from sipherd.converter.language.scope import TranslationScope
from sipherd.converter.language.script_variables import initial_value_from_modparam
from sipherd.converter.language.variables import translate_interpolated_string
from sipherd.converter.output.code import (
    ANY_TYPE,
    BOOL_TYPE,
    INT_TYPE,
    NONE_TYPE,
    NULLABLE_TYPES,
    STR_OR_INT_TYPE,
    PythonExpression,
    as_int,
    is_not_converted_placeholder,
    quote_python_string,
)
from sipherd.converter.script.variable_syntax import ParsedVariable

# about as many entries as fit into the old servers' default shared memory
_GROWING_TABLE_CAPACITY: Final = 200_000


class _TableEntryExpressions(NamedTuple):
    """The generated Python expressions for a `$sht()` entry: its table, key and default value."""

    table: str
    key: str
    default_value_code: str  # the value of a missing key; "" for null
    expiry_s: int
    is_expiry_reset_on_write: bool


def policy_table_name(name: str) -> str:
    """Return the name of the `[tables.NAME]` section for a table of the script."""
    return re.sub(r"[^\w-]+", "_", name.strip(), flags=re.ASCII)[:32]


def declare_shared_table(scope: TranslationScope, name: str, entry_ttl_s: int, has_computed_keys: bool = True) -> str:
    """Declare a shared table in the generated settings and return the Python code that accesses it.
    Its entries expire after `entry_ttl_s`, or never if that is 0. `has_computed_keys` means that
    the script computes keys, whether it writes the entries itself or an operator does.
    """
    name = policy_table_name(name)
    if has_computed_keys:
        scope.constants[f"[tables.{name}] capacity"] = str(_GROWING_TABLE_CAPACITY)
    scope.constants[f"[tables.{name}] seconds"] = str(entry_ttl_s)
    return f"request.table({quote_python_string(name)})"


def _translate_table_entry(scope: TranslationScope, variable: ParsedVariable) -> _TableEntryExpressions | None:
    """Translate the table and key of a `$sht(table=>key)` or `$shv(name)` variable into Python
    code. Return None if the script does not define the table.
    """
    if variable.variable_class == "shv":
        module = "pv" if scope.is_kamailio else "cfgutils"
        initial = initial_value_from_modparam(scope, f"{module}.shvset", variable.argument).text
        key = quote_python_string(variable.argument)
        return _TableEntryExpressions(
            declare_shared_table(scope, "shared_variables", 0, has_computed_keys=False), key, initial, 0, False
        )
    name, arrow, key = variable.argument.partition("=>")
    definitions = scope.modparam("htable.htable")
    match = re.search(rf"(?m)^\s*{re.escape(name.strip())}\s*=>(.*)", definitions)
    if not match or not arrow:
        return None
    options = {key: int(value) for key, value in re.findall(r"(\w+)\s*=\s*(-?\d+)", match[1].lower())}
    seconds = options.get("autoexpire", 0)
    return _TableEntryExpressions(
        declare_shared_table(scope, name, seconds, has_computed_keys="$" in key),
        translate_interpolated_string(scope, key.lstrip()).text,
        str(options.get("initval", "")),
        seconds,
        bool(seconds and options.get("updateexpire", 1)),
    )


def _report_undefined_table(scope: TranslationScope, variable: ParsedVariable) -> PythonExpression:
    return scope.report_unsupported(f"${variable.variable_class}({variable.argument})", "no modparam defines it")


def translate_shared_table_read(scope: TranslationScope, variable: ParsedVariable) -> PythonExpression:
    """Translate a read of `$sht()`, `$shv()`, `$shtinc()` or `$shtdec()`."""
    entry = _translate_table_entry(scope, variable)
    if entry is None:
        return _report_undefined_table(scope, variable)
    if variable.variable_class in ("sht", "shv"):
        default = entry.default_value_code and f", {entry.default_value_code}"
        return PythonExpression(f"{entry.table}.get({entry.key}{default})", STR_OR_INT_TYPE if default else ANY_TYPE)
    by = 1 if variable.variable_class == "shtinc" else -1
    expiry = f", seconds={entry.expiry_s}" if entry.is_expiry_reset_on_write else ""
    if entry.default_value_code == "0":
        return PythonExpression(f"{entry.table}.increment({entry.key}, {by}{expiry})", INT_TYPE)
    arguments = f"{entry.table}, {entry.key}, {by}, {entry.default_value_code or None}{expiry}"
    return PythonExpression(f"increment_table_entry({arguments})", ANY_TYPE)


def translate_shared_table_assignment(
    scope: TranslationScope, variable: ParsedVariable, value_code: PythonExpression
) -> None:
    """Translate an assignment to `$sht()`, `$shv()` or `$shtex()`; null removes the entry."""
    entry = _translate_table_entry(scope, variable)
    if entry is None or is_not_converted_placeholder(value_code):
        scope.emit_expression_as_statement(value_code if entry else _report_undefined_table(scope, variable))
        return
    value_code = as_int(value_code) if value_code.kind == BOOL_TYPE else value_code
    if variable.variable_class == "shtex" and not entry.expiry_s:
        scope.skip_statement("Kamailio ignores it for a table without autoexpire")
    elif variable.variable_class == "shtex":
        value, seconds = f"{entry.table}.get({entry.key})", as_int(value_code).text
        scope.emit_line(f"set_table_entry({entry.table}, {entry.key}, {value}, {seconds})")
    elif value_code.kind == NONE_TYPE:
        scope.emit_line(f"{entry.table}.remove({entry.key})")
    elif value_code.kind in NULLABLE_TYPES:
        scope.emit_line(f"set_table_entry({entry.table}, {entry.key}, {value_code.text})")
    else:
        scope.emit_line(f"{entry.table}.set({entry.key}, {value_code.text})")
    if entry.expiry_s and not entry.is_expiry_reset_on_write and value_code.kind != NONE_TYPE:
        scope.add_report_note("updateexpire=0: here, an assignment restarts the expiry")
