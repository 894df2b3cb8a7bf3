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
from typing import Final

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import SDP_ORIGINS_FIELD
from proxy.dialog.feature_state.bridge import CallPartyReference
from proxy.dialog.states import DialogState
from proxy.dialog.tracker import DialogTracker
from proxy.features.media.anchoring import is_media_anchored, load_media_session

MAX_TAG_BYTES: Final = 64  # how much of the callee's tag is used in an entry's name
# user name and session ID, version, address
_ORIGIN_LINE_PATTERN: Final = re.compile(rb"(?m)^o=(\S{1,80} \S{1,40}) (\d{1,20}) ([^\r\n]{1,120})(?=\r?$)")


class _SdpOrigin:
    """The o= line that a party received last, with a digest of the rest of that SDP."""

    def __init__(self, line: re.Match[bytes], sdp_hash: bytes, is_rewritten: bool) -> None:
        self.username_and_session_id = line[1]
        self.version = int(line[2])
        self.address = line[3]
        self.sdp_hash = sdp_hash
        self.is_rewritten = is_rewritten

    def line(self) -> bytes:
        """Return the o= line, without its line break."""
        return b"o=%b %d %b" % (self.username_and_session_id, self.version, self.address)

    def encode(self) -> bytes:
        """Serialize this SDP o= line and its SDP's hash for storage in the dialog record."""
        return b"".join((b"1" if self.is_rewritten else b"0", self.sdp_hash, b"\n", self.line()))


def _replace_line(sdp: bytes, line: re.Match[bytes], new_line: bytes) -> bytes:
    return b"".join((sdp[: line.start()], new_line, sdp[line.end() :]))


def _hash_without_line(sdp: bytes, line: re.Match[bytes]) -> bytes:
    return blake2b(_replace_line(sdp, line, b""), digest_size=6).hexdigest().encode()


def _parse_origin(sdp: bytes) -> _SdpOrigin | None:
    """Return the origin of an SDP; None if it has no valid o= line."""
    line = _ORIGIN_LINE_PATTERN.search(sdp)
    return None if line is None else _SdpOrigin(line, _hash_without_line(sdp, line), False)


def _decode_origin(stored: bytes) -> _SdpOrigin | None:
    head, _, text = stored.partition(b"\n")
    line = _ORIGIN_LINE_PATTERN.match(text)
    return None if line is None else _SdpOrigin(line, head[1:], head.startswith(b"1"))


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
    is_rewritten = dialog.get_entry(SDP_ORIGINS_FIELD, _party_origin_key(party)).startswith(b"1")
    return is_rewritten or dialog.has_bridge_state()


def has_stored_sdp_origins(dialog: Dialog) -> bool:
    """Return True if a dialog's record stores the SDP o= line that was last sent to either party."""
    return dialog.get_optional_field(SDP_ORIGINS_FIELD) != b""


def rewrite_sdp_origin(tracker: DialogTracker, party: CallPartyReference, sdp: bytes) -> bytes:
    """Rewrite the o= line of `sdp` so that it continues the SDP session that `party` knows.

    Return the rewritten SDP. Its origin is stored in the dialog record for the next time.
    """
    line = _ORIGIN_LINE_PATTERN.search(sdp)
    dialog = None if line is None else tracker.get_dialog(party.dialog_key)
    if line is None or dialog is None:
        return sdp
    sent_line = [line[0]]  # also if the record is not written
    dialog.update(_put_next_origin, party, line, _hash_without_line(sdp, line), sent_line)
    return _replace_line(sdp, line, sent_line[0])


def _put_next_origin(
    dialog: Dialog, party: CallPartyReference, line: re.Match[bytes], sdp_hash: bytes, sent_line: list[bytes]
) -> bool:
    """Store the origin with which a party gets the SDP that has the o= `line`, and put its line into `sent_line`."""
    last = _last_sdp_origin(dialog, party)
    if last is not None and (last.is_rewritten or dialog.has_bridge_state() or dialog.media_move):
        origin = last
        if origin.sdp_hash != sdp_hash:
            origin.version += 1
        origin.sdp_hash = sdp_hash
        origin.is_rewritten = True
    else:
        origin = _SdpOrigin(line, sdp_hash, False)
        if last is None and dialog.media_move and dialog.state == DialogState.CONFIRMED:
            # Another node has sent the party's last SDP, which may have had this version and other ports.
            origin.version += 1
            origin.is_rewritten = True
    sent_line[0] = origin.line() if origin.is_rewritten else line[0]
    return dialog.put_entry(SDP_ORIGINS_FIELD, _party_origin_key(party), origin.encode())


