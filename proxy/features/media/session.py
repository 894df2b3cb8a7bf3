"""The SDP offer/answer state of one call at its media relay.

It is stored in the dialog record, so any worker or node can continue the call. Whether an SDP is an
offer or an answer (RFC 3264) depends on the previous exchange, not on the message alone.
"""

from __future__ import annotations

import re
import zlib
from typing import Final, NamedTuple

import cython

from proxy.errors import CorruptRecord
from proxy.features.media.compression import compress, decompress
from proxy.features.media.profiles import MediaProfile, is_websocket
from proxy.limits.bounds import MAX_MEDIA_RECORD_BYTES, MAX_PARTIES_WITH_STORED_SDP, MAX_SDP_BYTES_PER_CALL
from proxy.shm.named_values import add_pair, find_pair_end
from proxy.sip.address import Address
from proxy.sip.bytes_builder import BytesBuilder
from proxy.sip.message import Message

if not cython.compiled:
    from proxy.sip.grammar import slice_equals

# The attributes of `MediaSession` that few calls have, by their names in the record.
_RARE_STR_FIELDS: Final = {
    b"number": "relay_call_id_suffix",
    b"former": "previous_relay",
    b"group": "relay_set_number",
    b"caller": "caller_media_profile",
    b"callee": "callee_media_profile",
    b"guesses": "callee_profile_guesses",
    b"networks": "relay_interface_names",
    b"codecs": "codecs",
    b"records": "is_recorded",
    b"handover": "allows_handover",
    b"strict": "has_strict_source",
    b"recording": "recording_files",
}
_RARE_BYTES_FIELDS: Final = {
    b"before": "rollback_sdp",
    b"link": "separate_link_tag",
}
RELEASED_SESSION: Final = b"-"  # replaces the session of an ended call, and decodes as an empty one
LINK_TAG_SUFFIX: Final = b"-link"
_REPLACED_PARTY_KEY: Final = b"replaced party"  # in `sdp_by_tag`; a tag has no space
_DTLS_ACTIVE: Final = b"a=setup:active"
_DTLS_PASSIVE: Final = b"a=setup:passive"
_FAX_MEDIA_LINE: Final = b"m=image "
_ADDRESS_FAMILY_PATTERN: Final = re.compile(rb"(?m)^c=IN (IP4|IP6) (?!0\.0\.0\.0|::\s)")
_SHORT_TOKEN_PATTERN: Final = re.compile(rb"[^\s=>]{1,80}")
_encode_buffer = BytesBuilder()


class Link(NamedTuple):
    """A leg of a call whose SDP comes from another call or from this server, instead of its original party."""

    tag: bytes  # the original party's tag
    leads_to_relay: bool = False  # the other call has a media relay of its own
    peer_profile: MediaProfile | None = None  # if it has none, the profile of its party
    # The link needs its own ports at the relay. The original party keeps its ports, keys and DTLS
    # connection, because it returns to the call if the transfer fails.
    is_separate: bool = False
    peer_dialog_key: bytes = b""  # of the other call, if `leads_to_relay`


class PartySdp:
    """One party's SDP, as received and as rewritten by the media relay."""

    def __init__(self, received_sdp: bytes = b"", rewritten_sdp: bytes = b"") -> None:
        self.received_sdp = received_sdp
        self.rewritten_sdp = rewritten_sdp
        self.dtls_role = b""  # the party's negotiated role, as an `a=setup` attribute
        self.nat_mapping = b""  # what an earlier relay has learned; see nat_mapping.py
        # the caller's answer to this callee's early offer, which may differ from that to another callee
        self.prack_sdp = b""
        self.rewritten_prack_sdp = b""
        self.is_known_to_relay = False  # the current relay session has had an SDP with this party's tag


