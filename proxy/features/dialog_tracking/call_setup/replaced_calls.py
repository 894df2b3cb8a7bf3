"""Cancels a ringing call that its own caller has replaced after a change of address, by Replaces or by redialling."""

from __future__ import annotations

from typing import Final

from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import get_topology_hiding_hooks
from proxy.core.next_hop.moved_phones import read_location_record
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import FLAG_END_REQUESTED
from proxy.dialog.encoding.record import dialog_key, is_record_well_formed
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.tracker import DialogTracker
from proxy.dialog.view import DialogView
from proxy.registrar.devices import find_device, list_bindings
from proxy.sip.header_ids import REPLACES
from proxy.sip.headers import split_commas
from proxy.sip.references import split_replaces_value
from proxy.transaction.timers import TimerOwner

_DIALOGS_PER_BATCH: Final = 500
_BATCH_INTERVAL_S: Final = 0.02


def cancel_replaced_call(invite: ForwardingState, call: Dialog, tracker: DialogTracker) -> None:
    """Cancel the early call that the Replaces of a new `call` names, if the same device has placed both.

    The header is then removed, because a callee must reject the replacement of its early dialog (RFC 3891 §3).
    """
    value = get_topology_hiding_hooks(invite.worker).unmask_replaces_header(invite.message.header(REPLACES) or b"")
    call_id, _, caller_tag = split_replaces_value(value)
    old = tracker.get_dialog(dialog_key(call_id, caller_tag))
    if old is None or old.did == call.did or old.answered_ms or _identify_call(old) != _identify_call(call):
        return
    bindings = list_bindings(read_location_record(invite.worker, b"sip:" + call.account))
    devices = [find_device(bindings, each.source, each.caller.contact) for each in (old, call)]
    if None not in devices and devices[0] is not devices[1]:
        return
    _cancel(old)
    changes = invite.header_changes()
    options = [option for line in changes.values_after_changes(b"Require") for option in split_commas(line)]
    changes.remove(b"Replaces")
    changes.remove(b"Require")
    if kept := [option for option in options if option.lower() != b"replaces"]:
        changes.add(b"Require", b", ".join(kept))


class RedialSearch(TimerOwner):
    """Scans the dialog table in batches after a caller has moved, because any worker may have a redial."""

    def __init__(self, worker: WorkerContext, tracker: DialogTracker) -> None:
        self._worker, self._tracker = worker, tracker
        self._calls: dict[bytes, list[Dialog]] = {}  # by the caller's new address
        self._cursor = 0

    def add(self, call: Dialog, new_address: bytes) -> None:
        """Include a call in the current scan, or start one."""
        if not self._calls:
            self._schedule_batch()
        if call not in (calls := self._calls.setdefault(new_address, [])):
            calls.append(call)

    def _schedule_batch(self) -> None:
        self._worker.transaction_layer.timers.start(self._worker.now, _BATCH_INTERVAL_S, self, 0)

    def on_timer(self, timer: int, now: float) -> None:
        """Scan the next batch."""
        records, self._cursor = self._tracker.store.table.scan(self._cursor, _DIALOGS_PER_BATCH)
        for new in (DialogView(*record) for record in records if is_record_well_formed(record[1])):
            for old in self._calls.get(new.source, ()):
                if new.created_ms > old.created_ms and _identify_call(new) == _identify_call(old):
                    _cancel(old)
        if self._cursor:
            self._schedule_batch()
        else:
            self._calls.clear()


def _identify_call(call: DialogView) -> tuple[bytes, bytes, bytes]:
    """Return what a call has in common with its replacement."""
    return call.account, call.from_uri, call.to_uri


def _cancel(call: Dialog) -> None:
    """Mark a call to be cancelled at the next sweep. It leaves its profiles now, to make room for the new call."""
    call.update_or_retry(_request_cancellation)
    if call.has_flag(FLAG_END_REQUESTED):
        call.release_profiles()


def _request_cancellation(call: Dialog) -> bool:
    if call.state > DialogState.EARLY or call.has_flag(FLAG_END_REQUESTED):
        return False
    call.flags |= FLAG_END_REQUESTED
    call.end_reason, call.next_check_at = EndReason.CANCELLED, call.store.wall
    return True
