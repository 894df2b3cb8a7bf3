"""Translates `$sht(name=>key)` and `cache_store` into tables shared by all workers."""

from __future__ import annotations

import re

from workers.convert.arguments import argument as said_by
from workers.convert.arguments import first
from workers.convert.assignments import give
from workers.convert.code import (
    ANY,
    ATOM,
    BOOL,
    COMPARED,
    INT,
    NONE,
    NOTHING,
    TRUE,
    Code,
    as_bytes,
    as_int,
    as_text_argument,
    quoted,
)
from workers.convert.grammar import Call, text_of
from workers.convert.mappings import CALLS, words
from workers.convert.scope import Scope
from workers.convert.variables import text_with_variables

# Tables of banned sources. They become [flood] bans, which drop traffic before the policy sees it.
BANS = frozenset(words("ipban dlgban banned"))


def _table(scope: Scope, text: str) -> tuple[str, str]:
    """Return the code for the table and the key in `name=>key`."""
    name, _, key = text.partition("=>")
    code = as_text_argument(as_bytes(text_with_variables(scope, key.strip().strip("\"'"))))
    plain = re.sub(r"\W+", "_", name.strip().strip("\"'"))
    return f"request.table({quoted(plain)})", code


def _is_ban(scope: Scope, name: str) -> bool:
    """Return True if a table is only a ban list; one whose values are used stays a table."""
    return name in BANS and f"counts {name}" not in scope.constants


def counting(text: str) -> list[str]:
    """Return the tables whose values the script uses, beyond testing whether a key exists."""
    entry = r"\$sht\(\s*(\w+)\s*=>(?:[^()]|\([^()]*\))*\)"
    return re.findall(entry + r"\s*(?!\s|:?=[^=]|[!=]=\s*\$null)", text, re.IGNORECASE)


def read_entry(scope: Scope, base: str, argument: str) -> Code:
    """Translate a read of `$sht(name=>key)`, `$shtinc(...)` or `$shtdec(...)`."""
    name, arrow, _ = argument.partition("=>")
    name = name.strip()
    if not arrow:
        return scope.missing(
            f"${base}({argument})", "the table or key could not be determined", CALLS
        )
    if base == "shtcn":
        return scope.missing(
            f"$shtcn({argument})", "a policy cannot count the records of a table", CALLS
        )
    if _is_ban(scope, name):
        return NOTHING
    table, key = _table(scope, argument)
    if base in ("shtinc", "shtdec"):
        if scope.constants.get(f"{name} begins with") != "0":
            text = f"${base}({name}=>...): a missing key starts at 0 instead of staying null"
            scope.remark(text, CALLS)
        return Code(f"{table}.increment({key}{'' if base == 'shtinc' else ', -1'})", INT)
    first = scope.constants.get(f"{name} begins with", "")
    return Code(f"{table}.get({key}{first and f', {first}'})", ANY)


def write_entry(scope: Scope, argument: str, code: Code) -> None:
    """Translate `$sht(name=>key) = value`; adding to the old value becomes one increment."""
    name = argument.partition("=>")[0].strip()
    table, key = _table(scope, argument)
    if _is_ban(scope, name):
        life = scope.constants.get(f"seconds of {name}", "") or "300"
        if code.kind != NONE:
            scope.line(f"request.ban({key}, seconds={life})")
        return
    added = re.fullmatch(r"number_of\((.*?)(?:, 0)?\)\) ([+-]) (\d+)", code.text)
    if code.kind == NONE:
        scope.line(f"{table}.remove({key})")
    elif added and added[1] == f"{table}.get({key}":
        by = added[3] if added[2] == "+" else f"-{added[3]}"
        scope.line(f"{table}.increment({key}{'' if by == '1' else f', {by}'})")
    else:
        value = code.text if code.kind == INT else as_text_argument(as_bytes(code))
        scope.line(f"{table}.set({key}, {value})")


def remove_entry(scope: Scope, call: Call) -> Code:
    """Translate `sht_rm("name", "key")` into the removal of a table entry."""
    text = "=>".join(first(scope, call, at) for at in range(len(call.arguments)))
    table, key = _table(scope, text)
    scope.line(f"{table}.remove({key})")
    return TRUE


def cache(scope: Scope, call: Call) -> Code:
    """Translate `cache_store("local", "key", "value", 60)` and the other cache functions."""
    engine = first(scope, call)
    if not engine.startswith("local"):
        return scope.missing(
            text_of(call), "an external cache that other programs may share", CALLS
        )
    table = f"request.table({quoted(re.sub(r'[^a-zA-Z0-9]+', '_', engine))})"
    key = as_text_argument(as_bytes(said_by(scope, call.arguments[1])))
    if call.name == "cache_remove":
        scope.line(f"{table}.remove({key})")
    elif call.name in ("cache_fetch", "cache_counter_fetch"):
        give(scope, first(scope, call, 2), Code(f"{table}.get({key})", ANY))
        return Code(f"{table}.get({key}) is not None", BOOL, COMPARED)
    elif call.name in ("cache_add", "cache_sub"):
        by = as_int(said_by(scope, call.arguments[2]))
        step = f"-{by.within(ATOM)}" if call.name == "cache_sub" else by.text
        counted = f"{table}.increment({key}, {step})"
        if (life := first(scope, call, 3)) not in ("", "0"):
            told = f"the counter expires after its table's `seconds`, not after {life} s"
            scope.remark(f"{call.name}(): {told}", CALLS)
        if len(call.arguments) > 4:
            give(scope, first(scope, call, 4), Code(counted, INT))
        else:
            scope.line(counted)
    else:
        value = said_by(scope, call.arguments[2])
        said = value.text if value.kind == INT else as_text_argument(as_bytes(value))
        if first(scope, call, 3):
            said += f", seconds={as_int(said_by(scope, call.arguments[3])).text}"
        scope.line(f"{table}.set({key}, {said})")
    return TRUE