class MediaSession:
    """The media relay session of one call; parties are identified by their tags."""

    def __init__(self) -> None:
        self.relay_name = ""  # the media relay
        # suffix of the call's ID at the relay, if the session has moved
        self.relay_call_id_suffix = ""
        # previous relay and number, kept while the last offer may be rejected
        self.previous_relay = ""
        self.relay_set_number = ""  # number of the relay set, unless it is 0
        self.caller_media_profile = ""  # media profiles of both parties, if set by the policy
        self.callee_media_profile = ""
        self.callee_profile_guesses = ""  # the profiles to offer a transfer target in turn, space-separated
        # the relay's interface names for caller and callee, space-separated
        self.relay_interface_names = ""
        self.codecs = ""  # the only codecs offered to the callee, space-separated
        self.is_recorded = ""  # "yes": the relay records the call
        self.allows_handover = ""  # "yes": the relay follows a party whose RTP comes from a new address
        self.has_strict_source = ""  # "yes": the relay drops RTP from any address but the one that it has learned
        self.recording_files = ""  # the recording files, space-separated
        self.offerer_tag = b""  # tag of the party that made the last offer
        self.answerer_tag = b""  # tag of the party that answered it; b"": no answer yet
        self.rollback_sdp = b""  # the offerer's previous SDP, for rollback
        # Via branches of the INVITE that have their own offer. Each follows a space, and may end in "=FIRST>LATER" with
        # the To tags that have answered on it.
        self.branches = b""
        self.separate_link_tag = b""  # tag of the party that a separate `Link` has replaced
        self.sdp_by_tag: dict[bytes, PartySdp] = {}

    def encode(self) -> bytes:
        """Encode the session for the dialog record, without the SDPs if they are too large."""
        pairs = _encode_buffer
        pairs.reset()
        _append_text_pair_if_set(pairs, b"engine", self.relay_name)
        _append_text_pair_if_set(pairs, b"number", self.relay_call_id_suffix)
        _append_text_pair_if_set(pairs, b"former", self.previous_relay)
        _append_text_pair_if_set(pairs, b"group", self.relay_set_number)
        _append_text_pair_if_set(pairs, b"caller", self.caller_media_profile)
        _append_text_pair_if_set(pairs, b"callee", self.callee_media_profile)
        _append_text_pair_if_set(pairs, b"guesses", self.callee_profile_guesses)
        _append_text_pair_if_set(pairs, b"networks", self.relay_interface_names)
        _append_text_pair_if_set(pairs, b"codecs", self.codecs)
        _append_text_pair_if_set(pairs, b"records", self.is_recorded)
        _append_text_pair_if_set(pairs, b"handover", self.allows_handover)
        _append_text_pair_if_set(pairs, b"strict", self.has_strict_source)
        _append_text_pair_if_set(pairs, b"recording", self.recording_files)
        _append_bytes_pair_if_set(pairs, b"offerer", self.offerer_tag)
        _append_bytes_pair_if_set(pairs, b"answerer", self.answerer_tag)
        _append_bytes_pair_if_set(pairs, b"branches", self.branches)
        _append_bytes_pair_if_set(pairs, b"link", self.separate_link_tag)
        without_sdp = pairs.length
        _append_bytes_pair_if_set(pairs, b"before", self.rollback_sdp)
        for tag, party_sdp in self.sdp_by_tag.items():
            _append_bytes_pair_if_set(pairs, b"side", tag)
            _append_bytes_pair_if_set(pairs, b"received", party_sdp.received_sdp)
            _append_bytes_pair_if_set(pairs, b"sent", party_sdp.rewritten_sdp)
            _append_bytes_pair_if_set(pairs, b"setup", party_sdp.dtls_role)
            _append_bytes_pair_if_set(pairs, b"nat", party_sdp.nat_mapping)
            _append_bytes_pair_if_set(pairs, b"prack", party_sdp.prack_sdp)
            _append_bytes_pair_if_set(pairs, b"prack_sent", party_sdp.rewritten_prack_sdp)
            if party_sdp.received_sdp and not party_sdp.is_known_to_relay:
                add_pair(pairs, b"unknown", b"1")
        if not pairs.length:
            return b""
        text = pairs.to_bytes()
        packed = compress(text)
        if len(text) > MAX_SDP_BYTES_PER_CALL or len(packed) > MAX_MEDIA_RECORD_BYTES:
            return compress(text[:without_sdp])
        return packed

    @property
    def relay_set(self) -> int:
        """The number of the configured set of media relays from which this call's relay is chosen."""
        return int(self.relay_set_number) if self.relay_set_number.isdecimal() else 0

    def guess_callee_profile(self, sip_transport: int, rejected_offer_count: int) -> str:
        """Return the name of the next profile to offer a transfer target; empty if there is nothing to guess."""
        if not self.callee_profile_guesses or self.callee_media_profile or is_websocket(sip_transport):
            return ""
        guesses = self.callee_profile_guesses.split()
        return guesses[rejected_offer_count] if rejected_offer_count < len(guesses) else ""

    def sdp_from(self, tag: bytes) -> bytes:
        """Return the latest SDP of the party with this tag, as it sent it; empty if there is none."""
        party_sdp = self.sdp_by_tag.get(tag)
        return b"" if party_sdp is None else party_sdp.received_sdp

    def negotiated_sdp_from(self, tag: bytes) -> bytes:
        """Return a party's latest SDP with its DTLS role fixed, so that it can be repeated as offer or answer."""
        party_sdp = self.sdp_by_tag[tag]
        return party_sdp.received_sdp.replace(b"a=setup:actpass", party_sdp.dtls_role or b"a=setup:actpass")

    def is_dtls_server(self, tag: bytes) -> bool:
        """Return True if the party with this tag has negotiated the passive DTLS role."""
        return tag in self.sdp_by_tag and self.sdp_by_tag[tag].dtls_role == _DTLS_PASSIVE

    def exchanged_sdps(self, tag: bytes, peer_tag: bytes) -> tuple[bytes, bytes]:
        """Return the last SDPs between the party with `tag` and the relay, the answer first; empty if unknown."""
        received = self.sdp_by_tag.get(peer_tag, PartySdp()).rewritten_sdp
        return (received, self.sdp_from(tag)) if self.offerer_tag == tag else (self.sdp_from(tag), received)

    def tag_at_relay(self, tag: bytes) -> bytes:
        """Return the tag under which the media relay knows the leg with this From or To tag."""
        if tag and tag == self.separate_link_tag:
            return tag + LINK_TAG_SUFFIX
        if b">" in self.branches:
            for entry in self.branches.split():
                tags = entry.partition(b"=")[2].split(b">")
                if tag in tags[1:]:
                    return bytes(tags[0])
        return tag

    def add_answerer(self, branch: bytes, tag: bytes) -> None:
        """Record a callee's tag for a Via branch. A later tag, as from a forking PBX, shares the leg of the first.

        All of them have the offer with that leg's ports, and rtpengine before 13.1 would give each a leg of its own.
        """
        entries = self.branches.split(b" ")
        for index, entry in enumerate(entries):
            name, separator, tags = entry.partition(b"=")
            has_room = tags.count(b">") < MAX_PARTIES_WITH_STORED_SDP and _SHORT_TOKEN_PATTERN.fullmatch(tag)
            if branch and name == branch and has_room and tag not in tags.split(b">"):
                entries[index] += (b">" if separator else b"=") + tag
        self.branches = b" ".join(entries)

    def relay_knows(self, tag: bytes) -> bool:
        """Return True if the current relay session has a leg with this party's tag."""
        party_sdp = self.sdp_by_tag.get(tag)
        return party_sdp is not None and party_sdp.is_known_to_relay

    def mark_known_to_relay(self, tag: bytes) -> None:
        """Record that a party's stored SDP is being sent to the current relay session."""
        self.sdp_by_tag[tag].is_known_to_relay = True

    def may_name_receiver(self, sender_tag: bytes, receiver_tag: bytes) -> bool:
        """Return True if an offer to the relay should have the receiver's tag.

        Without it, the relay uses the leg to which the sender is connected, or creates one. A tag that it does not
        know asks for another leg each time, which only a separate link's first offer needs.
        """
        if self.relay_knows(receiver_tag):
            return True
        is_repeated = self.offerer_tag == sender_tag and not self.answerer_tag
        return receiver_tag == self.separate_link_tag and self.relay_knows(sender_tag) and not is_repeated

    def select_link(self, link: Link | None) -> bool:
        """Put a separate link in the place of its party, or that party back if `link` is None.

        Return True if the session has changed.
        """
        if link is None and self.separate_link_tag:
            self.sdp_by_tag[self.separate_link_tag] = self.sdp_by_tag.pop(_REPLACED_PARTY_KEY, PartySdp())
            self.separate_link_tag = b""
            return True
        if link is None or not link.is_separate or link.tag == self.separate_link_tag:
            return False
        self.select_link(None)
        self.sdp_by_tag[_REPLACED_PARTY_KEY] = self.sdp_by_tag.get(link.tag, PartySdp())
        self.sdp_by_tag[link.tag], self.separate_link_tag = PartySdp(), link.tag
        self.add_branch(LINK_TAG_SUFFIX)
        return True

    def undo_offer(self, offerer_tag: bytes, receiver_tag: bytes) -> bool:
        """Return to the state before a rejected offer; return False if there is nothing to undo."""
        if self.offerer_tag != offerer_tag or not self.has_sdp_of_both_parties(offerer_tag, receiver_tag):
            return False
        if self.rollback_sdp:
            self.sdp_by_tag[offerer_tag].received_sdp = self.rollback_sdp
        elif offerer_tag == self.separate_link_tag and not self.answerer_tag:  # the link's first offer
            self.select_link(None)
        else:
            return False
        self.rollback_sdp, self.answerer_tag = b"", receiver_tag
        return True

    def add_branch(self, branch: bytes) -> None:
        """Record that the relay has separate ports for a Via branch or a link."""
        if not self.has_branch(branch):
            self.branches += b" " + branch

    def has_branch(self, branch: bytes) -> bool:
        """Return True if `add_branch` was called for a Via branch."""
        return len(branch) > 0 and branch in self.branches

    def has_unused_legs(self) -> bool:
        """Return True if the relay may hold ports for legs that are not connected to the caller's."""
        if not self.branches:  # the callee's offer in a response, which the caller has not answered
            return len(self.sdp_by_tag) == 1
        return self.branches.count(b" ") > 1 or LINK_TAG_SUFFIX in self.branches

    def has_sdp_of_both_parties(self, tag: bytes, other_tag: bytes) -> bool:
        """Return True if an SDP is stored for both parties."""
        return tag in self.sdp_by_tag and other_tag in self.sdp_by_tag

    def media_address_family(self, party_tag: bytes, signalling_address: Address | None) -> str:
        """Return "IP4" or "IP6" for the media of the party with this From or To tag, from its SDP.
        If no SDP tells, the party's signalling address decides; without that, the result is "".
        """
        match = _ADDRESS_FAMILY_PATTERN.search(self.sdp_from(party_tag)) if party_tag in self.sdp_by_tag else None
        if match:
            return match[1].decode()
        return "" if signalling_address is None else "IP6" if signalling_address.is_v6 else "IP4"

    def would_lose_srtp_keys(self, message: Message, sdp: bytes) -> bool:
        """Return True if this T.38 offer would make the media relay drop the receiver's SRTP keys.

        The loss matters if the offer is rejected, because the receiving phone then keeps using
        those keys.
        """
        sender_tag, receiver_tag = sender_receiver_tags(message)
        uses_srtp = b"RTP/SAVP" in self.sdp_by_tag[receiver_tag].received_sdp
        return uses_srtp and _FAX_MEDIA_LINE in sdp and _FAX_MEDIA_LINE not in self.sdp_by_tag[sender_tag].received_sdp

    def move_to_relay(self, relay_name: str, session_number: int) -> None:
        """Switch the call to a new session on the media relay `relay_name`. This is done while a
        new SDP offer is processed. `relay_call_id_suffix` is appended to the call's ID at the
        relay.

        The previous session is remembered and keeps running until the offer is answered.
        """
        self.previous_relay = self.previous_relay or f"{self.relay_name} {self.relay_call_id_suffix}"
        if self.relay_call_id_suffix.isdecimal():
            session_number = max(session_number, int(self.relay_call_id_suffix) + 1)
        self.relay_name, self.relay_call_id_suffix = relay_name, str(session_number)
        for party_sdp in self.sdp_by_tag.values():
            party_sdp.is_known_to_relay = False

    def revert_to_previous_relay(self) -> None:
        """Switch back to the previous relay session after an offer has failed."""
        self.relay_name, _, self.relay_call_id_suffix = self.previous_relay.partition(" ")
        self.previous_relay = ""
        for party_sdp in self.sdp_by_tag.values():
            party_sdp.is_known_to_relay = len(party_sdp.received_sdp) > 0

    def carries_sdp_answer(self, message: Message) -> bool:
        """Return True if a message's SDP is the answer to the other party's offer."""
        sender_tag, receiver_tag = sender_receiver_tags(message)
        is_prack = message.is_request and message.method == "PRACK"
        if self.offerer_tag != receiver_tag or not receiver_tag:
            # Another callee of an INVITE without SDP may have made an offer meanwhile.
            is_forked = is_prack and not self.branches and self.offerer_tag not in (b"", sender_tag)
            return is_forked and receiver_tag in self.sdp_by_tag
        if is_prack:
            return self.answerer_tag in (b"", sender_tag)
        return not message.is_request or message.method == "ACK"

    def cached_sdp_answer(self, message: Message, sdp: bytes) -> bytes:
        """Return the relay's rewritten SDP for an SDP answer that it has already processed.

        The result is empty if `sdp` is new or is not an answer.
        """
        sender_tag, receiver_tag = sender_receiver_tags(message)
        party_sdp = self.sdp_by_tag.get(sender_tag)
        if party_sdp is None or self.answerer_tag != sender_tag or party_sdp.received_sdp != sdp:
            return b""
        return party_sdp.rewritten_sdp if self.offerer_tag == receiver_tag and self.carries_sdp_answer(message) else b""

    def cached_sdp_offer(self, message: Message, sdp: bytes) -> bytes:
        """Return the relay's rewritten SDP if a response repeats the unanswered offer; else empty."""
        if message.is_request or self.answerer_tag or self.offerer_tag != message.to_tag:
            return b""
        return self.sdp_by_tag[self.offerer_tag].rewritten_sdp if self.sdp_from(self.offerer_tag) == sdp else b""

    def update_offer_answer_state(self, message: Message, received_sdp: bytes, rewritten_sdp: bytes) -> None:
        """Update the offer/answer state with a message's SDP. `received_sdp` is the original SDP,
        and `rewritten_sdp` the media relay's version of it.
        """
        sender_tag, receiver_tag = sender_receiver_tags(message)
        party_sdp = self.sdp_by_tag.get(sender_tag) or PartySdp()
        if self.carries_sdp_answer(message):
            self._store_dtls_roles(party_sdp, received_sdp, receiver_tag, rewritten_sdp)
            self.offerer_tag, self.answerer_tag = receiver_tag, sender_tag
            self.rollback_sdp = b""
            if message.is_request and message.method == "PRACK" and receiver_tag in self.sdp_by_tag:
                self.sdp_by_tag[receiver_tag].prack_sdp = received_sdp
                self.sdp_by_tag[receiver_tag].rewritten_prack_sdp = rewritten_sdp
            if message.status >= 200:  # drop the other early dialogs
                for tag in list(self.sdp_by_tag):
                    if tag not in (sender_tag, receiver_tag, _REPLACED_PARTY_KEY):
                        del self.sdp_by_tag[tag]
        else:
            is_glare = (
                self.offerer_tag == receiver_tag
                and self.rollback_sdp != b""
                and self.has_sdp_of_both_parties(sender_tag, receiver_tag)
            )
            if is_glare:  # both offers will be rejected (RFC 3261 §14.2)
                self.sdp_by_tag[receiver_tag].received_sdp = self.rollback_sdp
            if is_glare or (self.answerer_tag and sender_tag in self.sdp_by_tag):
                self.rollback_sdp = self.sdp_by_tag[sender_tag].received_sdp
            self.offerer_tag, self.answerer_tag = sender_tag, b""
        if sender_tag in self.sdp_by_tag or len(self.sdp_by_tag) < MAX_PARTIES_WITH_STORED_SDP:
            party_sdp.received_sdp, party_sdp.rewritten_sdp = received_sdp, rewritten_sdp
            party_sdp.is_known_to_relay = True
            self.sdp_by_tag[sender_tag] = party_sdp

    def select_early_offer(self, callee_tag: bytes, caller_tag: bytes) -> bool:
        """Keep only the offer of this callee and the answer in its PRACK. Return False if there is no such answer."""
        callee, caller = self.sdp_by_tag.get(callee_tag), self.sdp_by_tag.get(caller_tag)
        if callee is None or caller is None or not callee.prack_sdp:
            return False
        caller.received_sdp, caller.rewritten_sdp = callee.prack_sdp, callee.rewritten_prack_sdp
        callee.prack_sdp = callee.rewritten_prack_sdp = self.rollback_sdp = b""
        self.sdp_by_tag = {callee_tag: callee, caller_tag: caller}
        self.offerer_tag, self.answerer_tag = callee_tag, caller_tag
        self._store_dtls_roles(caller, caller.received_sdp, callee_tag, caller.rewritten_sdp)
        return True

    def _store_dtls_roles(self, answerer: PartySdp, answer: bytes, offerer_tag: bytes, rewritten_answer: bytes) -> None:
        if b"a=setup:" in answer:
            answerer.dtls_role = _DTLS_PASSIVE if _DTLS_PASSIVE in answer else _DTLS_ACTIVE
        if b"a=setup:" in rewritten_answer and offerer_tag in self.sdp_by_tag:
            self.sdp_by_tag[offerer_tag].dtls_role = (
                _DTLS_ACTIVE if _DTLS_PASSIVE in rewritten_answer else _DTLS_PASSIVE
            )


