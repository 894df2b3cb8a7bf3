"""Media anchoring: passes each SDP of a call through its media relay (rtpengine).

`MediaAnchor.rewrite_sdp` is a step of `produce_sdp`. The worker does not block while the relay responds.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

import cython

from proxy.core.context import WorkerContext
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import FLAG_CDR_WRITE_STARTED, FLAG_USES_MEDIA_RELAY
from proxy.dialog.states import DialogState
from proxy.features.media.bencode import BencodeValue
from proxy.features.media.bypass import MediaBypass
from proxy.features.media.commands import RelayLeg, call_id_at_media_relay, dialog_caller_tag
from proxy.features.media.ice_restart import CHROMIUM_CANDIDATE_MARK, with_previous_ice_credentials
from proxy.features.media.move_state import (
    BOTH_PARTIES,
    NODE_FAILOVER,
    RELAY_UNREACHABLE,
    SESSION_LOST,
    MediaMove,
    count_move_result,
    is_reinviting,
    load_move,
    put_move_result,
    request_move,
)
from proxy.features.media.quality import (
    CallQualityStatsDict,
    add_packet_counts_of_previous_relays,
    merge_quality_stats,
    parse_media_relay_quality_stats,
)
from proxy.features.media.relays import MediaRelayClient, NgCallback, NgResponse, ignore_response, is_unknown_session
from proxy.features.media.session import MediaSession, PartySdp, decode_media_session, sender_receiver_tags
from proxy.gateways.selection import GatewaySelector
from proxy.limits.counters import CALLS_WITH_ONE_WAY_AUDIO, SDPS_FAILED_ON_ALL_MEDIA_RELAYS
from proxy.sip.message import Message
from proxy.sip.sdp import extract_sdp
from proxy.sip.sdp_streams import fit_streams

if not cython.compiled:
    pass

# gets the new SDP; b"" if the SDP stays as it is, and None if no media relay has accepted it
SdpRewriteCallback = Callable[[bytes | None], None]
MAX_RELAY_ATTEMPTS: Final = 3  # attempts if there is no other relay, because it may just be busy
# optional fields of the dialog record
_DIALOG_FIELD_FOR_MEDIA_SESSION: Final = b"media"
_DIALOG_FIELD_FOR_CALL_QUALITY: Final = b"heard"
SIP_METHODS_WITH_SDP: Final = ("INVITE", "UPDATE", "PRACK", "ACK")


def is_media_anchored(dialog: Dialog) -> bool:
    """Return True if a call's media is anchored at a media relay."""
    return dialog.has_flag(FLAG_USES_MEDIA_RELAY)


