"""Finds the SQL tables that a policy uses, from the statements in its compiled code."""

from __future__ import annotations

import dis
import re
from collections.abc import Iterator
from itertools import pairwise
from types import CodeType
from typing import TYPE_CHECKING, Final, NamedTuple

from proxy.storage.provisioned import list_replicated_tables
from workers.policy.local_modules import walk_code_objects

if TYPE_CHECKING:
    from workers.policy.policy_code import PolicyCode
    from workers.settings.sections import Config

_SQL_METHODS: Final = frozenset({"sql_query", "sql_execute"})
_STATEMENT: Final = re.compile(r"(?i)\s*(?:select|with|insert|replace|update|delete)\s")
# Literals, comments, and the places where FROM is followed by no table.
_NOISE: Final = re.compile(
    r"(?is)'[^']*'|--[^\n]*|/\*.*?\*/|\bdistinct\s+from\b|\b(?:extract|substring|trim|overlay)\s*\([^()]*\bfrom\b"
)
# A qualified name may be in another database, and one that ends in _ or { is completed at run time.
_NAME: Final = r"[`\"]?([a-z_]\w*[a-z0-9]|[a-z])\b[`\"]?(?![`\".{%])"
_WRITTEN_TABLE: Final = re.compile(rf"(?i)(?:\binto|^\s*update(?:\s+ignore|\s+or\s+\w+)?|^\s*delete\s+from)\s+{_NAME}")
_READ_TABLE: Final = re.compile(rf"(?i)(?<!delete )\b(?:from|join)\s+{_NAME}(?!\s*\()")
_SUBQUERY_NAME: Final = re.compile(r"(?i)(\w+)\s*(?:\([^()]*\))?\s+as\s*(?:(?:not\s+)?materialized\s*)?\(")
_NOT_TABLES: Final = frozenset({"dual", "lateral", "only"})
# These hold a node's own state, which the cluster replicates in other ways.
_STATE_TABLES: Final = frozenset({"location", "dialog", "acc", "missed_calls", "version", "clusterer"})


class PolicyTables(NamedTuple):
    """The tables and columns that a policy needs. A table whose name is computed at run time is not found."""

    read: frozenset[str]
    written: frozenset[str]
    has_user_settings: bool


def find_policy_tables(policy: PolicyCode) -> PolicyTables:
    """Return the tables in the statements that a policy passes to `sql_query` and `sql_execute`."""
    imported = (policy.modules.get(name, ("", ""))[1] for name in policy.find_dependencies(()))
    modules = [policy.script, *(code for code in imported if isinstance(code, CodeType))]
    read, written = set[str](), set[str]()
    for text in filter(_STATEMENT.match, _find_texts_near_queries(modules)):
        statement = " ".join(_NOISE.sub(" ", text).split())
        read |= {*_READ_TABLE.findall(statement)} - {*_SUBQUERY_NAME.findall(statement)}
        written |= {*_WRITTEN_TABLE.findall(statement)}
    tables = (frozenset(name for name in names if name.lower() not in _NOT_TABLES) for names in (read, written))
    has_user_settings = policy.uses_service or any("user_settings" in code.co_names for code in modules)
    return PolicyTables(next(tables), next(tables), has_user_settings)


def _find_texts_near_queries(modules: list[CodeType]) -> Iterator[str]:
    """Yield the strings in the functions that run SQL, and the global constants that those name.

    Other statements may be for the database of a task.
    """
    functions = [code for module in modules for code in walk_code_objects(module) if _SQL_METHODS & {*code.co_names}]
    names = {name for code in functions for name in code.co_names}
    for code in functions:
        for constant in dis.get_instructions(code):  # unlike `co_consts`, these lack the docstring
            if constant.opname == "LOAD_CONST":
                yield from _as_texts(constant.argval)
    for module in modules if functions else ():
        for constant, following in pairwise(dis.get_instructions(module)):
            if constant.opname == "LOAD_CONST" and following.opname == "STORE_NAME" and following.argval in names:
                yield from _as_texts(constant.argval)


def _as_texts(value: object) -> list[str]:
    return [value] if isinstance(value, str) else [value.decode(errors="replace")] if isinstance(value, bytes) else []


def unreplicated_table_warnings(config: Config, policy: PolicyCode | None) -> Iterator[str]:
    """Yield a warning for each table that the policy reads, if the nodes replicate other tables but not that one."""
    if policy is None or not (config.cluster.provisioned and config.cluster.is_clustering_enabled):
        return
    tables = find_policy_tables(policy)
    used = tables.read | ({"subscriber"} if tables.has_user_settings else set())
    covered = {name.lower() for name in list_replicated_tables(config.cluster.provisioned)} | _STATE_TABLES
    for name in sorted(each for each in used if each.lower() not in covered):
        yield (
            f"the policy reads the table {name}, which is not replicated, so another node may route differently: "
            f'add "+{name}" to [cluster] provisioned'
        )
