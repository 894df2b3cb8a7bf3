"""Voice quality reports from phones (RFC 6035): `request.take_report()`.

A phone sends its report after the call, as a PUBLISH for `vq-rtcpxr`. It describes the audio
received from the other party, and identifies the call by both tags, which only the parties know.
"""

from __future__ import annotations

import re
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.core.signing.signer import Signer
from proxy.dialog.decoded import DialogRecord
from proxy.dialog.layout import SEALED
from proxy.dialog.record import find_leg, key_of
from proxy.dialog.tracker import Tracker
from proxy.features.blf.subscribe import event_of, seconds_wanted
from proxy.features.media.quality import Found, with_found
from proxy.features.topology_hiding.b2bua_tags import tag_meant
from proxy.features.topology_hiding.call_ids import call_id_meant
from proxy.sip.message import Message

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest

CALL: Final = re.compile(rb"^DialogID *[:=] *([^;\s]+);to-tag=([^;\s]+);from-tag=([^;\s]+)", re.M)
FIGURE: Final = re.compile(rb"\b(NLR|IAJ|MOSLQ)=(\d{1,5}(?:\.\d{1,3})?)\b")
NAMES: Final = {b"NLR": "lost_percent", b"IAJ": "jitter_ms", b"MOSLQ": "mos"}


def take_report(request: ProxyRequest) -> bool:
    """Store a `vq-rtcpxr` PUBLISH in the call's record and reply 200; False for other requests."""
    message = request.message
    if request.method != "PUBLISH" or event_of(message) != b"vq-rtcpxr":
        return False
    tracker = request.worker.dialogs
    if tracker is not None:
        note(tracker, request.worker.signer, message)
    tag = request.worker.signer.own_tag(message)
    lines = b"SIP-ETag: %b\r\nExpires: %d\r\n" % (tag, seconds_wanted(message))
    request.reply(200, headers=lines)
    return True


def note(tracker: Tracker, signer: Signer, message: Message) -> None:
    """Add a quality report to its call's dialog record, unless the CDR is already written."""
    named, found = CALL.search(message.body), figures_of(message.body)
    if named is None or not found:
        return
    call_id = call_id_meant(signer, named[1])
    one, other = (tag_meant(signer, tag) for tag in named.groups()[1:])
    for caller, callee in ((other, one), (one, other)):  # some phones swap the tags
        dialog = tracker.open(key_of(call_id, caller))
        if dialog is not None and find_leg(dialog.payload, callee) >= 0:
            dialog.change(partial(hear, reporter=user_in(message.from_uri), found=found))
            return


def figures_of(report: bytes) -> Found:
    """Extract loss, jitter and MOS from the LocalMetrics section of a report."""
    received = report.partition(b"LocalMetrics")[2].partition(b"RemoteMetrics")[0]
    found: Found = {NAMES[name]: float(value) for name, value in FIGURE.findall(received)}
    if not 1 <= found.get("mos", 1) <= 5:  # MOS is unavailable
        del found["mos"]
    return found


def hear(record: DialogRecord, reporter: bytes, found: Found) -> bool:
    """Store a report's metrics under the other party, whose audio they describe."""
    if record.flags & SEALED:
        return False
    heard = "callee" if user_in(record.from_uri) == reporter else "caller"
    record.heard = with_found(record.heard, {heard: found})
    return True


def user_in(uri: bytes) -> bytes:
    """Return the user part of a URI, which may be truncated after it."""
    return uri.partition(b":")[2].partition(b"@")[0]
