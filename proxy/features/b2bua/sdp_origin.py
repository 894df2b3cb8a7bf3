"""One SDP session per dialog: each party keeps seeing the same o= line (RFC 3264 §8).

After a transfer, the SDP that a party receives comes from another user agent. Some SIP stacks
ignore new SDP unless it has the previous origin and a higher version. The dialog record therefore
stores the o= line that was last sent to each party. At first, o= lines are forwarded unchanged.
They are rewritten once the server itself has taken part in the call.

The version rises only if the rest of the SDP has changed. A request that is repeated after a worker
crash therefore stays identical, and so does a session refresh (RFC 4028 §7.4).
"""

from __future__ import annotations

import re
from hashlib import blake2b
from typing import Final, NamedTuple

from proxy.dialog.bridge import CallPartyReference, has_bridge_state, read_optional_field
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import LEG_TAG_INDEX
from proxy.dialog.record import read_leg_field
from proxy.dialog.tracker import DialogTracker
from proxy.features.media.anchoring import MediaAnchor, SdpRewriteCallback, is_media_anchored, load_media_session
from proxy.shm.named_values import decode_pairs, encode_pairs
from proxy.sip.address import Address
from proxy.sip.message import Message
from proxy.sip.sdp import copy_message_with_sdp, extract_sdp

_SDP_ORIGINS_RECORD_FIELD: Final = b"origins"
MAX_TAG_BYTES: Final = 64  # how much of the callee's tag is used in an entry's name
# user name and session ID, version, address
_ORIGIN_LINE_PATTERN: Final = re.compile(rb"(?m)^o=(\S{1,80} \S{1,40}) (\d{1,20}) ([^\r\n]{1,120})(?=\r?$)")


class _SdpOrigin(NamedTuple):
    """The o= line that a party received last, with a digest of the rest of that SDP."""

    is_rewritten: bool
    sdp_hash: bytes
    username_and_session_id: bytes
    version: int
    address: bytes

    def line(self) -> bytes:
        """Return the o= line, without its line break."""
        return b"o=%b %d %b" % (self.username_and_session_id, self.version, self.address)

    def encode(self) -> bytes:
        """Serialize this SDP o= line and its SDP's hash for storage in the dialog record."""
        return b"%d%b\n%b" % (self.is_rewritten, self.sdp_hash, self.line())


def _parse_origin(sdp: bytes) -> _SdpOrigin | None:
    """Return the origin of an SDP; None if it has no valid o= line."""
    match = _ORIGIN_LINE_PATTERN.search(sdp)
    if match is None:
        return None
    digest = blake2b(sdp[: match.start()] + sdp[match.end() :], digest_size=6).hexdigest()
    return _SdpOrigin(False, digest.encode(), match[1], int(match[2]), match[3])


def _decode_origin(stored: bytes) -> _SdpOrigin | None:
    head, _, line = stored.partition(b"\n")
    origin = _parse_origin(line)
    return origin and origin._replace(is_rewritten=head[:1] == b"1", sdp_hash=head[1:])


def _party_origin_key(party: CallPartyReference) -> bytes:
    return (b"caller " if party.is_caller else b"callee ") + party.callee_tag[:MAX_TAG_BYTES]


def _stored_origins(payload: bytes) -> dict[bytes, bytes]:
    return dict(decode_pairs(read_optional_field(payload, _SDP_ORIGINS_RECORD_FIELD)))


def has_stored_sdp_origins(dialog: Dialog) -> bool:
    """Return True if a dialog's record stores the SDP o= line that was last sent to either party."""
    return read_optional_field(dialog.encoded_record, _SDP_ORIGINS_RECORD_FIELD) != b""


def rewrite_sdp_origin(tracker: DialogTracker, party: CallPartyReference, sdp: bytes) -> bytes:
    """Rewrite the o= line of `sdp` so that it continues the SDP session that `party` knows.

    Return the rewritten SDP. Its origin is stored in the dialog record for the next time.
    """
    origin = _parse_origin(sdp)
    dialog = None if origin is None else tracker.get_dialog(party.dialog_key)
    if origin is None or dialog is None:
        return sdp
    party_key, sent_origin = _party_origin_key(party), [origin]

    def update(payload: bytes) -> dict[bytes, bytes]:
        origins = _stored_origins(payload)
        last_origin = _decode_origin(origins.get(party_key, b"")) or _initial_sdp_origin(dialog, party)
        sent_origin[0] = origin
        if last_origin is not None and (last_origin.is_rewritten or has_bridge_state(payload)):
            version = last_origin.version + (last_origin.sdp_hash != origin.sdp_hash)
            sent_origin[0] = last_origin._replace(is_rewritten=True, sdp_hash=origin.sdp_hash, version=version)
        if origins.get(party_key) == sent_origin[0].encode():
            return {}
        return {_SDP_ORIGINS_RECORD_FIELD: encode_pairs([*(origins | {party_key: sent_origin[0].encode()}).items()])}

    dialog.update_optional_fields(update)
    if sent_origin[0].line() == origin.line():
        return sdp
    return _ORIGIN_LINE_PATTERN.sub(lambda _: sent_origin[0].line(), sdp, count=1)


