"""Translates `$sht(name=>key)` and `cache_store` into tables shared by all workers."""

from __future__ import annotations

import re

from workers.convert.arguments import argument_text
from workers.convert.arguments import translate_argument as said_by
from workers.convert.assignments import emit_variable_assignment
from workers.convert.code import (
    ANY,
    ATOM,
    BOOL,
    COMPARED,
    INT,
    NONE,
    NOTHING,
    TRUE,
    PythonExpression,
    as_bytes,
    as_int,
    format_text_argument,
    quote_python_string,
)
from workers.convert.grammar import Call, format_expression
from workers.convert.mappings import CALLS, split_words
from workers.convert.scope import TranslationScope
from workers.convert.variables import translate_format_string

# Tables of banned sources. They become [flood] bans, which drop traffic before the policy sees it.
BAN_TABLES = frozenset(split_words("ipban dlgban banned"))


def _table(scope: TranslationScope, text: str) -> tuple[str, str]:
    """Translate the `name=>key` argument of `$sht()` into Python code for the table and the key.

    The first result looks like `request.table("name")`.
    """
    name, _, key = text.partition("=>")
    code = format_text_argument(as_bytes(translate_format_string(scope, key.strip().strip("\"'"))))
    plain = re.sub(r"\W+", "_", name.strip().strip("\"'"))
    return f"request.table({quote_python_string(plain)})", code


def _is_ban(scope: TranslationScope, name: str) -> bool:
    """Return True if the script uses this hash table only as a list of banned addresses.

    A table whose values the script uses does not count, and is converted into an ordinary shared
    table.
    """
    return name in BAN_TABLES and f"counts {name}" not in scope.constants


def tables_with_used_values(text: str) -> list[str]:
    """Return the tables whose values the script uses, beyond testing whether a key exists."""
    entry = r"\$sht\(\s*(\w+)\s*=>(?:[^()]|\([^()]*\))*\)"
    return re.findall(entry + r"\s*(?!\s|:?=[^=]|[!=]=\s*\$null)", text, re.IGNORECASE)


def translate_table_read(scope: TranslationScope, base: str, argument: str) -> PythonExpression:
    """Translate a read of `$sht(name=>key)`, `$shtinc(...)` or `$shtdec(...)`."""
    name, arrow, _ = argument.partition("=>")
    name = name.strip()
    if not arrow:
        return scope.report_unsupported(
            f"${base}({argument})", "the table or key could not be determined", CALLS
        )
    if base == "shtcn":
        return scope.report_unsupported(
            f"$shtcn({argument})", "a policy cannot count the records of a table", CALLS
        )
    if _is_ban(scope, name):
        return NOTHING
    table, key = _table(scope, argument)
    if base in ("shtinc", "shtdec"):
        if scope.constants.get(f"{name} begins with") != "0":
            text = f"${base}({name}=>...): a missing key starts at 0 instead of staying null"
            scope.add_report_note(text, CALLS)
        return PythonExpression(
            f"{table}.increment({key}{'' if base == 'shtinc' else ', -1'})", INT
        )
    first = scope.constants.get(f"{name} begins with", "")
    return PythonExpression(f"{table}.get({key}{first and f', {first}'})", ANY)


def translate_table_write(scope: TranslationScope, argument: str, code: PythonExpression) -> None:
    """Translate the hash table assignment `$sht(name=>key) = value` into a shared table write.

    An assignment that adds a number to the entry's old value becomes one atomic increment.
    """
    name = argument.partition("=>")[0].strip()
    table, key = _table(scope, argument)
    if _is_ban(scope, name):
        life = scope.constants.get(f"seconds of {name}", "") or "300"
        if code.kind != NONE:
            scope.emit_line(f"request.ban({key}, seconds={life})")
        return
    added = re.fullmatch(r"number_of\((.*?)(?:, 0)?\)\) ([+-]) (\d+)", code.text)
    if code.kind == NONE:
        scope.emit_line(f"{table}.remove({key})")
    elif added and added[1] == f"{table}.get({key}":
        by = added[3] if added[2] == "+" else f"-{added[3]}"
        scope.emit_line(f"{table}.increment({key}{'' if by == '1' else f', {by}'})")
    else:
        value = code.text if code.kind == INT else format_text_argument(as_bytes(code))
        scope.emit_line(f"{table}.set({key}, {value})")


def convert_sht_rm(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `sht_rm("name", "key")` into the removal of a table entry."""
    text = "=>".join(argument_text(scope, call, at) for at in range(len(call.arguments)))
    table, key = _table(scope, text)
    scope.emit_line(f"{table}.remove({key})")
    return TRUE


def convert_cache_call(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `cache_store("local", "key", "value", 60)` and the other cache functions."""
    engine = argument_text(scope, call)
    if not engine.startswith("local"):
        return scope.report_unsupported(
            format_expression(call), "an external cache that other programs may share", CALLS
        )
    table = f"request.table({quote_python_string(re.sub(r'[^a-zA-Z0-9]+', '_', engine))})"
    key = format_text_argument(as_bytes(said_by(scope, call.arguments[1])))
    if call.name == "cache_remove":
        scope.emit_line(f"{table}.remove({key})")
    elif call.name in ("cache_fetch", "cache_counter_fetch"):
        emit_variable_assignment(
            scope, argument_text(scope, call, 2), PythonExpression(f"{table}.get({key})", ANY)
        )
        return PythonExpression(f"{table}.get({key}) is not None", BOOL, COMPARED)
    elif call.name in ("cache_add", "cache_sub"):
        by = as_int(said_by(scope, call.arguments[2]))
        step = f"-{by.as_operand(ATOM)}" if call.name == "cache_sub" else by.text
        counted = f"{table}.increment({key}, {step})"
        if (life := argument_text(scope, call, 3)) not in ("", "0"):
            told = f"the counter expires after its table's `seconds`, not after {life} s"
            scope.add_report_note(f"{call.name}(): {told}", CALLS)
        if len(call.arguments) > 4:
            emit_variable_assignment(
                scope, argument_text(scope, call, 4), PythonExpression(counted, INT)
            )
        else:
            scope.emit_line(counted)
    else:
        value = said_by(scope, call.arguments[2])
        said = value.text if value.kind == INT else format_text_argument(as_bytes(value))
        if argument_text(scope, call, 3):
            said += f", seconds={as_int(said_by(scope, call.arguments[3])).text}"
        scope.emit_line(f"{table}.set({key}, {said})")
    return TRUE
