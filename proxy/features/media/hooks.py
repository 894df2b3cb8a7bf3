"""The routing hooks through which the proxy core calls media anchoring."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import Feature
from proxy.core.loop_detection import original_via_branch_of_spiral
from proxy.dialog.encoding.layout import FLAG_SPIRALLED, FLAG_USES_MEDIA_RELAY
from proxy.errors import RequestRejected
from proxy.features.media.anchored_fork import create_sdp_rewriting_fork
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.move_state import is_reinviting
from proxy.features.media.stateless_sdp import rewrite_sdp_for_stateless_forwarding
from proxy.features.media.update_fork import create_bridged_update_fork
from proxy.sip.address import Address
from proxy.sip.message import Message


class MediaHooks(Feature):
    """The routing hooks that have SDP rewritten before a message is forwarded. SDP of an anchored
    call goes to its media relay, and in-dialog SDP goes to the B2BUA.
    """

    def __init__(self, worker: WorkerContext) -> None:
        self.worker = worker

    def create_fork(self, forwarding_state: ForwardingState) -> Any:
        """Return a fork that rewrites SDP, if the call uses a media relay or the request is an
        in-dialog request that may start an SDP exchange. Otherwise return None.
        """
        dialog = forwarding_state.dialog
        if dialog is None:
            return None
        message = forwarding_state.message
        if (
            message.via_count > 1
            and dialog.has_flag(FLAG_SPIRALLED)
            and original_via_branch_of_spiral(forwarding_state)
        ):
            return None  # the first pass has rewritten it, and the relay would now send the audio to itself
        if dialog.has_leg() and _may_offer(message) and is_reinviting(dialog):
            raise RequestRejected("Request Pending", 491)
        if not forwarding_state.is_invite and message.method == "UPDATE" and dialog.bridge is not None:
            return create_bridged_update_fork(forwarding_state, dialog)
        if dialog.has_flag(FLAG_USES_MEDIA_RELAY):
            return create_sdp_rewriting_fork(forwarding_state, dialog)
        if dialog.has_leg() and (forwarding_state.is_invite or message.body_end > message.body_start):
            return create_sdp_rewriting_fork(forwarding_state, dialog)
        return None

    def delay_stateless_forwarding(
        self, message: Message, resume_callback: Callable[[Message], None], destination: Address | None
    ) -> bool:
        """Hold an ACK or response back until the media relay has rewritten its SDP."""
        return rewrite_sdp_for_stateless_forwarding(self.worker, message, resume_callback, destination)


def _may_offer(request: Message) -> bool:
    return request.method == "INVITE" or (request.body_end > request.body_start and request.method == "UPDATE")


def install_media_anchoring(worker: WorkerContext, media_anchor: MediaAnchor | None) -> None:
    """Enable media anchoring in a worker with the `MediaAnchor` `media_anchor`, or disable it if
    `media_anchor` is None.
    """
    worker.features[MediaAnchor] = media_anchor
    is_needed = media_anchor is not None or worker.dialog_tracker is not None
    worker.features[MediaHooks] = MediaHooks(worker) if is_needed else None
