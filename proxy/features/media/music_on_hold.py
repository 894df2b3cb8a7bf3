"""Music on hold played by the media relay, from a file on the relay's host."""

from __future__ import annotations

from functools import partial
from typing import Final

from proxy.dialog.dialog import Dialog
from proxy.features.media.anchoring import MediaAnchor, load_media_session
from proxy.features.media.bencode import BencodeValue
from proxy.features.media.commands import call_id_at_media_relay
from proxy.features.media.relays import NgResponse, ignore_response
from proxy.sip.sdp import parse_sdp

_MUSIC_REPEAT_COUNT: Final = 100_000  # so that even a short file plays for long enough


def start_music(media: MediaAnchor, dialog: Dialog, tag: bytes) -> None:
    """Start music on hold for the party with `tag`, if music is configured."""
    session = load_media_session(dialog)
    # rtpengine 12.5 reports an error for a party that does not want to receive
    if media.music_on_hold_path and session.relay_name and _wants_audio(session.sdp_from(tag)):
        command = _playback_command(dialog, tag, "play media")
        command |= {"file": media.music_on_hold_path, "repeat-times": _MUSIC_REPEAT_COUNT}
        media.relay_client.send_command(
            session.relay_name, command, partial(on_play_response, media, session.relay_name), True
        )


def _wants_audio(sdp: bytes) -> bool:
    """Return False for a hold. With ICE, a null address only means that there is no candidate yet (RFC 8840 §4.1.1)."""
    description = parse_sdp(sdp)
    if b"a=ice-ufrag:" in sdp:
        return any(each.kind == "audio" and "recv" in each.direction for each in description.streams)
    return not description.is_hold


def stop_music(media: MediaAnchor, dialog: Dialog, tag: bytes) -> None:
    """Stop music on hold for the party with `tag`."""
    session = load_media_session(dialog)
    if media.music_on_hold_path and session.relay_name:
        command = _playback_command(dialog, tag, "stop media")
        # a new offer may have stopped it already
        media.relay_client.send_command(session.relay_name, command, ignore_response, True)


def mute_replaced_party(media: MediaAnchor, dialog: Dialog, tag: bytes, is_muted: bool = True) -> None:
    """Mute or unmute a party that a separate link has replaced. rtpengine 10.5 still forwards its RTP."""
    session = load_media_session(dialog)
    if session.separate_link_tag == tag:
        command = _playback_command(dialog, tag, "block media" if is_muted else "unblock media")
        command["from-tag"] = tag
        media.relay_client.send_command(session.relay_name, command, ignore_response)


def _playback_command(dialog: Dialog, tag: bytes, command: str) -> dict[str, BencodeValue]:
    """Build a media playback command for one party of a call."""
    session = load_media_session(dialog)
    session_id = call_id_at_media_relay(dialog, session.relay_call_id_suffix)
    return {"command": command, "call-id": session_id, "from-tag": session.tag_at_relay(tag)}


def on_play_response(media: MediaAnchor, relay_name: str, ng_response: NgResponse | None) -> None:
    """Log a playback failure with its reason, once per media relay."""
    if (
        ng_response is not None
        and ng_response.get(b"result") == b"error"
        and relay_name not in media.relays_with_playback_error
    ):
        media.relays_with_playback_error.add(relay_name)
        reason = ng_response.get(b"error-reason")
        media.worker.log.warning("no music: the engine cannot play it", engine=relay_name, reason=reason)
