"""Media anchoring: the life of a call's session at its media relay (rtpengine). sdp_rewrite.py passes it each SDP."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from proxy.core.context import WorkerContext
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import FLAG_CDR_WRITE_STARTED, FLAG_RECORDED, FLAG_USES_MEDIA_RELAY
from proxy.dialog.encoding.optional_fields import MEDIA_SESSION_FIELD, MEDIA_STATS_FIELD
from proxy.features.media.bencode import BencodeValue
from proxy.features.media.commands import RelayLeg, call_id_at_media_relay, dialog_caller_tag
from proxy.features.media.link_addresses import LinkAddresses
from proxy.features.media.move_state import (
    count_move_result,
    has_party_moved,
    load_move,
    put_move_result,
)
from proxy.features.media.one_way_audio import diagnose_audio, drop_unproven_silence
from proxy.features.media.quality import (
    CallQualityStatsDict,
    add_packet_counts_of_previous_relays,
    lacks_audio,
    merge_quality_stats,
    parse_media_relay_quality_stats,
)
from proxy.features.media.relays import MediaRelayClient, NgCallback, NgResponse, ignore_response
from proxy.features.media.session import RELEASED_SESSION, Link, MediaSession, decode_media_session
from proxy.features.media.session_end import SessionEndObserver
from proxy.limits.counters import CALLS_WITH_ONE_WAY_AUDIO
from proxy.sip.message import Message

SIP_METHODS_WITH_SDP: Final = ("INVITE", "UPDATE", "PRACK", "ACK")
# gets the new SDP; b"" if the SDP stays as it is, and None if no media relay has accepted it
SdpRewriteCallback = Callable[[bytes | None], None]


def is_media_anchored(dialog: Dialog) -> bool:
    """Return True if a call's media is anchored at a media relay."""
    return dialog.has_flag(FLAG_USES_MEDIA_RELAY)


class Mover:
    """The interface of `features/media_moves`. A worker that moves no calls has this base class, which does nothing."""

    def request_check(self, call: Dialog) -> None:
        """Have a call's relays checked, and the call moved if necessary."""

    def watch_offer(self, call: Dialog, on_rewritten: SdpRewriteCallback) -> SdpRewriteCallback:
        """Note that an offer is at the relay, until the returned callback is called in place of `on_rewritten`."""
        return on_rewritten

    def check_audio(self, call: Dialog) -> None:
        """Check that both parties of a call send to its current session."""


class MediaAnchor:
    """One worker's service that routes the RTP of calls through media relays (rtpengine).

    It rolls rejected offers back, and deletes the relay's session when the call moves or ends.
    """

    def __init__(self, worker: WorkerContext, relay_client: MediaRelayClient) -> None:
        self.worker = worker
        self.relay_client = relay_client
        self.session_ids_being_deleted: set[bytes] = set()  # calls with a pending `delete` command
        self.music_on_hold_path = ""  # path of the music-on-hold file on the relay hosts
        # relays whose playback failure has been logged
        self.relays_with_playback_error: set[str] = set()
        self.allows_handover = False
        self.has_strict_source = False
        self.mover = Mover()
        self.link_addresses = LinkAddresses(worker, relay_client)

    def anchor_call(self, dialog: Dialog, session: MediaSession) -> bool:
        """Mark a new call as anchored and store its media session; return False on failure."""
        if is_media_anchored(dialog) and load_media_session(dialog).sdp_by_tag:
            return True  # the policy runs again (rule R22), and a party already has this session's addresses
        session.allows_handover = "yes" if self.allows_handover else ""
        session.has_strict_source = "yes" if self.has_strict_source else ""
        return bool(dialog.update(_put_media_session, session.encode()))

    def reload_dialog(self, dialog: Dialog) -> Dialog | None:
        """Return the current state of a dialog, or None if its record is gone."""
        tracker = self.worker.dialog_tracker
        reloaded = None if tracker is None else tracker.get_dialog(dialog.key)
        return reloaded if reloaded is not None and reloaded.did == dialog.did else None

    def send_sdp_command(
        self, dialog: Dialog, leg: RelayLeg, relay_name: str, command: dict[str, BencodeValue], on_done: NgCallback
    ) -> None:
        """Send the offer or answer that `leg` has built."""
        if leg.link is None and not dialog.has_bridge_state():
            self.relay_client.send_command(relay_name, command, on_done)
        else:
            self.link_addresses.send_command(dialog, leg.link, relay_name, command, on_done)

    def roll_back_offer(self, dialog: Dialog, message: Message, link: Link | None) -> None:
        """Roll the media relay back after an in-dialog offer was rejected.

        rtpengine has no rollback command, so the previous offer and answer are sent to it again. If
        the rejected offer went to a new relay session, that session is deleted instead, and the
        call returns to its previous session. Without the `link` of the offer, the relay would change its ports.
        """
        current_dialog = self.reload_dialog(dialog)
        # these are the same in the request and in its failure response
        sender_tag, receiver_tag = message.from_tag, message.to_tag
        session = MediaSession() if current_dialog is None else load_media_session(current_dialog)
        if current_dialog is None or not session.undo_offer(sender_tag, receiver_tag):
            return
        if session.previous_relay and not has_party_moved(current_dialog):
            self.discard_session(current_dialog, session)
            session.revert_to_previous_relay()
            store_media_session(current_dialog, session)
        else:
            answerer = RelayLeg(receiver_tag, sender_tag, None, link)
            self.replay_exchange(current_dialog, session, answerer, ignore_response)

    def replay_exchange(self, dialog: Dialog, session: MediaSession, answerer: RelayLeg, on_done: NgCallback) -> None:
        """Store `session`, and send its two SDPs to the relay as offer and answer, without telling the parties.

        `on_done` gets the relay's response to the answer.
        """
        offerer = RelayLeg(answerer.sender_tag, answerer.tag, None, answerer.link)
        offer = answerer.build_command(dialog, session, session.negotiated_sdp_from(offerer.tag), False)
        answer = offerer.build_command(dialog, session, session.negotiated_sdp_from(answerer.tag), True)
        session.mark_known_to_relay(offerer.tag)
        session.mark_known_to_relay(answerer.tag)
        store_media_session(dialog, session)
        del offer["replace"], answer["replace"]  # the o= versions that the parties see must not skip
        send = partial(type(self).send_sdp_command, self, dialog, answerer, session.relay_name)
        send(offer, lambda _: send(answer, on_done))

    def discard_session(self, dialog: Dialog, session: MediaSession) -> None:
        """Delete a session without its statistics, within a second of its relay being up."""
        session_id = call_id_at_media_relay(dialog, session.relay_call_id_suffix)
        self.relay_client.deletes_for_down_relays.append((session.relay_name, session_id))

    def complete_move(self, dialog: Dialog, relay_name: str, moved_at_ms: int) -> None:
        """Record that both parties have used the call's new session since a time, and delete the old one.

        `relay_name` is reported for a call that has no relay of its own, but is bridged to one that has.
        """
        move, old = load_move(dialog), load_media_session(dialog)
        if not dialog.update(_put_completed_move, old.relay_name or relay_name, moved_at_ms):
            return
        if move is not None:
            count_move_result(dialog, move, True, moved_at_ms)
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
        if session.has_unused_legs() or dialog.has_flag(FLAG_RECORDED):  # a recorder's subscriptions are legs too
            on_deleted = partial(self._delete_unused_legs, relay_name, session_id, on_deleted)
        caller = session.tag_at_relay(dialog_caller_tag(dialog))
        if dialog.has_flag(FLAG_RECORDED) and not dialog.is_live and SessionEndObserver in self.worker.features:
            client = self.relay_client
            delete = partial(type(client).delete_session, client, relay_name, session_id, on_deleted, caller)
            self.worker.features[SessionEndObserver].on_session_ending(dialog, delete)
        else:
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
            current_dialog.update(add_call_quality, drop_unproven_silence(current_dialog, stats, is_final=False))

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
            current_dialog.get_optional_field(MEDIA_STATS_FIELD),
            parse_media_relay_quality_stats(ng_response or {}, dialog_caller_tag(current_dialog)),
        )
        if lacks_audio(stats) and current_dialog.answered_ms:
            stats = drop_unproven_silence(current_dialog, stats, is_final=True)
            stats |= diagnose_audio(current_dialog, ng_response or {}, stats)
            if "stopped" in stats or ("silent" in stats and "on_hold" not in stats):
                self.worker.counters.add(CALLS_WITH_ONE_WAY_AUDIO, 1)
        if recording:
            stats["recording"] = recording
        move, ended_ms = load_move(current_dialog) if current_dialog.media_move else None, current_dialog.ended_ms
        if current_dialog.update(remove_media_session, stats) and move is not None:
            count_move_result(current_dialog, move, False, ended_ms)


