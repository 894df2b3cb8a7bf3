"""A snapshot of a recorded call: who speaks in it, where their audio is, and whether it may be recorded."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import EMERGENCY_FIELD
from proxy.dialog.feature_state.bridge import STEP_REQUESTING_SDP_OFFER
from proxy.dialog.feature_state.bridged import find_other_dialog_of_bridge
from proxy.dialog.feature_state.recording import RecordingState, load_recording, put_recording
from proxy.dialog.tracker import DialogTracker
from proxy.dialog.view import Party
from proxy.features.media.anchoring import load_media_session
from proxy.features.media.commands import call_id_at_media_relay
from proxy.features.media.move_state import MoveState, load_move
from proxy.features.media.profiles import profile_of_sdp
from proxy.features.media.session import MediaSession
from proxy.features.recording.metadata import build_metadata_part
from proxy.features.recording.participants import describe_party
from proxy.features.recording.sdp import find_address, find_first_codec, list_keys, list_suites
from proxy.sip.sdp import parse_sdp

_AUDIO_LINE: Final = re.compile(rb"m=audio [1-9]")
_REPLACED_AUDIO_LINE: Final = re.compile(rb"(?s)m=audio 0 .*m=audio [1-9]")
# The codecs that Debian's rtpengine converts in every version. It has no command that lists them.
_DECODABLE_CODECS: Final = frozenset(
    {"PCMA", "PCMU", "G722", "G723", "G729", "G729A", "GSM", "ILBC", "OPUS", "SPEEX", "AMR", "AMR-WB"}
)


def digest(*parts: bytes) -> bytes:
    """Return a short value that changes with any of the parts."""
    return blake2b(b"\0".join(parts), digest_size=8).digest()


def update_recording(call: Dialog, change: Callable[[RecordingState], object]) -> bool:
    """Store a change of a call's recording. Return False if the write has failed, or `change` has returned False."""
    is_accepted = False

    def apply(record: Dialog) -> bool:
        nonlocal is_accepted
        state = load_recording(record)
        is_accepted = state is not None and change(state) is not False
        return is_accepted and state is not None and put_recording(record, state)

    call.update(apply)
    return is_accepted and not call.commit_failed


def list_conversation(tracker: DialogTracker, call: Dialog) -> list[Dialog]:
    """Return a call, and the live call that is bridged to it if there is one."""
    partner = find_other_dialog_of_bridge(tracker, call)
    return [call] if partner is None or not partner.is_live else [call, partner]


