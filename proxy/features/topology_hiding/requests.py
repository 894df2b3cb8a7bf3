"""Topology hiding for incoming requests: restores those sent to a masked Contact.

All later processing sees the request as it would be without topology hiding.
"""

from __future__ import annotations

from functools import partial
from operator import add
from typing import TYPE_CHECKING, Any

import cython

from proxy.core.signing.encryption import opened
from proxy.core.signing.signer import Signer
from proxy.dialog.layout import CONTACT, LEG_CONTACT
from proxy.dialog.record import leg_string, string
from proxy.dialog.topology_hiding import (
    HIDDEN_TEXTS,
    TO_CALLEE,
    TO_CALLER,
    USERS,
    Hidden,
    counted,
    hidden_in,
    with_parameters,
)
from proxy.errors import BadMessage
from proxy.features.topology_hiding.b2bua_tags import (
    CALL_IDS,
    TAGS,
    names_meant,
    party_of,
    replaced_tag,
    ways_shown,
)
from proxy.features.topology_hiding.external_headers import NOBODY, Changes, lines_of, rewritten
from proxy.features.topology_hiding.replaces import named_by, renamed_calls, replacing_there
from proxy.sip.header_ids import REPLACES, ROUTE
from proxy.sip.headers import split_commas
from proxy.sip.message import Message, parse
from proxy.sip.references import shifted
from proxy.sip.uri import Uri, parse_uri

if not cython.compiled:
    from proxy.sip.grammar import holds

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext


def uncovered(worker: WorkerContext, request: Message) -> tuple[Message, Hidden | None] | None:
    """Undo topology hiding on a request to a masked Contact; return None for other requests.

    The result is the restored request and, for an in-dialog request, its hiding state.
    """
    signer = worker.signer
    party = party_of(signer, request.to_tag or replaced_tag(request))
    shown = request.request_uri
    if party is None and not holds(shown, b";th=") and not holds(shown, b".th."):
        is_new = not request.to_tag and request.has(REPLACES)
        return replacing(worker, request) if is_new else None
    uri, ways = parse_uri(with_parameters(shown)), b""
    side, did = uri.param(b"th"), uri.param(b"did")
    if side is None and party is not None:
        side, did, ways = party.side, party.did, TAGS
    if side not in (TO_CALLER, TO_CALLEE) or not worker.identity.is_ours(uri):
        return None
    from_callee = side == TO_CALLER
    found = in_contact(worker, uri)
    if found is not None:
        meant = as_sent(signer, request, ways_shown(found[1], from_callee))
        return restored(signer, meant, side, found[0], found[1])
    # In a spiral, the internal Call-ID may itself be a masked one.
    for names in (ways + CALL_IDS, ways) if from_callee else (ways,):
        meant = as_sent(signer, request, names)
        found = in_record(worker, meant, did, side)
        if found is not None and (not ways or is_bare(uri, found[1])):
            return restored(signer, meant, side, found[0], found[1])
    return replacing(worker, request) if ways and not request.to_tag else None


def replacing(worker: WorkerContext, request: Message) -> tuple[Message, None] | None:
    """Return (INVITE with Replaces translated for its receiver, None), or None if unchanged."""
    message = replacing_there(worker, request)
    return None if message is None else (message, None)


def is_bare(uri: Uri, hidden: Hidden) -> bool:
    """Return True if a URI can be our B2BUA Contact; a non-2xx ACK names the callee instead."""
    return not uri.user or holds(hidden.flags, USERS)


def as_sent(signer: Signer, request: Message, ways: bytes) -> Message:
    """Restore an in-dialog request's internal identifiers; `ways` is as in `names_meant`."""
    if not request.to_tag or not ways:
        return request
    return parse(rewritten(request, names_meant(signer, request, ways)))


def restored(
    signer: Signer, request: Message, side: bytes, contact: bytes, hidden: Hidden
) -> tuple[Message, Hidden | None]:
    """Rebuild a request with the party's real Contact as Request-URI and the full Route."""
    lines, within = b"", None
    if request.to_tag:
        within = hidden
        changes: Changes = dict.fromkeys(lines_of(request, ROUTE))
        if request.method == "NOTIFY":  # its Event id is the REFER's external CSeq
            changes |= shifted(request, partial(add, hidden.shift(side == TO_CALLER)))
        lines = b"Route: " + route_to(hidden, side) + b"\r\n"
    else:
        changes = renamed_calls(signer, request, hidden, side == TO_CALLEE)
    first = b"%b %b SIP/2.0\r\n" % (request.method.encode(), contact)
    data = rewritten(request, changes, lines)
    return parse(first + data[request.first_line_end - request.start :]), within


def in_contact(worker: Any, uri: Uri) -> tuple[bytes, Hidden] | None:
    """Decrypt the real Contact and hiding state from a URI's `thinfo` parameter, or None."""
    text = uri.param(b"thinfo")
    texts = opened(worker.signer, NOBODY, text, True) if text else []
    if len(texts) != 2 + HIDDEN_TEXTS or texts[0] != uri.param(b"th"):
        return None
    return texts[1], Hidden(*texts[2:])


def in_record(
    worker: WorkerContext, request: Message, did: bytes | None, side: bytes
) -> tuple[bytes, Hidden] | None:
    """Return a party's real Contact and the hiding state from the dialog record, or None."""
    if worker.dialogs is None or not did:
        return None
    dialog = worker.dialogs.find(request, did) if request.to_tag else named_by(worker, request, did)
    if dialog is None or dialog.did != did:
        return None
    hidden, is_caller = hidden_in(dialog.payload, dialog.leg), side == TO_CALLER
    if is_caller and request.to_tag and hidden is not None and hidden.is_uncounted():
        dialog.requested(request)  # server-generated requests continue from this CSeq
        dialog.tell(partial(counted, leg=dialog.leg, number=request.cseq))
        hidden = hidden_in(dialog.payload, dialog.leg)
    payload, leg = dialog.payload, dialog.leg
    contact = string(payload, CONTACT) if is_caller else leg_string(payload, leg, LEG_CONTACT)
    return (contact, hidden) if contact and hidden is not None else None


def route_to(hidden: Hidden, side: bytes) -> bytes:
    """Return the Route value that a request to `side` would have without topology hiding."""
    if not hidden.ours:
        raise BadMessage("Topology-hidden Contact without our Route")
    ours, behind = hidden.ours, hidden.to_caller
    if side == TO_CALLEE:
        behind = hidden.to_callee
        if holds(ours, b","):
            ours = b", ".join(reversed(split_commas(ours)))
    return ours + b", " + behind if behind else ours
