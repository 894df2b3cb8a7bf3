"""Finds out which calls have ended during an outage (rule R32 in ARCHITECTURE.md)."""

from __future__ import annotations

from typing import Final

import orjson

from proxy.dialog.billing.outage import Outage
from proxy.dialog.encoding.header import read_owner_node, read_version
from proxy.dialog.encoding.record import is_record_well_formed
from proxy.dialog.states import DialogEvent, DialogState, EndReason
from proxy.dialog.timers.sweep import STATUS_REQUEST_TIMEOUT
from proxy.dialog.tracker import DialogTracker
from proxy.shm.batch_scan import iter_batches
from proxy.versions.hlc import version_timestamp_ms
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage, send_to_worker_owning_call

_CALLS_PER_TICK: Final = 2_000
_MAX_START_WAIT_S: Final = 15.0
_MAX_CHECK_MS: Final = 600_000  # longer than the wait for a peer


class OutageCheck:
    """Has each established call from before an outage probed, and ends the calls that were ringing."""

    def __init__(self, process_context: ChildProcessContext, tracker: DialogTracker) -> None:
        self._process_context, self._tracker = process_context, tracker
        self._outage = Outage(tracker.store.table)
        self._checked_outage = (0, 0)
        self._keys: list[bytes] = []
        self._start_wait_s = _MAX_START_WAIT_S if tracker.store.table.count else 0.0
        self._start_deadline = 0.0

    def is_table_outdated(self, now: float) -> bool:
        """Return True after a start, until a peer or the database has shown which calls another node has finished."""
        context, store = self._process_context, self._tracker.store
        self._start_deadline = self._start_deadline or now + self._start_wait_s
        if now >= self._start_deadline:
            return False
        if store.rules.replicated:
            return store.cluster is not None and not store.cluster.is_synced(context.config.cluster.id)
        if not context.config.dialog.is_stored_in_database:
            return False
        status = orjson.loads(context.tables.storage_status.read() or b"{}")
        return not (status.get("loaded") or status.get("away"))

    def tick(self, wall_ms: int) -> None:
        """Check the next calls. Call this every second."""
        outage, store = self._outage, self._tracker.store
        outage.note_running(wall_ms)
        current = outage.end_ms, outage.lost_setups_before_ms
        if not 0 <= wall_ms - max(current) < _MAX_CHECK_MS:
            self._keys = []
            return
        if store.cluster is not None and not store.cluster.is_synced(self._process_context.config.cluster.id):
            return
        if current != self._checked_outage:
            self._checked_outage = current
            self._keys = self._list_calls()
        self._keys = self._keys[_CALLS_PER_TICK:] + [x for x in self._keys[:_CALLS_PER_TICK] if not self._check(x)]

    def _list_calls(self) -> list[bytes]:
        """Return the keys of all calls. This node's last write narrows the outage if its files were lost or old."""
        store, keys = self._tracker.store, []
        for rows in iter_batches(store.table.scan, _CALLS_PER_TICK):
            for key, record in rows:
                keys.append(key)
                if is_record_well_formed(record) and read_owner_node(record) == store.rules.node_id:
                    self._outage.note_attended_at(version_timestamp_ms(read_version(record)))
        return keys

    def _check(self, key: bytes) -> bool:
        """Probe or end one call if necessary; return False if that has to be tried again."""
        dialog, store = self._tracker.get_dialog(key), self._tracker.store
        if dialog is None or not dialog.is_live:
            return True
        is_ringing = dialog.state <= DialogState.EARLY
        if not (
            dialog.created_ms < self._outage.lost_setups_before_ms if is_ringing else self._outage.is_unverified(dialog)
        ):
            return True
        if not dialog.is_owned():
            return False
        if not is_ringing:
            dialog.update(self._outage.mark_unverified)
            return send_to_worker_owning_call(self._process_context, dialog.call_id, InternalMessage.PING_DIALOG, key)
        if store.may_lack_peer_changes():
            return False
        return dialog.end(DialogEvent.INVITE_ABANDONED, EndReason.SETUP_TIMEOUT, STATUS_REQUEST_TIMEOUT)
