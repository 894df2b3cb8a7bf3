"""A strict judge of the SDP that a phone receives: RFC 3264, and a browser's demands (RFC 8829).

It has its own SDP parser, so that it shares no mistake with the server.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from copy import copy
from dataclasses import dataclass

from proxy.sip.message import Message
from proxy.sip.sdp import extract_sdp

ANSWERS_TO = {
    "sendrecv": ("sendrecv", "sendonly", "recvonly", "inactive"),
    "sendonly": ("recvonly", "inactive"),
    "recvonly": ("sendonly", "inactive"),
    "inactive": ("inactive",),
}


class Stream:
    """One media section, with the session's attributes as defaults."""

    def __init__(self, section: str, session_part: str) -> None:
        self.kind, port, self.protocol, *self.formats = section.splitlines()[0][2:].split()
        self.port, self.text = int(port), section + session_part
        self.direction = self.find(r"a=(sendrecv|sendonly|recvonly|inactive)") or "sendrecv"
        self.address, self.mid, self.setup = map(self.find, (r"c=IN IP. (\S+)", r"a=mid:(\S+)", r"a=setup:(\S+)"))
        self.fingerprint, self.ufrag = self.find(r"a=fingerprint:\S+ (\S+)"), self.find(r"a=ice-ufrag:(\S+)")
        self.keys = dict(re.findall(r"a=crypto:(\d+ \S+) inline:(\S+)", section))
        self.has_mux = "a=rtcp-mux" in section
        self.is_webrtc = bool(self.fingerprint and self.ufrag)

    def find(self, pattern: str) -> str:
        return next(iter(re.findall(f"(?m)^{pattern}", self.text)), "")


def streams_of(sdp: str) -> list[Stream]:
    head, *sections = re.split(r"(?m)^(?=m=)", sdp)
    return [Stream(section, head) for section in sections]


def answer_violations(offer: str, answer: str) -> Iterator[str]:
    offered, answered = streams_of(offer), streams_of(answer)
    if [stream.kind for stream in offered] != [stream.kind for stream in answered]:
        yield "the answer's m= lines differ from the offer's (RFC 3264 §6)"
        return
    for own, other in zip(offered, answered, strict=True):
        if own.is_webrtc and other.mid != own.mid:
            yield "the answer has another mid (RFC 8829 §5.3.1)"
        rules = {
            "accepts a stream that was offered with port 0": own.port,
            f"has {other.protocol} for {own.protocol}": own.protocol == other.protocol,
            f"has {other.direction} for {own.direction}": other.direction in ANSWERS_TO[own.direction],
            "has no offered format": {*own.formats} & {*other.formats},
            "is the offerer's own SDP": (own.address, own.port) != (other.address, other.port),
            "has rtcp-mux, which was not offered": own.has_mux or not other.has_mux,
            "has ICE, which was not offered": own.ufrag or not other.ufrag,
            "selects no offered key": not own.keys or (len(other.keys) == 1 and other.keys.keys() <= own.keys.keys()),
            "repeats the offerer's key": {*own.keys.values()}.isdisjoint(other.keys.values()),
            "has no DTLS role": not own.fingerprint or (other.fingerprint and other.setup in ("active", "passive")),
        }
        yield from (f"the answer {text}" for text, is_met in rules.items() if other.port and not is_met)


def offer_violations(own_sdp: str, offer: str) -> Iterator[str]:
    known, offered = streams_of(own_sdp), streams_of(offer)
    if len(offered) < len(known):
        yield "the offer drops an m= line (RFC 3264 §8)"
    for own, other in zip(known, offered, strict=False):
        if own.is_webrtc and own.port and (own.kind, own.mid) != (other.kind, other.mid):
            yield "the offer changes the type or mid of an m= line (RFC 8829 §5.2.2)"