class RecordedCall:
    """A call whose policy has asked for a recording, with the call that is bridged to it."""

    def __init__(self, tracker: DialogTracker, call: Dialog, state: RecordingState) -> None:
        self._tracker, self.call, self.state = tracker, call, state
        self.calls, self.session = list_conversation(tracker, call), load_media_session(call)
        callee = _find_callee(call, self.session.answerer_tag)
        # The caller's and the callee's end of the call. A transfer may have connected one of them to another call.
        self.ends = [] if callee is None else [callee.other, callee]
        self.parties = [party for end in self.ends for party in ([end] if end.is_in_call else self._list_bridged())]

    def _list_bridged(self) -> list[Party]:
        callees = [_find_callee(call, b"") for call in self.calls[1:]]
        return [party for callee in callees if callee for party in (callee.other, callee) if party.is_in_call]

    @property
    def is_changing(self) -> bool:
        """True while a party's offer or a transfer is pending. A move reports each of its steps by itself."""
        is_offer_pending = bool(self.session.sdp_by_tag) and not self.session.answerer_tag
        return (is_offer_pending and not self.session.previous_relay) or any(call.transfer_state for call in self.calls)

    @property
    def is_moving(self) -> bool:
        """True while the parties may be on either of two sessions."""
        move = load_move(self.call)
        return bool(self.session.previous_relay) and (move is None or move.state != MoveState.BOTH_MOVED)

    @property
    def is_paused(self) -> bool:
        """True if either call is paused, or the one whose party an attended transfer is connecting to this one."""
        transfers = [call.transfer for call in self.calls]
        keys = [each.target_call_key for each in transfers if each and each.is_attended]
        keys += [each.target_call_key for each in transfers if each and each.step == STEP_REQUESTING_SDP_OFFER]
        others = [
            each for call in filter(None, map(self._tracker.get_dialog, keys)) for each in self._with_partner(call)
        ]
        return any(state.wants_pause for state in filter(None, map(load_recording, self.calls + others)))

    def _with_partner(self, call: Dialog) -> list[Dialog]:
        return list_conversation(self._tracker, call)

    @property
    def is_idle(self) -> bool:
        """True if there is no conversation, or the bridged call sends it to the same recorders."""
        if len(self.parties) != 2 or (self.parties[1].is_local and not self.state.recorders):
            return True
        for partner in self.calls[1:]:
            other = load_recording(partner)
            if other is not None and other.gateway_set == self.state.gateway_set:
                return _rank(partner, other) < _rank(self.call, self.state)
        return False

    @property
    def relay_session(self) -> tuple[bytes, bytes]:
        """The name of the call's relay, and the call's ID there."""
        return self.session.relay_name.encode(), call_id_at_media_relay(self.call, self.session.relay_call_id_suffix)

    @property
    def source_tags(self) -> list[bytes]:
        """The tags of both ends at the relay; empty unless both have an audio stream there that it can copy."""
        has_audio = self.session.relay_name and all(map(_AUDIO_LINE.search, self.source_sdps))
        has_audio = has_audio and not self.has_replaced_audio_line
        return [self.session.tag_at_relay(end.tag) for end in self.ends] if has_audio else []

    @property
    def has_replaced_audio_line(self) -> bool:
        """True if a party has disabled its first audio stream and uses a later one.

        rtpengine 10.5 cannot copy that stream, and 12.5 crashes if it is asked to.
        """
        return any(map(_REPLACED_AUDIO_LINE.search, self.source_sdps))

    @property
    def source_sdps(self) -> list[bytes]:
        """The SDPs that the relay has from both ends."""
        return [self.session.sdp_from(end.tag) for end in self.ends]

    def list_unused_suites(self, end: Party) -> list[bytes]:
        """Return the crypto suites that an end has offered, and that the relay's answer has not selected."""
        selected = list_suites(self.session.exchanged_sdps(end.tag, end.other.tag)[0])
        return [each for each in list_suites(self.session.sdp_from(end.tag)) if selected and each not in selected]

    @property
    def relay_address_by_network(self) -> dict[str, str]:
        """The relay's address on each interface that `anchor_media(networks=...)` has named."""
        sent = [self.session.sdp_by_tag.get(end.tag) for end in self.ends[::-1]]  # each end gets the other's SDP
        networks = zip(self.session.relay_interface_names.split(), sent, strict=False)
        return {name: find_address(party.rewritten_sdp) for name, party in networks if party is not None}

    @property
    def sending_ends(self) -> tuple[bool, ...]:
        """For each end, whether the SDPs let it send audio. They do not while it is held."""
        return _list_senders(*self.source_sdps)

    @property
    def is_emergency(self) -> bool:
        """True if either of the calls is an emergency call."""
        return any(call.get(EMERGENCY_FIELD) for call in self.calls)

    def _list_sdps(self) -> list[bytes]:
        sessions = [self.session, *map(load_media_session, self.calls[1:])]
        stored = [each for session in sessions for each in session.sdp_by_tag.values()]
        return [sdp for each in stored for sdp in (each.received_sdp, each.rewritten_sdp)]

    @property
    def is_encrypted(self) -> bool:
        """True if a party uses SRTP, whatever its key exchange."""
        return any(profile.is_encrypted for profile in filter(None, map(profile_of_sdp, self._list_sdps())))

    @property
    def has_undecodable_codec(self) -> bool:
        """True if the parties use a codec that the relay would pass to the recorder without converting it to G.711."""
        return not _is_decodable(self.session.sdp_from(self.session.answerer_tag))

    @property
    def secret_keys(self) -> set[bytes]:
        """The SRTP keys between the parties and the relays."""
        return list_keys(self._list_sdps())

    def build_metadata(self) -> bytes:
        """Return the body part that describes the call and its current parties."""
        participants = [describe_party(party, self.state.gateway_set) for party in self.parties]
        start_ms = self.state.started_ms or self.call.answered_ms
        return build_metadata_part(self.state.session_id, self.call.call_id, start_ms, *participants)


def is_srtp_passed_through(session: MediaSession) -> bool:
    """Return True if both parties use SDES with each other's keys, so that the relay does not decrypt their packets.

    It then does not count the wraps of their sequence numbers either. If a subscription makes it decrypt and encrypt
    after a wrap, it uses the wrong rollover counter (RFC 3711 §3.3.1), and neither party can decrypt any more.
    """
    answer = session.sdp_by_tag.get(session.answerer_tag)
    return answer is not None and not list_keys([answer.received_sdp]).isdisjoint(list_keys([answer.rewritten_sdp]))


@lru_cache(maxsize=4_096)  # each check of a call needs it
def _is_decodable(answer: bytes) -> bool:
    codec = find_first_codec(answer).upper()
    return not codec or codec in _DECODABLE_CODECS


@lru_cache(maxsize=4_096)  # each check of a call needs it
def _list_senders(*sdps: bytes) -> tuple[bool, ...]:
    streams = [[each for each in parse_sdp(sdp).streams if each.kind == "audio" and each.port] for sdp in sdps]
    return tuple(
        bool(own and other) and "send" in own[0].direction and "recv" in other[0].direction and bool(find_address(sdp))
        for own, other, sdp in zip(streams, streams[::-1], sdps[::-1], strict=True)
    )


def _find_callee(call: Dialog, preferred_tag: bytes) -> Party | None:
    if not call.answered_ms:
        return next((callee for callee in call.callees if preferred_tag and callee.tag == preferred_tag), None)
    callees = [callee for callee in call.callees if callee.is_confirmed]
    tag = (call.bridge and call.bridge.callee_tag) or preferred_tag
    return next((callee for callee in callees if callee.tag == tag), callees[0] if callees else None)


def _rank(call: Dialog, state: RecordingState) -> tuple[bool, int, bytes]:
    """Return a value that is lower for the one of two bridged calls that records."""
    return not load_media_session(call).relay_name, state.requested_ms, call.key
