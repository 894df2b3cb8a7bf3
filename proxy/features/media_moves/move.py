"""The move of one conversation to new relay sessions (rule R36 in ARCHITECTURE.md). Start with `MoveJob.run`.

Each step is stored before it is taken. A worker or node that finds an unfinished move starts again with the first
re-INVITE, on the sessions that are stored.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.core.client_request import STATUS_TIMEOUT
from proxy.core.job_priority import Priority
from proxy.dialog.dialog import Dialog
from proxy.dialog.view import Party
from proxy.features.media.anchoring import load_media_session
from proxy.features.media.move_state import (
    BY_COMMAND,
    SESSION_LOST,
    MediaMove,
    MoveState,
    has_unfinished_remedy,
    mark_early_move,
    put_interruption,
)
from proxy.features.media.nat_mapping import load_nat_mapping
from proxy.features.media.sdp_origin import store_media_relay_sdp_origins
from proxy.features.media_moves.conversation_job import POLL_MS, ConversationJob, retry_delay_ms
from proxy.features.media_moves.decision import REINVITE_TIMEOUT_MS, MoveDecision
from proxy.features.media_moves.offer import OFFER_TIMEOUT_S, MoveOffer
from proxy.features.media_moves.relay_choice import choose_relay
from proxy.features.media_moves.remedies import forget_remedy
from proxy.features.media_moves.trial import find_silenced_party
from proxy.features.uac.change import Outcome
from proxy.features.uac.glare import MAX_GLARE_RETRIES
from proxy.limits.counters import MEDIA_MOVE_FAILURES

if TYPE_CHECKING:
    from proxy.features.media_moves.mover import MediaMover

_SECOND_PARTY_WAIT_S: Final = 1.0  # then the first one returns to an old relay that may still work
_MAX_RELAY_RETRY_DELAY_MS: Final = 4_000
_MAX_OFFERS: Final = 4  # per attempt, if the parties keep changing their answers
_MIN_FAILURES_AFTER_SILENCE: Final = 2  # delays the next attempt, because each one interrupts the audio

RecordChange = Callable[[Dialog], None]


class _AttemptInterrupted(Exception):
    """The attempt cannot continue, because a write has failed or the call has changed. The job decides again."""


class MoveJob(ConversationJob):
    """Checks the relays of one conversation, and moves it if necessary."""

    def __init__(self, mover: MediaMover, key: bytes, since_ms: int, is_emergency: bool) -> None:
        super().__init__(mover.media, key)
        self.mover = mover
        self.move = MediaMove(serial=-1)  # read again after each `await`; without a cause, no move is pending
        self.since_ms = since_ms  # when the relays were last known to work
        self.needs_query = False  # the relays must be asked before anything else
        self._is_emergency = is_emergency
        self._last_offer: MoveOffer | None = None  # set once both parties have accepted
        self._split_since_ms = 0  # since when only one party has been on the new session; 0 if that is over

    async def run(self) -> None:
        """Decide, offer, offer, verify, and then commit or return. Repeat that until no move is pending."""
        if any(map(has_unfinished_remedy, self.conversation.calls)):
            self.mover.finish_remedy(self.key)
        decision = MoveDecision(self)
        while True:
            with suppress(_AttemptInterrupted):
                if not await decision.wait_for_attempt():
                    return
                offer = await self._offer_to_first_party(decision.choose_first_party())
                if offer.is_accepted:
                    offer = await self._offer_to_second_party(offer)
                accepted_ms = self.worker.wall_ms
                if not offer.is_accepted:
                    await self._return_after_rejection(offer, decision)
                elif (silenced := await self._verify(offer, decision)) is not None:
                    await self._return_after_silence(silenced, accepted_ms)
                else:
                    self._commit(accepted_ms)
                    return
            await self.sleep(POLL_MS / 1_000)

    # -- the job and its stored state -------------------------------------------------------------

    def priority(self) -> Priority:
        """Return the highest priority for an emergency call or a trial, and the lowest for a call that has audio."""
        if self._is_emergency or self._last_offer is not None:
            return Priority.IMMEDIATE
        return Priority.OPTIONAL if self.move.cause == BY_COMMAND and not self.needs_query else Priority.RESTORES_AUDIO

    @property
    def awaits_answer(self) -> bool:
        """True if the call was not established at the job's last step, and no offer of the job is in progress."""
        has_run = self.move.serial >= 0
        return has_run and not (self.conversation.is_established or self.move.reinviting_until_ms or self._last_offer)

    def refresh(self) -> bool:
        """Read the calls and their move again. Return False also if another process has changed the move."""
        if not super().refresh():
            return False
        move = self.conversation.move or MediaMove()
        is_unchanged = self.move.serial in (-1, move.serial)
        self.move = move
        return is_unchanged

    def on_finished(self) -> None:
        """Unregister this job, so that the mover can start another for the conversation."""
        self.mover.on_move_job_finished(self.key)

    def store(self, change: RecordChange | None = None) -> None:
        """Store the move and a further change in each call. A failed write interrupts the attempt."""
        move = self.move
        move.serial = move.serial + 1 if move.cause else 0
        encoded = move.encode() if move.cause else b""

        def assign(call: Dialog) -> bool:
            call.media_move = encoded
            if change is not None:
                change(call)
            return call.is_live

        if not all(call.update(assign) for call in self.conversation.calls):
            move.serial = -1
            raise _AttemptInterrupted

    def _end_attempt(self, may_give_up: bool, change: RecordChange | None = None) -> None:
        self.move.reinviting_until_ms = 0
        if may_give_up and self.move.cause == BY_COMMAND:
            self.move.cause = b""
        self.store(change)

    # -- offering ---------------------------------------------------------------------------------

    async def _offer_to_first_party(self, index: int) -> MoveOffer:
        """Create the new sessions, and re-INVITE the party with this index."""
        self._split_since_ms = 0
        for call in self.conversation.calls:
            store_media_relay_sdp_origins(call)
        return await self._offer(index, self._switch_session)

    def _switch_session(self, call: Dialog) -> None:
        session = load_media_session(call)
        if self.conversation.has_early_media:
            mark_early_move(self.conversation.parties[1])
        if session.relay_name and not session.previous_relay:
            call.media_before_move = call.media_relay_state
            relay_name = choose_relay(self.media.relay_client, call, session, self.move)
            session.move_to_relay(relay_name or session.relay_name, self.worker.wall_ms)
            for tag, party_sdp in session.sdp_by_tag.items():
                party_sdp.nat_mapping = load_nat_mapping(call, session.tag_at_relay(tag)) or party_sdp.nat_mapping
            session.relay_set_number = self.move.target_set.decode("ascii", "replace") or session.relay_set_number
            call.media_relay_state = session.encode()

    async def _offer_to_second_party(self, first: MoveOffer) -> MoveOffer:
        """Re-INVITE the other party, and then each in turn while its SDP is outdated. Return the last offer."""
        is_split = self.move.state != MoveState.BOTH_MOVED and self._may_old_session_work()
        self._split_since_ms = self.worker.wall_ms if is_split else 0
        offer = await self._offer(1 - first.index, on_slow=partial(self._return_early, first) if is_split else None)
        has_first_returned = is_split and not self._split_since_ms
        previous = first
        for _ in range(_MAX_OFFERS - 2):
            if not offer.is_accepted or not (has_first_returned or offer.outdates(previous)):
                break
            self._split_since_ms = 0
            has_first_returned = False
            previous = offer
            offer = await self._offer(1 - offer.index)
        return offer

    async def _offer(
        self,
        index: int,
        change: RecordChange | None = None,
        passes_relays: bool = True,
        on_slow: Callable[[], Awaitable[None]] | None = None,
    ) -> MoveOffer:
        """Store `change`, offer a party its peer's SDP, and return that offer with its result.

        `on_slow` is awaited if the party has no result within a second.
        """
        move = self.move
        state_before = move.state
        is_possible = self.conversation.is_movable(move) and not self.is_hanging_up
        move.advance(MoveState.of_only(index))
        move.reinviting_until_ms = self.worker.wall_ms + REINVITE_TIMEOUT_MS if is_possible else 0
        self.store(change)
        if not is_possible:
            raise _AttemptInterrupted
        offer = MoveOffer(self.legs, self.conversation, index, passes_relays)
        offer.state_before = state_before
        operation = offer.send()
        if on_slow is None:
            await self.wait(operation, OFFER_TIMEOUT_S)
        elif not await self.wait(operation, _SECOND_PARTY_WAIT_S):
            await on_slow()
            await self.wait(operation, OFFER_TIMEOUT_S)
        if offer.is_overtaken or offer.has_conversation_changed(False):
            self.move.state = MoveState.BOTH_MOVED
            self._end_attempt(False)
            raise _AttemptInterrupted
        if offer.is_accepted:
            forget_remedy(self.conversation, index)
        return offer

    def _may_old_session_work(self) -> bool:
        is_on_failed_node = self.media.relay_client.liveness.is_on_failed_node
        return self.move.cause != SESSION_LOST and not is_on_failed_node(self.move.source_name)

    # -- verifying and committing -----------------------------------------------------------------

    async def _verify(self, offer: MoveOffer, decision: MoveDecision) -> int | None:
        """Return the index of a party that the move has silenced, if the old session may still carry its audio."""
        talkers = decision.evidence.list_parties_on_trial(self.conversation, self.move)
        self._last_offer = offer
        try:
            return await find_silenced_party(self, talkers, self.move) if talkers else None
        finally:
            self._last_offer = None

    def may_try_remedy(self) -> bool:
        """Return True during the trial, unless the call has been answered, transferred or retrieved meanwhile."""
        offer = self._last_offer
        if offer is None or self.is_hanging_up:
            return False
        return self.conversation.is_established and not offer.has_conversation_changed(True)

    def _commit(self, accepted_ms: int) -> None:
        """Release the old sessions, and keep watching the audio."""
        relay_name = next((session.relay_name for _, session in self.conversation.sessions), "")
        for call in self.conversation.calls:
            self.media.complete_move(call, relay_name, accepted_ms)
            for observer in self.legs.client.observers:
                observer.on_media_moved(call)
        self.mover.start_audio_check(self.conversation, self.move)

    # -- returning --------------------------------------------------------------------------------

    async def _return_early(self, first: MoveOffer) -> None:
        """Take the first party back to the old relay while the second one is slow. The new session stays for that."""
        conversation = self.conversation
        if first.has_conversation_changed(True) or len(conversation.parties) != 2:
            return
        if sdp := conversation.sdp_before_move(conversation.parties[first.index]):
            since_ms, self._split_since_ms = self._split_since_ms, 0
            await self.wait(MoveOffer(self.legs, conversation, first.index, False).send(sdp), OFFER_TIMEOUT_S)
            self._note_interruption(since_ms)

    async def _return_after_rejection(self, offer: MoveOffer, decision: MoveDecision) -> None:
        """Plan the next attempt. Meanwhile both parties use the old sessions, if those may still work."""
        move = self.move
        party = self.conversation.parties[offer.index]
        # After a timeout the party may have accepted, and its 2xx gone to another node.
        if offer.result.outcome is not Outcome.TIMED_OUT:
            move.state = offer.state_before
        is_final = self._plan_retry(offer, party, decision)
        should_return = move.cause != SESSION_LOST and move.state == MoveState.of_only(1 - offer.index)
        if not self.conversation.can_return or (move.state != MoveState.NOT_STARTED and not should_return):
            offer.undo(party)
            self._end_attempt(False)
            return
        self._discard_new_sessions()
        if not should_return:
            self._end_attempt(is_final, _restore_session)
            return
        back = await self._offer(1 - offer.index, _restore_session, passes_relays=move.cause == BY_COMMAND)
        if (
            not is_final
            and offer.result.status == 491
            and self.move.cause != BY_COMMAND
            and self._has_sent_since(party)
        ):
            self.move.retry_at_ms = 0  # its own request has got 491, so it is the one that waits (RFC 3261 §14.1)
        self._end_return(back, is_final, self._split_since_ms)

    def _plan_retry(self, offer: MoveOffer, party: Party, decision: MoveDecision) -> bool:
        """Set the time of the next attempt. Return False after glare or while a phone reconnects, which pass."""
        move, result = self.move, offer.result
        is_glare = result.outcome is Outcome.BUSY and move.failures < MAX_GLARE_RETRIES
        decision.awaits_reconnection = result.outcome is Outcome.UNDELIVERABLE
        is_temporary = is_glare or (decision.awaits_reconnection and decision.is_disconnected(party))
        delay_ms = round(result.retry_after_s * 1_000) if is_temporary else retry_delay_ms(move.failures)
        if result.outcome is Outcome.NOT_SENT:  # another attempt disturbs no party, and a relay may soon have room
            delay_ms = min(delay_ms, _MAX_RELAY_RETRY_DELAY_MS)
            if not move.failures:
                self._report_failure(party.dialog, reason="no relay has accepted the offer")
        elif not is_temporary:
            self._report_failure(
                party.dialog,
                party=party.address,
                status=STATUS_TIMEOUT if result.outcome is Outcome.TIMED_OUT else result.status,
            )
            offer.end_call_if_unknown(party)
        if delay_ms:
            move.failures += 1
        move.failed_party = offer.index + 1
        move.retry_at_ms = self.worker.wall_ms + delay_ms
        return not is_temporary

    def _has_sent_since(self, snapshot: Party) -> bool:
        """Return True if a party has sent a request since a snapshot of it was read."""
        parties = self.conversation.parties
        return any(party.reference == snapshot.reference and party.cseq > snapshot.cseq for party in parties)

    async def _return_after_silence(self, silenced: int, since_ms: int) -> None:
        """Take both parties back to the old session, the one that has audio first."""
        move = self.move
        party = self.conversation.parties[silenced]
        self._report_failure(party.dialog, party=party.address, audio="none")
        move.failures = max(move.failures, _MIN_FAILURES_AFTER_SILENCE)
        move.retry_at_ms = self.worker.wall_ms + retry_delay_ms(move.failures)
        move.failures += 1
        self._discard_new_sessions()
        nearest_call, _, tag = self.conversation.find_nearest_session(party)
        is_old_relay_reachable = move.cause == BY_COMMAND
        restore = partial(_restore_session_with_sdp, nearest_call.key, tag)
        back = await self._offer(1 - silenced, restore, is_old_relay_reachable)
        if back.is_accepted:
            back = await self._offer(silenced, None, is_old_relay_reachable)
        self._end_return(back, True, since_ms)

    def _discard_new_sessions(self) -> None:
        for call, session in self.conversation.sessions:
            self.media.discard_session(call, session)

    def _end_return(self, back: MoveOffer, may_give_up: bool, interrupted_since_ms: int) -> None:
        self.move.state = MoveState.NOT_STARTED if back.is_accepted else back.state_before
        self._note_interruption(interrupted_since_ms)
        self._end_attempt(back.is_accepted and may_give_up)

    def _note_interruption(self, since_ms: int) -> None:
        for call in self.conversation.calls if since_ms else ():
            call.update_or_retry(put_interruption, self.worker.wall_ms - since_ms)

    def _report_failure(self, call: Dialog, **details: object) -> None:
        self.worker.counters.add(MEDIA_MOVE_FAILURES, 1)
        self.worker.log.warning("cannot move media", call_id=call.call_id, **details)


def _restore_session_with_sdp(key: bytes, tag: bytes, call: Dialog) -> None:
    """Return to the old session. The party with `tag` in call `key` keeps the SDP that a remedy may have changed."""
    latest = load_media_session(call).sdp_from(tag)
    _restore_session(call)
    if call.key == key and latest and tag in (session := load_media_session(call)).sdp_by_tag:
        session.sdp_by_tag[tag].received_sdp = latest
        call.media_relay_state = session.encode()


def _restore_session(call: Dialog) -> None:
    """Return to the old session. A party keeps an SDP with additional m= lines, which no later offer may drop."""
    if not call.media_before_move:
        return
    abandoned = load_media_session(call)
    call.media_relay_state, call.media_before_move = call.media_before_move, b""
    session = load_media_session(call)
    for tag, party_sdp in session.sdp_by_tag.items():
        if abandoned.sdp_from(tag).count(b"\nm=") > party_sdp.received_sdp.count(b"\nm="):
            party_sdp.received_sdp = abandoned.sdp_from(tag)
            call.media_relay_state = session.encode()