def browser_violations(sdp: str) -> Iterator[str]:
    streams = streams_of(sdp)
    if len({stream.mid for stream in streams} - {""}) < len(streams):
        yield "the mids are not unique (RFC 8829 §5.2.1)"
    for stream in (stream for stream in streams if stream.port):
        required = ("UDP/TLS/RTP/SAVPF", "a=rtcp-mux", "a=fingerprint:", "a=setup:", "a=ice-ufrag:", "a=ice-pwd:")
        yield from (f"a browser gets no {text} (RFC 8829 §5.8.3)" for text in required if text not in stream.text)
        if stream.keys:
            yield "a browser gets SDES keys (RFC 8827 §6.5)"


def origin_violations(previous: str, sdp: str) -> Iterator[str]:
    before, now = (re.search(r"(?s)o=(\S+ \S+) (\d+) ([^\n]*)(.*)", text) for text in (previous, sdp))
    if before and now and before.group(1, 3) != now.group(1, 3):
        yield "the o= line starts another session (RFC 3264 §8)"
    elif before and now and int(now[2]) - int(before[2]) not in ((0, 1) if before[4] == now[4] else (1,)):
        yield "the o= version does not follow the change (RFC 3264 §8)"


@dataclass
class _Session:
    """The offer/answer state of one dialog, at one phone."""

    own_sdp: str = ""  # as of the last completed exchange
    last_received: str = ""
    dtls: tuple[str, str] = ("", "")  # the peer's fingerprint and role


class OfferAnswerChecker:
    """Follows all messages of one phone, and collects the rules that the received SDP breaks."""

    def __init__(self, checks_origin: bool = True) -> None:
        self.checks_origin = checks_origin
        self.violations: list[str] = []
        self.own_violations: set[str] = set()  # the rules that this phone's own answers break
        self._seen: set[bytes] = set()
        self._sessions: dict[tuple[bytes, frozenset[bytes]], _Session] = {}
        # by Call-ID, From tag and CSeq: whether this phone made the offer, and the offer
        self._offers: dict[tuple[bytes, bytes, int], tuple[bool, str]] = {}

    def observe(self, message: Message, is_sent: bool) -> None:
        if (
            message.data in self._seen
            or message.status >= 300
            or message.cseq_method not in ("INVITE", "UPDATE", "ACK")
        ):
            return
        self._seen.add(message.data)
        sdp, exchange = extract_sdp(message).decode(), (message.call_id, message.from_tag, message.cseq)
        if not sdp:
            return
        session = self._session(message)
        is_own_offer, offer = self._offers.setdefault(exchange, (is_sent, sdp))
        found: list[str] = []
        if is_own_offer != is_sent:
            session.own_sdp = sdp if is_sent else offer
            found += self._on_answer(session, offer, sdp, is_sent)
        elif not is_sent:
            found += offer_violations(session.own_sdp, sdp)
        if is_sent:
            self.own_violations.update(found)
        else:
            if any(stream.is_webrtc for stream in streams_of(session.own_sdp)):
                found += browser_violations(sdp)
            if self.checks_origin:
                found += origin_violations(session.last_received, sdp)
            session.last_received = sdp
            self.violations += [f"{text}:\n{message.data.decode()}" for text in found]

    def _on_answer(self, session: _Session, offer: str, answer: str, is_sent: bool) -> Iterator[str]:
        yield from answer_violations(offer, answer)
        for offered, answered in zip(streams_of(offer)[:1], streams_of(answer), strict=False):
            is_peer_active = (answered.setup == "active") != is_sent
            dtls = (offered if is_sent else answered).fingerprint, "active" if is_peer_active else "passive"
            if dtls[0] and dtls[0] == session.dtls[0] and dtls != session.dtls:
                yield "the DTLS role changes within one connection (RFC 8842 §5.3)"
            session.dtls = dtls

    def _session(self, message: Message) -> _Session:
        if not message.to_tag:  # a rejected initial INVITE leaves no session for the next one to continue
            self._sessions.pop((message.call_id, frozenset((message.from_tag, b""))), None)
        early = self._sessions.get((message.call_id, frozenset((message.from_tag, b""))), _Session())
        return self._sessions.setdefault((message.call_id, frozenset((message.from_tag, message.to_tag))), copy(early))
