"""One offer/answer exchange of a `Leg`: every re-INVITE and UPDATE that this server originates."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.constants import reason_phrase
from proxy.core.client_request import STATUS_TIMEOUT
from proxy.dialog.legs.cseq_shift import last_sent_cseq
from proxy.dialog.legs.local_requests import B2BUA_ALLOW_LINE, HeadersAndBody
from proxy.dialog.states import DialogState
from proxy.dialog.timers.timer_negotiation import build_session_timer_headers
from proxy.dialog.view import Party
from proxy.features.uac.change import Change, LegState, Outcome, Result, Urgency
from proxy.features.uac.dialog_client import DialogRequest, via_branch_hash_input
from proxy.features.uac.glare import (
    MAX_GLARE_RETRIES,
    MAX_GLARE_WAIT_S,
    MAX_NEXT_ATTEMPT_DELAY_S,
    URGENT_RETRY_DELAY_S,
    glare_delay_s,
    was_overtaken,
)
from proxy.features.uac.sdp_path import SdpPath
from proxy.sip.header_ids import ALLOW, MIN_SE
from proxy.sip.headers import parse_expires
from proxy.sip.message import Message
from proxy.sip.multipart import attach_to_sdp
from proxy.sip.sdp import extract_sdp
from proxy.transaction.layer import Transaction
from proxy.transaction.timer_heap import Timer, TimerHeap

if TYPE_CHECKING:
    from proxy.features.uac.leg import Leg

_OFFER_REJECTIONS: Final = (403, 488, 603, 606)  # also from peers that accept no re-INVITE at all


class Exchange:
    """A `Change` from its turn until it has its result and its ACK; it is then `LegState.IDLE`."""

    def __init__(self, leg: Leg, party: Party, change: Change) -> None:
        self._leg, self._worker, self.change = leg, leg.worker, change
        self._party = party  # the last snapshot, from which an ACK can be built even after the record has gone
        self.state, self.cseq = LegState.IDLE, 0
        self.result = Result(Outcome.NOT_SENT)
        self.deferred: list[Callable[[], object]] = []  # called after the result
        self._method = "UPDATE" if change.prefers_update else "INVITE"
        self._sent_sdp = b""
        self._first_rejection: Message | None = None  # set once the other method has been tried
        self._min_interval_s = 0  # of the session timer, after a 422
        self._response: Message | None = None
        self._retries = 0
        self._timer: Timer | None = None
        self._waited_s = 0.0
        self._party_cseq = party.cseq  # of the party's last request before this one

    def _enter(self, state: LegState, retry_delay_s: float = 0.0) -> None:
        """Change the state, and start its timer.

        That is the retry after glare, or else a watchdog, because an abandoned transaction reports nothing.
        """
        self.state = state
        worker, timers = self._worker, self._worker.features[TimerHeap]
        if self._timer is not None:
            self._timer.cancel()
        if state is LegState.BACKING_OFF:
            self._timer = timers.call_later(worker.now, retry_delay_s, self._retry)
        elif state is not LegState.IDLE:
            self._timer = timers.call_later(
                worker.now, worker.transaction_layer.transaction_timeout_s, self._on_watchdog
            )

    def _reload_party(self) -> bool:
        """Read the party again. Return False if its call has ended."""
        party = self._leg.party
        self._party = party or self._party
        return party is not None and party.dialog.is_live

    # -- the request ------------------------------------------------------------------------------

    def start(self) -> None:
        """Pass the SDP along its path and send the request. After a crash, repeat it with the stored CSeq."""
        change, self._response = self.change, None
        self._enter(LegState.PENDING)
        if not self._reload_party() or not change.step.may_send():
            self._report(Result(Outcome.NOT_SENT))
            return
        if self._party.state == DialogState.EARLY:  # a re-INVITE must wait for the end of the first (RFC 3261 §14.1)
            self._method = "UPDATE"
        self.cseq = stored_cseq = 0 if self._retries else change.step.load()
        if stored_cseq or self._reserve_cseq():
            # An unchanged SDP refreshes a session (RFC 4028 §7.4); an UPDATE needs none.
            sdp = change.sdp if change.sdp is not None else b"" if self._method == "UPDATE" else self._party.other.sdp
            change.path.to_party(self._party, self._method, sdp, partial(self._send, stored_cseq > 0))

    def _reserve_cseq(self) -> int:
        """Allocate and store a CSeq. Return 0 if the exchange ends instead, or restarts after a failed write."""
        self._reload_party()
        cseq = self._leg.allocate_cseq(self._party, asks_for_offer=self.change.sdp == b"")
        # Another worker would repeat a stored CSeq as a re-INVITE.
        if cseq and (self._method == "UPDATE" or self.change.step.store(cseq)):
            self.cseq = cseq
            return cseq
        if cseq or self._party.dialog.commit_failed:
            self._party.dialog.store.queue_commit_retry(self._restart)
        else:
            self._report(Result(Outcome.NOT_SENT))
        return 0

    def _restart(self) -> None:
        if self.state is not LegState.IDLE:
            self.start()

    def _send(self, is_repeated: bool, sdp: bytes) -> None:
        if self.state is not LegState.PENDING:
            return
        if not self._reload_party() or (not sdp and self.change.sdp != b"" and self._method == "INVITE"):
            self._report(Result(Outcome.NOT_SENT))
            return
        # Another request may have overtaken this one while a relay had the SDP.
        needs_cseq = not is_repeated and not 0 < self.cseq == last_sent_cseq(self._party)
        if needs_cseq and not self._reserve_cseq():
            return
        self._sent_sdp, self._party_cseq = self._leg.continue_session(self._method, sdp), self._party.cseq
        if not self._leg.client.send(self._build_request()):
            self.abandon()  # the same request is in flight, and reports its result

    def _build_request(self) -> DialogRequest:
        party = self._party
        headers = B2BUA_ALLOW_LINE if party.dialog.has_bridge_state() else b""
        headers += build_session_timer_headers(party, self._min_interval_s)
        body, content_type = attach_to_sdp(self._sent_sdp, self.change.attachment)
        content = HeadersAndBody(headers + self.change.headers, body, content_type, self.change.contact_parameters)
        request = DialogRequest(party, self._method, self.cseq, self._on_status, content, self._on_response)
        request.on_undeliverable = partial(self._report, Result(Outcome.UNDELIVERABLE))
        request.on_no_response, request.next_cseq = self._on_no_response, self._reserve_cseq
        return request

    def _find_transaction(self) -> Transaction | None:
        seed = via_branch_hash_input(self._party, self._method, self.cseq)
        branch = self._worker.branch_and_route_signer.via_branch_for_own_request(seed)
        return self._worker.transaction_layer.find_client_transaction(branch, self._method)

    def abandon(self) -> None:
        """End the exchange without a result."""
        self.deferred.clear()
        self._close()

    def suspend(self) -> None:
        """Abandon the exchange and its transaction, so that the stored step can be repeated later."""
        if transaction := self._find_transaction():
            self._worker.transaction_layer.abandon_transaction(transaction)
        self.abandon()

    # -- the response -----------------------------------------------------------------------------

    def _on_no_response(self, has_timed_out: bool) -> None:
        if has_timed_out:
            self._report(Result(Outcome.TIMED_OUT))
        elif self.state is LegState.PENDING and self.change.on_overdue is not None:
            self.change.on_overdue()

    def _on_response(self, response: Message) -> bool:
        """Handle each copy of the final response. Return True if the transaction's own ACK does not fit."""
        is_new, self._response = self._response is None or self._response.status >= 300, response
        if response.status >= 300 or self._party.is_local:
            return False
        has_new_contact = is_new and self._leg.apply_2xx(response, self._sent_sdp)
        if self._method != "INVITE" or self._leg.repeat_ack(self.cseq):
            return True
        if self._sent_sdp or not extract_sdp(response):
            return has_new_contact and self._leg.send_ack(self._leg.party or self._party, self.cseq, b"")
        if self.state is not LegState.PENDING:
            self._answer_if_unwanted()
        return True

    def _on_status(self, status: int) -> None:
        response = self._response
        if self.state is not LegState.PENDING:
            return
        if response is None:
            outcome = Outcome.ACCEPTED if status == 200 else Outcome.REJECTED  # by this server itself
            is_late = status in (0, STATUS_TIMEOUT)
            self._report(Result(Outcome.TIMED_OUT) if is_late else Result(outcome, status, reason_phrase(status)))
        elif status >= 300:
            self._on_rejected(response)
        elif self._reload_party():
            self.change.path.from_party(self._party, response, self._sent_sdp != b"", partial(self._accept, response))
        else:
            self._accept(response, extract_sdp(response))

    def _accept(self, response: Message, relayed_sdp: bytes) -> None:
        self._report(Result(Outcome.ACCEPTED, response.status, response.reason, extract_sdp(response), relayed_sdp))

    def _on_rejected(self, response: Message) -> None:
        if self._retry_differently(response):
            return
        change = self.change
        delay_s = glare_delay_s(self._worker.branch_and_route_signer, self._party, response, self._retries)
        self._retries, self._waited_s = self._retries + 1, self._waited_s + delay_s
        may_wait = change.waits_out_glare and self._retries <= MAX_GLARE_RETRIES and self._waited_s <= MAX_GLARE_WAIT_S
        is_overtaken = self._reload_party() and was_overtaken(self._party, response, self.cseq, self._retries)
        if is_overtaken or self._may_retry_at_once(response):
            delay_s, may_wait = URGENT_RETRY_DELAY_S, True
        if delay_s and may_wait:
            self._enter(LegState.BACKING_OFF, delay_s)
            if change.on_postponed is not None:
                change.on_postponed()
            return
        if self._sent_sdp:
            change.path.roll_back(self._party)
        response = response if delay_s or response.status == 481 else self._first_rejection or response
        outcome = Outcome.BUSY if delay_s else Outcome.REJECTED
        self._report(
            Result(outcome, response.status, response.reason, retry_after_s=min(delay_s, MAX_NEXT_ATTEMPT_DELAY_S))
        )

    def _may_retry_at_once(self, rejection: Message) -> bool:
        """Return True if a call without audio need not wait out glare.

        The party's own request has got 491 meanwhile, so the party is the one that waits (RFC 3261 §14.1).
        """
        is_first_glare = rejection.status == 491 and self._retries == 1
        is_urgent = self.change.urgency is Urgency.RESTORES_AUDIO
        return is_first_glare and is_urgent and self._reload_party() and self._party.cseq > self._party_cseq

    def _retry_differently(self, rejection: Message) -> bool:
        """Send the same offer with a longer session interval or the other method, if that may help."""
        min_interval = (rejection.header(MIN_SE) or b"").partition(b";")[0].strip()
        if rejection.status == 422 and min_interval.isdigit() and not self._min_interval_s:
            self._min_interval_s = parse_expires(min_interval) or 1
        elif self._first_rejection is None and self._may_switch_method(rejection):
            self._first_rejection, self._method = rejection, "UPDATE" if self._method == "INVITE" else "INVITE"
        else:
            return False
        self._response, self.cseq = None, 0
        self._enter(LegState.PENDING)
        self._send(
            False,
            self._sent_sdp or (self._party.other.sdp if self._method == "INVITE" and self.change.sdp is None else b""),
        )
        return True

    def _may_switch_method(self, rejection: Message) -> bool:
        is_unsupported, allowed = rejection.status in (405, 501), rejection.values(ALLOW)
        if self._method == "UPDATE":
            return is_unsupported and self._party.is_confirmed and bool(self._sent_sdp or self._party.other.sdp)
        if not self._sent_sdp or not (is_unsupported or rejection.status in _OFFER_REJECTIONS):
            return False  # an UPDATE cannot ask for an offer (RFC 3311 §5.2)
        return b"UPDATE" in allowed if allowed else is_unsupported or self.change.urgency is Urgency.RESTORES_AUDIO

    def _retry(self) -> None:
        """Send the request again after glare, unless the feature starts over instead."""
        if self.change.on_retry_due is None:
            self.start()
        else:
            self._close(self.change.on_retry_due)

    def _on_watchdog(self) -> None:
        """End an exchange that nothing else will end."""
        if self.state is LegState.AWAITING_ANSWER:
            self._close()
        elif self._response is None and self._find_transaction() is not None:
            self._enter(LegState.PENDING)
        else:
            self._report(Result(Outcome.TIMED_OUT))

    def _report(self, result: Result) -> None:
        if self.state is not LegState.PENDING:
            return
        self.result, on_result = result, self.change.on_result
        if self._sent_sdp or result.sdp:
            for observer in self._leg.client.observers:
                observer.on_media_changing(self._party.dialog)
        if result.sdp and self.change.sdp == b"":
            self._enter(LegState.AWAITING_ANSWER)
            on_result(result)
            self._run_deferred()
            if self._leg.open_offer is result:
                self._answer_if_unwanted()
        else:
            self._close(partial(on_result, result))

    def _close(self, on_closed: Callable[[], object] | None = None) -> None:
        self._enter(LegState.IDLE)
        self.change = Change(self.change.sdp, ignore_result)  # the transaction must not keep the feature's objects
        self._leg.remove_exchange(self)
        if on_closed is not None:
            on_closed()
        self._run_deferred()
        self._leg.start_next_exchange()

    def _run_deferred(self) -> None:
        callbacks, self.deferred = self.deferred, []
        for callback in callbacks:
            callback()

    # -- the answer to the party's offer ----------------------------------------------------------

    def answer(self, sdp: bytes, path: SdpPath, on_done: Callable[[], object]) -> None:
        """Send the ACK with an answer, which holds the party if `sdp` is empty, and then call `on_done`."""

        def send(answer: bytes) -> None:
            self._reload_party()
            if self.change.step.store_answer(answer) or self.change.step.is_abandoned():
                self._leg.send_ack(self._party, self.cseq, answer)
            self._close(on_done)

        self._enter(LegState.PENDING)
        self.change.on_result = lambda _: on_done()
        is_live = self._reload_party()
        sdp = sdp or self._leg.hold_sdp(self._party, self.result.sdp)
        path.to_party(self._party, "ACK", sdp, send) if is_live else send(sdp)

    def _answer_if_unwanted(self) -> None:
        """Hold a party whose offer no feature will answer, because every 2xx needs an ACK (RFC 3261 §13.2.2.4)."""
        if self._response is None:
            return
        if self.state is LegState.IDLE:
            self._reload_party()
            self._leg.send_ack(self._party, self.cseq, self._leg.hold_sdp(None, extract_sdp(self._response)))
        elif not self._reload_party() or self.change.step.is_abandoned():
            self.answer(b"", self.change.path, ignore_result)


def ignore_result(result: object = None) -> None:
    """Do nothing; this is the callback of a feature that needs no result."""
