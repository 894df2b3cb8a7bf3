"""Passes the caller's side of a failed call to the `FailedCallRecorder`. Each `Branch` notes its own messages."""

from __future__ import annotations

from typing import TYPE_CHECKING

from proxy.constants import LISTENER_ID_FOR_OWN_REQUESTS
from proxy.core.privacy import is_trusted_address
from proxy.dialog.encoding.optional_fields import CALLEES_FIELD
from proxy.tracing.failed_calls import FailedCallRecorder, Transmission

if TYPE_CHECKING:
    from proxy.core.fork import Fork
    from proxy.core.request import ServerRequest


def note_cancel(invite: ServerRequest, cancel: ServerRequest) -> None:
    """Note the CANCEL of an initial INVITE."""
    worker = invite.worker
    recorder = worker.features.get(FailedCallRecorder)
    if recorder is not None and not invite.in_dialog and not invite.cancelled and not invite.final_status:
        received = worker.wall_ms, cancel.listener, cancel.source.hostport, False, cancel.datagram
        for message in (*_list_open_invites(invite.fork), received):
            recorder.note(invite.message.call_id, message)


def keep_failed_call(request: ServerRequest, fork: Fork | None, response: bytes) -> None:
    """Store the messages of an initial INVITE that has got the failure `response`, unless its sender has too many."""
    worker, call_id, dialog = request.worker, request.message.call_id, request.forwarding.dialog
    recorder = worker.features.get(FailedCallRecorder)
    if recorder is None:
        return
    noted = recorder.pop_messages(call_id)
    if worker.load_shedder.shed_fraction:
        return
    caller = request.forwarding.authenticated_caller or (request.forwarded_by.aor if request.forwarded_by else b"")
    callees = [] if dialog is None else dialog.get_optional_field(CALLEES_FIELD).splitlines()
    sender = caller or _name_trusted_sender(request, callees)
    if not recorder.admit(sender, worker.wall_ms):
        return
    messages = noted + _list_open_invites(fork)
    if request.listener != LISTENER_ID_FOR_OWN_REQUESTS:
        received_ms = min([worker.wall_ms if dialog is None else dialog.created_ms, *(each[0] for each in messages)])
        messages.insert(0, (received_ms, request.listener, request.source.hostport, False, request.datagram))
        messages.append((worker.wall_ms, request.listener, request.reply_address().hostport, True, response))
    recorder.keep(call_id, bool(sender), (caller, *callees), messages)


def _name_trusted_sender(request: ServerRequest, callees: list[bytes]) -> bytes:
    """Return whose limit applies to a gateway's call, so that a flood to one user spares the others. Otherwise b""."""
    if not is_trusted_address(request.worker, request.source):
        return b""
    return b"to " + callees[0] if callees else request.source.host


def _list_open_invites(fork: Fork | None) -> list[Transmission]:
    """Return the INVITEs that have no final response. The others were noted with it."""
    invites = []
    for branch in () if fork is None else fork.list_branches_of_call():
        client = branch.client_transaction
        if client is not None and client.datagram.startswith(b"INVITE "):
            invites.append((branch.sent_at_ms, client.listener, client.address.hostport, True, client.datagram))
    return invites
