"""Topology hiding for Replaces, Join and Target-Dialog in out-of-dialog requests.

The sender may know the dialog by another Call-ID and other tags than the receiver does.
"""

from __future__ import annotations

from typing import Any, Final

from proxy.core.signing.signer import Signer
from proxy.dialog.dialog import Dialog
from proxy.dialog.record import find_leg, key_of
from proxy.dialog.topology_hiding import Hidden, hidden_with
from proxy.features.topology_hiding.b2bua_tags import call_meant, call_shown
from proxy.features.topology_hiding.external_headers import rewritten
from proxy.sip.header_ids import REPLACES
from proxy.sip.message import Message, parse
from proxy.sip.references import NAMED, parts_of_name

NAMING: Final = (b"Replaces", b"Target-Dialog", b"Join")


def named_by(worker: Any, request: Message, did: bytes) -> Dialog | None:
    """Return the dialog with this `did` that Replaces, Join or Target-Dialog refers to."""
    for index in naming_lines(request):
        call_id, _, named = call_meant(worker.signer, request.value(index)).partition(b";")
        tags = [found[3] for found in NAMED.finditer(named)]
        for tag in tags:
            for key in (key_of(call_id, tag), key_of(call_id, tag) + b"\0" + did):
                dialog: Dialog | None = worker.dialogs.open(key)
                if dialog is None or dialog.did != did:
                    continue
                legs = [find_leg(dialog.payload, other) for other in tags]
                dialog.leg = max(legs)
                if dialog.leg >= 0:
                    return dialog
    return None


def renamed_calls(
    signer: Signer, request: Message, hidden: Hidden, to_callee: bool
) -> dict[int, bytes | None]:
    """Return the changes that translate a request's dialog references for its receiver."""
    changes: dict[int, bytes | None] = {}
    for index in naming_lines(request):
        written = request.value(index)
        shown = call_shown(signer, hidden, to_callee, call_meant(signer, written))
        if shown != written:
            changes[index] = shown
    return changes


def replacing_there(worker: Any, request: Message) -> Message | None:
    """Return an INVITE with its Replaces header translated for the receiver.

    Return None if the header needs no change.
    """
    if worker.dialogs is None:
        return None
    index = request.first_of(REPLACES)
    written = request.value(index)
    shown = meant = call_meant(worker.signer, written)
    call_id, own, other = parts_of_name(meant)
    for caller, callee in ((other, own), (own, other)):
        dialog = worker.dialogs.open(key_of(call_id, caller))
        record = None if dialog is None else dialog.record()
        leg = None if record is None else record.callee(callee)
        hidden = None if record is None or leg is None else hidden_with(record, leg)
        if hidden is not None:
            shown = call_shown(worker.signer, hidden, callee == own, meant)
    return None if shown == written else parse(rewritten(request, {index: shown}))


def naming_lines(request: Message) -> list[int]:
    """Return the indexes of all Replaces, Target-Dialog and Join lines."""
    return [index for name in NAMING for index in request.lines_named(name)]
