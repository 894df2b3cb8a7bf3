"""Persistent timestamps that say up to when this node has received the dialog records of its cluster peers.

If a node has received every call created before some time, and now has no record of such a call,
the call must have ended. This identifies the stale calls of a peer that was restored from a
snapshot, long after their tombstones were dropped.
"""

from __future__ import annotations

from typing import Final

from proxy.dialog.encoding.header import (
    read_answered_ms,
    read_created_ms,
    read_creator_node,
    read_ended_ms,
    read_state,
)
from proxy.dialog.encoding.tombstone import is_dialog_tombstone
from proxy.dialog.rules import DialogTrackingSettings
from proxy.dialog.states import DialogState
from proxy.shm import layout
from proxy.shm.dialog_table import DialogTable
from proxy.shm.table_integrity import table_intact_since_ms

# Header words of the dialog table.
_LAST_SYNC_TIME_OFFSET: Final = layout.FILE_SPECIFIC_HEADER_OFFSET + 144
_REPLICATED_UNTIL_MS_OFFSET: Final = layout.FILE_SPECIFIC_HEADER_OFFSET + 152
_PEER_SET_HASH_OFFSET: Final = layout.FILE_SPECIFIC_HEADER_OFFSET + 160
_SPLIT_BRAIN_SEEN_AT_OFFSET: Final = layout.FILE_SPECIFIC_HEADER_OFFSET + 168
# A crashed peer leaves a few calls that look like split brain, but causes no new ones.
_SPLIT_BRAIN_WINDOW_MS: Final = 30_000
# replication may have gone on this long after the last check
_OUTAGE_DETECTION_DELAY_MS: Final = 5_000


