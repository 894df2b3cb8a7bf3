"""Decides whether a conversation must move, and waits until an attempt may start."""

from __future__ import annotations

from math import ceil
from typing import TYPE_CHECKING, Final

from proxy.core.next_hop.leg_route import find_closed_flow, route_to_party
from proxy.dialog.dialog import Dialog
from proxy.dialog.states import EndReason
from proxy.dialog.view import Party
from proxy.errors import BadMessage
from proxy.features.media.move_state import BY_COMMAND, NODE_FAILOVER, RELAY_UNREACHABLE, SESSION_LOST, MoveState
from proxy.features.media.relay_location import is_on_peer_loopback
from proxy.features.media.session import MediaSession
from proxy.features.media_moves.conversation_job import POLL_MS
from proxy.features.media_moves.evidence import MoveEvidence
from proxy.features.media_moves.relay_choice import cause_to_move, choose_relay
from proxy.features.media_moves.risks import Risk
from proxy.limits.counters import CALLS_ENDED_WITHOUT_MEDIA, MEDIA_MOVES_STARTED

if TYPE_CHECKING:
    from proxy.features.media_moves.move import MoveJob

REINVITE_TIMEOUT_MS: Final = 35_000
_QUERY_INTERVAL_MS: Final = 1_000
_RECONNECT_INTERVAL_MS: Final = 5_000  # between re-INVITEs that need a new connection
_PENDING_OFFER_WAIT_MS: Final = 2_000  # then the parties decide whether there is glare


