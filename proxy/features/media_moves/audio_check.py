"""Checks after a move that the new relays exchange audio with both parties, and tries the remedies if not."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from proxy.core.job_priority import Priority
from proxy.dialog.dialog import Dialog
from proxy.features.media.move_state import NO_AUDIO_AT_RELAY, MediaMove, has_moved, put_missing_audio
from proxy.features.media.rtp_activity import FLOWS_WITH_AUDIO, Flow
from proxy.features.media_moves.conversation import Conversation
from proxy.features.media_moves.conversation_job import ConversationJob
from proxy.features.media_moves.party_audio import PacketWatch, PartyAudio, only_listens_behind_nat
from proxy.features.media_moves.remedies import (
    Remedy,
    ask_to_send,
    finish_remedy,
    repeat_offer,
    repeat_offer_as_new,
    restart_stream,
)
from proxy.features.media_moves.risks import Risk, find_encryption_risk
from proxy.limits.counters import MEDIA_MOVES_WITHOUT_AUDIO

if TYPE_CHECKING:
    from proxy.features.media_moves.mover import MediaMover

_EARLY_CHECK_S: Final = 0.25  # for a party that is likely to need a remedy
_INTERVAL_S: Final = 1.0
_REPEAT_OFFER_AFTER_S: Final = 2.0  # by then, an ICE or DTLS handshake has had its time
_DURATION_S: Final = 5.0


class AudioCheckJob(ConversationJob):
    """Queries the relays until each party has sent what it must, or the CDR says that it has not.

    Started by `start` instead of `start_after_move`, it only finishes an interrupted remedy.
    """

    def __init__(self, mover: MediaMover, key: bytes) -> None:
        super().__init__(mover.media, key)
        self._mover = mover
        self._move: MediaMove | None = None
        self._risks: list[Risk | None] = []  # by party index
        self._is_remedy_likely = True

    def start_after_move(self, conversation: Conversation, move: MediaMove) -> None:
        """Start the check of a conversation that has just moved."""
        self._move = move
        self._risks = [find_encryption_risk(conversation, party) for party in conversation.parties]
        has_listener = any(only_listens_behind_nat(conversation, party) for party in conversation.parties)
        self._is_remedy_likely = has_listener or Risk.SDES_ROLLOVER in self._risks
        self.start(self._first_delay_s)

    @property
    def _first_delay_s(self) -> float:
        return _EARLY_CHECK_S if self._is_remedy_likely else _INTERVAL_S

    def priority(self) -> Priority:
        """Return a priority below that of moves, unless a party is probably silent."""
        return Priority.RESTORES_AUDIO if self._is_remedy_likely else Priority.NORMAL

    def on_finished(self) -> None:
        """Remove the job from its mover."""
        del self._mover.audio_checks[self.key]

    def may_try_remedy(self) -> bool:
        """Return False while the conversation is being transferred, moved, renegotiated or ended."""
        conversation = self.conversation
        if not conversation.is_established or conversation.move is not None or not conversation.sessions:
            return False
        return all(session.answerer_tag for _, session in conversation.sessions) and not self.is_hanging_up

    async def run(self) -> None:
        """Check the audio, and leave no party in the temporary state of a remedy."""
        await finish_remedy(self)
        if self._move is not None:
            await self._check(self._move)

    async def _check(self, move: MediaMove) -> None:
        watch = PacketWatch(self)
        tried: set[tuple[int, Remedy]] = set()  # by party index
        waited_s = self._first_delay_s
        while self.may_try_remedy():
            flows = await watch.judge_parties()
            if not self.may_try_remedy():
                return
            if move.cause == NO_AUDIO_AT_RELAY and not FLOWS_WITH_AUDIO.isdisjoint(flows):
                self.media.relay_client.liveness.audio.on_audio_elsewhere(move.source_name)
            silent = self._find_silent_parties(flows)
            if not silent or waited_s >= _DURATION_S:
                self._report(silent, flows)
                return
            for index, audio in silent.items() if self._mover.may_reinvite(move) else ():
                remedy = _choose_remedy(audio, flows[index], flows[1 - index], waited_s, move)
                if remedy is not None and (index, remedy) not in tried:
                    tried.add((index, remedy))
                    self._is_remedy_likely = True
                    await remedy(self, index)
                    await finish_remedy(self)
                    break
            await self.sleep(_INTERVAL_S)
            waited_s += _INTERVAL_S

    def _find_silent_parties(self, flows: list[Flow]) -> dict[int, PartyAudio]:
        """Return by index the parties that send less than they should, or than their NAT needs."""
        silent = {}
        for index, (party, flow) in enumerate(zip(self.conversation.parties, flows, strict=True)):
            if flow is not Flow.UNKNOWN and flow not in FLOWS_WITH_AUDIO:
                audio = PartyAudio(self.conversation, party)
                if audio.should_send or (audio.only_listens_behind_nat and flow is not Flow.FEW_PACKETS):
                    silent[index] = audio
        return silent

    def _report(self, silent: dict[int, PartyAudio], flows: list[Flow]) -> None:
        """Name the parties without audio in the CDRs of a conversation that has moved."""
        conversation = self.conversation
        fixed_keys = [index for index, risk in enumerate(self._risks) if risk is Risk.SDES_KEY]
        undecryptable = [index for index in silent if flows[index] is Flow.UNDECRYPTABLE]
        behind_nat = [index for index in silent if silent[index].is_behind_nat and index not in undecryptable]
        mute = [index for index in silent if silent[index].should_send]
        deaf = [
            index
            for index in sorted({*behind_nat, *fixed_keys})
            if PartyAudio(conversation, conversation.parties[index]).should_receive
        ]
        if not (mute or deaf) or not any(map(has_moved, conversation.calls)):
            return
        causes = [self._risks[index] for index in (*mute, *deaf) if self._risks[index] is not Risk.SDES_ROLLOVER]
        causes += [Risk.SDES_ROLLOVER if undecryptable else None, Risk.NAT if behind_nat else None]
        cause = next(filter(None, causes), "")
        self.worker.counters.add(MEDIA_MOVES_WITHOUT_AUDIO, 1)
        for call in conversation.calls:
            senders, receivers = (_name_roles(conversation, call, indexes) for indexes in (mute, deaf))
            call.update_or_retry(put_missing_audio, senders, receivers, str(cause))


def _choose_remedy(audio: PartyAudio, flow: Flow, peer_flow: Flow, waited_s: float, move: MediaMove) -> Remedy | None:
    """Return the remedy for a silent party. A `move` without a cause means that a party has made the last offer."""
    if flow is Flow.UNDECRYPTABLE:
        return restart_stream
    if not audio.should_send:
        return ask_to_send
    if Flow.FEW_PACKETS not in (flow, peer_flow) and peer_flow not in FLOWS_WITH_AUDIO:
        return None
    is_due = waited_s >= _REPEAT_OFFER_AFTER_S
    if move.cause:
        return repeat_offer if is_due else None
    # A party that sends nothing at all has probably taken that offer for a retransmission.
    return repeat_offer_as_new if is_due or (flow is Flow.NOTHING and not audio.uses_ice) else None


def _name_roles(conversation: Conversation, call: Dialog, indexes: list[int]) -> list[str]:
    """Return the roles of parties in a call's CDR. The party of a bridged call has that of the one that has left."""
    own = next(party for party in conversation.parties if party.dialog is call)
    parties = [conversation.parties[index] for index in indexes]
    are_callers = [party.is_caller if party.dialog is call else not own.is_caller for party in parties]
    return ["caller" if is_caller else "callee" for is_caller in are_callers]
