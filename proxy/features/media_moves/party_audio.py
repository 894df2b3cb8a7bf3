"""Which audio a party should exchange with its relay, and what the relay has received from it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from proxy.dialog.nat import is_private_address
from proxy.dialog.view import Party
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.commands import call_id_at_media_relay
from proxy.features.media.nat_mapping import load_nat_mapping
from proxy.features.media.relays import NgResponse
from proxy.features.media.rtp_activity import PartyActivity, read_activity
from proxy.features.media_moves.conversation import Conversation
from proxy.sip.sdp import NULL_ADDRESSES, MediaStream, parse_sdp

Activities = list[PartyActivity | None]  # in the order of `Conversation.parties`; None proves nothing


class PartyAudio:
    """A party's audio stream, as last negotiated with its relay."""

    def __init__(self, conversation: Conversation, party: Party) -> None:
        self.sdp, self.relay_sdp = conversation.sdp_from(party), conversation.sdp_before_move(party)
        self.uses_ice = b"a=ice-ufrag:" in self.sdp and b"a=ice-ufrag:" in self.relay_sdp
        self.should_send = self.should_receive = self.is_behind_nat = False
        own, relays = _find_audio(self.sdp), _find_audio(self.relay_sdp)
        if own is None or relays is None or party.is_local:
            return
        self.should_send, self.should_receive = _flows(own, relays), _flows(relays, own)
        call, session, tag = conversation.find_nearest_session(party)
        is_hidden = is_private_address(own.address.encode()) and not is_private_address(relays.address.encode())
        self.is_behind_nat = not self.uses_ice and (
            is_hidden or bool(load_nat_mapping(call, session.tag_at_relay(tag)))
        )


def _find_audio(sdp: bytes) -> MediaStream | None:
    return next((stream for stream in parse_sdp(sdp).streams if stream.kind == "audio" and stream.port), None)


def _flows(source: MediaStream, sink: MediaStream) -> bool:
    return "send" in source.direction and "recv" in sink.direction and sink.address not in NULL_ADDRESSES


def query_parties(
    media: MediaAnchor, conversation: Conversation, on_result: Callable[[Activities], None], before_move: bool = False
) -> None:
    """Query the session to which each party sends, or with `before_move` the one that a pending move replaces."""
    activities: Activities = [None] * len(conversation.parties)
    pending: dict[tuple[str, bytes], dict[int, bytes]] = {}  # for each relay and session, the tags by party index
    for index, party in enumerate(conversation.parties):
        call, session, tag = conversation.find_nearest_session(party, before_move)
        session_id = call_id_at_media_relay(call, session.relay_call_id_suffix)
        pending.setdefault((session.relay_name, session_id), {})[index] = session.tag_at_relay(tag)

    def on_response(key: tuple[str, bytes], response: NgResponse | None) -> None:
        activity = read_activity(response)
        for index, tag in pending.pop(key).items():
            activities[index] = None if activity is None else activity.parties.get(tag)
        if not pending:
            on_result(activities)

    for key in list(pending):
        media.relay_client.liveness.query_session(*key, partial(on_response, key))
