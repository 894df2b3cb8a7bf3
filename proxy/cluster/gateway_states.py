"""Gateway state, such as health, that is replicated between cluster nodes. It is kept in a shared
memory table that survives a server restart.

A record's key is the kind of state, a zero byte and the subject; its body has the format of
merge.py. The last write wins, whichever node made it. Gateway health is stored per site, because a
carrier that is unreachable from one data centre may work from another.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final, NamedTuple

from proxy.cluster import merge
from proxy.errors import LockTimeout
from proxy.limits import bounds
from proxy.shm.batch_scan import iter_batches
from proxy.shm.destination_table import DestinationHealthTable
from proxy.versions.hlc import HybridClock

# Kinds of state records.
# Per site and gateway: one byte (0 = up), then the reason why it is down.
RECORD_KIND_GATEWAY_HEALTH: Final = b"found"
# Per gateway: whether the operator enabled it, and the previous setting.
RECORD_KIND_ADMIN_STATE: Final = b"wanted"
RECORD_KIND_SITE_NAME_OF_NODE: Final = b"site"  # Per node: the name of its site.
# Per node and gateway: its calls in each of the last 24 hours.
RECORD_KIND_HOURLY_TOTALS: Final = b"hours"

MAX_RECORD_WRITE_ATTEMPTS: Final = 64
RECORDS_PER_SCAN_BATCH: Final = 500
MIN_TOMBSTONE_AGE_S: Final = 600  # minimum age of a tombstone before it is considered for removal
NEVER_EXPIRES: Final = 0xFFFF_FFFF_FFFF_FFFF
_GATEWAY_STATE_CODEC: Final = merge.LastWriterWinsCodec()


class GatewayStateRecord(NamedTuple):
    """One replicated piece of gateway state, such as a gateway's health, with its version and the
    node that wrote it.
    """

    gateway_or_node_key: tuple[bytes, ...]
    payload: bytes
    writer_node: int  # the node that wrote it
    version: int


class GatewayStateStore:
    """Reads and writes gateway state, such as health, in a shared memory table that is replicated
    to the other cluster nodes. Each process has its own instance.
    """

    def __init__(self, table: DestinationHealthTable, local_node_id: int, record_version_clock: HybridClock) -> None:
        self.table = table
        self.local_node_id = local_node_id
        self.record_version_clock = record_version_clock

    def write_state(self, state_type: bytes, gateway_or_node: bytes, payload: bytes, now_ms: int) -> bool:
        """Write a piece of replicated gateway state, such as a gateway's health.

        `gateway_or_node` names the gateway or node that it describes. Return False if the record
        already had this value. If `TableFull` is raised, nothing has changed.
        """
        if state_type != RECORD_KIND_HOURLY_TOTALS:
            payload = payload[: bounds.MAX_GATEWAY_DOWN_REASON_BYTES]
        return self._write_record(gateway_state_key(state_type, gateway_or_node), payload, now_ms)

    def remove_state(self, state_type: bytes, gateway_or_node: bytes, now_ms: int) -> bool:
        """Delete a piece of replicated gateway state by replacing it with a deletion marker
        (tombstone). `state_type` is the type of state, and `gateway_or_node` names the gateway or
        node. Return False if it was not stored.
        """
        return self._write_record(gateway_state_key(state_type, gateway_or_node), None, now_ms)

    def get(self, state_type: bytes, gateway_or_node: bytes) -> GatewayStateRecord | None:
        """Return a piece of replicated gateway state, or None if it is not stored.

        `state_type` is the type of state, such as health, and `gateway_or_node` names the gateway
        or node that it describes.
        """
        key = gateway_state_key(state_type, gateway_or_node)
        body = self.table.read_with_cas_token(key)[0]
        return None if body is None else decode_state_record(key, body)

    def iter_states_of_type(self, state_type: bytes) -> Iterator[GatewayStateRecord]:
        """Yield all replicated gateway state records of one type, such as gateway health."""
        for records in iter_batches(self.table.scan, RECORDS_PER_SCAN_BATCH):
            for key, body in records:
                state = decode_state_record(key, body) if key.startswith(state_type + b"\0") else None
                if state is not None:
                    yield state

    def _write_record(self, key: bytes, payload: bytes | None, now_ms: int) -> bool:
        for _ in range(MAX_RECORD_WRITE_ATTEMPTS):
            body, cas_token = self.table.read_with_cas_token(key)
            stored_payload = (
                merge.strip_version_header(body)
                if body is not None and _GATEWAY_STATE_CODEC.is_valid_body(body)
                else None
            )
            if stored_payload == payload:
                return False
            min_version = (
                _GATEWAY_STATE_CODEC.highest_replication_version(body)
                if body is not None and _GATEWAY_STATE_CODEC.is_valid_body(body)
                else 0
            )
            version = self.record_version_clock.next_version(now_ms, min_version)
            if payload is None:
                tombstone = merge.encode_tombstone(version, self.local_node_id)
            else:
                tombstone = merge.encode_non_tombstone_record(version, self.local_node_id, payload)
            if write_gateway_state_if_unchanged(self.table, key, cas_token, tombstone):
                return True
        raise LockTimeout(f"too many concurrent changes to the state of {key!r}")


def gateway_state_key(state_type: bytes, gateway_or_node: bytes) -> bytes:
    """Return the table key for one type of replicated state of a gateway or node."""
    return state_type + b"\0" + gateway_or_node[: bounds.MAX_GATEWAY_URI_BYTES]


def decode_state_record(key: bytes, body: bytes) -> GatewayStateRecord | None:
    """Decode a gateway state record; return None for a tombstone or a malformed body."""
    payload = merge.strip_version_header(body) if _GATEWAY_STATE_CODEC.is_valid_body(body) else None
    if payload is None:
        return None
    version, origin, _, _, _ = merge.RECORD_HEADER_STRUCT.unpack_from(body)
    return GatewayStateRecord(tuple(key.split(b"\0")[1:]), payload, origin, version)


def write_gateway_state_if_unchanged(
    table: DestinationHealthTable, key: bytes, cas_token: int, body: bytes | None
) -> bool:
    """Replace a gateway state record with `body`, or delete it if `body` is None.

    Return False without writing if another process has changed the record since it was read.
    `cas_token` is the number that the table returned with that read (see
    `SharedHashTable.commit`).
    """
    if body is None:
        return table.commit(key, cas_token, None, 0, 0)
    if merge.strip_version_header(body) is not None:
        return table.commit(key, cas_token, body, NEVER_EXPIRES, 1)
    expires_at = (_GATEWAY_STATE_CODEC.highest_replication_version(body) >> 16) // 1_000 + MIN_TOMBSTONE_AGE_S
    return table.commit(key, cas_token, body, expires_at, 0)


def sweep_tombstones(table: DestinationHealthTable, now_s: int, cutoff_version: int) -> int:
    """Delete the old deletion markers (tombstones) from the gateway state table, and return their
    number. A marker is old if its version is below `cutoff_version`.
    """
    dropped = 0
    for keys in iter_batches(partial(table.scan_expired, now_s), RECORDS_PER_SCAN_BATCH):
        for key in keys:
            body, cas_token = table.read_with_cas_token(key)
            if (
                body is not None
                and _GATEWAY_STATE_CODEC.copy_without_expired_entries(body, 0, now_s, 0, cutoff_version) is None
            ):
                dropped += write_gateway_state_if_unchanged(table, key, cas_token, None)
    return dropped
