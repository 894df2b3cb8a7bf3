"""The calls of the recording test: each party sends a tone of its own, and each call goes through one event."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import count
from typing import Final, cast

from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger.agent import DOMAIN, Leg, UserAgent
from loadtests.reliability.ledger.audio import AudioStream, AudioStreams
from loadtests.reliability.ledger.traffic import SUBSCRIBER_PREFIX, Call
from loadtests.reliability.silence.deployment import LongCalls
from loadtests.reliability.silence.sipp_recorder import TONE_COUNT, build_tone

EVENTS: Final = ("nothing", "early media", "fork", "hold", "codec change", "transfer", "parking")
_SECOND_PHONE_FIRST_ID: Final = 1_000_000


class _ToneStream(AudioStream):
    """A stream whose direction and codec can change."""

    direction, uses_alaw = "sendrecv", False

    @property
    def tone(self) -> int:
        return 1 + self.ssrc % TONE_COUNT

    @cached_property
    def _frame(self) -> bytes:
        return build_tone(self.tone)

    @property
    def sdp(self) -> str:
        sdp = super().sdp.replace("sendrecv", self.direction)
        return sdp.replace("AVP 0", "AVP 8").replace("0 PCMU", "8 PCMA") if self.uses_alaw else sdp

    def protect(self, packet: bytes) -> bytes:
        return bytes([packet[0], 8 * self.uses_alaw]) + packet[2:12] + self._frame


class _ToneStreams(AudioStreams):
    def open(
        self, host: str, is_up: Callable[[], bool], has_ended: Callable[[], bool], kind: type[AudioStream] = AudioStream
    ) -> AudioStream:
        return super().open(host, is_up, has_ended, _ToneStream)


@dataclass(eq=False)
class Conversation:
    """A call, and whoever talks to its caller."""

    call: Call
    event: str
    successor: Callable[[], list[tuple[str, Leg]]] | None = None  # of the callee, once the event has begun
    is_busy: bool = False  # with its event

    @property
    def call_id(self) -> str:
        """The caller's Call-ID."""
        return self.call.caller.call_id if self.call.caller else ""

    @property
    def is_ringing(self) -> bool:
        """True once all phones have got the INVITE."""
        return len(self.call.callees) > (self.event == "fork")

    def _list_parties(self, includes_former: bool = False) -> list[tuple[str, Leg]]:
        callers = [(leg.agent.user, leg) for leg in filter(None, [self.call.caller])]
        callees = [(self.call.dialled_number, leg) for leg in self.call.answered_legs]
        return callers + callees * (includes_former or not self.successor) + (self.successor or list)()

    @property
    def legs(self) -> list[Leg]:
        """The two current parties."""
        return [leg for _, leg in self._list_parties()]

    @property
    def streams(self) -> list[_ToneStream]:
        """The RTP streams of `legs`."""
        return [cast(_ToneStream, leg.audio) for leg in self.legs]

    def list_speakers(self, includes_former: bool = False) -> list[tuple[str, int]]:
        """Return the number and the tone of each party."""
        return [(user, cast(_ToneStream, leg.audio).tone) for user, leg in self._list_parties(includes_former)]

    def has_audio(self, since: float) -> bool:
        """Return True if the event is over, and both parties have heard each other after the time `since`."""
        streams = self.streams
        is_ready = len(streams) == 2 and not self.is_busy
        return is_ready and all(own.hears(peer, since) for own, peer in (streams, streams[::-1]))


