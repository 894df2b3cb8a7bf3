"""The message that has the storage process load the gateway tables again."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, NamedTuple

import orjson

from proxy.storage.queries import QueryKind, StorageQuery

DR_RULES_TABLE: Final = "dr_rules"
MAX_PATCHED_PREFIXES: Final = 50  # with more, searching for each may cost more than reading all rules
# In a snapshot that has copied its rules from the previous one: the IDs of the last requests that it satisfies.
TABLE_DATA_KEY_FOR_REQUESTS: Final = "requests"


def merge_prefixes(first: Collection[str] | None, second: Collection[str] | None) -> list[str] | None:
    """Return the prefixes of two requests together, or None if all rules are to be read."""
    if first is None or second is None:
        return None
    merged = [*{*first, *second}]
    return merged if len(merged) <= MAX_PATCHED_PREFIXES else None


class GatewayReload(NamedTuple):
    """A request to read the gateways, carriers, relays and rate decks, and the routing rules that may have changed."""

    prefixes: Collection[str] | None = None  # of those rules, without separators; None for all rules
    id: str = ""  # if the sender waits for the result

    def to_query(self) -> StorageQuery:
        """Return the message. Release 1.4 ignores its fields, and reads all rules."""
        prefixes = orjson.dumps(merge_prefixes(self.prefixes, ()))
        return StorageQuery(QueryKind.RELOAD_GATEWAYS, 0, 0, [prefixes, self.id.encode()])

    @classmethod
    def from_query(cls, query: StorageQuery) -> GatewayReload:
        """Return the request in a message, which in release 1.4 has no fields."""
        prefixes, request_id, *_ = *query.fields, None, None
        return cls(orjson.loads(prefixes or b"null"), (request_id or b"").decode())
