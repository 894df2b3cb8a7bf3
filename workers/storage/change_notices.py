"""Tells the replication of provisioned rows what this node has just written, so that it need not scan for that."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

import orjson

from proxy.features.auth.directory_records import TENANT_NAME
from proxy.storage import schema
from proxy.storage.provisioned import TENANTS_TABLE
from proxy.storage.queries import QueryKind, StorageQuery
from proxy.storage.row_messages import LOCAL_CHANGE_NOTICE
from workers.storage.aliases import UserAddress
from workers.storage.row_writer import split_into_write_chunks

SCAN_NOTICE: Final = StorageQuery(QueryKind.PROVISIONING_SYNC_FROM_PEER, 0, LOCAL_CHANGE_NOTICE, [b""])
_ADDRESSES_PER_NOTICE: Final = 100


def build_notices(addresses: Iterable[UserAddress]) -> Iterator[StorageQuery]:
    """Yield the notices for written users, aliases and tenants. `SCAN_NOTICE` stands for any other change."""
    for chunk in split_into_write_chunks(sorted(addresses), _ADDRESSES_PER_NOTICE):
        yield StorageQuery(QueryKind.PROVISIONING_SYNC_FROM_PEER, 0, LOCAL_CHANGE_NOTICE, [orjson.dumps(chunk)])


def list_record_keys(notice: bytes) -> list[dict[str, list[str]]]:
    """Return the keys that each address in a notice may have, by table. Users and aliases share their names."""
    tables = schema.subscriber_table.name, schema.dbaliases_table.name
    return [
        {TENANTS_TABLE: [domain]} if name == TENANT_NAME else dict.fromkeys(tables, [name, domain])  # noqa: RUF024
        for name, domain in orjson.loads(notice)
    ]
