"""Topology hiding for outgoing requests, which show only this server's Via and Contact.

Up to this last step the proxy works on the unhidden message, so routing, dialog records, cookies
and policies behave the same for all calls.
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


NEW = b"n"  # an initial or out-of-dialog request


def build_hidden(relay: Relay, target: Target, branch: bytes, listener: int, breadth: int) -> bytes:
    """Build a branch's request like `Relay.build`, then remove the topology information.

    The removed data is encrypted into our Via and comes back in the response.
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
    side = TO_CALLER if from_caller else TO_CALLEE  # the direction of its responses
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
    if message.method != "ACK":  # an ACK gets no response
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
    """Return the hiding state of the outgoing leg, which after a transfer is another dialog."""
    if not get_u32(dialog.payload, AT_FLAGS) & JOINT or dialog.leg < 0:
        return hidden
    return hidden_in(dialog.payload, dialog.leg) or nameless(hidden)


def hidden_by(request: Message, hidden: Hidden, relay: Relay) -> Hidden:
    """Build the hiding state from an initial request that has our Record-Route on top."""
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
    """Return the Contact and real address that an INVITE or UPDATE sets if it is accepted."""
    if relay.message.method not in ("INVITE", "UPDATE"):
        return b""
    contact = target_of(relay.message)
    return contact + b" " + sender_reached_at(contact, relay.message, relay.source)


def hidden_before(worker: WorkerContext, request: Message) -> Hidden | None:
    """Return the hiding state of the INVITE behind an ACK or CANCEL; None if not hidden."""
    key = key_of(request.call_id, request.from_tag)
    dialog = None if worker.dialogs is None else worker.dialogs.open(key)
    known = None
    if dialog is not None and dialog.payload[AT_LEGS]:
        known = hidden_in(dialog.payload, HEAD)
    if known is None:
        return None
    return Hidden(known.flags, known.prefix, known.ours)


def way_back(request: Message, source: Address) -> bytes:
    """Derive the route set to the callee from its request, when none was stored.

    Record-Route is used if the proxies repeat it; otherwise the previous hop is the route.
    """
    routes = request.values(RECORD_ROUTE)
    if not routes and request.via_count > 1:
        routes = [b"<sip:" + source.reach + b";lr>"]
    return b", ".join(routes)
