"""Marks an answer whose time may be that of a retransmission, because the first 2xx may have reached a lost peer."""

from __future__ import annotations

from typing import Final

from proxy.dialog.encoding import layout
from proxy.dialog.encoding.fields import copy_with_optional_field
from proxy.dialog.encoding.header import has_flag, read_answered_ms, read_created_ms, read_creator_node
from proxy.dialog.encoding.optional_fields import ANSWER_MARGIN_FIELD
from proxy.dialog.encoding.record import read_dialog_string
from proxy.dialog.replication.peer_sync import DialogReplicationTimestamps
from proxy.dialog.store import DialogStore

MAX_ANSWER_MARGIN_MS: Final = 32_000  # a callee retransmits its 2xx for 64*T1 (RFC 3261 §13.3.1.4)
_RETRANSMISSION_GAP_MS: Final = 8_000  # twice T2, so one retransmission may be lost


def with_answer_margin(draft: bytearray, store: DialogStore) -> bytearray:
    """Return the record of a call that was ringing, with a margin if it has just been answered after a failover.

    Call this only while the node may lack a peer's changes. A merge with an earlier answer removes the margin.
    """
    record = bytes(draft)
    answered_ms = read_answered_ms(record)
    if not answered_ms or has_flag(record, layout.FLAG_ANSWER_INFERRED_FROM_BYE):
        return draft
    if not _may_be_retransmission(record, answered_ms, store):
        return draft
    earliest_ms = max(read_created_ms(record), DialogReplicationTimestamps(store.table).complete_until_ms())
    margin_ms = min(max(answered_ms - earliest_ms, 1), MAX_ANSWER_MARGIN_MS)
    return bytearray(copy_with_optional_field(record, ANSWER_MARGIN_FIELD, b"%d" % margin_ms))


def _may_be_retransmission(record: bytes, answered_ms: int, store: DialogStore) -> bool:
    sharing_tag = read_dialog_string(record, layout.SHARING_TAG_INDEX)
    since_ms = answered_ms - _RETRANSMISSION_GAP_MS
    if read_creator_node(record) != store.rules.node_id:
        return not store.may_trust_silence(sharing_tag, since_ms)
    # In a split brain, the traffic of a shared address may have gone to the peer for a while.
    shares_address = bool(sharing_tag) or store.rules.is_anycast_cluster
    return shares_address and not store.has_served_alone_since(sharing_tag, max(since_ms, read_created_ms(record)))
