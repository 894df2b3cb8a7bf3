"""The events of a tracked call that the features after `uac` attach to."""

from __future__ import annotations

from proxy.dialog.dialog import Dialog
from proxy.dialog.states import EndReason
from proxy.dialog.view import Party
from proxy.sip.address import Address
from proxy.sip.message import Message


class CallObserver:
    """The base class of a feature that speaks in calls. It is added to the worker's `CallObservers`."""

    def on_step_due(self, call: Dialog) -> None:
        """Take the next step that is stored in a call's transfer or parking state."""

    def on_call_taken_over(self, call: Dialog) -> None:
        """Continue what a crashed worker or another node was doing in a call. This may be called more than once."""

    def on_media_changing(self, call: Dialog) -> None:
        """Note that an offer of this server has its result. The exchange is not over yet, so act only by a timer."""

    def on_ack_during_move(self, call: Dialog) -> None:
        """Note that a party's ACK was forwarded in a call whose media has to move."""

    def on_media_moved(self, call: Dialog) -> None:
        """Restore what the feature had set up at the media relay, because the call has a new session."""

    def on_party_lost(self, party: Party) -> bool:
        """Return True if the call continues without a party that has failed its pings."""
        return False

    def on_call_ended(self, call: Dialog, reason: EndReason) -> None:
        """Release what belongs to a call that has ended. This may be called more than once."""

    def on_bye_status(self, party: Party, status: int) -> None:
        """Note the final status of the BYE with which this server has ended a party's call."""

    def on_recorder_ack(self, sender: Party, ack: Message, source: Address) -> None:
        """Handle an ACK in this server's dialog with a recorder, which no policy sees."""

    def on_local_request(self, callee: Party, method: str, cseq: int, sdp: bytes) -> Message | None:
        """Handle a request to this server as the callee of a call, and return the response to an INVITE."""
        return None


class CallObservers(list[CallObserver]):
    """The observers of one worker, in `worker.features`."""
