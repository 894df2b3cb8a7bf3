"""What a suspended user may still do: call emergency numbers and helplines, be called back, and continue calls."""

from __future__ import annotations

from contextlib import suppress
from typing import Final
from urllib.parse import quote

from proxy.core.request import ServerRequest
from proxy.core.user import User
from proxy.dialog.billing.rejection_sources import REJECTED_BY_AUTHENTICATION
from proxy.errors import BadMessage
from proxy.features.auth.emergency_calls import is_call_to_free_short_code, mark_emergency_call
from proxy.limits import causes
from proxy.sip.headers import contact_uri
from proxy.sip.message import parse

_CALL_BACK_PERIOD_S: Final = 1_800


def admit_suspended_user(request: ServerRequest, sender: User | None = None) -> bool:
    """Return True if a suspended user may send this request; otherwise reject it with 403.

    `sender` is that user, unless the user only forwards or transfers the request.
    """
    message = request.message
    if message.to_tag and request.has_own_route:
        is_allowed = request.method not in ("REFER", "REGISTER")
    else:
        if sender is not None:
            mark_emergency_call(request, sender)
        is_emergency = request.worker.emergency_call_matcher.has_emergency_request_uri(message)
        is_essential = is_emergency or (sender is not None and is_call_to_free_short_code(request, sender))
        is_allowed = is_essential and request.method in ("INVITE", "MESSAGE")
    if not is_allowed:
        request.rejected_by, request.failure_cause = REJECTED_BY_AUTHENTICATION, causes.SUSPENDED_USER
        request.send_response(403, b"Account suspended", b"", b"")
    return is_allowed


def register_for_call_back(request: ServerRequest, user: User) -> None:
    """Bind the Contact of an emergency INVITE to its suspended user, as a REGISTER on the same flow would."""
    worker, invite = request.worker, request.message
    address = b"<sip:%s@%s>" % (quote(user.name, safe="+*").encode(), user.domain)
    with suppress(BadMessage):  # the emergency call goes ahead anyway
        lines = [
            b"REGISTER sip:%s SIP/2.0" % user.domain,
            *(b"Via: " + value for value in invite.named(b"Via")),
            *(b"Path: " + value for value in invite.named(b"Record-Route")),
            *(b"Contact: <%s>" % contact_uri(value) for value in invite.named(b"Contact")[:1]),
            b"From: %s;tag=sos\r\nTo: %s" % (address, address),
            b"Call-ID: %s\r\nCSeq: %d REGISTER" % (invite.call_id, invite.cseq),
            b"Supported: path\r\nExpires: %d\r\nContent-Length: 0\r\n\r\n" % _CALL_BACK_PERIOD_S,
        ]
        listener = worker.server_identity.listeners[request.listener].hostport_with_uri_params
        worker.registrar.save(parse(b"\r\n".join(lines)), request.source, listener, worker.wall_ms)
        if request.source.flow and worker.open_connection_tables is not None:
            worker.open_connection_tables.mark_flow_as_used_by_registration(request.source.flow)