def _initial_sdp_origin(dialog: Dialog, party: CallPartyReference) -> _SdpOrigin | None:
    """Return the SDP o= line that a party received during call setup.

    The result is None if that line is unknown or a media relay rewrote it.
    """
    record = dialog.record()
    leg = record.find_callee(party.callee_tag)
    if leg is None or (is_media_anchored(dialog) and load_media_session(dialog).relay_name):
        return None
    return _parse_origin(leg.sdp if party.is_caller else record.caller.sdp)


def store_media_relay_sdp_origins(dialog: Dialog) -> None:
    """Save in the dialog record the SDP o= lines that the media relay last sent to each party.

    This must happen before a new SDP replaces them in the media session.
    """
    if not is_media_anchored(dialog):
        return
    record, sdp_by_tag = dialog.record(), load_media_session(dialog).sdp_by_tag
    sent_origins = {}
    for leg in record.callees:
        for is_caller, peer_tag in ((True, leg.tag), (False, record.caller.tag)):
            origin = _parse_origin(sdp_by_tag[peer_tag].rewritten_sdp) if peer_tag in sdp_by_tag else None
            if origin is not None and leg.is_confirmed:
                sent_origins[_party_origin_key(CallPartyReference(record.key, b"", leg.tag, is_caller))] = (
                    origin.encode()
                )

    def update(payload: bytes) -> dict[bytes, bytes]:
        origins = _stored_origins(payload)
        return (
            {}
            if sent_origins.keys() <= origins.keys()
            else {_SDP_ORIGINS_RECORD_FIELD: encode_pairs([*(sent_origins | origins).items()])}
        )

    dialog.update_optional_fields(update)


class SdpOriginRewriter:
    """Rewrites the SDP o= line of an in-dialog request and its responses, so that each party keeps
    seeing the same origin with a rising version (RFC 3264 §8).

    It is used in place of `MediaAnchor`. If the call has a media relay, `media_anchor` rewrites the
    SDP first. `sender_dialog` is the dialog of the request's sender, and `receiver_dialog` is the
    dialog of its receiver.
    """

    def __init__(
        self,
        dialog_tracker: DialogTracker,
        media_anchor: MediaAnchor | None,
        sender_dialog: Dialog,
        receiver_dialog: Dialog,
    ) -> None:
        self.dialog_tracker = dialog_tracker
        self.media_anchor = media_anchor
        self.request_sender = _caller_or_callee_endpoint(sender_dialog, sender_dialog.from_caller)
        self.request_receiver = _caller_or_callee_endpoint(receiver_dialog, not receiver_dialog.from_caller)

    def rewrite_sdp(
        self,
        dialog: Dialog,
        message: Message,
        callback: SdpRewriteCallback,
        receiver: Address | None = None,
        branch: bytes = b"",
    ) -> bool:
        """Pass a message's SDP through the call's media relay, if any, adapt its o= line to the
        recipient, and call `callback` with the result.
        """
        media = self.media_anchor
        if not extract_sdp(message):
            return media is not None and media.rewrite_sdp(dialog, message, callback, receiver, branch)
        party = self.request_receiver if message.is_request else self.request_sender

        def finish(rewritten: Message | None) -> None:
            callback(None if rewritten is None else update_sdp_origin_version(self.dialog_tracker, party, rewritten))

        if media is not None and (current := self.dialog_tracker.get_dialog(party.dialog_key)) is not None:
            store_media_relay_sdp_origins(current)
        if media is None or not media.rewrite_sdp(dialog, message, finish, receiver, branch):
            finish(message)
        return True

    def roll_back_offer(self, dialog: Dialog, request: Message) -> None:
        """Undo a rejected SDP offer at the media relay; the o= version number is not rolled back."""
        if self.media_anchor is not None:
            self.media_anchor.roll_back_offer(dialog, request)


def update_sdp_origin_version(dialog_tracker: DialogTracker, party: CallPartyReference, message: Message) -> Message:
    """Return a message whose SDP o= line continues the SDP session that `party` has seen so far,
    with an updated version number.
    """
    sdp = extract_sdp(message)
    new_sdp = rewrite_sdp_origin(dialog_tracker, party, sdp)
    return message if new_sdp == sdp else copy_message_with_sdp(message, new_sdp)


def _caller_or_callee_endpoint(dialog: Dialog, is_caller: bool) -> CallPartyReference:
    tag = read_leg_field(dialog.encoded_record, dialog.callee_leg_offset, LEG_TAG_INDEX)
    return CallPartyReference(dialog.key, dialog.did, tag, is_caller)