class MoveDecision:
    """The state of one `MoveJob` between its attempts. It exists only in memory."""

    def __init__(self, job: MoveJob) -> None:
        self._job = job
        self._worker = job.worker
        self._liveness = job.media.relay_client.liveness
        self.evidence = MoveEvidence(job.media)
        self.awaits_reconnection = False  # the last offer was undeliverable
        self._query_at_ms = 0
        self._reconnect_at_ms = 0
        self._busy_until_ms = 0
        self._turn_at: float | None = None  # the monotonic time that is reserved for the next attempt
        self._addresses: list[bytes | None] = []  # of the parties, when the last attempt began
        self._has_logged_risk = False

    async def wait_for_attempt(self) -> bool:
        """Return True once the parties may be re-INVITEd, and False if no move is needed or the call has been ended."""
        job = self._job
        while True:
            is_cause_known = not self._must_query() or await self._update_cause()
            if is_cause_known and not job.move.cause:
                return False
            delay_ms = self._find_delay_ms() if is_cause_known else POLL_MS
            if delay_ms is None:
                return False
            if not delay_ms:
                return True
            await job.sleep(delay_ms / 1_000)

    def choose_first_party(self) -> int:
        """Begin an attempt. Return the index of the party that is most likely to fail, or whose answer changes most."""
        conversation, move = self._job.conversation, self._job.move
        self._addresses = self._list_addresses()
        self._turn_at = None
        self._busy_until_ms = 0
        self._reconnect_at_ms = self._worker.wall_ms + _RECONNECT_INTERVAL_MS
        has_early_media = conversation.has_early_media

        def rank(index: int) -> tuple[bool | int, ...]:
            party = conversation.parties[index]
            sdp = conversation.sdp_from(party)
            return (
                party.is_caller and has_early_media,  # the SDP in the 2xx must count as an answer
                not sdp,  # it was not replicated, and the party's answer will supply it
                self._is_closed(self._addresses[index]),
                move.failed_party == index + 1,
                b"a=ice-ufrag:" in sdp,
                not (party.is_gateway() or party.is_local),
                index,
            )

        return max(range(len(conversation.parties)), key=rank)

    # -- why to move ------------------------------------------------------------------------------

    def _must_query(self) -> bool:
        move = self._job.move
        if move.cause == SESSION_LOST or move.state != MoveState.NOT_STARTED:
            return False
        if self._job.needs_query or move.cause in (b"", RELAY_UNREACHABLE):  # such a relay may come back at any time
            return True
        has_urgent_turn = self._turn_at is not None and move.cause != BY_COMMAND
        return not has_urgent_turn and self._worker.wall_ms >= self._query_at_ms

    async def _update_cause(self) -> bool:
        """Ask the relays for the sessions, and store or drop the move's cause. Return False if it is not known yet."""
        job = self._job
        if self._turn_at is not None and not job.needs_query:  # the moves before this one have just queried the relay
            job.since_ms = max(job.since_ms, self._worker.wall_ms - _QUERY_INTERVAL_MS)
        job.needs_query = False
        self._query_at_ms = self._worker.wall_ms + _QUERY_INTERVAL_MS
        for call, session in job.conversation.sessions:
            if cause := await self._find_cause(call, session):
                return self._store_cause(call, session.relay_name, cause)
        job.since_ms = self._worker.wall_ms
        # A transfer or another branch may have created the session, without telling both parties.
        is_original = not any(
            session.previous_relay or is_on_peer_loopback(call, session.relay_name)
            for call, session in job.conversation.sessions
        )
        if job.move.cause not in (b"", BY_COMMAND) and is_original:  # only the control link was cut
            self._drop_move()
        if not job.move.cause and self.evidence.has_dropped_packets:
            job.mover.check_sources(job.conversation)
        return True

    async def _find_cause(self, call: Dialog, session: MediaSession) -> bytes:
        """Return why a call must leave its session; empty if the relay has it and receives audio."""
        job, relay_name = self._job, session.relay_name
        is_from_peer = not session.previous_relay and is_on_peer_loopback(call, relay_name)
        if is_from_peer and job.mover.peer_sessions.are_missing(relay_name):
            return NODE_FAILOVER
        response = await job.query_session(call, session)
        cause = cause_to_move(call, relay_name, response)
        if is_from_peer and response:
            job.mover.peer_sessions.on_query_result(relay_name, is_found=not cause)
        current = next((each for each in job.conversation.calls if each.key == call.key), call)
        return cause or self.evidence.add_response(job.conversation, current, relay_name, response)

    def _store_cause(self, queried_call: Dialog, relay_name: str, cause: bytes) -> bool:
        job, move = self._job, self._job.move
        if cause == RELAY_UNREACHABLE and not self._liveness.has_failed(relay_name):
            self._query_at_ms = 0
            return False
        if all(queried_call.media_relay_state != each.media_relay_state for each in job.conversation.calls):
            return False  # an offer or answer has crossed the query
        if cause == move.cause:
            return True
        if not move.cause:
            self._worker.counters.add(MEDIA_MOVES_STARTED, len(job.conversation.calls))
        if move.cause in (b"", BY_COMMAND):
            move.since_ms = min(job.since_ms, self._worker.wall_ms - self._liveness.silent_for_ms(relay_name))
            move.source = relay_name.encode()
            self._turn_at = None
            job.mover.on_relay_failure()
        move.cause = cause
        move.retry_at_ms = move.deadline_ms = 0
        self._set_deadline()
        job.store()
        if cause == SESSION_LOST:
            self._liveness.check_final_timeout(relay_name)
        return True

    def _drop_move(self) -> None:
        self._job.move.cause = b""
        self._job.store()

    # -- when to move -----------------------------------------------------------------------------

    def _find_delay_ms(self) -> int | None:
        """Return the time after which to decide again; 0 to start an attempt, and None to give the move up."""
        job, now_ms = self._job, self._worker.wall_ms
        move, conversation = job.move, job.conversation
        if not job.mover.may_reinvite(move):
            return _QUERY_INTERVAL_MS
        if not conversation.is_movable(move) or job.is_hanging_up:
            return POLL_MS
        if self._set_deadline():
            job.store()
        if 0 < move.deadline_ms <= now_ms and not conversation.is_emergency:
            self._end_call()
            return None
        if now_ms < move.retry_at_ms and self._addresses in ([], self._list_addresses()):  # no party has reconnected
            return min(move.retry_at_ms - now_ms, POLL_MS if self.awaits_reconnection else _QUERY_INTERVAL_MS)
        if (risk := self.evidence.find_reason_to_stay(conversation, move)) is not None:
            return self._stay(risk)
        if not self._is_ready():
            self._turn_at = None
            return POLL_MS
        self._turn_at = job.mover.turns.reserve(conversation, move.cause == BY_COMMAND, self._turn_at)
        return max(ceil((self._turn_at - self._worker.now) * 1_000), 0)

    def _set_deadline(self) -> bool:
        """Start the time within which a call with a lost session must move. Return True if it has been started now."""
        job, move = self._job, self._job.move
        if move.cause != SESSION_LOST or move.deadline_ms:
            return False
        if job.conversation.is_established and job.mover.may_reinvite(move):
            move.deadline_ms = self._worker.wall_ms + job.mover.settings.timeout_s * 1_000
        return move.deadline_ms > 0

    def _end_call(self) -> None:
        job = self._job
        job.move.ends_call = 1
        job.store()
        call = job.conversation.calls[0]
        self._worker.counters.add(CALLS_ENDED_WITHOUT_MEDIA, 1)
        self._worker.log.warning("call ended because its media could not be moved", call_id=call.call_id)
        job.legs.client.end_call(call, EndReason.REINVITE_PING_TIMEOUT)

    def _stay(self, risk: Risk) -> int | None:
        """Drop a command, unless it only has to wait for a muted party. After a failure, wait for proof of it."""
        if not self._has_logged_risk and (risk is not Risk.NAT or self.evidence.has_compared_samples):
            self._has_logged_risk = True
            call_id = self._job.conversation.calls[0].call_id
            self._worker.log.warning("media is not moved unless forced", call_id=call_id, risk=str(risk))
        self._turn_at = None
        if self._job.move.cause != BY_COMMAND or risk is Risk.NAT:
            return _QUERY_INTERVAL_MS
        self._drop_move()
        return None

    def _is_ready(self) -> bool:
        """Return False while a party is disconnected or renegotiating, or no relay is up."""
        now_ms, conversation, move = self._worker.wall_ms, self._job.conversation, self._job.move
        if now_ms < self._reconnect_at_ms and any(map(self.is_disconnected, conversation.parties)):
            return False
        # With `reinviting_until_ms`, the pending offer is that of an interrupted attempt.
        is_pending = conversation.has_pending_offer and not (move.reinviting_until_ms or conversation.lacks_answer)
        if not is_pending and not any(call.key in self._job.mover.offers_at_relay for call in conversation.calls):
            self._busy_until_ms = 0
        elif not self._busy_until_ms:
            self._busy_until_ms = now_ms + (REINVITE_TIMEOUT_MS if move.cause == BY_COMMAND else _PENDING_OFFER_WAIT_MS)
        client = self._job.media.relay_client
        has_relays = all(choose_relay(client, call, session, move) for call, session in conversation.sessions)
        return has_relays and now_ms >= self._busy_until_ms

    # -- the parties' connections -----------------------------------------------------------------

    def is_disconnected(self, party: Party) -> bool:
        """Return True if a party has no route, or its connection has closed."""
        return self._is_closed(self._find_address(party))

    def _is_closed(self, address: bytes | None) -> bool:
        return address is None or find_closed_flow(self._worker, address) is not None

    def _list_addresses(self) -> list[bytes | None]:
        return [self._find_address(party) for party in self._job.conversation.parties]

    def _find_address(self, party: Party) -> bytes | None:
        """Return a party's flow or NAT address; empty if requests go to its Contact, and None if there is no route."""
        try:
            return route_to_party(self._worker, party).nat_address
        except BadMessage:
            return None
