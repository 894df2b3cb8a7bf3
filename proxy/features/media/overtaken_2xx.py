"""Recognises a 2xx that is retransmitted after a later offer has been answered, because its ACK was lost.

The media relay would take its outdated SDP for a new one. The dialog record lists the transactions of the latest
exchanges by a hash of their Via branch, because CSeq numbers differ between the legs.
"""

from __future__ import annotations

from typing import Final
from zlib import crc32

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import SDP_EXCHANGES_FIELD
from proxy.features.media.sdp_origin import is_earlier_version
from proxy.features.media.session import MediaSession
from proxy.sip.message import Message

_MAX_EXCHANGES: Final = 6


def note_exchange(dialog: Dialog, response: Message) -> None:
    """List the transaction of an in-dialog 2xx with SDP, with the next write of the dialog record."""
    exchanges = dialog.get_optional_field(SDP_EXCHANGES_FIELD).split()
    if (name := _name_transaction(response)) not in exchanges:
        dialog.queue_optional_field_for_next_write(SDP_EXCHANGES_FIELD, b" ".join([*exchanges, name][-_MAX_EXCHANGES:]))


def is_overtaken_2xx(dialog: Dialog, session: MediaSession, message: Message, sdp: bytes) -> bool:
    """Return True if a message is such a 2xx. Call this only while the session awaits no answer."""
    if message.method != "INVITE" or message.status < 200 or not session.offerer_tag or not dialog.answered_ms:
        return False
    exchanges = dialog.get_optional_field(SDP_EXCHANGES_FIELD).split()
    is_initial = bool(exchanges) and session.has_branch(message.branch)
    is_overtaken = message.to_tag in session.sdp_by_tag and (is_initial or _name_transaction(message) in exchanges[:-1])
    # A transfer may repeat a stored step, and this server's own responses in a parked call all have the same branch.
    if is_overtaken and not (dialog.transfer_state or dialog.parking_state):
        return True
    return is_earlier_version(sdp, session.sdp_from(message.to_tag))


def _name_transaction(response: Message) -> bytes:
    return b"%x" % crc32(response.branch)
