"""Phones whose server fails over in the middle of a call."""

from __future__ import annotations

import asyncio
import random
from typing import ClassVar

from loadtests.phones.agents import Callee, IncomingCall, OutgoingCall, TrafficCounters
from loadtests.phones.wire import ReceivedSipMessage, SharedPhoneSocket

CALL_KINDS_RINGING_AT_FAILOVER = ("answered", "repeated", "unheard", "cancelled")
CALL_KINDS_ENDING_AT_FAILOVER = ("ended", "hanging", "operator")
CALL_KIND_WEIGHTS = {  # call kind -> weight; a third are being set up when the node fails
    "caller": 2,  # the caller hangs up
    "callee": 1,  # the callee hangs up
    "reinvite": 1,  # sends a re-INVITE, then hangs up
    "unacked": 1,  # the ACK for the 2xx goes via the other node
    "forever": 1,  # ended by the dialog lifetime
    "pinged": 1,  # pinged by both nodes, then hangs up
    "ended": 1,  # hangs up just before the node fails
    "hanging": 1,  # like "ended", but the response to the BYE comes later
    "operator": 1,  # ended just before the node fails, by a command to the other node
    "answered": 2,  # ringing, answered after the failover
    "repeated": 1,  # ringing; the INVITE is retransmitted via the other node
    "unheard": 1,  # not even ringing before the failover
    "cancelled": 1,  # ringing, cancelled after the failover
}
CDR_REASON_BY_CALL_KIND = {
    "callee": ("Upstream BYE", 200),
    "forever": ("Lifetime Timeout", 200),
    "operator": ("MI Termination", 200),
    "cancelled": ("Cancelled", 487),
}
CDR_REASON_CALLER_BYE = ("Downstream BYE", 200)


class FailoverEvents:
    """The phases of a failover, as events that the phones wait for."""

    def __init__(self) -> None:
        self.node_about_to_fail = asyncio.Event()  # the node is about to fail
        self.virtual_ip_moved = asyncio.Event()
        self.hang_up_allowed = asyncio.Event()


class _CseqChecker:
    """Checks that the CSeq of in-dialog requests never decreases (RFC 3261 §12.2.2)."""

    def __init__(self) -> None:
        self.last_cseqs: dict[str, int] = {}
        self.seen_requests: set[tuple[str, str]] = set()

    def check_order(self, packet: ReceivedSipMessage, counters: TrafficCounters) -> bool:
        """Return True if a request's CSeq is in order; otherwise record a failure."""
        if (packet.method, packet.branch) in self.seen_requests:
            return True  # retransmission from a node that has not seen the response yet
        self.seen_requests.add((packet.method, packet.branch))
        call, cseq = packet.get("call-id"), int(packet.get("cseq").split()[0])
        if cseq < self.last_cseqs.get(call, 0):
            counters.failures.append(f"{call}: {packet.method} {cseq} after {self.last_cseqs[call]}")
            return False
        self.last_cseqs[call] = cseq
        return True


class FailoverCallee(Callee):
    """A callee whose behaviour is selected by the first word of the Call-ID."""

    def __init__(
        self,
        phone_socket: SharedPhoneSocket,
        counters: TrafficCounters,
        rng: random.Random,
        failover_events: FailoverEvents,
    ) -> None:
        super().__init__(phone_socket, counters, rng)
        self.failover_events = failover_events
        self.cseq_checker = _CseqChecker()

    def on_sip_message(self, message: ReceivedSipMessage) -> None:
        if message.tag("to") and message.method != "ACK":  # in-dialog request
            is_hanging = message.get("call-id").startswith("hanging")
            if message.method == "BYE" and is_hanging and not self.failover_events.virtual_ip_moved.is_set():
                return
            if not self.cseq_checker.check_order(message, self.counters):
                return
        super().on_sip_message(message)

    def send_180_ringing(self, call: IncomingCall) -> None:
        if call.scenario_name != "unheard" or self.failover_events.virtual_ip_moved.is_set():
            super().send_180_ringing(call)

    async def answer_or_reject(self, call: IncomingCall) -> None:
        if call.scenario_name in CALL_KINDS_RINGING_AT_FAILOVER:
            await self.failover_events.virtual_ip_moved.wait()
        if call.scenario_name == "unheard":
            self.send_180_ringing(call)
        await asyncio.sleep(self.rng.uniform(0.02, 0.4))
        if call.scenario_name == "cancelled" or not call.is_ringing:
            return
        await self.send_final_response(call)
        if call.scenario_name == "callee":
            await self.failover_events.hang_up_allowed.wait()
            await asyncio.sleep(self.rng.uniform(0.0, 0.5))
            await self.hang_up(call)


