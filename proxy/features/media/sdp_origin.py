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

from proxy.dialog.bridge import CallPartyReference
from proxy.dialog.dialog import Dialog
from proxy.dialog.optional_fields import SDP_ORIGINS_FIELD
from proxy.dialog.states import DialogState
from proxy.dialog.tracker import DialogTracker
from proxy.features.media.anchoring import is_media_anchored, load_media_session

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


def read_stream_outline(dialog: Dialog, party: CallPartyReference, name: bytes) -> bytes:
    """Return what `store_stream_outline` has stored for a party under `name`; empty if nothing."""
    return dialog.get_entry(SDP_ORIGINS_FIELD, name + _party_origin_key(party))


def store_stream_outline(dialog: Dialog, party: CallPartyReference, name: bytes, outline: bytes) -> None:
    """Store the m= lines of a party's own SDP next to its o= line."""
    dialog.update(Dialog.put_entry, SDP_ORIGINS_FIELD, name + _party_origin_key(party), outline)


def has_server_sent_sdp(dialog: Dialog, party: CallPartyReference) -> bool:
    """Return True if a party's SDP session no longer comes from its original peer alone."""
    origin = _decode_origin(dialog.get_entry(SDP_ORIGINS_FIELD, _party_origin_key(party)))
    return dialog.has_bridge_state() or (origin is not None and origin.is_rewritten)


def has_stored_sdp_origins(dialog: Dialog) -> bool:
    """Return True if a dialog's record stores the SDP o= line that was last sent to either party."""
    return dialog.get_optional_field(SDP_ORIGINS_FIELD) != b""


def rewrite_sdp_origin(tracker: DialogTracker, party: CallPartyReference, sdp: bytes) -> bytes:
    """Rewrite the o= line of `sdp` so that it continues the SDP session that `party` knows.

    Return the rewritten SDP. Its origin is stored in the dialog record for the next time.
    """
    origin = _parse_origin(sdp)
    dialog = None if origin is None else tracker.get_dialog(party.dialog_key)
    if origin is None or dialog is None:
        return sdp
    party_key, sent_origin = _party_origin_key(party), [origin]

    def update(dialog: Dialog) -> bool:
        last_origin = _last_sdp_origin(dialog, party)
        sent_origin[0] = origin
        if last_origin is not None and (last_origin.is_rewritten or dialog.has_bridge_state() or dialog.media_move):
            version = last_origin.version + (last_origin.sdp_hash != origin.sdp_hash)
            sent_origin[0] = last_origin._replace(is_rewritten=True, sdp_hash=origin.sdp_hash, version=version)
        elif last_origin is None and dialog.media_move and dialog.state == DialogState.CONFIRMED:
            # Another node has sent the party's last SDP, which may have had this version and other ports.
            sent_origin[0] = origin._replace(is_rewritten=True, version=origin.version + 1)
        return dialog.put_entry(SDP_ORIGINS_FIELD, party_key, sent_origin[0].encode())

    dialog.update(update)
    if sent_origin[0].line() == origin.line():
        return sdp
    return _ORIGIN_LINE_PATTERN.sub(lambda _: sent_origin[0].line(), sdp, count=1)


def continue_origin_of(previous_sdp: bytes, sdp: bytes) -> bytes:
    """Return a relay's SDP with the o= line that follows `previous_sdp`, if its own does not.

    A relay starts another o= line when it has lost the session, which the server may not know yet.
    """
    last, origin = _parse_origin(previous_sdp), _parse_origin(sdp)
    if last is None or origin is None:
        return sdp
    following = last._replace(version=last.version + (last.sdp_hash != origin.sdp_hash))
    is_same_session = (last.username_and_session_id, last.address) == (origin.username_and_session_id, origin.address)
    if is_same_session and origin.version >= following.version:
        return sdp
    return _ORIGIN_LINE_PATTERN.sub(lambda _: following.line(), sdp, count=1)


def is_earlier_version(sdp: bytes, latest_sdp: bytes) -> bool:
    """Return True if `sdp` describes the same session as `latest_sdp`, with a lower version (RFC 3264 §8)."""
    origin, latest = _parse_origin(sdp), _parse_origin(latest_sdp)
    if origin is None or latest is None:
        return False
    return origin.username_and_session_id == latest.username_and_session_id and origin.version < latest.version


def keep_rewriting_sdp_origin(dialog: Dialog, party: CallPartyReference) -> None:
    """Keep rewriting a party's o= lines even after the transfer state of its call has been removed."""

    def update(dialog: Dialog) -> bool:
        origin = _last_sdp_origin(dialog, party)
        return origin is not None and dialog.put_entry(
            SDP_ORIGINS_FIELD, _party_origin_key(party), origin._replace(is_rewritten=True).encode()
        )

    store_media_relay_sdp_origins(dialog)
    dialog.update_or_retry(update)


def _last_sdp_origin(dialog: Dialog, party: CallPartyReference) -> _SdpOrigin | None:
    stored = dialog.get_entry(SDP_ORIGINS_FIELD, _party_origin_key(party))
    return _decode_origin(stored) or _initial_sdp_origin(dialog, party)


def _initial_sdp_origin(dialog: Dialog, party: CallPartyReference) -> _SdpOrigin | None:
    """Return the SDP o= line that a party received during call setup.

    The result is None if that line is unknown or a media relay rewrote it.
    """
    leg = dialog.find_party(party.callee_tag)
    if leg is None or (is_media_anchored(dialog) and load_media_session(dialog).relay_name):
        return None
    return _parse_origin(leg.sdp if party.is_caller else dialog.caller.sdp)


def store_media_relay_sdp_origins(dialog: Dialog) -> None:
    """Save in the dialog record the SDP o= lines that the media relay last sent to each party.

    This must happen before a new SDP replaces them in the media session.
    """
    if not is_media_anchored(dialog):
        return
    sdp_by_tag = load_media_session(dialog).sdp_by_tag

    def update(dialog: Dialog) -> bool:
        is_changed = False
        callees = [callee for callee in dialog.callees if callee.is_confirmed or dialog.media_move]
        for party in [each for callee in callees for each in (callee.other, callee)]:
            name, sent = _party_origin_key(party.reference), sdp_by_tag.get(party.other.tag)
            origin = None if sent is None else _parse_origin(sent.rewritten_sdp)
            if origin is not None and not dialog.get_entry(SDP_ORIGINS_FIELD, name):
                is_changed |= dialog.put_entry(SDP_ORIGINS_FIELD, name, origin.encode())
        return is_changed

    dialog.update(update)
