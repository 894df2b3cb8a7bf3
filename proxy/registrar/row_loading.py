"""Merges rows of the `location` table into the in-memory location table."""

from __future__ import annotations

from collections.abc import Callable

from proxy.errors import CorruptRecord, ShmError, TableFull
from proxy.registrar.binding import Binding, decode_bindings, encode_bindings
from proxy.registrar.commit import commit_location_record
from proxy.registrar.contact_id import contact_id
from proxy.registrar.layout import TOMBSTONE_FLAG
from proxy.registrar.opensips_fields import OpensipsColumnCache
from proxy.registrar.record import binding_count, highest_replication_version
from proxy.registrar.row_differences import (
    CachedRowVersionsOfAor,
    make_cached_row_versions,
    merge_database_bindings,
)
from proxy.registrar.row_refreshes import hash_static_binding_fields
from proxy.registrar.rows import BINDING_VERSION_TICKS_PER_SECOND, LocationRow, LocationRowReader, split_aor
from proxy.registrar.tombstones import binding_key
from proxy.shm.table import SharedHashTable

_LoadedRow = tuple[int, int, Binding]  # row ID, sipherd's version in the row or 0, and binding


class LocationRowLoader:
    """Loads the `location` rows of one database, and records which rows that database has."""

    reader: LocationRowReader

    def __init__(
        self,
        table: SharedHashTable,
        node_id: int,
        startup_version: int,
        matches_call_id: bool,
        on_error: Callable[[bytes, Exception], None],
    ) -> None:
        self.table, self.node_id, self.startup_version = table, node_id, startup_version
        self.matches_call_id, self.on_error = matches_call_id, on_error
        self.opensips_columns = OpensipsColumnCache()
        self.changed_count = 0  # of in-memory records
        self.overflow_count = 0  # rows that did not fit into the in-memory table

    def load(
        self, rows: list[LocationRow], known_rows: dict[bytes, CachedRowVersionsOfAor], now: int, max_version: int
    ) -> list[bytes]:
        """Merge rows into memory and add them to `known_rows`; return the AoRs whose rows may be outdated.

        No binding gets a version above `max_version`.
        """
        rows_by_aor: dict[bytes, list[_LoadedRow]] = {}
        for row in rows:
            key, binding = self.reader.read_binding(row)
            self.opensips_columns.cache_opensips_only_columns(key, row)
            rows_by_aor.setdefault(key, []).append((int(row["contact_id"]), binding.replication_version, binding))
            if not binding.replication_version:
                binding.replication_version = self._version_for_opensips_row(key, binding)
            binding.origin_node = binding.origin_node or self.node_id
        outdated = []
        self.table.prefetch(list(rows_by_aor))
        for key, loaded in rows_by_aor.items():
            state = self._load_aor(key, loaded, known_rows.get(key), now, max_version)
            if state is not None:
                known_rows[key] = state
                if not state.static_fields_digest:
                    outdated.append(key)
        return outdated

    def _version_for_opensips_row(self, key: bytes, binding: Binding) -> int:
        """Return a replication version for a `location` row that OpenSIPS wrote without one.

        The version decides whether the row or the same contact in memory is kept: the higher one
        wins. It is normally derived from the row's modification time. That time may be too early,
        because OpenSIPS may use another time zone.

        The row must win against a different version of the contact that was in memory before this
        server started. It then gets at least the version that corresponds to the startup time.
        OpenSIPS and sipherd never run at the same time, so the row was written while sipherd was
        stopped and is the newer one.
        """
        version = binding.modified_at * BINDING_VERSION_TICKS_PER_SECOND or 1
        for stored_binding in _decode_if_valid(self.table.read(key)):
            if (
                self.is_same_contact(stored_binding, binding)
                and version != stored_binding.replication_version < self.startup_version
            ):
                return max(version, self.startup_version)
        return version

    def _load_aor(
        self, key: bytes, loaded: list[_LoadedRow], known: CachedRowVersionsOfAor | None, now: int, max_version: int
    ) -> CachedRowVersionsOfAor | None:
        """Merge one AoR's rows; return what the database is then known to have, or None if that is unchanged.

        Rows that cannot be stored in memory stay unknown, so that they are not deleted as obsolete.
        """
        versions = {} if known is None else known.versions_by_row_id
        bindings, has_new_rows = [], False
        for row_id, _, binding in loaded:
            has_new_rows = has_new_rows or versions.get(row_id) != binding.replication_version
            versions[row_id] = binding.replication_version
            binding.replication_version = min(binding.replication_version, max_version)
            bindings.append(binding)
        record = self.merge_bindings(key, bindings, now) if has_new_rows else None
        if record is None:
            return None
        is_current = known is None and len(loaded) == 1 and self._is_row_of_record(key, loaded[0], record)
        digest = hash_static_binding_fields(record) if is_current else 0
        return make_cached_row_versions(
            versions.items(), digest, 0 if known is None else known.newest_tombstone_version
        )

    def _is_row_of_record(self, key: bytes, row: _LoadedRow, record: bytes) -> bool:
        """Return True if this node would write just this row for the record, so that a refresh can update it."""
        row_id, version, binding = row
        if binding_count(record) != 1 or highest_replication_version(record, 1) != version:
            return False
        name = key if self.reader.is_domain_column_used else split_aor(key)[0]
        return row_id == contact_id(name, binding.contact, binding.call_id if self.matches_call_id else b"")

    def merge_bindings(self, key: bytes, bindings: list[Binding], now: int) -> bytes | None:
        """Merge bindings into an AoR's record. Return the record, b"" if there is none, or None after an error."""
        try:
            while True:
                record, cas_token = self.table.read_with_cas_token(key)
                merged = merge_database_bindings(_decode_if_valid(record), bindings, now, self.is_same_contact)
                if merged is None:
                    return record or b""
                record = encode_bindings(merged)
                if commit_location_record(self.table, key, cas_token, record):
                    self.changed_count += 1
                    return record
        except TableFull:
            self.overflow_count += len(bindings)
        except (CorruptRecord, ShmError) as error:
            self.on_error(key, error)
        return None

    def is_same_contact(self, first: Binding, second: Binding) -> bool:
        """Return True if two bindings of an AoR are versions of the same one. `first` may be a tombstone."""
        if self.matches_call_id and first.call_id != second.call_id and not first.flags & TOMBSTONE_FLAG:
            return False
        return binding_key(first) == binding_key(second)


def _decode_if_valid(record: bytes | None) -> list[Binding]:
    return [] if record is None or binding_count(record) < 0 else decode_bindings(record)
