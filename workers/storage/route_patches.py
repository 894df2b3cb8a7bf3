"""Reads only the changed routing rules, so that one change does not cost as much as loading all of them."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from sqlalchemy import Connection

from workers.storage.gateway_rows import GatewayRowParser, Row, parse_prefix_column
from workers.storage.prefix_search import build_prefix_query

RuleKey = tuple[int, bytes]  # a routing group and a prefix


class RuleDependencies(NamedTuple):
    """What the rules in a snapshot depend on, besides their own rows."""

    existence_by_name: Mapping[str, bool] = {}  # of the gateways and carriers that they name
    time_conditions: Sequence[str] = ()  # they refer to these by position
    groups: frozenset[int] = frozenset()

    def extend(self, parser: GatewayRowParser, keys: Collection[RuleKey]) -> RuleDependencies:
        """Return these dependencies with those of the rules that a parser has read."""
        return RuleDependencies(
            {**self.existence_by_name, **parser.existence_by_rule_destination},
            parser.routing_rule_time_conditions,
            self.groups.union(group for group, _ in keys),
        )


class RulePatch(NamedTuple):
    """The prefixes whose rules may differ from those in a snapshot."""

    prefixes: Collection[str]
    dependencies: RuleDependencies  # of that snapshot

    def applies_to(self, names: Collection[str]) -> bool:
        """Return True if the other rules stay as they are, given the gateways and carriers that exist now."""
        return all((name in names) == existed for name, existed in self.dependencies.existence_by_name.items())

    def read_rows(self, connection: Connection) -> Iterator[Row]:
        """Yield the rows of `dr_rules` with these prefixes, in any group and spelling."""
        for prefix in self.prefixes:
            for row in map(dict, connection.execute(*build_prefix_query(prefix, connection.dialect.name)).mappings()):
                if read_prefix(row) == prefix:
                    yield row

    def list_replaced_keys(self) -> list[RuleKey]:
        """Return all keys that the prefixes may have in the snapshot."""
        return [(group, prefix.encode()) for group in self.dependencies.groups for prefix in self.prefixes]


def read_prefix(row: Row) -> str | None:
    """Return a rule's prefix without separators; None if it is invalid, so that no snapshot has the rule."""
    with suppress(ValueError):
        return parse_prefix_column(row, "prefix")
    return None
