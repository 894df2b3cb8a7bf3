"""What the jobs that work on a conversation's media have in common: reading the calls, and querying their sessions."""

from __future__ import annotations

from typing import Final

from proxy.core.async_operations import AsyncOperation
from proxy.core.call_jobs import CallJob
from proxy.dialog.dialog import Dialog
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.commands import call_id_at_media_relay
from proxy.features.media.relays import NgResponse
from proxy.features.media.session import MediaSession
from proxy.features.media_moves.conversation import Conversation, leading_key
from proxy.features.uac.leg import Legs

POLL_MS: Final = 200  # while the call, a party or a relay is not ready
_RETRY_DELAYS_MS: Final = (1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 64_000)  # the last one is repeated


def retry_delay_ms(failures: int) -> int:
    """Return the delay before the next attempt, after this number of earlier failures."""
    return _RETRY_DELAYS_MS[min(failures, len(_RETRY_DELAYS_MS) - 1)]


class ConversationJob(CallJob):
    """A job for the conversation whose leading call is stored under `key`."""

    conversation: Conversation  # read again after each `await`

    def __init__(self, media: MediaAnchor, key: bytes) -> None:
        super().__init__(media.worker, key)
        self.media = media
        self.legs = media.worker.features[Legs]

    def refresh(self) -> bool:
        """Read the calls again. Return False if they have ended, or if another node or worker is responsible now."""
        call = self.legs.client.load_owned_dialog(self.key)
        if call is None or not call.is_live:
            return False
        if leading_key(call) != self.key:  # it has been transferred
            self.media.mover.request_check(call)
            return False
        self.conversation = Conversation(self.legs.tracker, call)
        return True

    def start_at_owner(self) -> None:
        """Ask the worker that owns the call to check it, which continues a stored move or remedy."""
        if (call := self.legs.client.load_owned_dialog(self.key)) is not None and call.is_live:
            self.media.mover.request_check(call)

    @property
    def is_hanging_up(self) -> bool:
        """True while a party's BYE awaits its response. A re-INVITE would overtake its retransmissions."""
        return any(map(self.worker.features[CallTracker].byes.has_pending_bye, self.conversation.calls))

    def may_try_remedy(self) -> bool:
        """Return True if nothing else is changing the conversation, so that its packet counts can be acted on."""
        raise NotImplementedError

    async def query_session(self, call: Dialog, session: MediaSession) -> NgResponse | None:
        """Ask a relay for a call's session. See `RelayLiveness.query_session` for the result."""
        operation = AsyncOperation()
        session_id = call_id_at_media_relay(call, session.relay_call_id_suffix)
        self.media.relay_client.liveness.query_session(session.relay_name, session_id, operation.finish)
        await self.wait(operation)
        response: NgResponse | None = operation.result
        return response
