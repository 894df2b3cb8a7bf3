"""Splits records into independently versioned parts for the invariant checks."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from proxy.cluster.merge import RECORD_HEADER_STRUCT, TOMBSTONE_FLAG
from proxy.dialog.encoding.layout import CREATED_MS_OFFSET, OWNER_NODE_OFFSET, REPLICATION_VERSION_OFFSET
from proxy.dialog.encoding.record import read_dialog_id
from proxy.dialog.encoding.tombstone import is_dialog_tombstone
from proxy.dialog.replication.outcome_certainty import confidence_that_call_ended, confidence_that_call_was_answered
from proxy.dialog.replication.replica_merge import cdr_write_status
from proxy.registrar.binding import Binding, decode_bindings
from proxy.registrar.layout import TOMBSTONE_FLAG as BINDING_TOMBSTONE_FLAG
from proxy.registrar.layout import WILDCARD_CONTACT
from proxy.shm.little_endian import get_u16, get_u64
from tests.support.cluster.simulated_store import CONTACTS, DIALOGS, LOCATION

Part = tuple[int, bytes, bytes]  # table, key, name within the record
Rank = tuple[int | bytes, ...]  # the state with the higher rank wins


class State(NamedTuple):
    """The state of one part of a record."""

    rank: Rank
    removed: bool
    expires: int
    version: int
    origin: int


@lru_cache(maxsize=20_000)
def parts_of(table: int, key: bytes, body: bytes | None) -> dict[Part, State]:
    """Return the parts of a record. The result is cached and must not be modified."""
    if body is None:
        return {}
    if table == LOCATION:
        return _binding_parts(key, decode_bindings(body))
    return {(table, key, b""): _dialog_state(body) if table == DIALOGS else _last_writer_wins_state(body)}


def _binding_parts(key: bytes, bindings: list[Binding]) -> dict[Part, State]:
    """Return a location record's parts. A wildcard tombstone covers every absent contact."""
    parts = {(LOCATION, key, binding.contact): _binding_state(binding) for binding in bindings}
    wildcard = parts.get((LOCATION, key, WILDCARD_CONTACT))
    if wildcard is not None:
        for contact in CONTACTS:
            parts.setdefault((LOCATION, key, contact), wildcard)
    return parts


def _binding_state(binding: Binding) -> State:
    removed = binding.flags & BINDING_TOMBSTONE_FLAG != 0
    rank = (binding.replication_version, binding.origin_node)
    return State(rank, removed, 0 if removed else binding.expires_at, binding.replication_version, binding.origin_node)


def _dialog_state(body: bytes) -> State:
    version, owner = get_u64(body, REPLICATION_VERSION_OFFSET), get_u16(body, OWNER_NODE_OFFSET)
    rank = (
        get_u64(body, CREATED_MS_OFFSET),
        read_dialog_id(body),
        confidence_that_call_was_answered(body),
        # an answered call ends leg by leg
        0 if confidence_that_call_was_answered(body) else confidence_that_call_ended(body),
        cdr_write_status(body),
        version,
        owner,
    )
    return State(rank, is_dialog_tombstone(body), 0, version, owner)


def _last_writer_wins_state(body: bytes) -> State:
    version, origin, flags, _, expires = RECORD_HEADER_STRUCT.unpack_from(body)
    return State((version, origin), flags & TOMBSTONE_FLAG != 0, expires, version, origin)
