"""The replication adapters for each of this node's shared tables."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from typing import Final

from proxy.cluster.gateway_states import write_gateway_state_if_unchanged
from proxy.cluster.merge import LastWriterWinsCodec
from proxy.dialog.profiles import DialogProfiles
from proxy.limits.source_keys import TrustedNetworks
from proxy.registrar.commit import commit_location_record
from proxy.registrar.replica_merge import BindingsCodec
from proxy.script_tables.bans import apply_ban_record
from proxy.script_tables.codec import KeyValueRecordCodec
from proxy.script_tables.table import write_replicated_record
from proxy.shm import table_ids
from proxy.shm.destination_table import DestinationHealthTable
from proxy.shm.location_table import LocationTable
from proxy.shm.script_records import SharedKeyValueStore
from proxy.shm.table_ids import GATEWAY_STATES_TABLE_ID, LOCATION_TABLE_ID
from workers.clusterer.adapter import TableReplicationAdapter
from workers.clusterer.contact_limit import MaxContactsEnforcer
from workers.clusterer.dialog_adapter import DialogReplicationAdapter
from workers.clusterer.store import ReplicatedTableStore
from workers.runtime.child import ChildProcessContext
from workers.settings.ban_exemptions import list_ban_exemptions
from workers.settings.cluster_rules import gateway_quota_cluster_id
from workers.settings.replicated_data import REPLICATED_DATA_KINDS

# above any table's bucket count, so that a cursor can also encode the table
_SCAN_CURSOR_VALUES_PER_TABLE: Final = 1 << 32


class BindingsReplicationAdapter(TableReplicationAdapter):
    """Gives cluster replication access to the location table, or to another table whose records
    have the same format (a list of bindings).
    """

    def __init__(self, table: LocationTable, table_id: int = LOCATION_TABLE_ID) -> None:
        super().__init__(table_id, table, BindingsCodec())

    def encode_record_for_peers(self, key: bytes, stored_record: bytes) -> bytes | None:
        """Return the location record to send to peers, or None if the record is invalid.

        An invalid record would make a peer reject the whole frame.
        """
        return stored_record if self.codec.is_valid_body(stored_record) else None

    def write_merged_record(
        self, key: bytes, cas_token: int, previous_record: bytes | None, merged_record: bytes
    ) -> bool:
        """Store `merged_record`, the result of merging a peer's location record with the local one,
        under `key`. Return False if another process has changed the record since it was read;
        `cas_token` identifies the version that was read.
        """
        return commit_location_record(self.table, key, cas_token, merged_record)


class _RegistrarReplicationAdapter(BindingsReplicationAdapter):
    """Replication adapter for the location table, which also enforces `max_contacts`."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        super().__init__(process_context.tables.location)
        self._contact_limit = MaxContactsEnforcer(process_context)

    def on_records_merged(self, key: bytes, local_record: bytes, peer_record: bytes) -> None:
        """Remove an AoR's bindings in excess of `max_contacts` after a peer's bindings were merged in."""
        self._contact_limit.enforce(key, local_record, peer_record)


class GatewayStateReplicationAdapter(TableReplicationAdapter):
    """Gives cluster replication access to the table of gateway states, which holds operator
    overrides and health check results. In a conflict, the last write wins.
    """

    def __init__(self, table: DestinationHealthTable) -> None:
        super().__init__(GATEWAY_STATES_TABLE_ID, table, LastWriterWinsCodec())
        self._gateway_state_table = table

    def write_merged_record(
        self, key: bytes, cas_token: int, previous_record: bytes | None, merged_record: bytes
    ) -> bool:
        """Write a gateway state record from a peer into the table. Return False if another process
        has changed the local record since it was read.

        A tombstone (deletion marker) is stored with the time at which it may be dropped.
        """
        return write_gateway_state_if_unchanged(self._gateway_state_table, key, cas_token, merged_record)