class DialogReplicationTimestamps:
    """Timestamps that say up to when this node has received the dialog records of its cluster
    peers. They are wall clock times in ms, stored in the header of the dialog table.
    """

    def __init__(self, table: DialogTable) -> None:
        self._dialog_table = table
        self._dialog_table_memory = table.arena

    def on_dialogs_synced_with_peers(
        self, wall_ms: int, replicated_until_ms: int, cluster_membership_hash: int
    ) -> None:
        """Record that this node has received all calls that its peers created before `replicated_until_ms`.

        `cluster_membership_hash` is a hash of the set of peers for which that is true.
        """
        self._dialog_table_memory.put_u64(_REPLICATED_UNTIL_MS_OFFSET, replicated_until_ms)
        self._dialog_table_memory.put_u64(_PEER_SET_HASH_OFFSET, cluster_membership_hash)
        self._dialog_table_memory.put_u64(_LAST_SYNC_TIME_OFFSET, wall_ms)

    def replicated_until_ms(self, cluster_membership_hash: int) -> int:
        """Return the time in ms up to which this node has received all calls of its peers.

        If a call was created before that time and has no record here, it is known to have ended.

        `cluster_membership_hash` is a hash of the current set of peers. The result is 0 if the time
        was stored for a different set, or if this node has lost records since.
        """
        has_lost_records = self._dialog_table_memory.u64(_LAST_SYNC_TIME_OFFSET) <= table_intact_since_ms(
            self._dialog_table
        )
        if has_lost_records or cluster_membership_hash != self._dialog_table_memory.u64(_PEER_SET_HASH_OFFSET):
            return 0
        until_ms: int = self._dialog_table_memory.u64(_REPLICATED_UNTIL_MS_OFFSET)
        return until_ms

    def is_call_known_to_peers(self, created_ms: int) -> bool:
        """Return True if a call began before the nodes lost contact, so that peers have a copy."""
        synced_at: int = self._dialog_table_memory.u64(_LAST_SYNC_TIME_OFFSET)
        return created_ms < synced_at + _OUTAGE_DETECTION_DELAY_MS

    def may_be_in_outage(self, wall_ms: int) -> bool:
        """Return True if the present outage of replication may have begun before this time.

        A node still counts as in sync for a moment after its peer has failed, and a failover can be quicker than that.
        """
        synced_at: int = self._dialog_table_memory.u64(_LAST_SYNC_TIME_OFFSET)
        return synced_at < wall_ms + _OUTAGE_DETECTION_DELAY_MS

    def complete_until_ms(self) -> int:
        """Return a time before which the present outage of replication has not begun."""
        synced_at: int = self._dialog_table_memory.u64(_LAST_SYNC_TIME_OFFSET)
        return synced_at - _OUTAGE_DETECTION_DELAY_MS

    def may_peer_consider_call_ringing(self, encoded_dialog: bytes, dialog_settings: DialogTrackingSettings) -> bool:
        """Return True if a call has failed on this node, but a cluster peer may still record it as ringing.

        That is possible if the nodes lost contact after the call began and before its failure was
        replicated. The peer may then take the call over, receive the callee's failure response
        again, and write a second CDR with a later end time. The peer writes that CDR at once,
        because it cannot tell whether this node has crashed.

        With anycast the result is always False, because anycast nodes do not take over ringing
        calls.
        """
        is_created_here = read_creator_node(encoded_dialog) == dialog_settings.node_id
        if dialog_settings.is_anycast_cluster or not is_created_here or read_answered_ms(encoded_dialog):
            return False
        synced_at: int = self._dialog_table_memory.u64(_LAST_SYNC_TIME_OFFSET)
        ended_at = read_ended_ms(encoded_dialog)
        return read_created_ms(encoded_dialog) < synced_at < ended_at + _OUTAGE_DETECTION_DELAY_MS

    def is_long_replication_outage(self, wall_ms: int) -> bool:
        """Return True if this node has been out of sync with its peers for longer than a failover takes."""
        return self.failover_deadline_ms() < wall_ms

    def failover_deadline_ms(self) -> int:
        """Return the time by which a failover is over, if replication has stopped because the peer has failed."""
        synced_at: int = self._dialog_table_memory.u64(_LAST_SYNC_TIME_OFFSET)
        return synced_at + _OUTAGE_DETECTION_DELAY_MS

    def peer_lost_at_ms(self, wall_ms: int) -> int:
        """Return when this node was last in sync with its peers; 0 if it still is."""
        return self._dialog_table_memory.u64(_LAST_SYNC_TIME_OFFSET) if self.is_long_replication_outage(wall_ms) else 0

    def record_split_brain_evidence(self, wall_ms: int) -> None:
        """Store `wall_ms` as the time of the latest sign of a split brain.

        Such a sign is a SIP message which shows that an unreachable cluster peer is still setting
        up calls.
        """
        self._dialog_table_memory.put_u64(_SPLIT_BRAIN_SEEN_AT_OFFSET, wall_ms)

    def is_split_brain(self, wall_ms: int) -> bool:
        """Return True if an unreachable peer seems to be setting up calls too (split brain)."""
        at_ms: int = self._dialog_table_memory.u64(_SPLIT_BRAIN_SEEN_AT_OFFSET)
        return at_ms > max(self._dialog_table_memory.u64(_LAST_SYNC_TIME_OFFSET), wall_ms - _SPLIT_BRAIN_WINDOW_MS)


def is_replica_of_long_ended_call(key: bytes, encoded_dialog: bytes, replicated_until_ms: int) -> bool:
    """Return True if a dialog record from a cluster peer is for a call that has long ended.

    Call this only if this node has no record under `key`. This node has received all calls created
    before `replicated_until_ms`, so an older call without a record must have ended and been
    deleted.
    """
    if read_created_ms(encoded_dialog) >= replicated_until_ms or is_dialog_tombstone(encoded_dialog):
        return False
    # An ended call moves to a new key when its INVITE is sent again.
    return read_state(encoded_dialog) != DialogState.DELETED or key.count(b"\0") == 1
