"""The fork of an UPDATE between two bridged calls; see `b2bua/update_fallback.py`."""

from __future__ import annotations

from functools import partial

from proxy.core.branch import Branch
from proxy.core.forwarding import ForwardingState
from proxy.dialog.dialog import Dialog
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.media.anchored_fork import SdpRewritingFork
from proxy.features.media.stateless_sdp import find_call_legs
from proxy.sip.message import Message
from proxy.sip.sdp import extract_sdp


def create_bridged_update_fork(forwarding_state: ForwardingState, dialog: Dialog) -> BridgedUpdateFork:
    """Create the fork for an UPDATE that is forwarded in the bridged call `dialog`."""
    fork = BridgedUpdateFork.__new__(BridgedUpdateFork)
    legs = find_call_legs(forwarding_state.worker, dialog)
    assert legs is not None
    fork.init_sdp_rewriting(legs, forwarding_state.message)
    return fork


class BridgedUpdateFork(SdpRewritingFork):
    """A fork that falls back to a re-INVITE if the receiver does not support UPDATE."""

    def on_branch_response(self, branch: Branch, message: Message, now: float) -> None:
        """Replace a 405 or 501 by the outcome of the fallback."""
        if message.status in (405, 501) and not self.final_status:
            self.worker.features[CallTracker].bridged_calls.retry_update_as_reinvite(
                self.legs.dialog, extract_sdp(self.forwarding.message), message, partial(self._on_outcome, branch)
            )
        else:
            self._on_outcome(branch, message)

    def _on_outcome(self, branch: Branch, response: Message) -> None:
        SdpRewritingFork.on_branch_response(self, branch, response, self.worker.now)
