"""An initial INVITE of this server, which the worker routes like a received one."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from proxy.constants import reason_phrase
from proxy.core.client_request import noop_status_callback
from proxy.core.request import ServerRequest
from proxy.dialog.legs.nat import nat_address_for_contact
from proxy.dialog.legs.route_set import extract_route_set_to_callee, remote_target
from proxy.dialog.view import DialogView
from proxy.features.media.leg_sdp import on_message_from_leg
from proxy.features.uac.change import Outcome, Result
from proxy.features.uac.dialog_client import DialogRequest
from proxy.sip.message import Message
from proxy.sip.sdp import extract_sdp
from proxy.transaction.states import TransactionState
from proxy.transaction.timers import TimerOwner

if TYPE_CHECKING:
    from proxy.features.uac.leg import Leg

_WATCHDOG_TIMER_ID: Final = 0
_FORGET_TIMER_ID: Final = 1


class Invitation(TimerOwner):
    """The responses to `Leg.invite`. The first callee that answers is reported, and any other is hung up."""

    def __init__(
        self,
        leg: Leg,
        request: ServerRequest,
        on_result: Callable[[Result], object],
        on_progress: Callable[[bytes], object] | None,
    ) -> None:
        self._leg, self.request, self._on_progress = leg, request, on_progress
        self._on_result: Callable[[Result], object] | None = on_result
        self._callee_tag = leg.reference.callee_tag  # known if another worker has had the 2xx
        self.call: DialogView | None = None  # a snapshot of its record
        self._callee_cseq = 0  # bridging renumbers the callee's leg
        self._early_sdp = (b"", b"")  # with its To tag; some callees do not repeat it in the 2xx
        self._start_timer(_WATCHDOG_TIMER_ID)

    def on_response(self, response: Message) -> None:
        """Handle a response that the routing has passed upstream."""
        tag, sdp = response.to_tag, extract_sdp(response)
        if response.status >= 300:
            self._leg.legs.loopback.ack_non_2xx_response(self.request)
            self._report(Result(Outcome.REJECTED, response.status, response.reason))
        elif response.status >= 200:
            self._on_2xx(response, sdp or (self._early_sdp[1] if self._early_sdp[0] == tag else b""))
        elif response.status > 100:
            self._early_sdp = (tag, sdp) if sdp else self._early_sdp
            if self._on_progress is not None:
                self._on_progress(b"%d %b" % (response.status, response.reason))

    def _on_2xx(self, response: Message, sdp: bytes) -> None:
        tag = response.to_tag
        leg = self._leg.legs.leg(self._leg.reference._replace(callee_tag=tag))
        party = leg.party
        if leg.repeat_ack((tag == self._callee_tag and self._callee_cseq) or leg.first_cseq or response.cseq):
            return
        if party is None:
            self._hang_up_without_record(leg, response)
            self._report(Result(Outcome.REJECTED, 487, reason_phrase(487)))
        elif self._on_result is not None and self._callee_tag in (b"", tag):
            self._callee_tag, self._callee_cseq = tag, leg.first_cseq
            on_message_from_leg(party, response)
            self._report(Result(Outcome.ACCEPTED, response.status, response.reason, sdp, sdp, callee=leg.reference))
        elif tag != self._callee_tag or not party.dialog.is_live:
            leg.hang_up(sdp)

    def _hang_up_without_record(self, leg: Leg, response: Message) -> None:
        """Send ACK and BYE to a callee that answers after its call has been ended and removed."""
        if self.call is None:
            return
        callee, offer = self.call.copy().add_callee(response.to_tag), extract_sdp(response)
        callee.contact, callee.route_set = remote_target(response), extract_route_set_to_callee(response, self.call.did)
        for branch in self.request.fork.branches if self.request.fork is not None else ():
            if 200 <= branch.status < 300 and branch.destination is not None:
                callee.nat_address = nat_address_for_contact(callee.contact, b"", branch.destination)
        answer = b"" if extract_sdp(self.request.message) else leg.hold_sdp(None, offer)
        if leg.keep_ack(response.cseq, leg.client.build_ack(callee, response.cseq, answer)):
            leg.client.send(DialogRequest(callee, "BYE", response.cseq + 1, noop_status_callback))

    def _report(self, result: Result) -> None:
        on_result, self._on_result, self._on_progress = self._on_result, None, None
        if on_result is not None:
            self._start_timer(_FORGET_TIMER_ID)
            on_result(result)

    def _start_timer(self, timer: int) -> None:
        layer = self._leg.worker.transaction_layer
        layer.timers.start(self._leg.worker.now, layer.transaction_timeout_s, self, timer)

    def on_timer(self, timer: int, now: float) -> None:
        """Forget the INVITE once no response can arrive. A policy that drops it sends none at all."""
        server = self.request.server_transaction
        if timer == _FORGET_TIMER_ID:
            self.forget()
        elif self._on_result is not None:
            is_pending = server is not None and server.state <= TransactionState.PROCEEDING
            self._start_timer(_WATCHDOG_TIMER_ID if is_pending else _FORGET_TIMER_ID)

    def forget(self) -> None:
        """Ignore all further responses."""
        legs, key, self._on_result, self._on_progress = self._leg.legs, self._leg.reference.dialog_key, None, None
        if legs.invitations.get(key) is self:
            del legs.invitations[key], legs.loopback.handlers_by_via_branch[self.request.message.branch]
