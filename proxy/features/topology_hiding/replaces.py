"""Topology hiding for Replaces, Join and Target-Dialog in out-of-dialog requests.

The sender may know the dialog by another Call-ID and other tags than the receiver does.
"""

from __future__ import annotations

from typing import Final

from proxy.core.context import WorkerContext
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.dialog.dialog import Dialog
from proxy.dialog.record import dialog_key
from proxy.dialog.topology_hiding import TopologyHidingState, read_hiding_state
from proxy.features.topology_hiding.b2bua_tags import decrypt_dialog_ids_in_header, encrypt_dialog_ids_in_header
from proxy.features.topology_hiding.external_headers import rewrite_message
from proxy.sip.header_ids import REPLACES
from proxy.sip.message import Message, parse
from proxy.sip.references import DIALOG_TAG_PARAM_PATTERN, split_replaces_value

_HEADERS_REFERENCING_A_DIALOG: Final = (b"Replaces", b"Target-Dialog", b"Join")


def find_referenced_dialog(worker: WorkerContext, request: Message, dialog_id: bytes) -> Dialog | None:
    """Return the dialog that a request's Replaces, Join or Target-Dialog header refers to, or None.
    The dialog must have the ID `dialog_id`, which this proxy assigned to it.
    """
    if worker.dialog_tracker is None:
        return None
    for index in _indexes_of_headers_naming_a_dialog(request):
        call_id, _, tag_params = decrypt_dialog_ids_in_header(
            worker.branch_and_route_signer, request.value(index)
        ).partition(b";")
        tags = [match[3] for match in DIALOG_TAG_PARAM_PATTERN.finditer(tag_params)]
        for tag in tags:
            for key in (dialog_key(call_id, tag), dialog_key(call_id, tag) + b"\0" + dialog_id):
                dialog = worker.dialog_tracker.get_dialog(key)
                if dialog is None or dialog.did != dialog_id:
                    continue
                if any(dialog.select_sender(leg_tag, True) for leg_tag in tags):
                    return dialog
    return None


def translate_dialog_reference_headers(
    signer: BranchAndRouteSigner, request: Message, hiding_state: TopologyHidingState, to_callee: bool
) -> dict[int, bytes | None]:
    """Return the header changes that translate a request's Replaces, Join and Target-Dialog to the
    Call-ID and tags that its recipient knows.
    """
    changes: dict[int, bytes | None] = {}
    for index in _indexes_of_headers_naming_a_dialog(request):
        received = request.value(index)
        external_value = encrypt_dialog_ids_in_header(
            signer, hiding_state, to_callee, decrypt_dialog_ids_in_header(signer, received)
        )
        if external_value != received:
            changes[index] = external_value
    return changes


def translate_replaces(worker: WorkerContext, request: Message) -> Message | None:
    """Translate the Replaces header of an INVITE for topology hiding. Return the INVITE with the
    Call-ID and tags by which its recipient knows the replaced dialog, or None if the header needs
    no change.
    """
    if worker.dialog_tracker is None:
        return None
    index = request.first_header_index(REPLACES)
    received = request.value(index)
    external_value = internal_value = decrypt_dialog_ids_in_header(worker.branch_and_route_signer, received)
    call_id, to_tag, from_tag = split_replaces_value(internal_value)
    party = worker.dialog_tracker.find_party_by_tags(call_id, to_tag, from_tag)
    if party is not None and (hiding_state := read_hiding_state(party)) is not None:
        external_value = encrypt_dialog_ids_in_header(
            worker.branch_and_route_signer, hiding_state, not party.is_caller, internal_value
        )
    return None if external_value == received else parse(rewrite_message(request, {index: external_value}))


def _indexes_of_headers_naming_a_dialog(request: Message) -> list[int]:
    """Return the indexes of all Replaces, Target-Dialog and Join lines."""
    return [index for name in _HEADERS_REFERENCING_A_DIALOG for index in request.header_indexes_by_name(name)]
