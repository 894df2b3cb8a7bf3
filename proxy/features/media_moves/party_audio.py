"""Which audio a party should exchange with its relay, and what the relay has received from it."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

from proxy.dialog.legs.nat import is_private_address
from proxy.dialog.view import Party
from proxy.features.media.nat_mapping import load_nat_mapping
from proxy.features.media.one_way_audio import announces_silence_suppression
from proxy.features.media.rtp_activity import Flow, PartyActivity, SessionActivity, judge_packets, read_activity
from proxy.features.media_moves.conversation import Conversation
from proxy.features.media_moves.conversation_job import ConversationJob
from proxy.sip.sdp import NULL_ADDRESSES, MediaStream, parse_sdp

_HOLD_PATTERN: Final = re.compile(rb"=(?:sendonly|recvonly|\S+ +\S+ +(?:0\.0\.0\.0|::))")  # may match more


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

    @property
    def only_listens_behind_nat(self) -> bool:
        """True for a held party that a new relay cannot reach before it has sent a packet."""
        return self.is_behind_nat and self.should_receive and not self.should_send

    @property
    def suppresses_silence(self) -> bool:
        """True if the party may send nothing while it does not talk."""
        return announces_silence_suppression(self.sdp)


def only_listens_behind_nat(conversation: Conversation, party: Party) -> bool:
    """Return `PartyAudio.only_listens_behind_nat`, without parsing the SDPs of a call that is not on hold."""
    sdps = conversation.sdp_from(party) + conversation.sdp_before_move(party)
    return _HOLD_PATTERN.search(sdps) is not None and PartyAudio(conversation, party).only_listens_behind_nat


@lru_cache(maxsize=128)
def _find_audio(sdp: bytes) -> MediaStream | None:
    return next((stream for stream in parse_sdp(sdp).streams if stream.kind == "audio" and stream.port), None)


def _flows(source: MediaStream, sink: MediaStream) -> bool:
    return "send" in source.direction and "recv" in sink.direction and sink.address not in NULL_ADDRESSES


class PacketWatch:
    """Queries the session to which each party sends, or with `before_move` the one that a pending move replaces."""

    def __init__(self, job: ConversationJob, before_move: bool = False) -> None:
        self._job = job
        self._before_move = before_move
        self.latest: list[PartyActivity | None] = [None, None]  # in the order of `Conversation.parties`
        self.query_count = 0

    async def judge_parties(self) -> list[Flow]:
        """Return what the relays receive from each of the two parties, compared with the previous query."""
        job, conversation = self._job, self._job.conversation
        nearest = [conversation.find_nearest_session(party, self._before_move) for party in conversation.parties]
        activity_by_call: dict[bytes, SessionActivity | None] = {}
        latest = []
        for call, session, tag in nearest:
            if call.key not in activity_by_call:
                activity_by_call[call.key] = read_activity(await job.query_session(call, session), job.worker.wall_ms)
            activity = activity_by_call[call.key]
            latest.append(None if activity is None else activity.parties.get(session.tag_at_relay(tag)))
        flows = list(map(judge_packets, latest, self.latest))
        self.latest = latest
        self.query_count += 1
        return flows

    async def list_rising_parties(self) -> list[int]:
        """Return the indexes of the parties that have sent packets since the previous query."""
        was_known = [activity is not None for activity in self.latest]
        flows = await self.judge_parties()
        return [index for index, flow in enumerate(flows) if was_known[index] and flow in (Flow.SENDING, Flow.TALKING)]
