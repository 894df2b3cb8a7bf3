"""The move of one conversation: ask its relays, create new sessions, re-INVITE both parties, release the old sessions.

Each step is stored before it is taken. A worker or node that finds an unfinished move starts again with the first
re-INVITE, on the sessions that are stored.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.core.client_request import STATUS_TIMEOUT
from proxy.core.next_hop.leg_route import find_closed_flow, route_to_party
from proxy.dialog.dialog import Dialog
from proxy.dialog.states import EndReason
from proxy.dialog.view import Party
from proxy.errors import BadMessage
from proxy.features.media.anchoring import load_media_session
from proxy.features.media.commands import call_id_at_media_relay
from proxy.features.media.move_state import (
    BY_COMMAND,
    RELAY_UNREACHABLE,
    SESSION_LOST,
    MediaMove,
    MoveState,
    mark_early_move,
    put_interruption,
)
from proxy.features.media.nat_mapping import load_nat_mapping
from proxy.features.media.relay_location import is_on_peer_loopback
from proxy.features.media.relays import NgResponse
from proxy.features.media.sdp_origin import store_media_relay_sdp_origins
from proxy.features.media_moves.audio_check import AudioCheck
from proxy.features.media_moves.conversation import Conversation, leading_key
from proxy.features.media_moves.evidence import MoveEvidence
from proxy.features.media_moves.offer import MoveOffer
from proxy.features.media_moves.relay_choice import cause_to_move, choose_relay
from proxy.features.media_moves.risks import Risk
from proxy.features.media_moves.trial import MoveTrial
from proxy.features.uac.byes import STATUS_NO_SUCH_DIALOG
from proxy.features.uac.change import Change, Outcome, Result, Urgency
from proxy.features.uac.dialog_client import OneShotCallback
from proxy.features.uac.glare import MAX_GLARE_RETRIES
from proxy.features.uac.leg import Legs
from proxy.limits.counters import CALLS_ENDED_WITHOUT_MEDIA, MEDIA_MOVE_FAILURES, MEDIA_MOVES_STARTED

if TYPE_CHECKING:
    from proxy.features.media_moves.scheduler import MoveScheduler

_POLL_MS: Final = 200  # while the call, a party or a relay is not ready
_QUERY_INTERVAL_MS: Final = 1_000
_RECONNECT_INTERVAL_MS: Final = 5_000  # between re-INVITEs that need a new connection
_PENDING_OFFER_WAIT_MS: Final = 2_000  # then the parties decide whether there is glare
_REINVITE_TIMEOUT_MS: Final = 35_000
_RETRY_DELAYS_MS: Final = (1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 64_000)  # the last one is repeated
_SECOND_PARTY_WAIT_S: Final = 1.0  # then the first one returns to an old relay that may still work
_MAX_OFFERS: Final = 4  # per attempt, if the parties keep changing their answers


class MoveRun:
    """One worker's work on a conversation. Each call of `resume` ends with the run paused, queued or finished."""

    conversation: Conversation  # as of the last `_reload`

    def __init__(self, scheduler: MoveScheduler, key: bytes, since_ms: int) -> None:
        self._scheduler, self.key, self._since_ms = scheduler, key, since_ms
        self._media, self._worker = scheduler.media, scheduler.media.worker
        self._legs = self._worker.features[Legs]
        self._move = MediaMove(serial=-1)  # without a cause, no move is pending
        self._query_at_ms = self._reconnect_at_ms = self._busy_until_ms = 0
        self._has_turn = self._has_logged_risk = False
        self._evidence = MoveEvidence(self._media)
        self._offers: list[MoveOffer] = []  # those accepted in this attempt
        self._split_since_ms = 0  # since when only one party has been on the new session; 0 if that is over
        self._has_returned_early = False  # the first party is back on the old session while the second is slow
        self._glare_party: Party | None = None  # as it was when it responded 491 to an offer that restores audio
        self._addresses: list[bytes | None] = []  # of the parties, when the last attempt began
        self._retry_poll_ms = _QUERY_INTERVAL_MS

    def _reload(self) -> bool:
        """Read the calls again. Finish and return False if they have ended, or another process has changed the move."""
        call = self._legs.client.load_owned_dialog(self.key)
        if call is not None and leading_key(call) != self.key:  # it has been transferred
            self._media.on_move_requested(call)
        elif call is not None and call.is_live:
            self.conversation = Conversation(self._legs.tracker, call)
            move = self.conversation.move or MediaMove()
            if self._move.serial in (-1, move.serial):
                self._move = move
                return True
        self._scheduler.finish(self)
        return False

    def _store(self, change: Callable[[Dialog], None] | None = None) -> bool:
        """Store the move and a further change in each call. After a failed write, start over and return False."""
        self._move.serial = self._move.serial + 1 if self._move.cause else 0
        encoded = self._move.encode() if self._move.cause else b""

        def assign(call: Dialog) -> bool:
            call.media_move = encoded
            if change is not None:
                change(call)
            return call.is_live

        if all(call.update(assign) for call in self.conversation.calls):
            return True
        self._move.serial = -1
        self._scheduler.pause(self, _POLL_MS)
        return False

    # -- deciding -------------------------------------------------------------------------------------------------

    def resume(self) -> None:
        """Take the next step."""
        if not self._reload():
            return
        is_decided = self._move.cause == SESSION_LOST or self._move.state != MoveState.NOT_STARTED
        has_urgent_turn = self._has_turn and self._move.cause != BY_COMMAND
        is_verified = has_urgent_turn or self._worker.wall_ms < self._query_at_ms
        # An unreachable relay may have come back at any time.
        if is_decided or (is_verified and self._move.cause not in (b"", RELAY_UNREACHABLE)):
            self._attempt_when_ready()
        else:
            self._query_at_ms = self._worker.wall_ms + _QUERY_INTERVAL_MS
            self._query(0)

    def on_turn_granted(self) -> None:
        """Allow a commanded move to start. The moves before it have just queried the relay."""
        self._has_turn, self._since_ms = True, max(self._since_ms, self._worker.wall_ms - _QUERY_INTERVAL_MS)

    def _query(self, index: int) -> None:
        """Ask the relay of each session from `index` on whether it still has that session."""
        sessions, client = self.conversation.sessions, self._media.relay_client
        if index >= len(sessions):
            self._on_sessions_found()
            return
        call, session = sessions[index]
        on_response = partial(self._on_query_response, index, call, session.relay_name)
        session_id = call_id_at_media_relay(call, session.relay_call_id_suffix)
        client.liveness.query_session(session.relay_name, session_id, on_response)

    def _on_query_response(self, index: int, call: Dialog, relay_name: str, response: NgResponse | None) -> None:
        if not self._reload():
            return
        move, liveness = self._move, self._media.relay_client.liveness
        current = next((each for each in self.conversation.calls if each.key == call.key), call)
        cause = cause_to_move(call, relay_name, response)
        cause = cause or self._evidence.add_response(self.conversation, current, relay_name, response)
        if not cause:
            self._query(index + 1)
        elif cause == RELAY_UNREACHABLE and not liveness.has_failed(relay_name):
            self._query_at_ms = 0
            self._scheduler.pause(self, _POLL_MS)
        elif all(call.media_relay_state != each.media_relay_state for each in self.conversation.calls):
            self._scheduler.pause(self, _POLL_MS)  # an offer or answer has crossed the query
        elif cause == move.cause:
            self._attempt_when_ready()
        else:
            self._worker.counters.add(MEDIA_MOVES_STARTED, 0 if move.cause else len(self.conversation.calls))
            if move.cause in (b"", BY_COMMAND):
                silent_since_ms = self._worker.wall_ms - liveness.silent_for_ms(relay_name)
                move.since_ms, move.source = min(self._since_ms, silent_since_ms), relay_name.encode()
                self._has_turn = False
                self._scheduler.on_relay_failure()
            move.cause, move.retry_at_ms, move.deadline_ms = cause, 0, 0
            if self._store():
                self._attempt_when_ready()
            if cause == SESSION_LOST:
                liveness.check_final_timeout(relay_name)

    def _on_sessions_found(self) -> None:
        self._since_ms, cause = self._worker.wall_ms, self._move.cause
        # A transfer or another branch may have created the session, without telling both parties.
        is_original = not any(
            session.previous_relay or is_on_peer_loopback(call, session.relay_name)
            for call, session in self.conversation.sessions
        )
        if not cause:
            self._scheduler.finish(self)
        elif cause != BY_COMMAND and is_original:  # only the control link was cut
            self._cancel()
        else:
            self._attempt_when_ready()

    def _cancel(self) -> None:
        self._move.cause = b""
        if self._store():
            self._scheduler.finish(self)

    def _attempt_when_ready(self) -> None:
        move, now, conversation = self._move, self._worker.wall_ms, self.conversation
        if not self._scheduler.settings.is_automatic and not move.is_commanded:
            self._scheduler.pause(self, _QUERY_INTERVAL_MS)
        elif not self._is_movable():
            self._scheduler.pause(self, _POLL_MS)
        elif move.cause == SESSION_LOST and not move.deadline_ms and conversation.is_established:
            move.deadline_ms = now + self._scheduler.settings.timeout_s * 1_000
            if self._store():
                self._attempt_when_ready()
        elif 0 < move.deadline_ms <= now and not conversation.is_emergency:
            self._end_call()
        elif now < move.retry_at_ms and self._addresses in ([], self._list_addresses()):  # no party has reconnected
            self._scheduler.pause(self, min(move.retry_at_ms - now, self._retry_poll_ms))
        elif (risk := self._evidence.find_reason_to_stay(conversation, move)) is not None:
            self._stay(risk)
        elif not self._is_ready():
            self._has_turn = False
            self._scheduler.pause(self, _POLL_MS)
        else:
            self._attempt_in_turn()

    def _stay(self, risk: Risk) -> None:
        """Drop a command, unless it only has to wait for a muted party. After a failure, wait for proof of it."""
        if not self._has_logged_risk and (risk is not Risk.NAT or self._evidence.has_compared_samples):
            self._has_logged_risk, call_id = True, self.conversation.calls[0].call_id
            self._worker.log.warning("media is not moved unless forced", call_id=call_id, risk=str(risk))
        self._has_turn = False
        if self._move.cause == BY_COMMAND and risk is not Risk.NAT:
            self._cancel()
        else:
            self._scheduler.pause(self, _QUERY_INTERVAL_MS)

    def _is_movable(self) -> bool:
        """Return True for an established call. Early media that has failed gets one attempt, by UPDATE."""
        move, conversation = self._move, self.conversation
        is_first_attempt = move.cause != BY_COMMAND and not move.failures
        return conversation.is_established or (is_first_attempt and conversation.has_early_media)

    def _attempt_in_turn(self) -> None:
        scheduler = self._scheduler
        if self._move.cause == BY_COMMAND and not self.conversation.is_emergency:
            if scheduler.has_reserved_turns() or not (self._has_turn or scheduler.take_commanded_turn()):
                scheduler.queue_commanded_move(self)
                return
        elif not self._has_turn and (wait_ms := scheduler.reserve_turn(self.conversation)):
            self._has_turn = True
            scheduler.pause(self, wait_ms)
            return
        self._start_attempt()

    def _is_ready(self) -> bool:
        """Return False while a party is disconnected or renegotiating, or no relay is up."""
        now, conversation = self._worker.wall_ms, self.conversation
        if now < self._reconnect_at_ms and any(map(self._is_disconnected, self._list_addresses())):
            return False
        sessions = conversation.sessions
        is_idle = all(session.offerer_tag and session.answerer_tag for _, session in sessions)
        is_answer_lost = not all(map(conversation.sdp_from, conversation.parties))
        # With `reinviting_until_ms`, the pending offer is that of an interrupted attempt.
        if is_idle or is_answer_lost or self._move.reinviting_until_ms:
            self._busy_until_ms = 0
        elif not self._busy_until_ms:
            is_urgent = self._move.cause != BY_COMMAND
            self._busy_until_ms = now + (_PENDING_OFFER_WAIT_MS if is_urgent else _REINVITE_TIMEOUT_MS)
        has_relays = all(choose_relay(self._media.relay_client, *each, self._move) for each in sessions)
        return has_relays and now >= self._busy_until_ms

    def _list_addresses(self) -> list[bytes | None]:
        return [self._find_address(party) for party in self.conversation.parties]

    def _find_address(self, party: Party) -> bytes | None:
        """Return a party's flow or NAT address; empty if requests go to its Contact, and None if there is no route."""
        try:
            return route_to_party(self._worker, party).nat_address
        except BadMessage:
            return None

    def _is_disconnected(self, address: bytes | None) -> bool:
        return address is None or find_closed_flow(self._worker, address) is not None

    def _end_call(self) -> None:
        self._move.ends_call = 1
        if self._store():
            call = self.conversation.calls[0]
            self._worker.counters.add(CALLS_ENDED_WITHOUT_MEDIA, 1)
            self._worker.log.warning("call ended because its media could not be moved", call_id=call.call_id)
            self._legs.client.end_call(call, EndReason.REINVITE_PING_TIMEOUT)
            self._scheduler.finish(self)

    # -- re-INVITEs -----------------------------------------------------------------------------------------------

    def _start_attempt(self) -> None:
        """Re-INVITE first the party that is most likely to fail, or whose answer changes most."""
        conversation, self._offers, self._addresses = self.conversation, [], self._list_addresses()
        self._split_since_ms, self._has_returned_early, self._glare_party = 0, False, None
        self._has_turn, self._busy_until_ms = False, 0
        self._reconnect_at_ms = self._worker.wall_ms + _RECONNECT_INTERVAL_MS
        for call in conversation.calls:
            store_media_relay_sdp_origins(call)
        ranks = [
            (
                party.is_caller and conversation.has_early_media,  # the SDP in the 2xx must count as an answer
                not conversation.sdp_from(party),  # its SDP was not replicated, and its answer will supply it
                self._is_disconnected(self._addresses[index]),
                self._move.failed_party == index + 1,
                b"a=ice-ufrag:" in conversation.sdp_from(party),
                not (party.is_gateway() or party.is_local),
                index,
            )
            for index, party in enumerate(conversation.parties)
        ]
        self._send_offer(max(ranks)[-1], self._on_offer_done, self._switch_session)

    def _switch_session(self, call: Dialog) -> None:
        session = load_media_session(call)
        if self.conversation.has_early_media:
            mark_early_move(self.conversation.parties[1])
        if session.relay_name and not session.previous_relay:
            call.media_before_move = call.media_relay_state
            relay_name = choose_relay(self._media.relay_client, call, session, self._move)
            session.move_to_relay(relay_name or session.relay_name, self._worker.wall_ms)
            for tag, party_sdp in session.sdp_by_tag.items():
                party_sdp.nat_mapping = load_nat_mapping(call, session.tag_at_relay(tag)) or party_sdp.nat_mapping
            session.relay_set_number = self._move.target_set.decode("ascii", "replace") or session.relay_set_number
            call.media_relay_state = session.encode()

    def _send_offer(
        self,
        index: int,
        on_done: Callable[[int, int, MoveOffer, Result], None],
        change: Callable[[Dialog], None] | None = None,
        passes_relays: bool = True,
    ) -> None:
        """Re-INVITE a party. `on_done` gets its index, and the `MoveState` that applies if it rejects the offer."""
        move, conversation, state_before = self._move, self.conversation, self._move.state
        is_possible = self._is_movable()
        move.advance(MoveState.of_only(index))
        move.reinviting_until_ms = self._worker.wall_ms + _REINVITE_TIMEOUT_MS if is_possible else 0
        if not self._store(change):
            return
        if not is_possible:
            self._scheduler.pause(self, _POLL_MS)
            return

        def on_result(result: Result) -> None:
            offer.answer_for_peer = result.relayed_sdp
            if not self._reload():
                return
            if offer.is_overtaken or offer.has_conversation_changed(False):
                self._move.state = MoveState.BOTH_MOVED
                self._end_attempt(False)
            else:
                on_done(index, state_before, offer, result)

        sender, recipient = conversation.parties[1 - index], conversation.parties[index]
        sdp = conversation.sdp_from(sender) if passes_relays else conversation.sdp_after_relays(sender)
        offer = MoveOffer(self._worker, sender, passes_relays, conversation.negotiated_sdps(recipient))
        if sdp:
            request = Change(sdp, on_result, offer, urgency=Urgency.RESTORES_AUDIO, waits_out_glare=False)
            self._legs.leg(recipient.reference).modify(request)
        else:
            on_result(Result(Outcome.NOT_SENT))

    def _on_offer_done(self, index: int, state_before: int, offer: MoveOffer, result: Result) -> None:
        if result.outcome is not Outcome.ACCEPTED:
            if result.outcome is not Outcome.TIMED_OUT:  # the party may have accepted, and its 2xx gone to another node
                self._move.state = state_before
            self._on_offer_failed(index, offer, result)
            return
        self._offers.append(offer)
        self._split_since_ms = 0
        if len(self._offers) == 1 and self._move.state != MoveState.BOTH_MOVED and self._may_old_session_work():
            self._split_since_ms = self._worker.wall_ms
            callback = OneShotCallback(partial(self._return_early, index, offer))
            self._worker.transaction_layer.timers.start(self._worker.now, _SECOND_PARTY_WAIT_S, callback, 0)
        needs_offer = len(self._offers) == 1 or self._has_returned_early
        if needs_offer or (len(self._offers) < _MAX_OFFERS and offer.outdates(self._offers[-2])):
            self._has_returned_early = False
            self._send_offer(1 - index, self._on_offer_done)
        elif talkers := self._list_talkers_on_trial():
            on_result = partial(self._on_trial_result, self._worker.wall_ms)
            MoveTrial(self._media, self._load_on_trial, talkers, on_result)
        else:
            self._complete()

    def _complete(self) -> None:
        relay_name = next((session.relay_name for _, session in self.conversation.sessions), "")
        for call in self.conversation.calls:
            self._media.complete_move(call, relay_name)
            for observer in self._legs.client.observers:
                observer.on_media_moved(call)
        if self.conversation.is_established and self.conversation.sessions:
            AudioCheck(self._media, self.conversation, self._move)
        self._scheduler.finish(self)

    def _list_talkers_on_trial(self) -> list[int]:
        """Return the indexes of the parties whose audio a move by command awaits before it gives up the old session."""
        conversation, is_optional = self.conversation, self._move.cause == BY_COMMAND and not self._move.is_forced
        if not (is_optional and conversation.is_established and conversation.can_return):
            return []
        return (
            [] if any(party.is_local for party in conversation.parties) else self._evidence.list_talkers(conversation)
        )

    def _load_on_trial(self) -> Conversation | None:
        call = self._legs.client.load_owned_dialog(self.key)
        if call is None or self._offers[-1].has_conversation_changed(True):
            return None
        conversation = Conversation(self._legs.tracker, call)
        return conversation if conversation.is_established and conversation.move == self._move else None

    def _on_trial_result(self, since_ms: int, failed_index: int | None) -> None:
        """Complete the move, or take both parties back to the old session, the one that has audio first."""
        if not self._reload():
            return
        if failed_index is None or self._load_on_trial() is None:
            self._complete()
            return
        move, party = self._move, self.conversation.parties[failed_index]
        self._worker.counters.add(MEDIA_MOVE_FAILURES, 1)
        self._worker.log.warning("cannot move media", call_id=party.dialog.call_id, party=party.address, audio="none")
        move.retry_at_ms, move.failures = self._worker.wall_ms + _retry_delay_ms(move.failures), move.failures + 1
        for call, session in self.conversation.sessions:
            self._media.discard_session(call, session)

        def on_first_returned(index: int, state_before: int, offer: MoveOffer, result: Result) -> None:
            on_returned = partial(self._on_returned, True, since_ms)
            if result.outcome is Outcome.ACCEPTED:
                self._send_offer(1 - index, on_returned)
            else:
                on_returned(index, state_before, offer, result)

        nearest_call, _, tag = self.conversation.find_nearest_session(party)
        self._send_offer(1 - failed_index, on_first_returned, partial(_restore_session_with_sdp, nearest_call.key, tag))

    def _may_old_session_work(self) -> bool:
        is_on_failed_node = self._media.relay_client.liveness.is_on_failed_node
        return self._move.cause != SESSION_LOST and not is_on_failed_node(self._move.source.decode("utf-8", "replace"))

    def _return_early(self, index: int, offer: MoveOffer) -> None:
        """Take the first party back to the old relay while the second one is slow. The new session stays for that."""
        is_split = self._split_since_ms and self._offers == [offer] and self._move.reinviting_until_ms
        if not is_split or offer.has_conversation_changed(True):
            return
        call = self._legs.client.load_owned_dialog(self.key)
        conversation = None if call is None else Conversation(self._legs.tracker, call)
        if conversation is None or conversation.move != self._move or len(conversation.parties) != 2:
            return
        party, sender = conversation.parties[index], conversation.parties[1 - index]
        if sdp := conversation.sdp_before_move(party):
            self._has_returned_early = True
            path = MoveOffer(self._worker, sender, False, conversation.negotiated_sdps(party))
            change = Change(sdp, partial(self._note_interruption, self._split_since_ms), path)
            change.urgency, change.waits_out_glare, self._split_since_ms = Urgency.RESTORES_AUDIO, False, 0
            self._legs.leg(party.reference).modify(change)

    def _note_interruption(self, since_ms: int, result: Result) -> None:
        for key in [call.key for call in self.conversation.calls] if since_ms else ():
            if (call := self._legs.tracker.get_dialog(key)) is not None:
                call.update_or_retry(put_interruption, self._worker.wall_ms - since_ms)

    def _on_offer_failed(self, index: int, offer: MoveOffer, result: Result) -> None:
        """Plan the next attempt. Meanwhile both parties use the old sessions, if those may still work."""
        move, party = self._move, self.conversation.parties[index]
        is_glare = result.outcome is Outcome.BUSY and move.failures < MAX_GLARE_RETRIES
        is_undeliverable = result.outcome is Outcome.UNDELIVERABLE
        is_temporary = is_glare or (is_undeliverable and self._is_disconnected(self._find_address(party)))
        self._retry_poll_ms = _POLL_MS if is_undeliverable else _QUERY_INTERVAL_MS
        delay_ms = round(result.retry_after_s * 1_000)
        if not is_temporary:
            delay_ms = _retry_delay_ms(move.failures)
            self._report_failure(party, STATUS_TIMEOUT if result.outcome is Outcome.TIMED_OUT else result.status)
        elif result.status == 491 and move.cause != BY_COMMAND:
            self._glare_party = party
        move.failures += delay_ms > 0
        move.failed_party, move.retry_at_ms = index + 1, self._worker.wall_ms + delay_ms
        sessions = self.conversation.sessions
        should_return = move.cause != SESSION_LOST and move.state == MoveState.of_only(1 - index)
        if not self.conversation.can_return or (move.state != MoveState.NOT_STARTED and not should_return):
            offer.undo(party)
            self._end_attempt(False)
            return
        for call, session in sessions:
            self._media.discard_session(call, session)
        if should_return:
            on_returned = partial(self._on_returned, not is_temporary, self._split_since_ms)
            self._split_since_ms = 0
            self._send_offer(1 - index, on_returned, _restore_session, move.cause == BY_COMMAND)
        else:
            self._end_attempt(not is_temporary, _restore_session)

    def _report_failure(self, party: Party, status: int) -> None:
        call = party.dialog
        self._worker.counters.add(MEDIA_MOVE_FAILURES, 1)
        self._worker.log.warning("cannot move media", call_id=call.call_id, party=party.address, status=status)
        if status == STATUS_NO_SUCH_DIALOG:
            reason, epoch = EndReason.REINVITE_PING_TIMEOUT, call.sharing_tag_epoch()
            self._legs.client.on_ping_status(party.reference, reason, epoch, status)

    def _on_returned(
        self, may_give_up: bool, split_since_ms: int, index: int, state_before: int, offer: MoveOffer, result: Result
    ) -> None:
        has_returned = result.outcome is Outcome.ACCEPTED
        self._move.state = MoveState.NOT_STARTED if has_returned else state_before
        if self._is_glare_party_backing_off():
            self._move.retry_at_ms = 0
        self._end_attempt(has_returned and may_give_up)
        self._note_interruption(split_since_ms, result)

    def _is_glare_party_backing_off(self) -> bool:
        """Return True if the request that crossed ours has got 491 during this attempt (RFC 3261 §14.1)."""
        before = self._glare_party
        return before is not None and any(
            party.reference == before.reference and party.cseq > before.cseq for party in self.conversation.parties
        )

    def _end_attempt(self, may_give_up: bool, change: Callable[[Dialog], None] | None = None) -> None:
        self._move.reinviting_until_ms = 0
        if may_give_up and self._move.cause == BY_COMMAND:
            self._move.cause = b""
        if self._store(change):
            self._scheduler.pause(self, _POLL_MS)


def _retry_delay_ms(failures: int) -> int:
    return _RETRY_DELAYS_MS[min(failures, len(_RETRY_DELAYS_MS) - 1)]


def _restore_session_with_sdp(key: bytes, tag: bytes, call: Dialog) -> None:
    """Return to the old session. The party with `tag` in call `key` keeps the SDP that a remedy may have changed."""
    latest = load_media_session(call).sdp_from(tag)
    _restore_session(call)
    if call.key == key and latest and tag in (session := load_media_session(call)).sdp_by_tag:
        session.sdp_by_tag[tag].received_sdp = latest
        call.media_relay_state = session.encode()


def _restore_session(call: Dialog) -> None:
    call.media_relay_state, call.media_before_move = call.media_before_move or call.media_relay_state, b""