def decode_media_session(data: bytes) -> MediaSession:
    """Decode a stored session; unreadable data gives an empty session."""
    try:
        return _read_session(decompress(data, MAX_SDP_BYTES_PER_CALL))
    except (zlib.error, CorruptRecord):
        return MediaSession()


def _read_session(text: bytes) -> MediaSession:
    session, party_sdp = MediaSession(), PartySdp()
    p, offset = text, 0
    while offset < len(text):
        start, end = offset + 1, offset + 1 + p[offset]  # of the name
        offset = find_pair_end(text, offset)
        value = p[end + 2 : offset]
        if slice_equals(p, start, end, b"side"):
            party_sdp = session.sdp_by_tag[value] = PartySdp()
        elif slice_equals(p, start, end, b"received"):
            party_sdp.received_sdp, party_sdp.is_known_to_relay = value, True
        elif slice_equals(p, start, end, b"sent"):
            party_sdp.rewritten_sdp = value
        elif slice_equals(p, start, end, b"setup"):
            party_sdp.dtls_role = value
        elif slice_equals(p, start, end, b"offerer"):
            session.offerer_tag = value
        elif slice_equals(p, start, end, b"answerer"):
            session.answerer_tag = value
        elif slice_equals(p, start, end, b"branches"):
            session.branches = value
        elif slice_equals(p, start, end, b"engine"):
            session.relay_name = value.decode("utf-8", "replace")
        elif slice_equals(p, start, end, b"prack"):
            party_sdp.prack_sdp = value
        elif slice_equals(p, start, end, b"prack_sent"):
            party_sdp.rewritten_prack_sdp = value
        elif slice_equals(p, start, end, b"nat"):
            party_sdp.nat_mapping = value
        elif slice_equals(p, start, end, b"unknown"):
            party_sdp.is_known_to_relay = False
        elif (name := p[start:end]) in _RARE_BYTES_FIELDS:
            setattr(session, _RARE_BYTES_FIELDS[name], value)
        elif name in _RARE_STR_FIELDS:
            setattr(session, _RARE_STR_FIELDS[name], value.decode("utf-8", "replace"))
    return session


def _append_text_pair_if_set(pairs: BytesBuilder, name: bytes, value: str) -> None:
    if value:
        add_pair(pairs, name, value.encode())


def _append_bytes_pair_if_set(pairs: BytesBuilder, name: bytes, value: bytes) -> None:
    if value:
        add_pair(pairs, name, value)


def sender_receiver_tags(message: Message) -> tuple[bytes, bytes]:
    """Return the tags of a message's sender and receiver."""
    if message.is_request:
        return message.from_tag, message.to_tag
    return message.to_tag, message.from_tag
