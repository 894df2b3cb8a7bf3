"""Checks after a move that the new relays receive audio from each party that should send some."""

from __future__ import annotations

from functools import partial
from typing import Final

from proxy.dialog.view import Party
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.commands import call_id_at_media_relay
from proxy.features.media.move_state import put_missing_audio
from proxy.features.media.quality import count_packets_from
from proxy.features.media.relays import NgResponse
from proxy.features.media_moves.conversation import Conversation
from proxy.features.media_moves.offer import MoveOffer
from proxy.features.uac.change import Change, Outcome, Result, Urgency
from proxy.features.uac.leg import Legs
from proxy.limits.counters import MEDIA_MOVES_WITHOUT_AUDIO
from proxy.sip.sdp import NULL_ADDRESSES, parse_sdp
from proxy.transaction.timers import TimerOwner

_INTERVAL_S: Final = 1.0
_REMEDY_ROUND: Final = 2  # by then, an ICE or DTLS handshake has had its time
_LAST_ROUND: Final = 5


class AudioCheck(TimerOwner):
    """Queries the relays every second until both parties send, or the CDR says that they do not."""

    def __init__(self, media: MediaAnchor, key: bytes) -> None:
        self._media, self._worker, self._key = media, media.worker, key
        self._legs, self._round = self._worker.features[Legs], 0
        self._wait()

    def _wait(self) -> None:
        self._round += 1
        self._worker.transaction_layer.timers.start(self._worker.now, _INTERVAL_S, self, 0)

    def _load_conversation(self) -> Conversation | None:
        """Return the conversation, unless it has ended or is changing again."""
        call = self._legs.client.load_owned_dialog(self._key)
        found = None if call is None else Conversation(self._legs.tracker, call)
        is_settled = found is not None and found.is_established and found.move is None and found.sessions
        return found if is_settled and found and all(each.answerer_tag for _, each in found.sessions) else None

    def on_timer(self, timer: int, now: float) -> None:
        """Query the relay that each party sends to."""
        if (conversation := self._load_conversation()) is None:
            return
        senders = [party for party in conversation.parties if _should_send(conversation, party)]
        counts: dict[int, int | None] = {}
        queries: dict[tuple[str, bytes], dict[int, bytes]] = {}  # the tags by party index, for each session
        for party in senders:
            call, session, tag = conversation.find_nearest_session(party)
            session_id = call_id_at_media_relay(call, session.relay_call_id_suffix)
            index = [each.reference for each in conversation.parties].index(party.reference)
            queries.setdefault((session.relay_name, session_id), {})[index] = session.tag_at_relay(tag)

        def on_response(tags: dict[int, bytes], response: NgResponse | None) -> None:
            counts.update({index: count_packets_from(response, tag) for index, tag in tags.items()})
            if len(counts) == len(senders):
                self._on_counts(counts)

        for (relay_name, session_id), tags in queries.items():
            self._media.relay_client.liveness.query_session(relay_name, session_id, partial(on_response, tags))

    def _on_counts(self, counts: dict[int, int | None]) -> None:
        """Decide on the packet counts by party index. None, which proves nothing, ends the check."""
        silent, conversation = [index for index, count in counts.items() if count == 0], self._load_conversation()
        if not silent or conversation is None:
            return
        if self._round == _LAST_ROUND:
            self._report(conversation, silent)
            return
        # A party that has locked on to the old relay's last packets looks again after another offer.
        if self._round == _REMEDY_ROUND and any(counts.values()):
            self._repeat_offer(conversation, silent[0])
        self._wait()

    def _repeat_offer(self, conversation: Conversation, index: int) -> None:
        party, sender = conversation.parties[index], conversation.parties[1 - index]
        offer = MoveOffer(self._worker, sender, True, conversation.negotiated_sdps(party))

        def on_result(result: Result) -> None:
            if result.outcome is not Outcome.ACCEPTED:
                offer.undo(party)

        if sdp := conversation.sdp_from(sender):
            change = Change(sdp, on_result, offer, urgency=Urgency.RESTORES_AUDIO, waits_out_glare=False)
            self._legs.leg(party.reference).modify(change)

    def _report(self, conversation: Conversation, silent: list[int]) -> None:
        self._worker.counters.add(MEDIA_MOVES_WITHOUT_AUDIO, 1)
        parties = [conversation.parties[index] for index in silent]
        for call in conversation.calls:
            # In a bridged call, the other call's party has the role of the one that has left.
            own = next(party for party in conversation.parties if party.dialog is call)
            are_callers = [party.is_caller if party.dialog is call else not own.is_caller for party in parties]
            call.update_or_retry(put_missing_audio, ["caller" if each else "callee" for each in are_callers])


def _should_send(conversation: Conversation, party: Party) -> bool:
    """Return True if a party's last offer and answer allow it to send audio."""
    own, received = (
        [stream for stream in parse_sdp(sdp).streams if stream.kind == "audio" and stream.port]
        for sdp in (conversation.sdp_from(party), conversation.sdp_before_move(party))
    )
    if party.is_local or not own or not received:
        return False
    return "send" in own[0].direction and "recv" in received[0].direction and received[0].address not in NULL_ADDRESSES
