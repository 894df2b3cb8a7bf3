"""Passes one SDP through a call's media relay, with failover to another.

`rewrite_sdp` is a step of `produce_sdp`. The worker does not block while the relay responds.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import FLAG_RECORDED, LEG_FLAG_2XX_MISSED
from proxy.dialog.encoding.optional_fields import (
    EARLY_MOVE_FIELD,
    EMERGENCY_FIELD,
    MEDIA_NODE_FIELD,
    MEDIA_SESSION_FIELD,
)
from proxy.dialog.states import DialogState
from proxy.features.media.anchoring import (
    MediaAnchor,
    SdpRewriteCallback,
    is_media_anchored,
    load_media_session,
    remove_media_session,
    store_media_session,
)
from proxy.features.media.bencode import BencodeValue
from proxy.features.media.bypass import MediaBypass
from proxy.features.media.commands import RelayLeg, call_id_at_media_relay
from proxy.features.media.early_answers import EarlyAnswerObserver
from proxy.features.media.ice_restart import CHROMIUM_CANDIDATE_MARK, with_previous_ice_credentials
from proxy.features.media.move_state import (
    NODE_FAILOVER,
    RELAY_UNREACHABLE,
    SESSION_LOST,
    MediaMove,
    MoveState,
    has_party_moved,
    is_reinviting,
    load_move,
    repeats_replaced_answer,
    request_move,
)
from proxy.features.media.overtaken_2xx import is_overtaken_2xx, note_exchange
from proxy.features.media.relay_location import is_on_peer_loopback, put_media_node
from proxy.features.media.relays import NgResponse, ignore_response, is_unknown_session
from proxy.features.media.sdp_origin import continue_origin_of, guess_relayed_answer
from proxy.features.media.session import (
    RELEASED_SESSION,
    MediaSession,
    PartySdp,
    decode_media_session,
    sender_receiver_tags,
)
from proxy.gateways.selection import GatewaySelector
from proxy.limits.counters import SDPS_FAILED_ON_ALL_MEDIA_RELAYS
from proxy.sip.message import Message
from proxy.sip.placeholder_sdp import build_hold_sdp
from proxy.sip.sdp import extract_sdp
from proxy.sip.sdp_dtmf import with_dtmf_of
from proxy.sip.sdp_streams import fit_streams

SDP_TO_REMOVE: Final = b"-"  # for a `SdpRewriteCallback`
MAX_RELAY_ATTEMPTS: Final = 3  # attempts if there is no other relay, because it may just be busy
_DTMF_FORMAT: Final = b" telephone-event/"
_MAX_WRITE_ATTEMPTS: Final = 8  # two seconds of retries


def rewrite_sdp(
    media: MediaAnchor, dialog: Dialog, message: Message, receiver: RelayLeg, callback: SdpRewriteCallback
) -> None:
    """Rewrite a message's SDP for `receiver` through the call's media relay, if it has one."""
    text = extract_sdp(message)
    is_relevant = len(text) > 0 or (message.method == "INVITE" and not 0 < message.status < 200)
    current_dialog = media.reload_dialog(dialog) if is_relevant else None
    if current_dialog is None or not is_media_anchored(current_dialog) or _has_hung_up(current_dialog):
        callback(_sdp_without_session(media, current_dialog or dialog, message, text) if text else b"")
        return
    session = load_media_session(current_dialog)
    if len(session.sdp_by_tag) > 2 and _select_answering_callee(current_dialog, session, message):
        caller = RelayLeg(message.from_tag, message.to_tag, receiver.address, None)
        proceed = partial(_on_exchange_replayed, media, dialog, message, receiver, callback)
        media.replay_exchange(current_dialog, session, caller, proceed)
        return
    if not text:
        _on_message_without_sdp(media, current_dialog, session, message)
        callback(b"")
        return
    early_move = b"" if message.is_request else current_dialog.get_optional_field(EARLY_MOVE_FIELD)
    if early_move and repeats_replaced_answer(early_move, message):
        callback(SDP_TO_REMOVE)  # it has the old relay's addresses and keys (RFC 6337 §3.1.1)
        return
    if receiver.link is not None and receiver.link.tag == receiver.sender_tag:
        # the relay matches m= lines by position
        text = fit_streams(text, session.sdp_from(receiver.tag), session.carries_sdp_answer(message))
    known = _sdp_for_relay(session, receiver.sender_tag, text)
    cached = session.cached_sdp_answer(message, known) or session.cached_sdp_offer(message, known)
    if cached:
        callback(cached)
    elif session.answerer_tag and is_overtaken_2xx(current_dialog, session, message, text):
        callback(SDP_TO_REMOVE)  # its receiver only repeats the ACK
    else:
        if message.is_request and receiver.tag:
            callback = media.mover.watch_offer(current_dialog, callback)
        rewrite = PendingSdpRewrite(media, current_dialog, message, text, callback, receiver)
        if session.has_branch(receiver.via_branch) and receiver.sender_tag in session.sdp_by_tag:
            rewrite.repeat_offer(session)
        elif session.relay_name and not session.carries_sdp_answer(message) and _may_have_failed_over(current_dialog):
            rewrite.send_after_failover(session)
        else:
            rewrite.send_sdp_to_relay(session)


def _select_answering_callee(dialog: Dialog, session: MediaSession, message: Message) -> bool:
    """Store the exchange of a callee that answers after several have made early offers. Return True if there is one.

    The relay connects the caller to the callee of the latest offer, so it needs that exchange again.
    """
    if message.method != "INVITE" or not 200 <= message.status < 300 or dialog.answered_ms:
        return False
    return session.select_early_offer(message.to_tag, message.from_tag) and store_media_session(dialog, session)


def _on_exchange_replayed(
    media: MediaAnchor,
    dialog: Dialog,
    message: Message,
    receiver: RelayLeg,
    callback: SdpRewriteCallback,
    _: NgResponse | None,
) -> None:
    rewrite_sdp(media, dialog, message, receiver, callback)


def _has_hung_up(dialog: Dialog) -> bool:
    return not dialog.is_live and dialog.answered_ms > 0


def _may_have_failed_over(dialog: Dialog) -> bool:
    return dialog.node != dialog.store.rules.node_id or dialog.get_optional_field(MEDIA_NODE_FIELD) != b""


def _sdp_without_session(media: MediaAnchor, dialog: Dialog, message: Message, sdp: bytes) -> bytes:
    """Return what replaces an SDP that no relay rewrites. After an anchored call, it must not show its sender."""
    if not dialog.is_live and _repeats_2xx(dialog, message):
        return SDP_TO_REMOVE
    if not is_media_anchored(dialog) and dialog.media_relay_state != RELEASED_SESSION:
        return b""
    if message.is_request and not message.to_tag and _has_hung_up(dialog):
        return SDP_TO_REMOVE  # an INVITE that is repeated after a crash must not look like another offer
    inactive = build_hold_sdp(sdp, media.worker.server_identity.advertised_addresses[0])
    return SDP_TO_REMOVE if inactive == sdp else inactive


def _repeats_2xx(dialog: Dialog, message: Message) -> bool:
    """Return True for a 2xx from a callee that has answered."""
    callee = dialog.find_party(message.to_tag) if message.status >= 200 and message.cseq == dialog.invite_cseq else None
    return callee is not None and callee.answered_at_ms > 0 and not callee.flags & LEG_FLAG_2XX_MISSED


def _on_message_without_sdp(media: MediaAnchor, dialog: Dialog, session: MediaSession, message: Message) -> None:
    """Update the SDP offer/answer state for a message without SDP.

    An INVITE without SDP asks for an offer. A 2xx without SDP confirms the SDP answer that its
    callee sent in an early response. If another callee has sent an answer since, the confirmed
    answer is sent to the media relay again.
    """
    sender_tag, receiver_tag = sender_receiver_tags(message)
    if message.is_request:
        if message.method == "INVITE" and session.offerer_tag:
            session.offerer_tag = b""
            store_media_session(dialog, session)
    elif message.method == "INVITE" and 200 <= message.status < 300:
        party_sdp = session.sdp_by_tag.get(sender_tag)
        if party_sdp is not None and session.offerer_tag == receiver_tag and session.answerer_tag != sender_tag:
            receiver = RelayLeg(receiver_tag, sender_tag, None, None)
            answer = receiver.build_command(dialog, session, party_sdp.received_sdp, True)
            if session.has_branch(message.branch):
                answer["via-branch"] = message.branch
            media.send_sdp_command(dialog, receiver, session.relay_name, answer, ignore_response)
            session.answerer_tag = sender_tag
            store_media_session(dialog, session)


class PendingSdpRewrite:
    """One SDP offer or answer being sent to a media relay, with failover to other relays."""

    def __init__(
        self,
        media_anchor: MediaAnchor,
        dialog: Dialog,
        message: Message,
        sdp: bytes,
        callback: SdpRewriteCallback,
        receiver: RelayLeg,
    ) -> None:
        self.media_anchor = media_anchor
        self.dialog = dialog
        self.message = message
        self.sdp = self.sdp_for_relay = sdp
        self.callback = callback
        self.receiver = receiver
        self.relay_name = ""  # the relay being queried
        self.sent_command_count = 0  # commands sent so far
        self.failed_write_count = 0
        # the session as of the last command, and its stored form at that time
        self.session: MediaSession | None = None
        self.encoded_stored_session = b""
        self.relay_selector: GatewaySelector | None = None  # relays left to fail over to
        self.is_offer_replayed = False  # True if this answer goes to a session that the answerer has not been offered
        self.is_subsequent_offer = False  # True for a new offer in an established session

    def repeat_offer(self, session: MediaSession) -> None:
        """Send the offer of a resumed branch, after checking that the relay still has the session.

        The offer would recreate a lost session with new ports, which the callee ignores in a retransmitted INVITE.
        So that INVITE keeps the stored SDP, and the call moves when it is answered.
        """
        stored = session.sdp_by_tag[self.receiver.sender_tag].rewritten_sdp

        def on_response(current: MediaSession, response: NgResponse | None) -> None:
            if response is None or is_unknown_session(response):
                self.callback(stored)
            else:
                self.send_sdp_to_relay(current)

        self._query_session(session, on_response)

    def send_after_failover(self, session: MediaSession) -> None:
        """Send an offer in a call that another node may have anchored on its own relay.

        It would recreate that session here under the same ID. If the other node took the call back, it would
        then mistake what is left on its relay for the session in use. So the call moves to a session with a new ID.
        """

        def on_response(current: MediaSession, response: NgResponse | None) -> None:
            is_missing = response is not None and is_unknown_session(response)
            if is_missing and current.relay_call_id_suffix == session.relay_call_id_suffix:  # not yet by another branch
                self.is_subsequent_offer = current.has_sdp_of_both_parties(self.receiver.sender_tag, self.receiver.tag)
                if current.sdp_by_tag:
                    self._request_move(current, NODE_FAILOVER)
                self._assign_relay(current.relay_name, current)
            self.send_sdp_to_relay(current)

        if is_on_peer_loopback(self.dialog, session.relay_name) and not is_reinviting(self.dialog):
            self._query_session(session, on_response)
        else:
            self.send_sdp_to_relay(session)

    def _query_session(
        self, session: MediaSession, on_result: Callable[[MediaSession, NgResponse | None], None]
    ) -> None:
        """Ask the relay for a session, and pass on the response with the call's session as of then."""

        def on_response(response: NgResponse | None) -> None:
            dialog = self.media_anchor.reload_dialog(self.dialog)
            if dialog is None or not is_media_anchored(dialog):
                self.callback(None)
            else:
                self.dialog = dialog
                on_result(load_media_session(dialog), response)

        session_id = call_id_at_media_relay(self.dialog, session.relay_call_id_suffix)
        query: dict[str, BencodeValue] = {"command": "query", "call-id": session_id}
        self.media_anchor.relay_client.send_command(session.relay_name, query, on_response, True)

    def send_sdp_to_relay(self, session: MediaSession) -> None:
        """Send the SDP to the call's media relay, selecting one if it has none or it is down."""
        relay_client = self.media_anchor.relay_client
        self.relay_name = session.relay_name
        is_offer = not session.carries_sdp_answer(self.message)
        if is_offer and session.select_link(self.receiver.link):
            store_media_session(self.dialog, session)
        self.is_subsequent_offer = is_offer and session.has_sdp_of_both_parties(
            self.receiver.sender_tag, self.receiver.tag
        )
        if not session.relay_name and self.dialog.has_bridge_state():
            self._prefer_relay_of_transferred_call(session)
        if not session.relay_name and not self._select_next_relay(session):
            self._fail()
            return
        if session.sdp_by_tag and relay_client.is_relay_down(session.relay_name):
            self._select_next_relay(session)
        elif self.is_subsequent_offer and session.would_lose_srtp_keys(self.message, self.sdp):
            self._assign_relay(session.relay_name, session)
        self.send_command(session)

    def _prefer_relay_of_transferred_call(self, session: MediaSession) -> None:
        """Give the call to a transfer target the relay of the transferred call, if that relay takes new calls.

        The two sessions are chained. On two relays, the audio would depend on both, and on the link between them.
        """
        bridge, worker = self.dialog.bridge, self.media_anchor.worker
        if bridge is None or not bridge.transfer_dialog_key or worker.dialog_tracker is None:
            return
        transferred = worker.dialog_tracker.get_dialog(bridge.transfer_dialog_key)
        if transferred is None or not is_media_anchored(transferred):
            return
        wanted = load_media_session(transferred).relay_name
        selector = self.media_anchor.relay_client.select_relays(b"", session.relay_set)
        while (relay := selector.next_gateway(worker.wall_ms)) is not None:
            if relay.name == wanted:
                self._assign_relay(wanted, session)
                return

    def _select_next_relay(self, session: MediaSession) -> bool:
        """Assign the call to the next media relay; return False if none is left."""
        if session.relay_name != self.relay_name:
            return True  # another branch has already failed over
        wall_ms = self.media_anchor.worker.wall_ms
        if self.relay_selector is None:
            session_id = call_id_at_media_relay(self.dialog, session.relay_call_id_suffix)
            self.relay_selector = self.media_anchor.relay_client.select_relays(session_id, session.relay_set)
        relay = self.relay_selector.next_gateway(wall_ms)
        if relay is not None and relay.name == session.relay_name:
            relay = self.relay_selector.next_gateway(wall_ms)
        if relay is None:
            return False
        if session.sdp_by_tag:
            self._request_move(session, RELAY_UNREACHABLE)
        self._assign_relay(relay.name, session)
        return True

    def _request_move(self, session: MediaSession, cause: bytes) -> None:
        """Request re-INVITEs to both parties, unless this exchange itself will tell both of the new session."""
        if self.is_subsequent_offer and is_reinviting(self.dialog):
            return
        move = MediaMove(cause, self.media_anchor.worker.wall_ms, session.relay_name.encode())
        move.state = MoveState.NOT_STARTED if self.is_subsequent_offer else MoveState.BOTH_MOVED
        self.is_offer_replayed = session.carries_sdp_answer(self.message)
        if request_move(self.dialog, move) and not self.is_subsequent_offer:
            self.media_anchor.mover.request_check(self.dialog)

    def _assign_relay(self, relay_name: str, session: MediaSession) -> None:
        """Store in the dialog record the name of the media relay that the call is about to use.

        This comes before the first command, so that another worker can delete the session after a
        crash.
        """
        is_foreign = _may_have_failed_over(self.dialog) and is_on_peer_loopback(self.dialog, relay_name)
        if session.sdp_by_tag:
            session.move_to_relay(relay_name, self.media_anchor.worker.wall_ms)
        else:
            session.relay_name = relay_name
            if is_foreign:
                session.relay_call_id_suffix = str(self.media_anchor.worker.wall_ms)
        store_media_session(self.dialog, session)
        if is_foreign and not self.is_subsequent_offer:  # such an offer may be rejected, and the call return
            self.dialog.update_or_retry(put_media_node)

    def send_command(self, session: MediaSession) -> None:
        """Send the offer or answer command to the session's media relay."""
        self.relay_name = session.relay_name
        self.sent_command_count += 1
        is_answer, sender_tag = session.carries_sdp_answer(self.message), self.receiver.sender_tag
        self.sdp_for_relay = _sdp_for_relay(session, sender_tag, self.sdp)
        if is_answer:
            self._note_answerer(session)
        command = self.receiver.build_command(self.dialog, session, self.sdp_for_relay, is_answer)
        if self.receiver.via_branch:
            command["via-branch"] = self.receiver.via_branch
        elif is_answer and session.has_branch(self.message.branch):
            command["via-branch"] = self.message.branch
        is_new_to_relay = session.previous_relay != "" and not is_answer and not session.relay_knows(sender_tag)
        if is_new_to_relay and sender_tag in session.sdp_by_tag:
            session.mark_known_to_relay(sender_tag)  # another offer may follow before the response
            store_media_session(self.dialog, session)
        self.session = session
        self.encoded_stored_session = self.dialog.get_optional_field(MEDIA_SESSION_FIELD)
        if self.is_offer_replayed:
            self._replay_offer(command)
        else:
            self.media_anchor.send_sdp_command(
                self.dialog, self.receiver, self.relay_name, command, self._on_relay_response
            )

    def _note_answerer(self, session: MediaSession) -> None:
        """Record the tag of an early answer, or of any answer after one. Most calls have neither."""
        if 0 < self.message.status < 200 or b"=" in session.branches:
            session.add_answerer(self.message.branch, self.receiver.sender_tag)

    def _replay_offer(self, answer: dict[str, BencodeValue]) -> None:
        """Create the session for an answer by repeating its offer, so that the offerer gets an SDP that it can use."""
        session, receiver = load_media_session(self.dialog), self.receiver
        media = self.media_anchor
        send = partial(type(media).send_sdp_command, media, self.dialog, receiver, self.relay_name)
        session.sdp_by_tag[receiver.sender_tag] = PartySdp(self.sdp)  # it shows the answerer's media profile
        answerer = RelayLeg(receiver.sender_tag, receiver.tag, None, receiver.link)
        offer = answerer.build_command(self.dialog, session, session.sdp_from(receiver.tag), False)
        answer.pop("via-branch", None)

        def on_response(response: NgResponse | None) -> None:
            if response is None:
                self._on_relay_response(None)
            else:
                send(answer, self._on_relay_response)

        send(offer, on_response)

    def _on_relay_response(self, ng_response: NgResponse | None) -> None:
        """Handle the media relay's response or timeout: deliver the SDP, retry or fail."""
        current_dialog = self.media_anchor.reload_dialog(self.dialog)
        rewritten_sdp = None if ng_response is None else ng_response.get(b"sdp")
        if current_dialog is not None and current_dialog.is_live and not is_media_anchored(current_dialog):
            self.callback(b"")  # a parallel branch has made the call bypass the relays
            return
        if current_dialog is not None:
            self.dialog = current_dialog
            session = self.session
            stored = current_dialog.get_optional_field(MEDIA_SESSION_FIELD)
            if session is None or stored != self.encoded_stored_session:
                session = decode_media_session(stored)
            if ng_response is not None and rewritten_sdp:
                is_answer = session.carries_sdp_answer(self.message)
                if is_answer and session is not self.session:
                    self._note_answerer(session)
                if is_answer and rewritten_sdp.count(_DTMF_FORMAT) < self.sdp.count(_DTMF_FORMAT):
                    rewritten_sdp = with_dtmf_of(rewritten_sdp, self.sdp, session.sdp_from(self.receiver.tag))
                rewritten_sdp = self.receiver.finish_sdp(session, rewritten_sdp, is_answer)
                previous = session.sdp_by_tag.get(self.receiver.sender_tag)
                if previous is not None and previous.rewritten_sdp and current_dialog.answered_ms:
                    rewritten_sdp = continue_origin_of(previous.rewritten_sdp, rewritten_sdp)
                elif self.is_offer_replayed and _may_have_failed_over(current_dialog):
                    rewritten_sdp = _continue_origin_of_lost_answer(session, self.receiver, self.sdp, rewritten_sdp)
                if not self._store_result(session, ng_response, rewritten_sdp):
                    return
            elif self._retry_or_fail_over(session, ng_response):
                return
        if rewritten_sdp:
            self.callback(rewritten_sdp)
        else:
            self._fail()

    def _retry_or_fail_over(self, session: MediaSession, ng_response: NgResponse | None) -> bool:
        """Send the SDP to the next media relay after the current relay has failed.

        If there is no other relay, the same relay is tried again, but only after a timeout
        (`ng_response` is None). Return False if the SDP has failed.
        """
        relay_client, is_answer = self.media_anchor.relay_client, session.carries_sdp_answer(self.message)
        failed_session = (self.relay_name, call_id_at_media_relay(self.dialog, session.relay_call_id_suffix))
        # that relay keeps the session either way
        is_established_relay = len(session.sdp_by_tag) > 0 and not session.previous_relay
        if is_answer and ng_response is not None:
            if self.is_offer_replayed or not is_unknown_session(ng_response):
                return False
            self._request_move(session, SESSION_LOST)
            self._assign_relay(session.relay_name, session)
        elif self._select_next_relay(session):
            if ng_response is None and not is_established_relay:
                relay_client.deletes_for_down_relays.append(failed_session)
        elif ng_response is not None or self.sent_command_count >= MAX_RELAY_ATTEMPTS:
            if is_answer:  # it is forwarded without the relay, and a move needs it later
                earlier = _find_earlier_rewrite(self.dialog, session, self.receiver.sender_tag, self.sdp)
                self._request_move(session, RELAY_UNREACHABLE)
                session.update_offer_answer_state(self.message, self.sdp, earlier or self.sdp)
                store_media_session(self.dialog, session)
                if earlier:
                    self.callback(earlier)
                    return True
            elif session.previous_relay and not has_party_moved(self.dialog):
                relay_client.deletes_for_down_relays.append(failed_session)
                session.revert_to_previous_relay()
                store_media_session(self.dialog, session)
            return False
        self.send_command(session)
        return True

    def _store_result(self, session: MediaSession, ng_response: NgResponse, rewritten_sdp: bytes) -> bool:
        """Store the relay's SDP, and complete a move that it ends. Return False if the SDP must not leave (rule R33).

        After too many failed writes an offer fails. An answer then leaves, because its sender already uses the session.
        """
        is_last_attempt = self.failed_write_count + 1 >= _MAX_WRITE_ATTEMPTS
        must_leave = is_last_attempt and session.carries_sdp_answer(self.message)
        session.update_offer_answer_state(self.message, self.sdp_for_relay, rewritten_sdp)
        if self.is_offer_replayed and self.receiver.tag in session.sdp_by_tag:
            session.mark_known_to_relay(self.receiver.tag)
        if self.receiver.via_branch:
            session.add_branch(self.receiver.via_branch)
        for item in ng_response.get(b"recordings", ()):
            name = item.decode("utf-8", "replace")
            if name not in session.recording_files.split():
                session.recording_files = f"{session.recording_files} {name}".strip()
        if self.message.status >= 200 and not session.has_branch(self.message.branch) and self.dialog.answered_ms:
            note_exchange(self.dialog, self.message)
        if not store_media_session(self.dialog, session, must_leave) and not must_leave:
            self.failed_write_count, self.session = self.failed_write_count + 1, None
            if is_last_attempt:
                self.callback(None)
            elif self.dialog.commit_failed:
                self.dialog.store.queue_commit_retry(partial(self._on_relay_response, ng_response))
            else:
                self._on_relay_response(ng_response)
            return False
        if (
            session.answerer_tag
            and (session.previous_relay or self.dialog.media_move)
            and self._completes_move(session)
        ):
            was_moving = self.dialog.media_move != b""
            self.media_anchor.complete_move(self.dialog, "", self.media_anchor.worker.wall_ms)
            if was_moving:
                self.media_anchor.mover.check_audio(self.dialog)
        if self.dialog.has_flag(FLAG_RECORDED) and session.answerer_tag and not self.dialog.answered_ms:
            self.media_anchor.worker.features[EarlyAnswerObserver].on_early_answer(self.dialog)
        return True

    def _completes_move(self, session: MediaSession) -> bool:
        """Return True if this answer ends an exchange in which the parties themselves have moved to a new session."""
        call, move = self.dialog, load_move(self.dialog)
        if move is None:
            return True
        if self.is_offer_replayed or is_reinviting(call) or call.transfer_state or call.state != DialogState.CONFIRMED:
            return False
        return bool(session.previous_relay) or move.cause in (SESSION_LOST, NODE_FAILOVER)

    def _fail(self) -> None:
        """Handle an SDP that no media relay has accepted, by calling the callback with None.

        A new call continues without a media relay instead, if bypass is configured or it is an emergency call.
        """
        worker = self.media_anchor.worker
        worker.counters.add(SDPS_FAILED_ON_ALL_MEDIA_RELAYS, 1)
        session = load_media_session(self.dialog)
        may_bypass = MediaBypass in worker.features or self.dialog.get(EMERGENCY_FIELD)
        if not may_bypass or session.offerer_tag or session.sdp_by_tag:
            self.callback(None)
            return
        if session.relay_name:  # it may have received the offer, and only its response was lost
            self.media_anchor.discard_session(self.dialog, session)
        self.dialog.update(remove_media_session, {})
        self.callback(b"")


