"""What the relays' statistics say about one conversation: whether it must move, and whether a move may harm it."""

from __future__ import annotations

from functools import partial
from typing import Final

from proxy.dialog.dialog import Dialog
from proxy.dialog.view import Party
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.move_state import (
    BY_COMMAND,
    NO_AUDIO_AT_RELAY,
    NODE_FAILOVER,
    RELAY_UNREACHABLE,
    MediaMove,
    MoveState,
)
from proxy.features.media.nat_mapping import store_nat_mappings
from proxy.features.media.relays import NgResponse
from proxy.features.media.rtp_activity import (
    Flow,
    PartyActivity,
    SessionActivity,
    has_dropped_packets,
    judge_packets,
    read_activity,
)
from proxy.features.media_moves.conversation import Conversation
from proxy.features.media_moves.party_audio import PartyAudio
from proxy.features.media_moves.risks import Risk, find_encryption_risk

_MIN_COMPARISON_MS: Final = 500


class MoveEvidence:
    """The statistics of a conversation's sessions, from the queries that precede a move."""

    def __init__(self, media: MediaAnchor) -> None:
        self._worker = media.worker
        self._liveness = media.relay_client.liveness
        self._latest: dict[bytes, SessionActivity] = {}  # by dialog key
        self._earlier: dict[bytes, SessionActivity] = {}

    def add_response(
        self, conversation: Conversation, call: Dialog, relay_name: str, response: NgResponse | None
    ) -> bytes:
        """Learn from a response to `query`. Return the cause if the call must leave a relay without audio."""
        watch = self._liveness.audio
        activity = read_activity(response, self._worker.wall_ms)
        if activity is None or not conversation.sessions:
            return b""
        if call.key in self._latest and activity.read_at_ms >= self._latest[call.key].read_at_ms + _MIN_COMPARISON_MS:
            self._earlier[call.key] = self._latest[call.key]
        self._latest[call.key] = activity
        store_nat_mappings(call, activity)
        is_silent = watch.observe(relay_name, call.key, activity, partial(self._measure_talk_time_ms, conversation))
        if not watch.is_suspected(relay_name) or not watch.has_substitute(relay_name):
            return b""
        if watch.is_proved(relay_name) or (conversation.move or MediaMove()).cause == NO_AUDIO_AT_RELAY:
            return NO_AUDIO_AT_RELAY
        may_be_trial = is_silent and not self._list_encryption_risks(conversation)
        return NO_AUDIO_AT_RELAY if may_be_trial and watch.take_trial(relay_name) else b""

    def _measure_talk_time_ms(self, conversation: Conversation) -> int:
        """Return the time since the answer if both parties are allowed to send; else 0."""
        if not conversation.is_established:
            return 0
        if not all(PartyAudio(conversation, party).should_send for party in conversation.parties):
            return 0
        return self._worker.wall_ms - max(call.answered_ms for call in conversation.calls)

    def _may_old_relay_work(self, move: MediaMove) -> bool:
        """Return True if nothing proves that the call has lost its audio, so that a move must not make it worse."""
        if move.cause == NODE_FAILOVER:
            return self._liveness.are_peers_running()
        if move.cause == RELAY_UNREACHABLE:
            return not self._liveness.has_proof_of_failure(move.source_name)
        return move.cause == BY_COMMAND

    def find_reason_to_stay(self, conversation: Conversation, move: MediaMove) -> Risk | None:
        """Return the risk for which a call stays on a relay that may still work; None if it may move."""
        if move.is_forced or move.state != MoveState.NOT_STARTED:
            return None
        if not self._may_old_relay_work(move) or not conversation.sessions:
            return None
        risks = self._list_encryption_risks(conversation)
        if move.cause != BY_COMMAND:  # the relay has probably failed, and the trial shows if the remedy helps
            return next((risk for risk in risks if risk is not Risk.SDES_ROLLOVER), None)
        is_muted = any(self._may_be_muted_behind_nat(conversation, party) for party in conversation.parties)
        return next(iter(risks), Risk.NAT if is_muted else None)

    def _list_encryption_risks(self, conversation: Conversation) -> list[Risk]:
        risks = []
        for party in conversation.parties:
            sent = _find_activity(self._latest, conversation, party)
            risks.append(find_encryption_risk(conversation, party, 0 if sent is None else sent.packets))
        return [*filter(None, risks)]

    def _may_be_muted_behind_nat(self, conversation: Conversation, party: Party) -> bool:
        """Return True until a party behind NAT is seen talking. A held one is asked to send after the move instead."""
        audio = PartyAudio(conversation, party)
        if not (audio.is_behind_nat and audio.should_send and audio.should_receive):
            return False
        latest, earlier = (_find_activity(samples, conversation, party) for samples in (self._latest, self._earlier))
        return judge_packets(latest, earlier) not in (Flow.UNKNOWN, Flow.TALKING)

    @property
    def has_dropped_packets(self) -> bool:
        """True if a relay has dropped packets of the conversation."""
        return any(map(has_dropped_packets, self._latest.values()))

    @property
    def has_compared_samples(self) -> bool:
        """True once a session has been queried twice, which shows who is talking."""
        return bool(self._earlier)

    def list_parties_on_trial(self, conversation: Conversation, move: MediaMove) -> list[int]:
        """Return the indexes of the parties whose audio a move awaits before it gives up the old session.

        Those are the parties that were sending to it or, if the old relay cannot be asked, that may have been.
        """
        if move.is_forced or not self._may_old_relay_work(move):
            return []
        parties = conversation.parties
        if not (conversation.is_established and conversation.can_return) or any(party.is_local for party in parties):
            return []
        indexes = []
        for index, party in enumerate(parties if conversation.sessions else ()):
            audio = PartyAudio(conversation, party)
            flow = judge_packets(_find_activity(self._latest, conversation, party))
            may_have_talked = flow is Flow.SENDING or move.cause != BY_COMMAND
            # ICE keeps the old path until the new one works.
            if audio.should_send and may_have_talked and not audio.uses_ice:
                indexes.append(index)
        return indexes


def _find_activity(
    samples: dict[bytes, SessionActivity], conversation: Conversation, party: Party
) -> PartyActivity | None:
    """Return a party's activity in the samples of its conversation, or None."""
    call, session, tag = conversation.find_nearest_session(party)
    sample = samples.get(call.key)
    return None if sample is None else sample.parties.get(session.tag_at_relay(tag))
