"""What the relays' statistics say about one conversation: whether it must move, and whether a move may harm it."""

from __future__ import annotations

from functools import partial
from typing import Final, NamedTuple

from proxy.dialog.dialog import Dialog
from proxy.dialog.view import Party
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.move_state import (
    BY_COMMAND,
    NO_AUDIO_AT_RELAY,
    NODE_FAILOVER,
    RELAY_UNREACHABLE,
    SESSION_LOST,
    MediaMove,
    MoveState,
)
from proxy.features.media.nat_mapping import store_nat_mappings
from proxy.features.media.relay_audio import MIN_SILENCE_MS
from proxy.features.media.relays import NgResponse
from proxy.features.media.rtp_activity import SessionActivity, read_activity
from proxy.features.media_moves.conversation import Conversation
from proxy.features.media_moves.party_audio import PartyAudio
from proxy.features.media_moves.risks import Risk, find_encryption_risk

_QUIET_AFTER_S: Final = 2
_MIN_TALKING_PACKETS_PER_S: Final = 4  # more than comfort noise and NAT keepalives
_MIN_COMPARISON_MS: Final = 500


class _Sample(NamedTuple):
    at_ms: int
    activity: SessionActivity


class MoveEvidence:
    """The statistics of a conversation's sessions, from the queries that precede a move."""

    def __init__(self, media: MediaAnchor) -> None:
        self._worker, self._liveness = media.worker, media.relay_client.liveness
        self._latest: dict[bytes, _Sample] = {}  # by dialog key
        self._earlier: dict[bytes, _Sample] = {}

    def add_response(
        self, conversation: Conversation, call: Dialog, relay_name: str, response: NgResponse | None
    ) -> bytes:
        """Learn from a response to `query`. Return the cause if the call must leave a relay without audio."""
        activity, watch, now_ms = read_activity(response), self._liveness.audio, self._worker.wall_ms
        if activity is None or not conversation.sessions:
            return b""
        if call.key in self._latest and now_ms >= self._latest[call.key].at_ms + _MIN_COMPARISON_MS:
            self._earlier[call.key] = self._latest[call.key]
        self._latest[call.key] = _Sample(now_ms, activity)
        store_nat_mappings(call, activity)
        is_silent = watch.observe(relay_name, call.key, activity, partial(self._should_talk, conversation))
        if not watch.is_suspected(relay_name) or not watch.has_substitute(relay_name):
            return b""
        if watch.is_proved(relay_name) or (conversation.move or MediaMove()).cause == NO_AUDIO_AT_RELAY:
            return NO_AUDIO_AT_RELAY
        may_be_trial = is_silent and not self._list_encryption_risks(conversation)
        return NO_AUDIO_AT_RELAY if may_be_trial and watch.take_trial(relay_name) else b""

    def _should_talk(self, conversation: Conversation) -> bool:
        """Return True if both parties have been allowed to send for some seconds."""
        since_ms = self._worker.wall_ms - MIN_SILENCE_MS
        if not conversation.is_established or any(call.answered_ms > since_ms for call in conversation.calls):
            return False
        return all(PartyAudio(conversation, party).should_send for party in conversation.parties)

    def find_reason_to_stay(self, conversation: Conversation, move: MediaMove) -> Risk | None:
        """Return the risk for which a call stays on a relay that may still work; None if it may move."""
        if move.is_forced or move.state != MoveState.NOT_STARTED or move.cause in (SESSION_LOST, NO_AUDIO_AT_RELAY):
            return None
        has_node_failed = move.cause == NODE_FAILOVER and not self._liveness.are_peers_running()
        source = move.source.decode("utf-8", "replace")
        has_relay_failed = move.cause == RELAY_UNREACHABLE and self._liveness.has_proof_of_failure(source)
        if has_node_failed or has_relay_failed or not conversation.sessions:
            return None
        risks = self._list_encryption_risks(conversation)
        if move.cause != BY_COMMAND:  # the relay has probably failed, so any chance is worth taking
            return next((risk for risk in risks if risk is not Risk.SDES_ROLLOVER), None)
        is_muted = any(self._may_be_muted_behind_nat(conversation, party) for party in conversation.parties)
        return next(iter(risks), Risk.NAT if is_muted else None)

    def _list_encryption_risks(self, conversation: Conversation) -> list[Risk]:
        counts = [self._count_packets(self._latest, conversation, party)[0] for party in conversation.parties]
        return [*filter(None, map(partial(find_encryption_risk, conversation), conversation.parties, counts))]

    def _may_be_muted_behind_nat(self, conversation: Conversation, party: Party) -> bool:
        """Return True until a party behind NAT is seen talking. A held one is asked to send after the move instead."""
        audio = PartyAudio(conversation, party)
        packets, at_ms = self._count_packets(self._latest, conversation, party)
        if not (audio.is_behind_nat and audio.should_send and audio.should_receive and at_ms):
            return False
        packets_before, before_ms = self._count_packets(self._earlier, conversation, party)
        is_steady = before_ms and (packets - packets_before) * 1_000 >= (at_ms - before_ms) * _MIN_TALKING_PACKETS_PER_S
        return not (is_steady and self._has_sent_recently(conversation, party))

    @property
    def has_compared_samples(self) -> bool:
        """True once a session has been queried twice, which shows who is talking."""
        return bool(self._earlier)

    def list_talkers(self, conversation: Conversation) -> list[int]:
        """Return the indexes of the parties whose packets a new session should receive at once."""
        audios = [PartyAudio(conversation, party) for party in conversation.parties] if self._latest else []
        return [
            index
            for index, (party, audio) in enumerate(zip(conversation.parties, audios, strict=False))
            # ICE keeps the old path until the new one works.
            if audio.should_send and not audio.uses_ice and self._has_sent_recently(conversation, party)
        ]

    def _has_sent_recently(self, conversation: Conversation, party: Party) -> bool:
        call, session, tag = conversation.find_nearest_session(party)
        sample = self._latest.get(call.key)
        if sample is None or (sent := sample.activity.parties.get(session.tag_at_relay(tag))) is None:
            return False
        return sent.packets > 0 and sent.last_packet_at > sample.activity.last_packet_at - _QUIET_AFTER_S

    @staticmethod
    def _count_packets(samples: dict[bytes, _Sample], conversation: Conversation, party: Party) -> tuple[int, int]:
        """Return a party's packets in a sample, and the time of that sample; zeros if there is none."""
        call, session, tag = conversation.find_nearest_session(party)
        sample = samples.get(call.key)
        if sample is None or (sent := sample.activity.parties.get(session.tag_at_relay(tag))) is None:
            return 0, 0
        return sent.packets, sample.at_ms