class FailoverCall(OutgoingCall):
    """An outgoing call whose `kind` selects its behaviour during the failover."""

    expected_status_by_call_kind: ClassVar = {"cancelled": 487}

    def __init__(self, phone_socket: SharedPhoneSocket, user: str, kind: str, phone: FailoverCallee) -> None:
        super().__init__(phone_socket, user, kind, phone.counters, phone.rng)
        self.failover_events, self.phone = phone.failover_events, phone
        self.cseq_checker = _CseqChecker()
        self.ready_for_failover = asyncio.Event()  # ringing or established: ready for the failover
        self.is_up = False

    def on_sip_message(self, message: ReceivedSipMessage) -> None:
        if message.status or message.method == "ACK" or self.cseq_checker.check_order(message, self.counters):
            super().on_sip_message(message)

    async def place_call(self) -> None:
        self.transaction.send()
        if self.scenario_name in CALL_KINDS_RINGING_AT_FAILOVER:
            status = 100 if self.scenario_name == "unheard" else 180
            ringing = await self.transaction.next_response(status)
            if ringing is None or ringing.status != status:
                self.record_failure(ringing.start_line if ringing else "does not ring")
                return
            self.ready_for_failover.set()
            await self.failover_events.virtual_ip_moved.wait()
            if self.scenario_name == "repeated":
                self.transaction.send()
            if self.scenario_name == "cancelled":
                self.transaction.responses.put_nowait(ringing)
                if not await self.cancel():
                    return
        await self.await_final_response()

    async def send_ack_then_bye(self, final_response: ReceivedSipMessage) -> None:
        if self.scenario_name == "unacked":
            self.ready_for_failover.set()
            await self.failover_events.virtual_ip_moved.wait()
        self.acknowledge(final_response)
        self.is_up = True
        self.ready_for_failover.set()
        await (
            self.failover_events.node_about_to_fail
            if self.scenario_name in CALL_KINDS_ENDING_AT_FAILOVER
            else self.failover_events.hang_up_allowed
        ).wait()
        await asyncio.sleep(self.rng.uniform(0.0, 0.1 if self.scenario_name in CALL_KINDS_ENDING_AT_FAILOVER else 0.5))
        if self.scenario_name == "reinvite" and await self.send_request("INVITE") != 200:
            return
        if self.scenario_name in ("callee", "forever", "operator"):
            await self.wait_for_bye()
        elif await self.send_request("BYE") == 200:
            self.counters.answered_call_count += 1
        self.is_up = False

    async def wait_for_bye(self) -> None:
        """Wait for a BYE from the callee, or for the server's BYE to both parties."""
        try:
            await asyncio.wait_for(self.remote_hang_up_event.wait(), 60.0)
        except TimeoutError:
            self.record_failure("neither party hung up")
            return
        if self.scenario_name != "callee":
            for _ in range(100):
                if self.phone.calls[self.call_id].ended_event.is_set():
                    break
                await asyncio.sleep(0.05)
            else:
                self.record_failure("the callee got no BYE")
                return
        self.counters.answered_call_count += 1