def _find_earlier_rewrite(dialog: Dialog, session: MediaSession, sender_tag: bytes, sdp: bytes) -> bytes:
    """Return the relay's version of an SDP that its sender has not changed in an established call; empty if none.

    A relay that misses commands may still forward RTP, and the SDP as received would divert the audio from it.
    """
    previous = session.sdp_by_tag.get(sender_tag)
    if previous is None or previous.received_sdp != sdp or session.previous_relay or not dialog.answered_ms:
        return b""
    return previous.rewritten_sdp


def _continue_origin_of_lost_answer(session: MediaSession, receiver: RelayLeg, sdp: bytes, rewritten: bytes) -> bytes:
    """Return a new relay's SDP answer as the next version of the one that a failed node may have forwarded.

    A caller that has had the first one ignores a later SDP unless that continues its session (RFC 3264 §8).
    """
    earlier = session.sdp_by_tag.get(receiver.sender_tag, PartySdp()).rewritten_sdp  # of a provisional response
    offer = session.sdp_by_tag.get(receiver.tag, PartySdp()).rewritten_sdp
    # With several interfaces, the offer has an address that the caller must not see.
    guess = guess_relayed_answer(sdp, rewritten if session.relay_interface_names else offer)
    return continue_origin_of(earlier or guess, rewritten)


def _sdp_for_relay(session: MediaSession, sender_tag: bytes, sdp: bytes) -> bytes:
    """Return a party's SDP without an ICE restart by Chromium, unless the call is moving to a new relay session."""
    if CHROMIUM_CANDIDATE_MARK in sdp and not session.previous_relay:
        return with_previous_ice_credentials(sdp, session.sdp_from(sender_tag))
    return sdp
