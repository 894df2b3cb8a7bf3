"""What a suspended user may still do: make emergency calls, and continue or end established calls."""

from __future__ import annotations

from proxy.core.request import ServerRequest
from proxy.dialog.rejection_sources import REJECTED_BY_AUTHENTICATION
from proxy.limits import causes


def admit_suspended_user(request: ServerRequest) -> bool:
    """Return True if a suspended user may send this request; otherwise reject it with 403."""
    message = request.message
    if message.to_tag and request.has_own_route:
        is_allowed = request.method not in ("REFER", "REGISTER")
    else:
        is_emergency = request.worker.emergency_call_matcher.has_emergency_request_uri(message)
        is_allowed = is_emergency and request.method in ("INVITE", "MESSAGE")
    if not is_allowed:
        request.rejected_by, request.failure_cause = REJECTED_BY_AUTHENTICATION, causes.SUSPENDED_USER
        request.send_response(403, b"Account suspended", b"", b"")
    return is_allowed
