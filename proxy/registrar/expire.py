"""Removal of expired bindings from the location table.

This runs in `timekeeper`, the background process for periodic work, not in the SIP workers.
"""

from __future__ import annotations

from typing import NamedTuple

from proxy.registrar.binding import LocationErrorCounts
from proxy.registrar.commit import commit_location_record
from proxy.registrar.layout import MAX_BINDING_VERSION
from proxy.registrar.record import binding_count, count_bindings_without_tombstones
from proxy.registrar.replica_merge import BindingsCodec
from proxy.shm.layout import COUNT_INCREMENT_PER_UNREGISTERED_AOR
from proxy.shm.table import SharedHashTable

MAX_COMMIT_ATTEMPTS = 8  # a record that changes this often is being refreshed, not expiring
BINDINGS_CODEC = BindingsCodec()


class BindingExpiryCutoffs(NamedTuple):
    """The limits by which an expiry scan decides which bindings and which tombstones (markers of
    removed bindings) to delete.
    """

    local_node_id: int
    now: int  # Unix time
    grace_for_peer_node_bindings_s: int  # bindings registered on other nodes expire this many seconds later
    tombstone_cutoff: int  # tombstones with lower versions can be dropped

    def is_expired(self, expires: int, origin_node: int) -> bool:
        """Return True if a binding registered on `origin_node` has expired."""
        return (
            0 < expires <= self.now - (0 if origin_node == self.local_node_id else self.grace_for_peer_node_bindings_s)
        )


def expiry_cutoffs_without_cluster(node: int, now: int) -> BindingExpiryCutoffs:
    """Return the rules for deleting expired bindings on a server that is not part of a cluster."""
    return BindingExpiryCutoffs(node, now, 0, MAX_BINDING_VERSION)


def expire_bindings(
    table: SharedHashTable,
    key: bytes,
    expiry_cutoffs: BindingExpiryCutoffs,
    error_counts: LocationErrorCounts | None = None,
) -> int:
    """Remove the expired bindings of one AoR and return their number."""
    for _ in range(MAX_COMMIT_ATTEMPTS):
        payload, cas_token = table.read_with_cas_token(key)
        if payload is None:
            return 0
        if binding_count(payload) < 0:
            if error_counts is not None:
                error_counts.corrupt_records += 1
            # Delete a corrupt record, which would otherwise stay due forever.
            if table.commit(key, cas_token, None, 0, 0):
                return 0
            continue
        remaining = BINDINGS_CODEC.copy_without_expired_entries(payload, *expiry_cutoffs)
        if remaining is payload:
            return 0
        if commit_location_record(table, key, cas_token, remaining):
            return _count_bindings(payload) - _count_bindings(remaining)
        if error_counts is not None:
            error_counts.commit_conflicts += 1
    return 0


def _count_bindings(record: bytes | None) -> int:
    return (
        0
        if record is None
        else count_bindings_without_tombstones(record, binding_count(record)) % COUNT_INCREMENT_PER_UNREGISTERED_AOR
    )
