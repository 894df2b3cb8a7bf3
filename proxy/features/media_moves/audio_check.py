"""Checks after a move that the new relays exchange audio with both parties, and tries the remedies if not."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from proxy.dialog.dialog import Dialog
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.move_state import NO_AUDIO_AT_RELAY, MediaMove, put_missing_audio
from proxy.features.media.relay_audio import MIN_PACKETS_AS_PROOF
from proxy.features.media.rtp_activity import PartyActivity
from proxy.features.media_moves.conversation import Conversation
from proxy.features.media_moves.party_audio import Activities, PartyAudio, query_parties
from proxy.features.media_moves.remedies import Remedy
from proxy.features.media_moves.risks import Risk, find_encryption_risk
from proxy.features.uac.leg import Legs
from proxy.limits.counters import MEDIA_MOVES_WITHOUT_AUDIO
from proxy.transaction.timers import TimerOwner

_EARLY_CHECK_S: Final = 0.25  # for a party that is likely to need a remedy
_INTERVAL_S: Final = 1.0
_REPEAT_OFFER_AFTER_S: Final = 2.0  # by then, an ICE or DTLS handshake has had its time
_DURATION_S: Final = 5.0


class AudioCheck(TimerOwner):
    """Queries the relays until each party has sent what it must, or the CDR says that it has not."""

    def __init__(self, media: MediaAnchor, conversation: Conversation, move: MediaMove) -> None:
        self._media, self._worker, self._move = media, media.worker, move
        self._legs, self._key = self._worker.features[Legs], conversation.calls[0].key
        self._waited_s, self._packets = 0.0, [0, 0]  # of each party, in the previous round
        self._tried: set[tuple[int, Callable[[Remedy], None]]] = set()  # by party index
        self._risks = [find_encryption_risk(conversation, party) for party in conversation.parties]
        audios = [PartyAudio(conversation, party) for party in conversation.parties]
        is_urgent = Risk.SDES_ROLLOVER in self._risks or any(map(_only_listens_behind_nat, audios))
        self._wait(_EARLY_CHECK_S if is_urgent else _INTERVAL_S)

    def _wait(self, seconds: float = _INTERVAL_S) -> None:
        self._waited_s += seconds
        self._worker.transaction_layer.timers.start(self._worker.now, seconds, self, 0)

    def _load_conversation(self) -> Conversation | None:
        """Return the conversation, unless it has ended or is changing again."""
        call = self._legs.client.load_owned_dialog(self._key)
        found = None if call is None else Conversation(self._legs.tracker, call)
        is_settled = found is not None and found.is_established and found.move is None and found.sessions
        return found if is_settled and found and all(each.answerer_tag for _, each in found.sessions) else None

    def on_timer(self, timer: int, now: float) -> None:
        """Query the relay that each party sends to."""
        if (conversation := self._load_conversation()) is not None:
            query_parties(self._media, conversation, self._on_activities)

    def _on_activities(self, activities: Activities) -> None:
        if (conversation := self._load_conversation()) is None:
            return
        audios = [PartyAudio(conversation, party) for party in conversation.parties]
        most_packets = max(sent.packets if sent else 0 for sent in activities)
        if self._move.cause == NO_AUDIO_AT_RELAY and most_packets >= MIN_PACKETS_AS_PROOF:
            self._media.relay_client.liveness.audio.on_audio_elsewhere(self._move.source.decode("utf-8", "replace"))
        silent = {
            index: sent.is_undecryptable
            for index, (sent, audio) in enumerate(zip(activities, audios, strict=True))
            if sent is not None and (sent.is_undecryptable or not sent.packets or self._has_stalled(index, sent, audio))
            if audio.should_send or _only_listens_behind_nat(audio)
        }
        self._packets = [sent.packets if sent else 0 for sent in activities]
        if not silent or self._waited_s >= _DURATION_S:
            self._report(conversation, audios, silent)
            return
        for index, is_undecryptable in silent.items():
            remedy = self._choose_remedy(audios[index], is_undecryptable, most_packets > 0)
            if remedy is not None and (index, remedy) not in self._tried:
                self._tried.add((index, remedy))
                remedy(Remedy(self._media, self._load_conversation, index, self._wait))
                return
        self._wait()

    def _has_stalled(self, index: int, sent: PartyActivity, audio: PartyAudio) -> bool:
        """Return True until more than a first few packets arrive. A party may then latch on to the old relay."""
        has_continued = 0 < self._packets[index] < sent.packets
        return audio.should_send and sent.packets < MIN_PACKETS_AS_PROOF and not has_continued

    def _choose_remedy(
        self, audio: PartyAudio, is_undecryptable: bool, does_peer_send: bool
    ) -> Callable[[Remedy], None] | None:
        if is_undecryptable:
            return Remedy.restart_stream
        if not audio.should_send:
            return Remedy.ask_to_send
        return Remedy.repeat_offer if does_peer_send and self._waited_s >= _REPEAT_OFFER_AFTER_S else None

    def _report(self, conversation: Conversation, audios: list[PartyAudio], silent: dict[int, bool]) -> None:
        """Name the parties without audio in the CDRs. `silent` says by index whether a party is undecryptable."""
        mute = [index for index in silent if audios[index].should_send]
        behind_nat = [index for index in silent if audios[index].is_behind_nat and not silent[index]]
        fixed_keys = [index for index, risk in enumerate(self._risks) if risk is Risk.SDES_KEY]
        deaf = [index for index in sorted({*behind_nat, *fixed_keys}) if audios[index].should_receive]
        if not (mute or deaf):
            return
        causes = [self._risks[index] for index in (*mute, *deaf) if self._risks[index] is not Risk.SDES_ROLLOVER]
        causes += [Risk.SDES_ROLLOVER] * any(silent.values()) + [Risk.NAT] * bool(behind_nat)
        cause = next(filter(None, causes), "")
        self._worker.counters.add(MEDIA_MOVES_WITHOUT_AUDIO, 1)
        for call in conversation.calls:
            senders, receivers = (_name_roles(conversation, call, indexes) for indexes in (mute, deaf))
            call.update_or_retry(put_missing_audio, senders, receivers, str(cause))


def _only_listens_behind_nat(audio: PartyAudio) -> bool:
    return audio.is_behind_nat and audio.should_receive and not audio.should_send


def _name_roles(conversation: Conversation, call: Dialog, indexes: list[int]) -> list[str]:
    """Return the roles of parties in a call's CDR. The party of a bridged call has that of the one that has left."""
    own = next(party for party in conversation.parties if party.dialog is call)
    parties = [conversation.parties[index] for index in indexes]
    are_callers = [party.is_caller if party.dialog is call else not own.is_caller for party in parties]
    return ["caller" if is_caller else "callee" for is_caller in are_callers]
