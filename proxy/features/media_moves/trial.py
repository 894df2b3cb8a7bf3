"""The second for which a move by command keeps the old session, until the new one receives the parties' audio."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media_moves.conversation import Conversation
from proxy.features.media_moves.party_audio import Activities, PartyAudio, query_parties
from proxy.features.media_moves.remedies import Remedy
from proxy.transaction.timers import TimerOwner

_INTERVAL_S: Final = 0.25
_MIN_PACKETS: Final = 3  # a party may send one or two before it latches on to the old relay
_DURATION_S: Final = 0.9


class MoveTrial(TimerOwner):
    """Watches the parties that were sending before a move.

    A party may simply have stopped talking. So the trial fails only if the new relay cannot decrypt its packets, if
    they still arrive at the old one, or if it is behind NAT, where it hears nothing until it sends.

    `on_result` gets the index of that party, or None if the move may stand.
    `load` returns the current conversation, or None if it has ended or something else is changing it.
    """

    def __init__(
        self,
        media: MediaAnchor,
        load: Callable[[], Conversation | None],
        indexes: list[int],
        on_result: Callable[[int | None], None],
    ) -> None:
        self._media, self._load, self._indexes, self._on_result = media, load, indexes, on_result
        self._ends_at, self._has_tried_remedy = media.worker.now + _DURATION_S, False
        self._packets_at_old_relay: dict[int, int] = {}  # in the first round; its kernel module reports once a second
        self._wait()

    def _wait(self) -> None:
        self._media.worker.transaction_layer.timers.start(self._media.worker.now, _INTERVAL_S, self, 0)

    def on_timer(self, timer: int, now: float) -> None:
        """Query the new session."""
        if (conversation := self._load()) is None:
            self._on_result(None)
        else:
            query_parties(self._media, conversation, partial(self._on_new_session, conversation))

    def _on_new_session(self, conversation: Conversation, activities: Activities) -> None:
        watched = {index: sent for index in self._indexes if (sent := activities[index]) is not None}
        undecryptable = [index for index, sent in watched.items() if sent.is_undecryptable]
        self._indexes = [
            index for index, sent in watched.items() if sent.packets < _MIN_PACKETS or sent.is_undecryptable
        ]
        if undecryptable and not self._has_tried_remedy:
            self._has_tried_remedy = True
            Remedy(self._media, self._load, undecryptable[0], self._wait).restart_stream()
        elif undecryptable or not self._indexes:
            self._on_result(next(iter(undecryptable), None))
        else:
            query_parties(self._media, conversation, partial(self._on_old_session, conversation), before_move=True)

    def _on_old_session(self, conversation: Conversation, activities: Activities) -> None:
        packets = {index: sent.packets for index in self._indexes if (sent := activities[index]) is not None}
        left_behind = [
            index for index, count in packets.items() if count > self._packets_at_old_relay.get(index, count)
        ]
        is_last = self._media.worker.now >= self._ends_at and (self._packets_at_old_relay or not packets)
        self._packets_at_old_relay = packets | self._packets_at_old_relay
        if is_last:
            audios = {index: PartyAudio(conversation, conversation.parties[index]) for index in self._indexes}
            self._on_result(next(iter(left_behind or [index for index in audios if audios[index].is_behind_nat]), None))
        elif left_behind and not self._has_tried_remedy:
            self._has_tried_remedy = True
            Remedy(self._media, self._load, left_behind[0], self._wait).repeat_offer()
        else:
            self._wait()
