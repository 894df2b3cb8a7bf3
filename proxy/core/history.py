"""History events for rejected registrations and for rejected or failed untracked calls.

Binding changes are recorded by the registrar, and the end of tracked calls by the timekeeper.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from proxy.core.privacy import is_nobody
from proxy.core.reject_reasons import Told, failure
from proxy.dialog.ended_call import address_in
from proxy.shm.history import Event, EventKind
from proxy.sip.uri import parse_uri

if TYPE_CHECKING:
    from proxy.core.request import ServerRequest


def refused(request: ServerRequest, told: Told, status: int) -> None:
    """Add a rejected REGISTER or untracked INVITE to the history."""
    log = request.worker.log
    if not log.remembers or request.method not in ("INVITE", "REGISTER"):
        return
    message = request.message
    is_call = request.method == "INVITE"
    account, who = request.relaying.account, message.from_uri if is_call else message.to_uri
    is_hidden = is_call and account and is_nobody(parse_uri(who))
    log.keep(
        Event(
            EventKind.CALL if is_call else EventKind.REFUSED,
            request.worker.wall_ms,
            account if is_hidden else address_in(who),
            address_in(message.to_uri) if is_call else b"",
            request.source.hostport,
            message.call_id if is_call else b"",
            told.get(b"refuser", b""),
            told.get(b"phrase", b""),
            told.get(b"gateways", b""),
            told.get(b"number", b""),
            status,
        )
    )


def failed(request: ServerRequest) -> None:
    """Add an untracked call to the history when its best failure is forwarded upstream."""
    context = request.context
    if context is None or not context.branches:
        return
    told = {} if request.cancelled else failure(request.relaying, context.chosen())
    refused(request, told, context.best_status())