class MediaAnchor:
    """One worker's service that routes the RTP of calls through media relays (rtpengine).

    It has the relay rewrite each SDP, and deletes the relay's session when the call ends.
    """

    def __init__(self, worker: WorkerContext, relay_client: MediaRelayClient) -> None:
        self.worker = worker
        self.relay_client = relay_client
        self.session_ids_being_deleted: set[bytes] = set()  # calls with a pending `delete` command
        self.music_on_hold_path = ""  # path of the music-on-hold file on the relay hosts
        # relays whose playback failure has been logged
        self.relays_with_playback_error: set[str] = set()
        self.allows_handover = False
        self.on_move_requested: Callable[[Dialog], None] = lambda _: None  # set by `features/media_moves`

    def anchor_call(self, dialog: Dialog, session: MediaSession) -> bool:
        """Mark a new call as anchored and store its media session; return False on failure."""
        session.allows_handover = "yes" if self.allows_handover else ""
        return bool(dialog.update(_put_media_session, session.encode()))

    def reload_dialog(self, dialog: Dialog) -> Dialog | None:
        """Return the current state of a dialog, or None if its record is gone."""
        tracker = self.worker.dialog_tracker
        reloaded = None if tracker is None else tracker.get_dialog(dialog.key)
        return reloaded if reloaded is not None and reloaded.did == dialog.did else None

    def rewrite_sdp(self, dialog: Dialog, message: Message, receiver: RelayLeg, callback: SdpRewriteCallback) -> None:
        """Have the call's media relay, if it has one, rewrite a message's SDP for `receiver`."""
        text = extract_sdp(message)
        is_relevant = len(text) > 0 or (message.method == "INVITE" and not 0 < message.status < 200)
        current_dialog = self.reload_dialog(dialog) if is_relevant else None
        if current_dialog is None or not is_media_anchored(current_dialog):
            callback(b"")
            return
        session = load_media_session(current_dialog)
        if not text:
            self._on_message_without_sdp(current_dialog, session, message)
            callback(b"")
            return
        if receiver.link is not None and receiver.link.tag == receiver.sender_tag:
            # the relay matches m= lines by position
            text = fit_streams(text, session.sdp_from(receiver.tag), session.carries_sdp_answer(message))
        known = _sdp_for_relay(session, receiver.sender_tag, text)
        cached = session.cached_sdp_answer(message, known) or session.cached_sdp_offer(message, known)
        if cached:
            callback(cached)
        else:
            rewrite = PendingSdpRewrite(self, current_dialog, message, text, callback, receiver)
            rewrite.send_sdp_to_relay(session)

    def _on_message_without_sdp(self, dialog: Dialog, session: MediaSession, message: Message) -> None:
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
                self.relay_client.send_command(session.relay_name, answer, ignore_response)
                session.answerer_tag = sender_tag
                store_media_session(dialog, session)

    def roll_back_offer(self, dialog: Dialog, message: Message) -> None:
        """Roll the media relay back after an in-dialog offer was rejected.

        rtpengine has no rollback command, so the previous offer and answer are sent to it again. If
        the rejected offer went to a new relay session, that session is deleted instead, and the
        call returns to its previous session.
        """
        current_dialog = self.reload_dialog(dialog)
        # these are the same in the request and in its failure response
        sender_tag, receiver_tag = message.from_tag, message.to_tag
        session = MediaSession() if current_dialog is None else load_media_session(current_dialog)
        if current_dialog is None or not session.undo_offer(sender_tag, receiver_tag):
            return
        if session.previous_relay and not _has_party_moved(current_dialog):
            self.discard_session(current_dialog, session)
            session.revert_to_previous_relay()
            store_media_session(current_dialog, session)
        else:
            answerer = RelayLeg(receiver_tag, sender_tag, None, None)
            self.replay_exchange(current_dialog, session, answerer, ignore_response)

    def replay_exchange(self, dialog: Dialog, session: MediaSession, answerer: RelayLeg, on_done: NgCallback) -> None:
        """Store `session`, and send its two SDPs to the relay as offer and answer, without telling the parties.

        `on_done` gets the relay's response to the answer.
        """
        store_media_session(dialog, session)
        offerer = RelayLeg(answerer.sender_tag, answerer.tag, None, answerer.link)
        offer = answerer.build_command(dialog, session, session.negotiated_sdp_from(offerer.tag), False)
        answer = offerer.build_command(dialog, session, session.negotiated_sdp_from(answerer.tag), True)
        del offer["replace"], answer["replace"]  # the o= versions that the parties see must not skip
        name = session.relay_name
        self.relay_client.send_command(name, offer, lambda _: self.relay_client.send_command(name, answer, on_done))

    def discard_session(self, dialog: Dialog, session: MediaSession) -> None:
        """Delete a session without its statistics, within a second of its relay being up."""
        session_id = call_id_at_media_relay(dialog, session.relay_call_id_suffix)
        self.relay_client.deletes_for_down_relays.append((session.relay_name, session_id))

    def complete_move(self, dialog: Dialog, relay_name: str) -> None:
        """Record that both parties use the call's new session, and delete the old one.

        `relay_name` is reported for a call that has no relay of its own, but is bridged to one that has.
        """
        move, old, now_ms = load_move(dialog), load_media_session(dialog), self.worker.wall_ms
        if not dialog.update(_put_completed_move, old.relay_name or relay_name, now_ms):
            return
        if move is not None:
            count_move_result(dialog, move, True, now_ms)
        if old.previous_relay:
            old.revert_to_previous_relay()
            session_id = call_id_at_media_relay(dialog, old.relay_call_id_suffix)
            self.delete_session_on_previous_relay(dialog, old.relay_name, session_id)

    def delete_session_on_previous_relay(self, dialog: Dialog, relay_name: str, session_id: bytes) -> None:
        """Delete a call's session on its previous media relay after the call has moved."""
        on_deleted = partial(self._on_old_session_deleted, dialog, relay_name, session_id)
        if self.relay_client.is_relay_down(relay_name):
            on_deleted(None)
        else:
            self._delete_session(dialog, load_media_session(dialog), relay_name, session_id, on_deleted)

    def _delete_session(
        self, dialog: Dialog, session: MediaSession, relay_name: str, session_id: bytes, on_deleted: NgCallback
    ) -> None:
        """Delete a session on a relay, and pass the response with its statistics to `on_deleted`."""
        if session.has_unused_legs():
            on_deleted = partial(self._delete_unused_legs, relay_name, session_id, on_deleted)
        caller = session.tag_at_relay(dialog_caller_tag(dialog))
        self.relay_client.delete_session(relay_name, session_id, on_deleted, caller)

    def _delete_unused_legs(
        self, relay_name: str, session_id: bytes, on_deleted: NgCallback, ng_response: NgResponse | None
    ) -> None:
        """Delete the rest of a session. rtpengine 10.5 reports statistics only for a `delete` with
        a tag, but then deletes only the two connected legs.
        """
        if ng_response is not None:
            self.relay_client.delete_session(relay_name, session_id, ignore_response)
        on_deleted(ng_response)

    def _on_old_session_deleted(
        self, dialog: Dialog, relay_name: str, session_id: bytes, ng_response: NgResponse | None
    ) -> None:
        """Handle the response to `delete` from the media relay that a call has moved away from.

        Its quality statistics are stored. If it did not respond, the `delete` is retried later.
        """
        current_dialog = self.reload_dialog(dialog)
        if ng_response is None:
            self.relay_client.deletes_for_down_relays.append((relay_name, session_id))
        elif current_dialog is not None:
            stats = parse_media_relay_quality_stats(ng_response, dialog_caller_tag(current_dialog))
            current_dialog.update(add_call_quality, stats)

    def release_relay_sessions(self, dialog: Dialog) -> None:
        """Delete an ended call's media relay sessions; this is idempotent."""
        session = load_media_session(dialog)
        session_id = call_id_at_media_relay(dialog, session.relay_call_id_suffix)
        if not session.relay_name:
            self.on_session_deleted(dialog, session_id, session.recording_files, {})
        elif session_id not in self.session_ids_being_deleted:
            self.session_ids_being_deleted.add(session_id)
            on_deleted = partial(self.on_session_deleted, dialog, session_id, session.recording_files)
            self._delete_session(dialog, session, session.relay_name, session_id, on_deleted)
            if session.previous_relay:
                session.revert_to_previous_relay()
                self.delete_session_on_previous_relay(
                    dialog, session.relay_name, call_id_at_media_relay(dialog, session.relay_call_id_suffix)
                )

    def on_session_deleted(
        self, dialog: Dialog, session_id: bytes, recording: str, ng_response: NgResponse | None
    ) -> None:
        """Store an ended call's quality statistics from the media relay's response to `delete`.

        If the relay did not respond, the `delete` is retried later, and the CDR does not wait for that.
        """
        self.session_ids_being_deleted.discard(session_id)
        current_dialog = self.reload_dialog(dialog)
        if current_dialog is None or current_dialog.is_live:
            return
        if ng_response is None:
            self.discard_session(current_dialog, load_media_session(current_dialog))
        stats = add_packet_counts_of_previous_relays(
            current_dialog.get_optional_field(_DIALOG_FIELD_FOR_CALL_QUALITY),
            parse_media_relay_quality_stats(ng_response or {}, dialog_caller_tag(current_dialog)),
        )
        silent_parties = [party for party, received in stats.items() if not received["packets"]]
        if silent_parties and current_dialog.answered_ms:
            self.worker.counters.add(CALLS_WITH_ONE_WAY_AUDIO, 1)
            stats["silent"] = sorted(silent_parties)
        if recording:
            stats["recording"] = recording
        move, ended_ms = load_move(current_dialog) if current_dialog.media_move else None, current_dialog.ended_ms
        if current_dialog.update(_remove_media_session, stats) and move is not None:
            count_move_result(current_dialog, move, False, ended_ms)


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
        # the session as of the last command, and its stored form at that time
        self.session: MediaSession | None = None
        self.encoded_stored_session = b""
        self.relay_selector: GatewaySelector | None = None  # relays left to fail over to
        self.is_offer_replayed = False  # True if this answer goes to a session that the answerer has not been offered
        self.is_subsequent_offer = False  # True for a new offer in an established session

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
        if not session.relay_name and not self._select_next_relay(session):
            self._fail()
            return
        if session.sdp_by_tag and relay_client.is_relay_down(session.relay_name):
            self._select_next_relay(session)
        elif self.is_subsequent_offer and session.would_lose_srtp_keys(self.message, self.sdp):
            self._assign_relay(session.relay_name, session)
        self.send_command(session)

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
        """Have the parties re-INVITEd, unless this exchange itself will tell both of the new session."""
        if self.is_subsequent_offer and is_reinviting(self.dialog):
            return
        move = MediaMove(cause, self.media_anchor.worker.wall_ms, session.relay_name.encode())
        move.moved_parties = 0 if self.is_subsequent_offer else BOTH_PARTIES
        self.is_offer_replayed = session.carries_sdp_answer(self.message)
        if request_move(self.dialog, move) and move.moved_parties:
            self.media_anchor.on_move_requested(self.dialog)

    def _assign_relay(self, relay_name: str, session: MediaSession) -> None:
        """Store in the dialog record the name of the media relay that the call is about to use.

        This comes before the first command, so that another worker can delete the session after a
        crash.
        """
        if session.sdp_by_tag:
            session.move_to_relay(relay_name, self.media_anchor.worker.wall_ms)
        else:
            session.relay_name = relay_name
        store_media_session(self.dialog, session)

    def send_command(self, session: MediaSession) -> None:
        """Send the offer or answer command to the session's media relay."""
        self.relay_name = session.relay_name
        self.sent_command_count += 1
        self.session = session
        self.encoded_stored_session = self.dialog.get_optional_field(_DIALOG_FIELD_FOR_MEDIA_SESSION)
        is_answer = session.carries_sdp_answer(self.message)
        self.sdp_for_relay = _sdp_for_relay(session, self.receiver.sender_tag, self.sdp)
        command = self.receiver.build_command(self.dialog, session, self.sdp_for_relay, is_answer)
        if self.receiver.via_branch:
            command["via-branch"] = self.receiver.via_branch
        elif is_answer and session.has_branch(self.message.branch):
            command["via-branch"] = self.message.branch
        if self.is_offer_replayed:
            self._replay_offer(command)
        else:
            self.media_anchor.relay_client.send_command(self.relay_name, command, self._on_relay_response)

    def _replay_offer(self, answer: dict[str, BencodeValue]) -> None:
        """Create the session for an answer by repeating its offer, so that the offerer gets an SDP that it can use."""
        session, receiver, client = load_media_session(self.dialog), self.receiver, self.media_anchor.relay_client
        session.sdp_by_tag[receiver.sender_tag] = PartySdp(self.sdp)  # it shows the answerer's media profile
        answerer = RelayLeg(receiver.sender_tag, receiver.tag, None, receiver.link)
        offer = answerer.build_command(self.dialog, session, session.sdp_from(receiver.tag), False)
        answer.pop("via-branch", None)

        def on_response(response: NgResponse | None) -> None:
            if response is None:
                self._on_relay_response(None)
            else:
                client.send_command(self.relay_name, answer, self._on_relay_response)

        client.send_command(self.relay_name, offer, on_response)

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
            stored = current_dialog.get_optional_field(_DIALOG_FIELD_FOR_MEDIA_SESSION)
            if session is None or stored != self.encoded_stored_session:
                session = decode_media_session(stored)
            if ng_response is not None and rewritten_sdp:
                rewritten_sdp = self.receiver.finish_sdp(
                    session, rewritten_sdp, session.carries_sdp_answer(self.message)
                )
                self._store_result(session, ng_response, rewritten_sdp)
            elif self._retry_or_fail_over(session, ng_response):
                return
        if rewritten_sdp:
            self.callback(rewritten_sdp)
        else:
            self._fail()

    def _retry_or_fail_over(self, session: MediaSession, ng_response: NgResponse | None) -> bool:
        """Send the SDP to the next media relay after the current relay has failed.

        If there is no other relay, the same relay is tried again, but only after a timeout
        (`ng_response` is None). Return False if no further attempt is made.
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
            if is_answer:  # it is forwarded unchanged, and a move needs it later
                self._request_move(session, RELAY_UNREACHABLE)
                session.update_offer_answer_state(self.message, self.sdp, self.sdp)
                store_media_session(self.dialog, session)
            elif session.previous_relay and not _has_party_moved(self.dialog):
                relay_client.deletes_for_down_relays.append(failed_session)
                session.revert_to_previous_relay()
                store_media_session(self.dialog, session)
            return False
        self.send_command(session)
        return True

    def _store_result(self, session: MediaSession, ng_response: NgResponse, rewritten_sdp: bytes) -> None:
        """Store the media relay's rewritten SDP in the media session. If the call has moved to
        another relay, delete its old session there.
        """
        session.update_offer_answer_state(self.message, self.sdp_for_relay, rewritten_sdp)
        if self.receiver.via_branch:
            session.add_branch(self.receiver.via_branch)
        for item in ng_response.get(b"recordings", ()):
            name = item.decode("utf-8", "replace")
            if name not in session.recording_files.split():
                session.recording_files = f"{session.recording_files} {name}".strip()
        store_media_session(self.dialog, session)
        if (
            session.answerer_tag
            and (session.previous_relay or self.dialog.media_move)
            and self._completes_move(session)
        ):
            self.media_anchor.complete_move(self.dialog, "")

    def _completes_move(self, session: MediaSession) -> bool:
        """Return True if this answer ends an exchange in which the parties themselves have moved to a new session."""
        call, move = self.dialog, load_move(self.dialog)
        if move is None:
            return True
        if self.is_offer_replayed or is_reinviting(call) or call.transfer_state or call.state != DialogState.CONFIRMED:
            return False
        return bool(session.previous_relay) or move.cause in (SESSION_LOST, NODE_FAILOVER)

    def _fail(self) -> None:
        """Handle an SDP that no media relay has accepted, by calling the callback with None. If
        bypass is configured, a new call continues without a media relay instead.
        """
        worker = self.media_anchor.worker
        worker.counters.add(SDPS_FAILED_ON_ALL_MEDIA_RELAYS, 1)
        session = load_media_session(self.dialog)
        if MediaBypass not in worker.features or session.offerer_tag or session.sdp_by_tag:
            self.callback(None)
            return
        if session.relay_name:  # it may have received the offer, and only its response was lost
            self.media_anchor.discard_session(self.dialog, session)
        self.dialog.update(_remove_media_session, {})
        self.callback(b"")


def _sdp_for_relay(session: MediaSession, sender_tag: bytes, sdp: bytes) -> bytes:
    """Return a party's SDP without an ICE restart by Chromium, unless the call is moving to a new relay session."""
    if CHROMIUM_CANDIDATE_MARK in sdp and not session.previous_relay:
        return with_previous_ice_credentials(sdp, session.sdp_from(sender_tag))
    return sdp


