"""Derives the ids of routes, "GROUP/PREFIX", from the rows of `dr_rules`, and finds those of one page."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from itertools import islice
from typing import Any, Final

from sqlalchemy import ColumnElement, Connection, column, or_, select, table

from workers.provisioning.models import EMPTY_ROUTE_PREFIX_IN_URL
from workers.storage.gateway_rows import parse_prefix_column, read_text_column

_RULES: Final = table("dr_rules", column("groupid"), column("prefix"))
RouteKey = tuple[str, str | None]  # a route's id, and its prefix as one of its rows spells it


def split_list_column(row: Mapping[str, Any], name: str) -> list[str]:
    """Return the items of a column that separates them by commas or semicolons."""
    return [part.strip() for part in re.split("[,;]", read_text_column(row, name)) if part.strip()]


def read_group_ids(row: Mapping[str, Any]) -> list[int]:
    """Return the routing groups of a rule. Raise ValueError if one is not a number."""
    return [int(item.removesuffix(".0")) for item in split_list_column(row, "groupid")]


def read_id_suffix(row: Mapping[str, Any]) -> str:
    """Return what follows the slash in the ids of a rule's routes. Raise ValueError if its prefix is invalid."""
    return parse_prefix_column(row, "prefix") or EMPTY_ROUTE_PREFIX_IN_URL


def find_route_keys(connection: Connection, after: str, count: int) -> list[RouteKey]:
    """Return all keys of the first `count` routes whose ids follow `after`, and perhaps keys of later routes.

    The database sorts the prefixes of only digits, on whose order all collations agree. The others are all read.
    """
    is_plain = _match_plain_prefix(connection)
    keys = [*islice(_iter_plain_keys(connection, is_plain, after, count), count)]
    list_groups = cache(_format_groups)
    for groups, spelling in connection.execute(select(_RULES).where(or_(_RULES.c.prefix.is_(None), ~is_plain))):
        with suppress(ValueError):
            suffix = read_id_suffix({"prefix": spelling})
            keys += [(group + suffix, spelling) for group in list_groups(groups) if group + suffix > after]
    return keys


def _match_plain_prefix(connection: Connection) -> ColumnElement[bool]:
    prefix = _RULES.c.prefix
    if connection.dialect.name == "sqlite":  # its REGEXP would call Python for each row
        return (prefix != "") & ~prefix.bool_op("GLOB")("*[^0-9]*")
    return (prefix != "") & ~prefix.regexp_match("[^0123456789]")


def _iter_plain_keys(
    connection: Connection, is_plain: ColumnElement[bool], after: str, count: int
) -> Iterator[RouteKey]:
    """Yield in order the keys after `after` whose prefixes are only digits, at least `count` of each group."""
    values_by_group, prefix = defaultdict(list), _RULES.c.prefix
    for value in connection.scalars(select(_RULES.c.groupid).distinct()):
        for group in _format_groups(value):
            values_by_group[group].append(value)
    for group, values in sorted(values_by_group.items()):
        query = select(prefix).distinct().where(_RULES.c.groupid.in_(values), is_plain).order_by(prefix)
        if group > after:
            query = query.limit(count)
        elif not after.startswith(group):
            continue
        elif (last := after.removeprefix(group)).isascii() and last.isdecimal():
            query = query.where(prefix > last).limit(count)
        yield from ((group + each, each) for each in connection.scalars(query).all() if group + each > after)


def _format_groups(value: Any) -> list[str]:
    """Return the start of the id of each route with this value in `groupid`; [] if it is invalid."""
    with suppress(ValueError):
        return [f"{group}/" for group in read_group_ids({"groupid": value})]
    return []