class ScriptTableReplicationAdapter(TableReplicationAdapter):
    """Gives cluster replication access to the policy's key-value tables (script tables) and to the
    bans of source addresses by flood protection.
    """

    def __init__(self, process_context: ChildProcessContext) -> None:
        tables = process_context.tables.script_tables
        super().__init__(table_ids.SCRIPT_TABLES_TABLE_ID, next(iter(tables.values())), KeyValueRecordCodec())
        self._process_context = process_context
        self._tables = list(tables.values())
        self._tables_by_name = {name.encode(): table for name, table in tables.items()}
        self._counters = process_context.tables.process_table.counters(process_context.process_table_row)

    def table_for_key(self, key: bytes) -> SharedKeyValueStore | None:
        """Return the policy's key-value table that a replicated key belongs to. The key starts with
        the table's name. Return None if this node has no table of that name.
        """
        return self._tables_by_name.get(key.partition(b"\0")[0])

    def scan(self, cursor: int, limit: int) -> tuple[list[tuple[bytes, bytes]], int]:
        """Return about `limit` records of the policy's key-value tables, and the next cursor.

        The tables are scanned one after another. Cursor 0 marks both the start and the end of the
        scan.
        """
        table_index, bucket = divmod(cursor, _SCAN_CURSOR_VALUES_PER_TABLE)
        rows, next_bucket = self._tables[table_index].scan(bucket, limit)
        if next_bucket:
            return rows, table_index * _SCAN_CURSOR_VALUES_PER_TABLE + next_bucket
        return rows, (table_index + 1) % len(self._tables) * _SCAN_CURSOR_VALUES_PER_TABLE

    def encode_record_for_peers(self, key: bytes, stored_record: bytes) -> bytes | None:
        """Return a record of a policy's key-value table for sending to peers; None if it is invalid.

        An invalid record would make a peer reject the whole frame.
        """
        return stored_record if self.codec.is_valid_body(stored_record) else None

    def write_merged_record(
        self, key: bytes, cas_token: int, previous_record: bytes | None, merged_record: bytes
    ) -> bool:
        """Store a record that was merged with a peer's copy in one of the policy's key-value
        tables. Return False if the local record has changed since it was read, or if this node has
        no such table. If the record is a ban of a source address, the ban takes effect at once.
        """
        table = self.table_for_key(key)
        settings = self._process_context.config.tables.get(key.partition(b"\0")[0].decode("ascii", "replace"))
        is_committed = table is not None and write_replicated_record(
            table, key, cas_token, merged_record, self._counters, settings is None or settings.cache
        )
        sources = self._process_context.tables.flood_sources
        if is_committed and sources is not None and key.startswith(b"\0"):
            trusted = TrustedNetworks(list_ban_exemptions(self._process_context.config))
            times = time.time_ns() // 1_000_000, time.monotonic_ns() // 1_000_000
            apply_ban_record(sources, trusted, key, merged_record, *times)
        return is_committed


def create_script_table_adapter(process_context: ChildProcessContext) -> ScriptTableReplicationAdapter | None:
    """Create the object through which the cluster replicates the policy's key-value tables. Return
    None if there are no such tables.
    """
    return ScriptTableReplicationAdapter(process_context) if process_context.tables.script_tables else None


def _create_subscription_adapter(process_context: ChildProcessContext) -> BindingsReplicationAdapter | None:
    """Return the adapter for subscriptions, or None if there is no subscription table."""
    table = process_context.tables.subscriptions
    return None if table is None else BindingsReplicationAdapter(table, table_ids.SUBSCRIPTIONS_TABLE_ID)


def create_dialog_adapter(process_context: ChildProcessContext) -> DialogReplicationAdapter | None:
    """Create the object through which the cluster replicates the dialog table. Return None if
    dialog tracking is disabled.
    """
    table, profile_table = process_context.tables.dialogs, process_context.tables.dialog_profiles
    if table is None or profile_table is None:
        return None
    settings = process_context.config.dialog
    uses_quotas = gateway_quota_cluster_id(process_context.config) > 0
    profiles = DialogProfiles(profile_table, settings.profiles, settings.profiles_no_value, uses_quotas)
    return DialogReplicationAdapter(
        table,
        profiles,
        process_context.tables.process_table.counters(process_context.process_table_row),
        process_context.config.node.id,
    )


_ADAPTER_FACTORY_BY_TABLE: Final[dict[int, Callable[[ChildProcessContext], TableReplicationAdapter | None]]] = {
    table_ids.LOCATION_TABLE_ID: _RegistrarReplicationAdapter,
    table_ids.DIALOGS_TABLE_ID: create_dialog_adapter,
    table_ids.SUBSCRIPTIONS_TABLE_ID: _create_subscription_adapter,
    table_ids.STORED_REQUESTS_TABLE_ID: lambda process_context: BindingsReplicationAdapter(
        process_context.tables.requests_awaiting_phones, table_ids.STORED_REQUESTS_TABLE_ID
    ),
    table_ids.SCRIPT_TABLES_TABLE_ID: create_script_table_adapter,
    table_ids.GATEWAY_STATES_TABLE_ID: lambda process_context: GatewayStateReplicationAdapter(
        process_context.tables.gateway_states
    ),
}


def open_replicated_table_store(
    process_context: ChildProcessContext, data_kinds: Collection[str]
) -> ReplicatedTableStore:
    """Create the object through which one cluster reads and writes the tables that it replicates.

    `data_kinds` names those tables, using the names in `REPLICATED_DATA_KINDS`.
    """
    table_ids = [kind.table_id for kind in REPLICATED_DATA_KINDS if kind.table_id and kind.name in data_kinds]
    adapters = [_ADAPTER_FACTORY_BY_TABLE[table](process_context) for table in table_ids]
    return ReplicatedTableStore(process_context.tables.change_ring, [kind for kind in adapters if kind is not None])
