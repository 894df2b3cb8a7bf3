"""Topology hiding for responses: restores data from our Via, then hides the responder."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

import cython

from proxy.core.signing.encryption import opened
from proxy.core.signing.signer import Signer
from proxy.dialog.bridge import is_joint
from proxy.dialog.dialog import Dialog
from proxy.dialog.topology_hiding import (
    HIDDEN_TEXTS,
    TO_CALLEE,
    TO_CALLER,
    Hidden,
    contact_here,
    noted,
    parameter_in,
)
from proxy.features.topology_hiding.b2bua_tags import TAGS, names_meant, names_shown
from proxy.features.topology_hiding.call_ids import call_id_shown
from proxy.features.topology_hiding.external_headers import (
    Changes,
    contacts_shown,
    lines_of,
    rewritten,
)
from proxy.features.topology_hiding.outgoing import NEW
from proxy.features.topology_hiding.session_timers import REFRESHING, answer_timed
from proxy.sip.header_ids import CONTACT, RECORD_ROUTE, VIA
from proxy.sip.headers import parse_via, split_commas
from proxy.sip.message import Message, parse

if not cython.compiled:
    from proxy.sip.grammar import cut, holds

if TYPE_CHECKING:
    from proxy.core.relay import Relay

VIA_TEXTS = 4 + HIDDEN_TEXTS


def secrets(worker: Any, response: Message) -> list[bytes] | None:
    """Decrypt the hiding data in a response's top Via; return None if there is none."""
    at = response.via_at
    value = parameter_in(cut(response.data, at[12], at[13]), b";th=")
    texts = opened(worker.signer, response.branch, value, True) if value else []
    return texts if len(texts) == VIA_TEXTS else None


def revealed(worker: Any, response: Message) -> Message:
    """Undo topology hiding on a received response; other responses are returned unchanged."""
    found = secrets(worker, response)
    if found is None:
        return response
    kind, ways, below, hidden = found[0][:1], found[0][1:], found[1], Hidden(*found[4:])
    top = response.first_of(VIA)
    changes = names_meant(worker.signer, response, ways)
    changes[top] = response.value(top) + b"\r\nVia: " + below
    lines = b""
    if kind == NEW and hidden.ours and response.status < 300:
        routes = filter(None, (hidden.ours, hidden.to_caller))
        lines = b"Record-Route: " + b", ".join(routes) + b"\r\n"
    return parse(rewritten(response, changes, lines))


def concealed(
    worker: Any, response: Message, datagram: bytes, dialog: Dialog | None = None
) -> bytes:
    """Apply topology hiding to `datagram`, the upstream form of the unhidden `response`.

    `dialog` is the response's dialog, if it is already open.
    """
    found = secrets(worker, response)
    if found is None:
        return datagram
    kind, hidden = found[0][:1], Hidden(*found[4:])
    message = parse(datagram)
    routes = lines_of(message, RECORD_ROUTE)
    changes: Changes = dict.fromkeys(routes)
    changes |= names_shown(worker.signer, hidden, kind == TO_CALLEE, message)
    lines = b""
    if message.status < 300:
        if dialog is None and hidden.is_tracked:
            dialog = dialog_of(worker, response, hidden, kind == NEW)
        if kind == NEW and hidden.ours:
            hidden = with_callee(hidden, message.values(RECORD_ROUTE))
            if routes and hidden.to_caller:
                changes[routes[0]] = hidden.to_caller
            if message.to_tag and dialog is not None:
                keep(worker.signer, response, hidden, dialog)
        side = TO_CALLER if kind == TO_CALLEE else TO_CALLEE
        changes |= contacts_shown(worker.signer, hidden, side, message)
        # after a transfer, only the responder's leg may have a session timer
        has_timers = hidden.has_timers or (hidden.is_tracked and holds(found[0], TAGS))
        if has_timers and message.status >= 200 and message.cseq_method in REFRESHING:
            timed, lines = answer_timed(worker, dialog, message, found[3], kind != TO_CALLEE)
            changes |= timed
    return rewritten(message, changes, lines)


def dialog_of(worker: Any, response: Message, hidden: Hidden, is_new: bool) -> Dialog | None:
    """Return the tracked dialog that a response belongs to, or None."""
    if worker.dialogs is None:
        return None
    if is_new:
        below = parse_via(response.values(VIA)[1])
        found: Dialog | None = worker.dialogs.of_invite(response, below.branch, hidden.did())
    else:
        found = worker.dialogs.find(response, hidden.did())
        if found is None:  # the request may come from a bridged leg without hiding
            asking = worker.dialogs.find(response)
            found = asking if asking is not None and is_joint(asking.payload) else None
    return found


def refresh(worker: Any, response: Message) -> None:
    """Apply the target refresh of a request that this worker never saw, from its 2xx."""
    found = secrets(worker, response) if 200 <= response.status < 300 else None
    if found is not None and found[2]:
        dialog = dialog_of(worker, response, Hidden(*found[4:]), is_new=False)
        if dialog is not None:
            contact, _, reached = found[2].partition(b" ")
            dialog.refreshed(contact, reached, b"", b"")


def with_callee(hidden: Hidden, routes: list[bytes]) -> Hidden:
    """Return the hiding state with the callee's route set from a response's Record-Route."""
    if len(routes) == 1:
        return Hidden(hidden.flags, hidden.prefix, routes[0], hidden.to_caller, b"")
    end = len(routes) - len(split_commas(hidden.to_caller))
    start = end - len(split_commas(hidden.ours))
    above = routes[:start]
    above.reverse()
    ours, to_callee = b", ".join(routes[start:end]), b", ".join(above)
    return Hidden(hidden.flags, hidden.prefix, ours, hidden.to_caller, to_callee)


def keep(signer: Signer, response: Message, hidden: Hidden, dialog: Dialog) -> None:
    """Store a callee's hiding state (route set and masked Call-ID) in the dialog record."""
    shown = call_id_shown(signer, hidden.prefix, response.call_id, response.from_tag)
    call_id = b"" if shown == response.call_id else shown
    dialog.tell(partial(noted, tag=response.to_tag, hidden=hidden, call_id=call_id))


def answer_shown(relay: Relay, answer: bytes) -> bytes:
    """Translate a local response to a hidden in-dialog request to its sender's identifiers."""
    hidden = relay.hiding
    if hidden is None or not hidden.prefix or not relay.message.to_tag:
        return answer
    message = parse(answer)
    changes = names_shown(relay.worker.signer, hidden, not relay.from_caller, message)
    lines = b""
    if 200 <= message.status < 300 and not message.has(CONTACT):
        side = TO_CALLEE if relay.from_caller else TO_CALLER
        lines = b"Contact: %b\r\n" % contact_here(hidden, side, relay.request_uri)
    return rewritten(message, changes, lines)
