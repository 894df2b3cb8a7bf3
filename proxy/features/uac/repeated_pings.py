"""The fast path for dialog pings: a ping that got its 200 is sent again with the next CSeq, without a transaction.

That holds only while nothing else changes the call's record. Any other round, and a ping that gets silence or an error,
is left to the general code in dialog_requests.py. So what is kept here may be lost at any time.
"""

from __future__ import annotations

from collections.abc import Callable

import cython

from proxy.core.context import WorkerContext
from proxy.core.next_hop.moved_phones import find_moved_party
from proxy.core.probes import PendingProbes, Probe
from proxy.dialog.billing.last_seen import decides_billed_time, store_last_seen
from proxy.dialog.dialog import Dialog
from proxy.dialog.legs.ping_support import put_ping_support
from proxy.dialog.timers.deadlines import next_deadline_besides_options_pings
from proxy.dialog.timers.ping_round import PingRound, allocate_next_round
from proxy.dialog.tracker import DialogTracker
from proxy.dialog.view import Party
from proxy.features.uac.dialog_client import via_branch_hash_input
from proxy.limits.bounds import MAX_CSEQ
from proxy.limits.counters import DIALOG_PINGS
from proxy.sip.bytes_builder import BytesBuilder
from proxy.transaction.layer import Transaction

_CSEQ_HEADER = b"\r\nCSeq: "
_MAX_ROUND_DELAY_S = 10  # a call whose round is later than this may have been forgotten
_builder = BytesBuilder()


@cython.no_gc
@cython.cclass
class _RepeatedPing(Probe):
    """The latest ping to one party."""

    repeater: PingRepeater
    dialog_key: bytes
    callee_tag: bytes
    is_caller: bool
    is_evidence: bool  # for the call's duration (rule R32)
    cseq: int  # as in the dialog record
    sent_cseq: int  # a B2BUA leg sees a different one
    branch_at: int  # offsets in the datagram
    cseq_at: int

    def advance(self, branch: bytes) -> None:
        """Turn the datagram into that of the next ping."""
        p, cseq_end = self.datagram, self.cseq_at
        while p[cseq_end] != ord(" "):
            cseq_end += 1
        self.cseq, self.sent_cseq = self.cseq + 1, self.sent_cseq + 1
        _builder.reset()
        _builder.add_slice(p, 0, self.branch_at)
        _builder.add(branch)
        _builder.add_slice(p, self.branch_at + len(branch), self.cseq_at)
        _builder.add_number(self.sent_cseq)
        _builder.add_slice(p, cseq_end, len(self.datagram))
        self.datagram = _builder.to_bytes()

    def on_final_status(self, status: int) -> None:
        """Record the evidence of a 200, and pass any other status on."""
        if status != 200:
            self.repeater.give_up(self, status)
        elif self.is_evidence:
            dialog = self.repeater.tracker.get_dialog(self.dialog_key)
            if dialog is not None and dialog.is_owned() and dialog.find_party(self.callee_tag) is not None:
                self.repeater.store_last_seen(dialog)

    def on_no_response(self) -> None:
        """Have the ping retransmitted."""
        self.repeater.give_up(self, 0)


@cython.no_gc
@cython.cclass
class _PingedCall(PingRound):
    """A call's latest round. A party has no `_RepeatedPing` until it has responded 200 over UDP."""

    answered_at: int
    repeats_until: int  # when another timer of the call expires, or 0
    to_caller: _RepeatedPing | None
    to_callee: _RepeatedPing | None


