"""Requests of hidden calls as they go out: they show our Via and Contact alone.

Until then the proxy sees the message that there would be if nothing was hidden. So routes, records,
cookies and whatever policies do are the same for all calls.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import cython

from proxy.core.relay import Relay
from proxy.core.signing.encryption import sealed
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import AT_FLAGS, AT_LEGS, HEAD, JOINT
from proxy.dialog.nat import sender_reached_at
from proxy.dialog.record import key_of
from proxy.dialog.route_set import target_of
from proxy.dialog.topology_hiding import (
    TO_CALLEE,
    TO_CALLER,
    TRACKED,
    Hidden,
    hidden_in,
    nameless,
)
from proxy.features.topology_hiding.b2bua_tags import names_shown, ways_shown
from proxy.features.topology_hiding.external_headers import (
    Changes,
    contacts_shown,
    lines_of,
    rewritten,
)
from proxy.features.topology_hiding.session_timers import REFRESHING, request_timed, wanted
from proxy.sip.header_ids import RECORD_ROUTE, VIA
from proxy.sip.message import Message, parse

if not cython.compiled:
    from proxy.shm.words import get_u32
    from proxy.sip.grammar import holds

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext
    from proxy.registrar.lookup import Target
    from proxy.sip.address import Address


NEW = b"n"  # the request that sets a dialog up, or belongs to none


def build_hidden(relay: Relay, target: Target, branch: bytes, listener: int, breadth: int) -> bytes:
    """The datagram of one branch as `Relay.build` makes it, without what nobody is to see there.

    That travels in our Via, and comes back with the answer.
    """
    hidden = relay.hiding
    assert hidden is not None
    relay.hiding = None
    try:
        message = parse(relay.build(target, branch, listener, breadth))
    finally:
        relay.hiding = hidden
    signer, came, dialog = relay.worker.signer, relay.message, relay.dialog
    from_caller = relay.from_caller
    side = TO_CALLER if from_caller else TO_CALLEE  # where its answers go
    kind = side
    if not message.to_tag and message.method != "CANCEL":
        kind = NEW
        hidden = hidden_by(message, hidden, relay)
    elif not from_caller and not hidden.to_callee and not hidden.is_tracked:
        back = way_back(came, relay.source)
        hidden = Hidden(hidden.flags, hidden.prefix, hidden.ours, hidden.to_caller, back)
    vias = lines_of(message, VIA)
    changes: Changes = dict.fromkeys(vias[1:] + lines_of(message, RECORD_ROUTE))
    to_callee, there = from_caller, hidden
    if message.to_tag and dialog is not None:
        to_callee, there = dialog.from_caller, hidden_there(dialog, hidden)
    if message.method != "ACK":  # which nobody answers
        below = b", ".join([message.value(index) for index in vias[1:]])
        asker = whereabouts(relay) if hidden.is_tracked and kind != NEW else b""
        timer = wanted(came, b"uas") if hidden.has_timers else None
        asked = b"" if timer is None else timer.encode()
        texts = [kind + ways_shown(there, to_callee), below, asker, asked, *hidden.texts()]
        secret = sealed(signer, message.branch, texts, True)
        changes[vias[0]] = message.value(vias[0]) + b";th=" + secret
    changes |= names_shown(signer, there, to_callee, message)
    changes |= contacts_shown(signer, there, TO_CALLER if to_callee else TO_CALLEE, message)
    lines = b""
    if (hidden.has_timers or there.has_timers) and message.method in REFRESHING:
        timed, lines = request_timed(message, dialog, there, to_callee)
        changes |= timed
    return rewritten(message, changes, lines)


def hidden_there(dialog: Dialog, hidden: Hidden) -> Hidden:
    """What is hidden where a request goes on: after a transfer that may be another call."""
    if not get_u32(dialog.payload, AT_FLAGS) & JOINT or dialog.leg < 0:
        return hidden
    return hidden_in(dialog.payload, dialog.leg) or nameless(hidden)


def hidden_by(request: Message, hidden: Hidden, relay: Relay) -> Hidden:
    """What is hidden with a request that has our Record-Route on top."""
    routes, flags = request.values(RECORD_ROUTE), hidden.flags
    own = 2 if routes and holds(routes[0], b";r2=on") else 1
    if relay.dialog is not None:
        flags += TRACKED
        if hidden.stands_between:
            cseq = relay.message.cseq  # signed when compiled, because it may be 0
            flags += b"%d" % (cseq - 1)
    ours, to_caller = b", ".join(routes[:own]), b", ".join(routes[own:])
    return Hidden(flags, hidden.prefix, ours, to_caller, hidden.to_callee)


def whereabouts(relay: Relay) -> bytes:
    """Where the sender of a request is from now on, if it is accepted, for the call's record."""
    if relay.message.method not in ("INVITE", "UPDATE"):
        return b""
    contact = target_of(relay.message)
    return contact + b" " + sender_reached_at(contact, relay.message, relay.source)


def hidden_before(worker: WorkerContext, request: Message) -> Hidden | None:
    """What was hidden with the INVITE of an ACK or CANCEL, as far as is known; None: nothing."""
    key = key_of(request.call_id, request.from_tag)
    dialog = None if worker.dialogs is None else worker.dialogs.open(key)
    known = None
    if dialog is not None and dialog.payload[AT_LEGS]:
        known = hidden_in(dialog.payload, HEAD)
    if known is None:
        return None
    return Hidden(known.flags, known.prefix, known.ours)


def way_back(request: Message, source: Address) -> bytes:
    """How a callee is reached that was called before anybody knew by which proxies.

    They may say it again; else the last of them knows the way.
    """
    routes = request.values(RECORD_ROUTE)
    if not routes and request.via_count > 1:
        routes = [b"<sip:" + source.reach + b";lr>"]
    return b", ".join(routes)