def continue_origin_of(previous_sdp: bytes, sdp: bytes) -> bytes:
    """Return a relay's SDP with the o= line that follows `previous_sdp`, if its own does not.

    A relay starts another o= line when it has lost the session, which the server may not know yet.
    """
    last_line = _ORIGIN_LINE_PATTERN.search(previous_sdp)
    line = _ORIGIN_LINE_PATTERN.search(sdp)
    if last_line is None or line is None:
        return sdp
    following = _SdpOrigin(last_line, b"", False)
    if _replace_line(previous_sdp, last_line, b"") != _replace_line(sdp, line, b""):
        following.version += 1
    is_same_session = line[1] == following.username_and_session_id and line[3] == following.address
    if is_same_session and int(line[2]) >= following.version:
        return sdp
    return _replace_line(sdp, line, following.line())


def guess_relayed_answer(answer: bytes, relayed_offer: bytes) -> bytes:
    """Return an SDP with the o= line that a relay has given an answer, if it has rewritten it at all.

    rtpengine keeps the session ID and the first version, and puts in its own address, as it has in the offer.
    """
    line = _ORIGIN_LINE_PATTERN.search(answer)
    offer_line = _ORIGIN_LINE_PATTERN.search(relayed_offer)
    if line is None or offer_line is None:
        return b""
    return b"".join((answer[: line.start(3)], offer_line[3], answer[line.end() :]))


def is_earlier_version(sdp: bytes, latest_sdp: bytes) -> bool:
    """Return True if `sdp` describes the same session as `latest_sdp`, with a lower version (RFC 3264 §8)."""
    origin, latest = _parse_origin(sdp), _parse_origin(latest_sdp)
    if origin is None or latest is None:
        return False
    return origin.username_and_session_id == latest.username_and_session_id and origin.version < latest.version


def keep_rewriting_sdp_origin(dialog: Dialog, party: CallPartyReference) -> None:
    """Keep rewriting a party's o= lines even after the transfer state of its call has been removed."""
    store_media_relay_sdp_origins(dialog)
    dialog.update_or_retry(_mark_as_rewritten, party)


def _mark_as_rewritten(dialog: Dialog, party: CallPartyReference) -> bool:
    origin = _last_sdp_origin(dialog, party)
    if origin is None:
        return False
    origin.is_rewritten = True
    return dialog.put_entry(SDP_ORIGINS_FIELD, _party_origin_key(party), origin.encode())


def raise_next_sdp_version(dialog: Dialog, party: CallPartyReference) -> None:
    """Give a party's next SDP a higher version even if it seems unchanged, because the party may have another one."""
    store_media_relay_sdp_origins(dialog)
    dialog.update(_forget_sdp_hash, party)


def _forget_sdp_hash(dialog: Dialog, party: CallPartyReference) -> bool:
    origin = _last_sdp_origin(dialog, party)
    if origin is None:
        return False
    origin.sdp_hash = b""
    origin.is_rewritten = True
    return dialog.put_entry(SDP_ORIGINS_FIELD, _party_origin_key(party), origin.encode())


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
    if is_media_anchored(dialog):
        dialog.update(_put_media_relay_origins)


def _put_media_relay_origins(dialog: Dialog) -> bool:
    is_changed = False
    session = load_media_session(dialog)
    for callee in dialog.callees:
        for party in (callee.other, callee) if callee.is_confirmed or dialog.media_move else ():
            name = _party_origin_key(party.reference)
            sent = None if dialog.get_entry(SDP_ORIGINS_FIELD, name) else session.sdp_by_tag.get(party.other.tag)
            origin = None if sent is None else _parse_origin(sent.rewritten_sdp)
            if origin is not None:
                is_changed |= dialog.put_entry(SDP_ORIGINS_FIELD, name, origin.encode())
    return is_changed
