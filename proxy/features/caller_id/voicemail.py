"""Tells a voicemail server whose mailbox a call is for, and why (RFC 5806).

The Request-URI cannot: it has the dialled number, of which a user may have several, and no domain.
"""

from __future__ import annotations

from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.billing.rejection_sources import REJECTED_NO_REGISTERED_PHONE
from proxy.features.auth.known_users import get_number_owner
from proxy.features.caller_id.evidence import account_uri
from proxy.sip.header_ids import DIVERSION
from proxy.sip.headers import contact_uri
from proxy.sip.uri import parse_uri


def name_mailbox(request: ProxyRequest, mailbox: bytes) -> None:
    """Add a Diversion with the AoR `mailbox`, unless the policy has added one, or its owner calls it directly."""
    reason = _find_reason(request)
    is_direct = reason == b"unconditional" and request.forwarded_by is None
    if (is_direct and request.forwarding.authenticated_caller == mailbox) or _has_diversion_to(request, mailbox):
        return
    request.forwarding.header_changes().add_first(
        b"Diversion", b"<%b>;reason=%b;counter=1" % (account_uri(mailbox), reason)
    )


def _has_diversion_to(request: ProxyRequest, mailbox: bytes) -> bool:
    """Return True if the last Diversion was added here, and is not that of the forward which has led to `mailbox`."""
    value = request.forwarding.header_changes().new_header_value(DIVERSION)
    forwarder = request.forwarding.authenticated_caller if request.forwarded_by is None else request.forwarded_by.aor
    if not value or not forwarder or not (diverter := contact_uri(value)):
        return len(value) > 0
    uri = parse_uri(diverter)
    return forwarder == mailbox or get_number_owner(request.worker, uri.user, uri.host) != forwarder


def _find_reason(request: ProxyRequest) -> bytes:
    """Return why the called user's phones have not answered."""
    branches = [] if request.fork is None else request.fork.branches[request.branch_count_before_last_relay :]
    branches = [branch for branch in branches if branch.target.forward is None] or branches  # the mobile counts last
    if request.rejected_by == REJECTED_NO_REGISTERED_PHONE and not branches:
        return b"unavailable"
    if any(branch.status in (486, 600, 603) for branch in branches):
        return b"user-busy"
    if any(branch.ringing_since for branch in branches):
        return b"no-answer"
    return b"unavailable" if branches else b"unconditional"
