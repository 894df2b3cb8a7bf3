"""Finds the rows of `dr_rules` for one prefix by index, although other tools may have stored "331" as "33 1"."""

from __future__ import annotations

from typing import Final

from sqlalchemy import TextClause, text

_SEPARATORS: Final = " ()/'-\t\r\n\xa0"  # those that `parse_prefix_column` removes and that Latin-1 tables can hold
_INDEXED_CHARS: Final = 4  # enough to select a small part of a large table


def build_prefix_query(prefix: str, dialect: str) -> tuple[TextClause, dict[str, str]]:
    """Return a query and its parameters for the rules with any spelling of `prefix`. It may return other rules too.

    A spelling has the prefix's characters in their order. It starts with the first of them, or with fewer and a
    separator; the index can find both.
    """
    head = prefix[:_INDEXED_CHARS]
    starts = [
        head[:size] + separator for size in range(min(len(head) + 1, _INDEXED_CHARS)) for separator in _SEPARATORS
    ]
    if len(head) == _INDEXED_CHARS:
        starts.append(head)
    operator, wildcard = "LIKE", "%"
    if dialect == "sqlite":  # its LIKE ignores case, and therefore the index
        operator, wildcard = "GLOB", "*"
    values = {f"start{number}": start + wildcard for number, start in enumerate(starts)}
    alternatives = " OR ".join(f"prefix {operator} :{name}" for name in values)
    condition = f"prefix LIKE :in_order AND (prefix = :prefix OR {alternatives})"
    query = text(f"SELECT * FROM dr_rules WHERE {condition}{'' if prefix else ' OR prefix IS NULL'}")
    return query, values | {"prefix": prefix, "in_order": "%".join(("", *prefix, ""))}