class RecordedCalls(LongCalls):
    """Calls that ring until `answer_calls`."""

    _event_by_call: dict[Call | None, str]  # of those that ring

    def start_tones(self, interval_s: float) -> AudioStreams:
        """Give all present and future parties a tone."""
        streams, open_link = _ToneStreams(self.scheduler, interval_s), self.on_new_agent

        def on_new_agent(agent: UserAgent) -> None:
            open_link(agent)
            agent.audio_streams = streams

        for agent in self.agents.values():
            agent.audio_streams = streams
        self.on_new_agent, self._event_by_call = on_new_agent, {}
        return streams

    def start_conversation(self, event: str, kind: str = "local") -> Conversation:
        """Start a call that is prepared for one of the `EVENTS`."""
        call = self.start_call(["transferred" if event == "transfer" else kind])
        self._event_by_call[call] = event
        return Conversation(call, event)

    def _dial(self, call: Call, caller: UserAgent) -> None:
        """Send the INVITE. For a fork, register the callee's second phone first."""
        dial = partial(super()._dial, call, caller)
        if self._event_by_call.get(call) != "fork":
            dial()
            return
        phone = self._add_phone(call, call.dialled_number)
        # An agent's tags consist of its user and a number, and two phones must not have the same (RFC 3261 §19.3).
        phone._unique_id_counter = count(_SECOND_PHONE_FIRST_ID)
        phone.register(lambda status, _: dial() if status == 200 else None)

    def _on_incoming_call(self, leg: Leg, invite: ReceivedSipMessage) -> None:
        call = self.find_call_by_dialled_uri(invite.get("to"))
        if call is None or call not in self._event_by_call or leg.invite is None:
            super()._on_incoming_call(leg, invite)
        else:
            call.callees.append(leg)
            leg.agent._respond(leg.invite, 183 if self._event_by_call[call] in ("early media", "fork") else 180)

    def answer_calls(self, interval_s: float = 0.0) -> None:
        """Answer the calls that ring. Of two phones, the one answers whose early media came first."""
        for index, leg in enumerate(call.callees[0] for call in self._event_by_call if call and call.callees):
            self.scheduler.call_later(index * interval_s, leg.agent.send_final_response, leg, 200)
        self._event_by_call.clear()

    def run_events(self, conversations: list[Conversation]) -> None:
        """Start what happens to each call after its answer."""
        slots = iter(("701", "702", "703"))
        for each in conversations:
            if each.event == "hold":
                self._renegotiate(each, [("sendonly", "recvonly"), ("sendrecv", "sendrecv")])
            elif each.event == "codec change":
                each.streams[0].uses_alaw = each.streams[1].uses_alaw = True
                self._renegotiate(each, [("sendrecv", "sendrecv")])
            elif each.event == "transfer":
                self._start_transfer(each)
            elif each.event == "parking":
                self._park_and_retrieve(each, next(slots))

    def _renegotiate(self, conversation: Conversation, directions: list[tuple[str, str]]) -> None:
        """Let the callee make one offer for each pair of its own and the caller's direction."""

        def on_final(status: int) -> None:
            if status == 200:
                self.scheduler.call_later(1.0, self._renegotiate, conversation, directions[1:])

        conversation.is_busy, callee = bool(directions), conversation.legs[1]
        if directions:
            conversation.streams[1].direction, conversation.streams[0].direction = directions[0]
            callee.agent.reinvite(callee, on_final)

    def _refer(self, transferor: Leg, number: str) -> None:
        transferor.agent.send_request(transferor, "REFER", lambda *_: None, f"Refer-To: <sip:{number}@{DOMAIN}>\r\n")

    def _start_transfer(self, conversation: Conversation) -> None:
        target = conversation.call.transfer_target_call
        assert target is not None
        self._refer(conversation.legs[1], target.dialled_number)
        conversation.successor = lambda: [(target.dialled_number, leg) for leg in target.answered_legs]

    def _park_and_retrieve(self, conversation: Conversation, slot: str) -> None:
        phone, legs = self._add_phone(conversation.call, self._new_phone_number(SUBSCRIBER_PREFIX)), list[Leg]()

        def on_event(event: str) -> None:
            if event == "transferred":
                self.scheduler.call_later(2.0, lambda: legs.append(phone.dial(slot, DOMAIN)))

        conversation.legs[1].on_event = on_event
        self._refer(conversation.legs[1], slot)
        conversation.successor = lambda: [(phone.user, leg) for leg in legs]