# -- state in the dialog record -------------------------------------------------------------------


def load_media_session(dialog: Dialog) -> MediaSession:
    """Decode the media session stored in a dialog's record."""
    return decode_media_session(dialog.get_optional_field(_DIALOG_FIELD_FOR_MEDIA_SESSION))


def store_media_session(dialog: Dialog, session: MediaSession) -> None:
    """Store a media session in its dialog's record."""
    dialog.set_optional_field(_DIALOG_FIELD_FOR_MEDIA_SESSION, session.encode())


def _put_media_session(dialog: Dialog, session: bytes) -> bool:
    """Mark a call as anchored, with this encoded session."""
    dialog.media_relay_state = session
    dialog.flags |= FLAG_USES_MEDIA_RELAY
    return True


def _has_party_moved(dialog: Dialog) -> bool:
    """Return True if a party may already use the call's new session, which must therefore stay."""
    move = load_move(dialog)
    return move is not None and move.moved_parties != 0


def _put_completed_move(dialog: Dialog, relay_name: str, now_ms: int) -> bool:
    session = load_media_session(dialog)
    session.previous_relay = ""
    dialog.media_relay_state = session.encode()
    put_move_result(dialog, relay_name, now_ms)
    return True


def add_call_quality(dialog: Dialog, new_stats: CallQualityStatsDict) -> bool:
    """Add a media relay's statistics to a call. Return False if there are none, or the CDR is being written."""
    stored = dialog.media_stats
    dialog.media_stats = merge_quality_stats(stored, add_packet_counts_of_previous_relays(stored, new_stats))
    return bool(new_stats) and not dialog.has_flag(FLAG_CDR_WRITE_STARTED)


def _remove_media_session(dialog: Dialog, new_stats: CallQualityStatsDict) -> bool:
    """Replace a call's media session with its final statistics."""
    dialog.media_relay_state, dialog.media_stats = b"", merge_quality_stats(dialog.media_stats, new_stats)
    dialog.flags &= ~FLAG_USES_MEDIA_RELAY
    if dialog.media_move:
        put_move_result(dialog, "", dialog.ended_ms)
    return True