# -- state in the dialog record -------------------------------------------------------------------


def load_media_session(dialog: Dialog) -> MediaSession:
    """Decode the media session stored in a dialog's record."""
    return decode_media_session(dialog.get_optional_field(MEDIA_SESSION_FIELD))


def store_media_session(dialog: Dialog, session: MediaSession, retries: bool = True) -> bool:
    """Store a session that was loaded from `dialog`. With `retries`, a failed write is repeated later.

    Return False if another process has changed the session, or if the write has failed (`dialog.commit_failed`).
    """
    loaded = dialog.get_optional_field(MEDIA_SESSION_FIELD)
    is_behind = len(dialog.store.commit_retry_queue) > 0 and dialog.store.commit_retry_queue.has_changes(dialog.key)
    arguments = dialog, None if is_behind else loaded, session.encode()
    return dialog.commit_change(_replace_media_session, arguments, retries) is not None


def _replace_media_session(dialog: Dialog, expected: bytes | None, session: bytes) -> bool:
    if expected is not None and dialog.get_optional_field(MEDIA_SESSION_FIELD) != expected:
        return False
    dialog.put_optional_field(MEDIA_SESSION_FIELD, session)
    return True


def _put_media_session(dialog: Dialog, session: bytes) -> bool:
    """Mark a call as anchored, with this encoded session."""
    dialog.media_relay_state = session
    dialog.flags |= FLAG_USES_MEDIA_RELAY
    return True


def _put_completed_move(dialog: Dialog, relay_name: str, now_ms: int) -> bool:
    session = load_media_session(dialog)
    session.previous_relay = ""
    dialog.media_relay_state = session.encode()
    put_move_result(dialog, relay_name, now_ms)
    return True


def add_call_quality(dialog: Dialog, new_stats: CallQualityStatsDict) -> bool:
    """Add a media relay's statistics to a call. Return False if there are none, or the CDR is being written."""
    if not new_stats:
        return False
    stored = dialog.media_stats
    dialog.media_stats = merge_quality_stats(stored, add_packet_counts_of_previous_relays(stored, new_stats))
    return not dialog.has_flag(FLAG_CDR_WRITE_STARTED)


def remove_media_session(dialog: Dialog, new_stats: CallQualityStatsDict) -> bool:
    """Replace a call's media session with its final statistics."""
    dialog.media_relay_state = b"" if dialog.is_live else RELEASED_SESSION
    dialog.media_stats = merge_quality_stats(dialog.media_stats, new_stats)
    dialog.flags &= ~FLAG_USES_MEDIA_RELAY
    if dialog.media_move:
        put_move_result(dialog, "", dialog.ended_ms)
    return True
