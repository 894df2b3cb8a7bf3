"""Collection of the voice quality reports that phones publish (RFC 6035), for `request.accept_quality_report()`.

A phone sends its report after the call, as a PUBLISH for `vq-rtcpxr`. It describes the audio
received from the other party, and identifies the call by both tags, which only the parties know.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from proxy.core.forwarding import ForwardingState
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import FLAG_CDR_WRITE_STARTED
from proxy.dialog.tracker import DialogTracker
from proxy.features.blf.subscribe import event_package, requested_expires
from proxy.features.media.quality import CallQualityStatsDict, merge_quality_stats
from proxy.features.topology_hiding.b2bua_tags import decrypt_tag
from proxy.features.topology_hiding.call_ids import internal_call_id

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest

_DIALOG_ID_PATTERN: Final = re.compile(rb"^DialogID *[:=] *([^;\s]+);to-tag=([^;\s]+);from-tag=([^;\s]+)", re.M)
_RTCP_XR_PARAM_PATTERN: Final = re.compile(rb"\b(NLR|IAJ|MOSLQ)=(\d{1,5}(?:\.\d{1,3})?)\b")
_STAT_NAME_BY_RTCP_XR_PARAM: Final = {b"NLR": "lost_percent", b"IAJ": "jitter_ms", b"MOSLQ": "mos"}


def accept_quality_report(request: ProxyRequest) -> bool:
    """Store a `vq-rtcpxr` PUBLISH in the call's record and reply 200; False for other requests."""
    message = request.message
    if request.method != "PUBLISH" or event_package(message) != b"vq-rtcpxr":
        return False
    tracker = request.worker.dialog_tracker
    if tracker is not None:
        _store_quality_report(tracker, request.forwarding)
    tag = request.worker.branch_and_route_signer.local_to_tag(message)
    lines = b"SIP-ETag: %b\r\nExpires: %d\r\n" % (tag, requested_expires(message))
    request.reply(200, headers=lines)
    return True


def _store_quality_report(tracker: DialogTracker, forwarding: ForwardingState) -> None:
    """Add a quality report to its call's dialog record, unless the CDR is already written."""
    signer, message = forwarding.worker.branch_and_route_signer, forwarding.message
    match, metrics = _DIALOG_ID_PATTERN.search(message.body), _parse_local_metrics(message.body)
    if match is None or not metrics:
        return
    call_id = internal_call_id(signer, match[1])
    first_tag, second_tag = (decrypt_tag(signer, tag) for tag in match.groups()[1:])
    if (party := tracker.find_party_by_tags(call_id, first_tag, second_tag)) is not None:
        party.dialog.update(_add_reported_quality, _is_from_caller(forwarding, party.dialog), metrics)


def _is_from_caller(forwarding: ForwardingState, record: Dialog) -> bool:
    """Return True if a report comes from the caller of its call, whose From was anonymous if it withheld its number."""
    if forwarding.authenticated_caller and record.account:
        return forwarding.authenticated_caller == record.account
    reporter = _uri_user_part(forwarding.message.from_uri)
    if reporter in (_uri_user_part(record.from_uri), record.account.rpartition(b"@")[0] or None):
        return True
    is_direct = forwarding.message.via_count == 1  # behind an edge proxy, both parties have the same source
    return is_direct and record.source.partition(b";")[0] == forwarding.source.hostport


def _parse_local_metrics(report: bytes) -> CallQualityStatsDict:
    """Extract loss, jitter and MOS from the LocalMetrics section of a report."""
    received = report.partition(b"LocalMetrics")[2].partition(b"RemoteMetrics")[0]
    metrics: CallQualityStatsDict = {
        _STAT_NAME_BY_RTCP_XR_PARAM[name]: float(value) for name, value in _RTCP_XR_PARAM_PATTERN.findall(received)
    }
    if not 1 <= metrics.get("mos", 1) <= 5:  # MOS is unavailable
        del metrics["mos"]
    return metrics


def _add_reported_quality(record: Dialog, is_from_caller: bool, new_stats: CallQualityStatsDict) -> bool:
    """Store the metrics of a phone's voice quality report in the call's dialog record.

    They describe the audio that the reporting phone received, so they are stored under the party
    that sent that audio. Return False if the CDR is already being written.
    """
    if record.flags & FLAG_CDR_WRITE_STARTED:
        return False
    party = "callee" if is_from_caller else "caller"
    record.media_stats = merge_quality_stats(record.media_stats, {party: new_stats})
    return True


def _uri_user_part(uri: bytes) -> bytes:
    """Return the user part of a URI. The URI need not be complete: the "@" and the host may be missing."""
    return uri.partition(b":")[2].partition(b"@")[0]