class PingRepeater:
    """The calls that one worker has pinged within the last two intervals.

    Args:
        send_ping: Sends a party the OPTIONS with a CSeq, in a transaction.
        on_status: Handles a party's final response to a ping.
    """

    def __init__(
        self,
        worker: WorkerContext,
        tracker: DialogTracker,
        send_ping: Callable[[Party, int], None],
        on_status: Callable[[Party, int], None],
    ) -> None:
        self.worker, self.tracker, self._send_ping, self._on_status = worker, tracker, send_ping, on_status
        self._calls: dict[bytes, _PingedCall] = {}
        self._older_calls: dict[bytes, _PingedCall] = {}  # those that are still here at `_forget_at` have ended
        self._forget_at = 0.0

    def on_round_stored(self, dialog: Dialog, pings: list[tuple[Party, str, int]]) -> None:
        """Remember a round of the general code, as parties, methods and CSeq numbers, if it can be repeated."""
        if not pings or dialog.has_bridge_state():
            return
        party = pings[0][0]
        call = _PingedCall(dialog.cas_token, party.leg_offset())
        call.to_caller = call.to_callee = None
        for party, method, cseq in pings:
            if method != "OPTIONS" or party.leg_offset() != call.leg:
                return
            if party.is_caller:
                call.caller_cseq = cseq
            else:
                call.callee_cseq = cseq
        store = dialog.store
        call.answered_at, call.next_check_at = dialog.answered_ms // 1_000, dialog.next_check_at
        call.repeats_until = next_deadline_besides_options_pings(dialog, store.wall, store.rules.timer_settings)
        self._remember(dialog.key, call)

    def on_ping_accepted(self, party: Party, cseq: int, client: Transaction) -> None:
        """Keep a ping of the general code that has got its 200."""
        call, is_evidence = self._find(party.dialog.key), decides_billed_time(party)
        if call is None or cseq != (call.caller_cseq if party.is_caller else call.callee_cseq):
            return
        if client.address.transport or party.leg_offset() != call.leg or (is_evidence and not party.is_gateway()):
            return  # a phone's response is evidence only once
        datagram = client.datagram
        ping = _RepeatedPing(datagram, client.address, client.listener)
        ping.repeater, ping.dialog_key, ping.callee_tag = self, party.dialog.key, party.callee_tag
        ping.is_caller, ping.is_evidence, ping.cseq = party.is_caller, is_evidence, cseq
        ping.branch_at, ping.cseq_at = datagram.index(client.key), datagram.index(_CSEQ_HEADER) + len(_CSEQ_HEADER)
        ping.sent_cseq = int(datagram[ping.cseq_at : datagram.index(b" ", ping.cseq_at)])
        if party.is_caller:
            call.to_caller = ping
        else:
            call.to_callee = ping

    def repeat_round(self, dialog: Dialog) -> bool:
        """Send the next round of a call of this node. Return False, and do nothing, unless that is all that is due."""
        call, now = self._find(dialog.key), self.worker.wall
        if call is None or call.cas_token != dialog.cas_token or now < call.next_check_at:
            return False
        interval_s = dialog.store.rules.timer_settings.options_ping_interval_s
        next_check_at = call.answered_at + ((now - call.answered_at) // interval_s + 1) * interval_s
        if 0 < call.repeats_until < next_check_at or max(call.caller_cseq, call.callee_cseq) + 1 >= MAX_CSEQ:
            return False
        call.next_check_at = next_check_at
        if dialog.commit_change(allocate_next_round, (dialog, call), False) is None:
            call.cas_token = 0
            return True  # the next sweep reports the call again
        call.cas_token = dialog.cas_token
        self._remember(dialog.key, call)
        if call.caller_cseq:
            call.caller_cseq += 1
            call.to_caller = self._ping(dialog.party_at(call.leg, True), call.caller_cseq, call.to_caller)
        if call.callee_cseq:
            call.callee_cseq += 1
            call.to_callee = self._ping(dialog.party_at(call.leg, False), call.callee_cseq, call.to_callee)
        return True

    def _ping(self, party: Party, cseq: int, previous: _RepeatedPing | None) -> _RepeatedPing | None:
        """Send a ping. Return `previous` if it could be repeated, and otherwise None."""
        worker = self.worker
        worker.counters.add(DIALOG_PINGS, 1)
        if previous is None or previous.sent_cseq >= MAX_CSEQ or find_moved_party(worker, party) is not None:
            self._send_ping(party, cseq)
            return None
        branch = worker.branch_and_route_signer.via_branch_for_own_request(
            via_branch_hash_input(party, "OPTIONS", cseq)
        )
        previous.advance(branch)
        probes = worker.features[PendingProbes]
        probes.send(branch, previous)
        return previous

    def store_last_seen(self, dialog: Dialog) -> None:
        """Record that the gateway still has the call. The next round can be repeated in spite of this write."""
        call, cas_token, reload_count = self._find(dialog.key), dialog.cas_token, dialog.reload_count
        store_last_seen(dialog)
        self._keep_round(call, dialog, cas_token, reload_count)

    def store_ping_support(self, party: Party) -> None:
        """Record that a party accepts pings. The next round can be repeated in spite of this write."""
        dialog = party.dialog
        call, cas_token, reload_count = self._find(dialog.key), dialog.cas_token, dialog.reload_count
        party.update(put_ping_support)
        self._keep_round(call, dialog, cas_token, reload_count)

    def _keep_round(self, call: _PingedCall | None, dialog: Dialog, cas_token: int, reload_count: int) -> None:
        if call is not None and call.cas_token == cas_token and dialog.reload_count == reload_count:
            call.cas_token = dialog.cas_token

    def give_up(self, ping: _RepeatedPing, status: int) -> None:
        """Pass a ping to the general code, with its final status, or with 0 to have it retransmitted."""
        call, dialog = self._find(ping.dialog_key), self.tracker.get_dialog(ping.dialog_key)
        if call is not None and ping.is_caller:
            call.to_caller = None
        elif call is not None:
            call.to_callee = None
        party = None if dialog is None or not dialog.is_owned() else dialog.find_party(ping.callee_tag, ping.is_caller)
        if party is not None and status:
            self._on_status(party, status)
        elif party is not None:
            self._send_ping(party, ping.cseq)

    def _find(self, key: bytes) -> _PingedCall | None:
        return self._calls.get(key) or self._older_calls.get(key)

    def _remember(self, key: bytes, call: _PingedCall) -> None:
        if self.worker.now >= self._forget_at:
            interval_s = self.tracker.store.rules.timer_settings.options_ping_interval_s
            self._older_calls, self._calls = self._calls, {}
            self._forget_at = self.worker.now + interval_s + _MAX_ROUND_DELAY_S
        self._older_calls.pop(key, None)
        self._calls[key] = call
