"""Directed call pickup: the implementation of `request.pick_up()`.

An early dialog can be replaced only at the UA that initiated it (RFC 3891 §3). If the caller is a
registered phone, the pickup INVITE is sent to it with Replaces; that phone cancels its call and
accepts the new one.

A carrier would reject that, and a transferee did not initiate the ringing call. In those cases the
phone that picks up must support Replaces: its own call gets a 180, and it then receives the
caller's INVITE, which replaces that call.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from proxy.constants import INTERNAL_LISTENER, RING_TOO_MESSAGE
from proxy.core.context import WorkerContext
from proxy.core.proxy_request import is_colleague
from proxy.core.targets import target_reached
from proxy.core.user import User
from proxy.dialog.bridge import is_there
from proxy.dialog.decoded import DialogRecord
from proxy.dialog.layout import AT_STATE
from proxy.dialog.nat import caller_reached_at
from proxy.dialog.route_set import target_of
from proxy.dialog.states import DialogState
from proxy.dialog.topology_hiding import hidden_with
from proxy.features.auth.sender import authenticate, needs_authentication
from proxy.features.toll_fraud.destinations import is_trusted
from proxy.features.toll_fraud.protected import host_in
from proxy.features.topology_hiding.b2bua_tags import call_shown
from proxy.features.uac.dialog_requests import invites_of
from proxy.registrar.layout import REFERRED
from proxy.registrar.lookup import Target
from proxy.shm.table import Table
from proxy.sip.header_ids import RECORD_ROUTE
from proxy.sip.uri import parse_uri, uri_with
from proxy.subscriptions.user_calls import UserCalls, place_of

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest

RECORDS: Final = 5_000  # dialog records scanned before yielding to the event loop
BREATH_S: Final = 0.1
TAKEN_S: Final = 5.0  # a phone that supports Replaces has cancelled its own call by then
REPLACING: Final = b"Replaces: %b;to-tag=%b;from-tag=%b;early-only\r\nRequire: replaces\r\n"


async def pick_up(request: ProxyRequest, user: bytes, strangers: bool) -> bool:
    """Connect an INVITE's sender to the call ringing at `user`; False if none is ringing."""
    worker = request.worker
    if worker.dialogs is None:
        return False
    taker = await authenticate(request) if needs_authentication(request) else None
    if is_refused(request, taker, strangers):
        return True
    domains = worker.registrar.rules.domains
    calls = UserCalls(worker.dialogs.store.table, worker.registrar.table, domains)
    await read_ringing(request, calls, worker.dialogs.store.table)
    aor = domains.aor(parse_uri(uri_with(request.uri, user, None, None)))
    found = next(iter(calls.of(aor, calls.places(aor, worker.wall))), None)
    if found is None or found.leg is None or not found.rings:
        return False
    call, caller = found.call, found.call.caller
    phone = phone_at(worker, call.from_uri, caller.contact) if is_there(call, True) else None
    if phone is None:
        await take_from_outside(request, call, b"sip:" + taker.aor if taker else b"")
        return True
    name = b"%b;to-tag=%b;from-tag=%b;early-only" % (call.call_id, caller.tag, found.leg.tag)
    hidden = hidden_with(call, found.leg)
    if hidden is not None:
        name = call_shown(worker.signer, hidden, False, name)
    request.add_header(b"Replaces", name)
    request.add_header(b"Require", b"replaces")  # a phone without Replaces support would just ring
    request.relay([phone])
    return True


def is_refused(request: ProxyRequest, taker: User | None, strangers: bool) -> bool:
    """Return True, after rejecting the request, if its sender may not pick up calls."""
    if needs_authentication(request) and taker is None:
        return True
    if strangers or may_take(request, taker):
        return False
    request.reply(403)
    return True


def may_take(request: ProxyRequest, taker: User | None) -> bool:
    """Return True if the user picking up belongs to the called domain, even if anonymous."""
    if taker is None or request.is_from_colleague:
        return request.is_from_colleague
    domains = request.worker.registrar.rules.domains
    home = domains.home_of(request.uri.host) or b""
    return is_colleague(request.worker, parse_uri(b"sip:" + taker.aor), home)


async def read_ringing(request: ProxyRequest, calls: UserCalls, table: Table) -> None:
    """Load all early dialogs into `calls`, scanning the table in chunks."""
    cursor = 0
    while True:
        records, cursor = table.scan(cursor, RECORDS)
        for key, payload in records:
            if payload[AT_STATE] == DialogState.EARLY:
                calls.read(key, payload)
        if cursor == 0:
            return
        await request.pause(BREATH_S)


def phone_at(worker: WorkerContext, user: bytes, contact: bytes) -> Target | None:
    """Return the user's registered binding that has this Contact, or None."""
    phones = worker.registrar.phones_of(parse_uri(user), "", worker.wall)
    return next((phone for phone in phones if place_of(phone.uri) == place_of(contact)), None)


async def take_from_outside(request: ProxyRequest, call: DialogRecord, user: bytes) -> None:
    """Pick up an external call: fork its INVITE to the pickup phone, with Replaces."""
    message, worker = request.message, request.worker
    if not request.hold():
        return
    here = worker.identity.named(request.listener, b"")
    lines = [b"Contact: <sip:%b@%b>\r\n" % (request.uri.user, here)]
    lines += [b"Record-Route: %b\r\n" % each for each in message.values(RECORD_ROUTE)]
    request.reply(180, headers=b"".join(lines))
    tag = worker.signer.own_tag(message)
    replacing = REPLACING % (message.call_id, message.from_tag, tag)
    contact = target_of(message)
    reached = caller_reached_at(message, request.source)
    if not reached and is_trusted(worker, request.source):  # a PBX may be called at its address
        reached = request.source.reach if host_in(contact) == request.source.host else b""
    await request.pause(BREATH_S)  # the phone must have its early dialog before it is replaced
    # The message is routed to the call's worker by Call-ID, like a datagram (R3).
    socket = worker.identity.listeners[request.listener].reach
    told = [socket, b"Call-ID: " + call.call_id, b"", call.key, user or message.from_uri]
    told += [contact, reached, replacing]
    data = RING_TOO_MESSAGE.to_bytes(1, "little") + b"\r\n".join(told)
    if worker.hand_over is None or not worker.hand_over(INTERNAL_LISTENER, b"", data):
        ring_too(worker, data[1:])
    await request.pause(TAKEN_S)
    request.reply(480)  # no effect if the phone has cancelled its call


def ring_too(worker: WorkerContext, data: bytes) -> None:
    """Add a branch for the pickup phone to a ringing INVITE of this worker."""
    socket, _, _, key, user, contact, reached, replacing = data.split(b"\r\n", 7)
    target = phone_at(worker, user, contact)
    if target is None:
        target = target_reached(contact, reached, socket)
        target.provenance = 0 if reached else REFERRED
    target.headers = replacing
    for invite in invites_of(worker, key):
        context = invite.context
        if context is not None and context.open and not context.cancelled:
            context.start_one(target, worker.now)
