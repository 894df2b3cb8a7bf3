"""A snapshot of a recorded call: who speaks in it, where their audio is, and whether it may be recorded."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b

from proxy.dialog.bridge import STEP_REQUESTING_SDP_OFFER
from proxy.dialog.bridged import find_other_dialog_of_bridge
from proxy.dialog.dialog import Dialog
from proxy.dialog.recording import RecordingState, load_recording, put_recording
from proxy.dialog.tracker import DialogTracker
from proxy.dialog.view import Party
from proxy.features.media.anchoring import load_media_session
from proxy.features.media.commands import call_id_at_media_relay
from proxy.features.media.move_state import MoveState, load_move
from proxy.features.media.profiles import profile_of_sdp
from proxy.features.recording.metadata import Participant, build_metadata_part
from proxy.features.recording.sdp import list_keys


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
        """The tags of both ends at the relay; empty unless both have an audio stream there."""
        sdps = [self.session.sdp_from(end.tag) for end in self.ends]
        has_audio = self.session.relay_name and all(b"m=audio " in sdp for sdp in sdps)
        return [self.session.tag_at_relay(end.tag) for end in self.ends] if has_audio else []

    def _list_sdps(self) -> list[bytes]:
        sessions = [self.session, *map(load_media_session, self.calls[1:])]
        stored = [each for session in sessions for each in session.sdp_by_tag.values()]
        return [sdp for each in stored for sdp in (each.received_sdp, each.rewritten_sdp)]

    @property
    def is_encrypted(self) -> bool:
        """True if a party uses SRTP, whatever its key exchange."""
        return any(profile.is_encrypted for profile in filter(None, map(profile_of_sdp, self._list_sdps())))

    @property
    def secret_keys(self) -> set[bytes]:
        """The SRTP keys between the parties and the relays."""
        return list_keys(self._list_sdps())

    def build_metadata(self) -> bytes:
        """Return the body part that describes the call and its current parties."""
        participants = map(_describe, self.parties)
        return build_metadata_part(self.state.session_id, self.call.call_id, self.call.answered_ms, *participants)


def _find_callee(call: Dialog, preferred_tag: bytes) -> Party | None:
    callees = [callee for callee in call.callees if callee.is_confirmed]
    tag = (call.bridge and call.bridge.callee_tag) or preferred_tag
    return next((callee for callee in callees if callee.tag == tag), callees[0] if callees else None)


def _rank(call: Dialog, state: RecordingState) -> tuple[bool, int, bytes]:
    """Return a value that is lower for the one of two bridged calls that records."""
    return not load_media_session(call).relay_name, state.requested_ms, call.key


def _describe(party: Party) -> Participant:
    call, state = party.dialog, load_recording(party.dialog) or RecordingState()
    uri, name = party.uri, state.caller_name if party.is_caller else state.callee_name
    if not party.is_caller and party.account:  # the call was forwarded or picked up
        uri, name = b"sip:" + party.account, b""
    return Participant(call.key + party.tag, uri, name, call.answered_ms)
