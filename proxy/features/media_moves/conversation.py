"""The two parties that hear each other, and the one or two calls between them."""

from __future__ import annotations

from functools import lru_cache

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import EMERGENCY_FIELD
from proxy.dialog.feature_state.bridged import find_other_dialog_of_bridge
from proxy.dialog.states import DialogState
from proxy.dialog.tracker import DialogTracker
from proxy.dialog.view import DialogView, Party
from proxy.features.media.move_state import BY_COMMAND, SESSION_LOST, MediaMove, load_move
from proxy.features.media.session import MediaSession, decode_media_session

_read_session = lru_cache(maxsize=128)(decode_media_session)  # for the steps of the moves that run at a time


def leading_key(call: DialogView) -> bytes:
    """Return the key of the call whose worker moves this call, and any call that is bridged to it."""
    bridge = call.bridge if call.has_bridge_state() else None
    return call.key if bridge is None else min(call.key, bridge.bridged_dialog_key or call.key)


class Conversation:
    """A snapshot of a call, and of the call that is bridged to it."""

    def __init__(self, tracker: DialogTracker, call: Dialog) -> None:
        partner = find_other_dialog_of_bridge(tracker, call) if call.has_bridge_state() else None
        self.calls = [call] if partner is None else [call, partner]
        self._sessions: list[tuple[Dialog, MediaSession]] = []
        self._encoded_sessions: list[bytes] = []  # from which `_sessions` was read; `Dialog.update` may change them
        self.parties = self._list_parties()

    @property
    def move(self) -> MediaMove | None:
        """The pending move. If two calls had their own before they were bridged, it is the more pressing one."""
        if len(self.calls) == 1:
            return load_move(self.calls[0])
        moves = filter(None, map(load_move, self.calls))
        return max(moves, key=lambda move: (move.cause == SESSION_LOST, move.state, move.serial), default=None)

    @property
    def sessions(self) -> list[tuple[Dialog, MediaSession]]:
        """The calls that have a session on a relay, with that session, which must not be changed."""
        return self._list_sessions()

    def _list_sessions(self) -> list[tuple[Dialog, MediaSession]]:
        encoded_sessions = [each.media_relay_state for each in self.calls]
        if encoded_sessions != self._encoded_sessions:
            self._encoded_sessions = encoded_sessions
            self._sessions = []
            for call in self.calls:
                session = _read_session(call.media_relay_state)
                if session.relay_name and session.sdp_by_tag:
                    self._sessions.append((call, session))
        return self._sessions

    def _list_sessions_from(self, party: Party) -> list[tuple[Dialog, MediaSession]]:
        """Return `sessions` in the order in which a party's media passes them."""
        sessions = self._list_sessions()
        return sessions if party.dialog is self.calls[0] else sessions[::-1]

    def _list_parties(self) -> list[Party]:
        """Return the parties of the answered legs that have not left, or those that have early media."""
        callees = [callee for call in self.calls for callee in call.callees if callee.is_confirmed]
        callees = callees or self._list_updatable_callees()
        return [party for callee in callees for party in (callee.other, callee) if party.is_in_call]

    def _list_updatable_callees(self) -> list[Party]:
        """Return the callee of a ringing call if its answer is reliable, which allows an UPDATE (RFC 3311 §5.1).

        The caller's PRACK shows that. A call with other branches must wait, because they would keep the old session.
        """
        return [
            callee
            for call, session in self.sessions
            if call.state == DialogState.EARLY and not call.has_bridge_state() and session.branches.count(b" ") < 2
            for callee in call.callees
            if callee.state == DialogState.EARLY
            and callee.other.cseq > call.invite_cseq
            and callee.tag in session.sdp_by_tag
        ]

    @property
    def has_early_media(self) -> bool:
        """True if the call is still ringing, and its parties can be sent an UPDATE."""
        return len(self._list_updatable_callees()) == 1

    @property
    def is_emergency(self) -> bool:
        """True for an emergency call."""
        return self.calls[0].get(EMERGENCY_FIELD) or self.calls[-1].get(EMERGENCY_FIELD)

    @property
    def is_established(self) -> bool:
        """False while a party is ringing, has yet to send its ACK, or is being transferred."""
        for call in self.calls:
            if call.state != DialogState.CONFIRMED or call.transfer_state:
                return False
        return len(self.parties) == 2

    def is_movable(self, move: MediaMove) -> bool:
        """Return True for an established call. Early media that has failed gets one attempt, by UPDATE."""
        is_first_attempt = move.cause != BY_COMMAND and not move.failures
        return self.is_established or (is_first_attempt and self.has_early_media)

    @property
    def has_pending_offer(self) -> bool:
        """True while a relay session awaits an offer or an answer."""
        return not all(session.offerer_tag and session.answerer_tag for _, session in self.sessions)

    @property
    def lacks_answer(self) -> bool:
        """True if a party's SDP is not stored, because its node failed before replicating it."""
        return not all(map(self.sdp_from, self.parties))

    @property
    def can_return(self) -> bool:
        """True if a move has created the current sessions, and has kept those before them."""
        return all(session.previous_relay and call.media_before_move for call, session in self.sessions)

    def sdp_from(self, party: Party) -> bytes:
        """Return a party's latest SDP as the first relay on its way received it; empty if none is stored."""
        for call, session in self._list_sessions_from(party):
            tag = self._tag_in(call, party)
            return session.negotiated_sdp_from(tag) if tag in session.sdp_by_tag else b""
        return b""

    def sdp_after_relays(self, party: Party) -> bytes:
        """Return a party's latest SDP as the last relay on its way rewrote it; empty if none is stored."""
        for call, session in reversed(self._list_sessions_from(party)):
            stored = session.sdp_by_tag.get(self._tag_in(call, party))
            return b"" if stored is None else stored.rewritten_sdp
        return b""

    def negotiated_sdps(self, party: Party) -> tuple[bytes, bytes]:
        """Return the answer and the offer that a party last exchanged with a relay before the move."""
        session, tag, peer_tag = self._find_original_session(party)
        return session.exchanged_sdps(tag, peer_tag)

    def sdp_before_move(self, party: Party) -> bytes:
        """Return the last SDP that a party got from a relay before any pending move; empty if none is stored."""
        session, _, peer_tag = self._find_original_session(party)
        return session.sdp_by_tag[peer_tag].rewritten_sdp if peer_tag in session.sdp_by_tag else b""

    def find_nearest_session(self, party: Party, before_move: bool = False) -> tuple[Dialog, MediaSession, bytes]:
        """Return the call and the session to which a party sends its media, and its tag there. There must be one."""
        call, session = self._list_sessions_from(party)[0]
        if before_move and call.media_before_move:
            session = _read_session(call.media_before_move)
        return call, session, self._tag_in(call, party)

    def _find_original_session(self, party: Party) -> tuple[MediaSession, bytes, bytes]:
        """Return a party's nearest session as it was before the move, with its own and its peer's tag there."""
        peer = self.parties[1] if party is self.parties[0] else self.parties[0]
        for call, session in self._list_sessions_from(party):
            original = _read_session(call.media_before_move) if call.media_before_move else session
            return original, self._tag_in(call, party), self._tag_in(call, peer)
        return MediaSession(), b"", b""

    def _tag_in(self, call: Dialog, party: Party) -> bytes:
        """Return the tag that stands for a party in a call. In the bridged call, that is the tag of the link."""
        if call is party.dialog:
            return party.tag
        peer = self.parties[0] if self.parties[0].dialog is call else self.parties[-1]
        return peer.other.tag
