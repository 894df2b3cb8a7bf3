"""Repairs the calls whose INVITE a failed node may have forwarded without leaving a record.

The caller retransmits such an INVITE, and the new node forwards it with its own dialog ID and relay. But the callee
takes it for a retransmission. So both parties use the failed node's Record-Route, and the callee its relay.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import Feature
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import ANY_DIALOG_ID_FIELD
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.media.anchoring import MediaAnchor, is_media_anchored
from proxy.features.uac.leg import Legs
from proxy.transaction.timer_heap import TimerHeap

_RETRANSMISSION_WAIT_MS: Final = 8_000  # the longest interval in an INVITE's first 15 s
_NOTICE_DELAY_MS: Final = 1_000  # by which the worker may learn of the takeover after such an INVITE
_MAX_RINGING_S: Final = 200.0
_ACK_WAIT_S: Final = 0.25


class RepeatedInviteWatch(Feature):
    """Handles the answer of each call that has begun just after a takeover."""

    def __init__(self, worker: WorkerContext) -> None:
        self._worker = worker
        self._store = worker.features[CallTracker].dialog_tracker.store
        self._taken_over_ms = worker.wall_ms
        self._has_peer_failed = self._store.may_lack_peer_changes()
        worker.features[TimerHeap].call_later(worker.now, _MAX_RINGING_S, self._uninstall)

    def _uninstall(self) -> None:
        if self._worker.features.get(RepeatedInviteWatch) is self:
            self._worker.features[RepeatedInviteWatch] = None

    def on_fork_succeeded(self, forwarding_state: ForwardingState) -> None:
        """Accept any dialog ID for the call, and check its audio once the answer is in its record."""
        call, message = forwarding_state.dialog, forwarding_state.message
        if call is None or message.method != "INVITE" or message.to_tag:
            return
        if not -_NOTICE_DELAY_MS <= call.created_ms - self._taken_over_ms <= _RETRANSMISSION_WAIT_MS:
            return
        call.update_or_retry(Dialog.put_optional_field, ANY_DIALOG_ID_FIELD, b"1")
        # After a planned handover, the peer has replicated each call that it has forwarded.
        if is_media_anchored(call) and (self._has_peer_failed or self._store.may_lack_peer_changes()):
            check = partial(self._check, call.key)
            self._worker.features[TimerHeap].call_later(self._worker.now, _ACK_WAIT_S, check)

    def _check(self, key: bytes) -> None:
        call, media = self._worker.features[Legs].client.load_owned_dialog(key), self._worker.features.get(MediaAnchor)
        if call is not None and call.is_live and media is not None and not call.media_move:
            media.mover.check_audio(call)


def watch_repeated_invites(worker: WorkerContext) -> None:
    """Watch the next calls, if the worker tracks any."""
    if CallTracker in worker.features:
        worker.features[RepeatedInviteWatch] = RepeatedInviteWatch(worker)
