"""Further offers to a party that has accepted a move, but has no audio with the new relay."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media_moves.conversation import Conversation
from proxy.features.media_moves.offer import MoveOffer
from proxy.features.uac.change import Change, Outcome, Result, Urgency
from proxy.features.uac.dialog_client import OneShotCallback
from proxy.features.uac.leg import Legs
from proxy.sip.sdp import parse_sdp
from proxy.sip.sdp_streams import split_sections, without_direction

_SENDING_TIME_S: Final = 0.25  # for which a held party is asked to send


class Remedy:
    """One remedy for the party with `index` in a conversation. `on_done` is called once, whatever the outcome.

    `load` returns the current conversation, or None if it has ended or something else is changing it.
    """

    def __init__(
        self, media: MediaAnchor, load: Callable[[], Conversation | None], index: int, on_done: Callable[[], object]
    ) -> None:
        self._worker, self._load, self._index, self._on_done = media.worker, load, index, on_done

    def repeat_offer(self) -> None:
        """Offer the current session again, so that a party that has latched on to the old relay looks again."""
        self._offer(bytes, True, self._on_done)

    def ask_to_send(self) -> None:
        """Take a party off hold for a moment, so that its packets open its NAT and show the relay its address."""
        timers = self._worker.transaction_layer.timers

        def hold_again() -> None:
            timers.start(self._worker.now, _SENDING_TIME_S, OneShotCallback(self.repeat_offer), 0)

        self._offer(without_direction, False, hold_again)

    def restart_stream(self) -> None:
        """Make a party start a new SRTP context, by moving its audio to a spare m= line and back (RFC 3264 §8.1, §8.2).

        PJSIP keeps its rollover counter through any change of address, key or crypto suite.
        """
        self._offer(_with_spare_stream, True, self._use_spare_stream)

    def _use_spare_stream(self) -> None:
        conversation = self._load()
        if conversation is not None and _find_streams(conversation.sdp_from(conversation.parties[self._index]))[1]:
            self._offer(_with_swapped_streams, False, self.repeat_offer)
        else:
            self._on_done()

    def _offer(self, edit: Callable[[bytes], bytes], passes_relays: bool, on_accepted: Callable[[], object]) -> None:
        """Offer the party its peer's SDP after `edit`. Without `passes_relays`, the relays do not see the exchange."""
        if (conversation := self._load()) is None:
            self._on_done()
            return
        party, sender = conversation.parties[self._index], conversation.parties[1 - self._index]
        path = MoveOffer(self._worker, sender, passes_relays, conversation.negotiated_sdps(party))
        sdp = conversation.sdp_from(sender) if passes_relays else conversation.sdp_after_relays(sender)

        def on_result(result: Result) -> None:
            if result.outcome is Outcome.ACCEPTED:
                on_accepted()
            else:
                path.undo(party)
                self._on_done()

        if sdp:
            change = Change(edit(sdp), on_result, path, urgency=Urgency.RESTORES_AUDIO, waits_out_glare=False)
            self._worker.features[Legs].leg(party.reference).modify(change)
        else:
            self._on_done()


def _find_streams(sdp: bytes) -> tuple[int, int]:
    """Return the positions in `split_sections` of the first active and the first disabled audio stream; 0 if none."""
    audio = [(index, each.port) for index, each in enumerate(parse_sdp(sdp).streams, 1) if each.kind == "audio"]
    return next((index for index, port in audio if port), 0), next((index for index, port in audio if not port), 0)


def _disable(section: bytes) -> bytes:
    kind, _, *protocol_and_formats = section.splitlines()[0].split()
    return b" ".join([kind, b"0", *protocol_and_formats]) + b"\r\n"


def _with_spare_stream(sdp: bytes) -> bytes:
    active, spare = _find_streams(sdp)
    return sdp if spare or not active else sdp.rstrip() + b"\r\n" + _disable(split_sections(sdp)[active])


def _with_swapped_streams(sdp: bytes) -> bytes:
    (active, spare), sections = _find_streams(sdp), split_sections(sdp)
    if active and spare:
        sections[active], sections[spare] = _disable(sections[active]), without_direction(sections[active])
        sections[spare] += b"a=inactive\r\n"
    return b"".join(sections)
