"""Comparison of the in-memory location table with its rows in the database.

The comparison decides which rows to write or delete, and which bindings to load. A row is deleted
only if this node has removed its binding. A binding that exists only in the database is loaded. If
memory and the database have different versions of a binding, the newer one wins.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from proxy.registrar.binding import Binding
from proxy.registrar.contact_id import contact_id
from proxy.registrar.layout import TOMBSTONE_FLAG
from proxy.registrar.rows import (
    DatetimeConverter,
    LocationRow,
    binding_to_location_row,
    compute_contact_ids_for_bindings,
    split_aor,
)
from proxy.registrar.tombstones import binding_key, is_wildcard_tombstone

# special digest: the outcome of the last transaction is unknown
COMMIT_OUTCOME_UNKNOWN_SENTINEL: Final = -1


class CachedRowVersionsOfAor(NamedTuple):
    """The rows that the database holds for one AoR, as this node last read or wrote them.

    Attributes:
        row_ids_and_versions: Row IDs alternating with their versions, in one flat tuple to save
            memory.
        static_fields_digest: If the AoR has a single row, a digest of the fields that a
            registration refresh leaves unchanged; 0 if unknown.
        newest_tombstone_version: The version of the last binding removal written to the database.
    """

    row_ids_and_versions: tuple[int, ...]
    static_fields_digest: int = 0
    newest_tombstone_version: int = 0

    @property
    def versions_by_row_id(self) -> dict[int, int]:
        """The version of each row, by row ID."""
        return dict(zip(self.row_ids_and_versions[::2], self.row_ids_and_versions[1::2], strict=True))


class RowChanges(NamedTuple):
    """The database writes that bring the `location` rows of one AoR up to date.

    Attributes:
        rows_to_delete: A version for each row ID. The row is deleted unless the database has a
            higher version of it.
        unwritten_tombstones: The markers of removed bindings whose removal has not yet been written
            to the database.
        database_rows_after_write: What the database will hold afterwards; None if the AoR has
            neither bindings nor tombstones.
    """

    rows_to_write: list[LocationRow]
    rows_to_delete: dict[int, int]
    unwritten_tombstones: list[Binding]
    database_rows_after_write: CachedRowVersionsOfAor | None


NO_KNOWN_ROWS: Final = CachedRowVersionsOfAor(())


def make_cached_row_versions(
    row_id_version_pairs: Iterable[tuple[int, int]], static_fields_digest: int = 0, newest_tombstone_version: int = 0
) -> CachedRowVersionsOfAor:
    """Build a `CachedRowVersionsOfAor`, which records the rows that the database holds for one AoR.

    Args:
        row_id_version_pairs: A (row ID, version) pair for each row.
        static_fields_digest: A digest of the fields that a registration refresh leaves unchanged; 0
            if unknown.
        newest_tombstone_version: The version of the last binding removal written to the database.
    """
    flat: tuple[int, ...] = ()
    for pair in row_id_version_pairs:
        flat += pair
    # The constructor of a NamedTuple is a Python function, and this runs for every row.
    return tuple.__new__(CachedRowVersionsOfAor, (flat, static_fields_digest, newest_tombstone_version))


def compute_row_changes(
    key: bytes,
    known_rows: CachedRowVersionsOfAor | None,
    bindings: list[Binding],
    to_db_time: DatetimeConverter,
    by_call_id: bool,
    default_domain: bytes = b"",
    static_fields_digest: int = 0,
) -> RowChanges | None:
    """Return the database writes that bring an AoR's `location` rows up to date, or None if none are needed.

    Every change raises a binding's version, so a row with the same version is up to date. A row
    with a higher version comes from a wrong clock. It is deleted first, because no write would
    replace it.

    Args:
        key: The AoR.
        known_rows: The rows that the database holds for the AoR.
        bindings: The AoR's bindings in memory.
        to_db_time: Converts a Unix time to the database's format.
        by_call_id: If True, each row's ID depends on the Call-ID too.
        default_domain: The domain to omit from rows when OpenSIPS runs without domains.
        static_fields_digest: The digest to remember for the written row.
    """
    known = known_rows or NO_KNOWN_ROWS
    versions = {} if known_rows is None else known.versions_by_row_id
    live = [binding for binding in bindings if not binding.flags & TOMBSTONE_FLAG]
    tombstones = [binding for binding in bindings if binding.flags & TOMBSTONE_FLAG]
    removed = [tombstone for tombstone in tombstones if tombstone.replication_version > known.newest_tombstone_version]
    live_versions = [binding.replication_version for binding in live]
    is_equal = len(versions) == len(live) and sorted(versions.values()) == sorted(live_versions)
    if is_equal and not removed and known.static_fields_digest != COMMIT_OUTCOME_UNKNOWN_SENTINEL:
        return None  # even if OpenSIPS has changed a row's ID
    user, domain = split_aor(key)
    name = user if default_domain else key
    row_ids = compute_contact_ids_for_bindings(name, live, by_call_id)
    binding_by_id = {row_ids[index]: binding for index, binding in enumerate(live)}
    rows = [
        binding_to_location_row(key, binding, identity, to_db_time)
        for identity, binding in binding_by_id.items()
        if binding.replication_version != versions.get(identity)
        or known.static_fields_digest == COMMIT_OUTCOME_UNKNOWN_SENTINEL
    ]
    if default_domain and domain == default_domain:
        for row in rows:
            row["domain"] = None
    deleted = _rows_to_delete(name, versions, binding_by_id, removed)
    new_rows = [(identity, item.replication_version) for identity, item in binding_by_id.items()]
    removal_version = max([item.replication_version for item in tombstones]) if tombstones else 0
    state = make_cached_row_versions(new_rows, static_fields_digest if new_rows else 0, removal_version)
    return tuple.__new__(RowChanges, (rows, deleted, removed, state if bindings else None))


def _rows_to_delete(
    name: bytes,
    version_by_row_id: dict[int, int],
    binding_by_id: dict[int, Binding],
    removed: list[Binding],
) -> dict[int, int]:
    """Return the IDs of the `location` rows to delete, each with the highest version to delete.

    `name` is the part of the AoR from which row IDs are computed. `binding_by_id` has the
    live bindings, and `removed` the tombstones that the database has not seen yet.
    """
    deleted = {
        identity: version
        for identity, version in version_by_row_id.items()
        if identity not in binding_by_id or version > binding_by_id[identity].replication_version
    }
    for item in removed:
        removed_ids = list(deleted) if is_wildcard_tombstone(item) else [contact_id(name, item.contact)]
        for identity in removed_ids:
            if identity not in binding_by_id and item.contact:
                deleted[identity] = max(item.replication_version, deleted.get(identity, 0))
    return deleted


def tombstone_removes_binding(tombstone: Binding, binding: Binding) -> bool:
    """Return True if the removal marker `tombstone` applies to `binding` and is newer than it."""
    if binding.replication_version >= tombstone.replication_version:
        return False
    return is_wildcard_tombstone(tombstone) or binding_key(tombstone) == binding_key(binding)


def merge_cached_row_versions(
    before_commit: CachedRowVersionsOfAor | None, after_commit: CachedRowVersionsOfAor | None
) -> CachedRowVersionsOfAor:
    """Return the rows that the database may hold when it is unknown whether a commit succeeded.

    These are the rows from before the SQL transaction together with those expected after it.
    """
    old, new = (before_commit or NO_KNOWN_ROWS), (after_commit or NO_KNOWN_ROWS)
    rows = old.versions_by_row_id
    for identity, version in new.versions_by_row_id.items():
        rows[identity] = max(version, rows.get(identity, 0))
    return make_cached_row_versions(rows.items(), COMMIT_OUTCOME_UNKNOWN_SENTINEL, old.newest_tombstone_version)


def merge_database_bindings(
    in_memory: list[Binding],
    from_database: list[Binding],
    now: int,
    is_same_binding: Callable[[Binding, Binding], bool],
) -> list[Binding] | None:
    """Merge the bindings from the database into an AoR's in-memory bindings.

    Return the merged list, or None if nothing changes. If both have a binding, the newer version
    wins, even if it has expired. A binding that is only in the database is added, unless it has
    expired or this node has a newer record of its removal.
    """
    merged = list(in_memory)
    has_changed = False
    removal_version = 0
    for old in in_memory:
        if is_wildcard_tombstone(old):
            removal_version = max(removal_version, old.replication_version)
    for row in from_database:
        if row.replication_version <= removal_version:
            continue
        index = 0
        while index < len(merged) and not is_same_binding(merged[index], row):
            index += 1
        if index == len(merged):
            if row.is_live(now):
                merged.append(row)
                has_changed = True
        elif row.replication_version > merged[index].replication_version:
            merged[index] = row
            has_changed = True
    return merged if has_changed else None
