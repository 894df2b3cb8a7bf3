"""Topology hiding for dialog references: Replaces, also within Refer-To, Join and Target-Dialog.

The sender may know the dialog by another Call-ID and other tags than the receiver does.
"""

from __future__ import annotations

import re
from typing import Any, Final
from urllib.parse import quote, unquote_to_bytes

from proxy.constants import SIP_PORT
from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import Feature
from proxy.core.request import ServerRequest
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.record import dialog_key, displaced_dialog_key
from proxy.dialog.feature_state.topology_hiding import (
    DIRECTION_TO_CALLEE,
    TopologyHidingState,
    move_user_part_to_parameters,
    read_hiding_state,
)
from proxy.dialog.view import Party
from proxy.features.topology_hiding.b2bua_tags import decrypt_dialog_ids_in_header, encrypt_dialog_ids_in_header
from proxy.features.topology_hiding.external_headers import read_masked_contact, rewrite_message
from proxy.registrar.lookup import Target
from proxy.sip.header_ids import REFER_TO, REPLACES
from proxy.sip.headers import contact_uri
from proxy.sip.message import Message, parse
from proxy.sip.references import DIALOG_TAG_PARAM_PATTERN
from proxy.sip.uri import parse_uri

_HEADERS_REFERENCING_A_DIALOG: Final = (b"Replaces", b"Target-Dialog", b"Join")
_REPLACES_IN_URI: Final = re.compile(rb"(?i)[?&]replaces=([^&>]+)")


def find_referenced_dialog(worker: WorkerContext, request: Message, dialog_id: bytes) -> Dialog | None:
    """Return the dialog that a request's Replaces, Join or Target-Dialog header refers to, or None.
    The dialog must have the ID `dialog_id`, which this proxy assigned to it.
    """
    if worker.dialog_tracker is None:
        return None
    for index in list_reference_headers(request):
        call_id, _, tag_params = decrypt_dialog_ids_in_header(
            worker.branch_and_route_signer, request.value(index)
        ).partition(b";")
        tags = [match[3] for match in DIALOG_TAG_PARAM_PATTERN.finditer(tag_params)]
        for tag in tags:
            for key in (dialog_key(call_id, tag), displaced_dialog_key(dialog_key(call_id, tag), dialog_id)):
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
    for index in list_reference_headers(request):
        received = request.value(index)
        external_value = _translate(signer, received, hiding_state, to_callee)
        if external_value != received:
            changes[index] = external_value
    return changes


def translate_replaces(worker: WorkerContext, request: Message) -> Message | None:
    """Return a received INVITE with the Replaces header that its recipient understands; None if it has that already."""
    index = request.first_header_index(REPLACES)
    value = translate_reference(worker, request.value(index))
    return None if value == request.value(index) else parse(rewrite_message(request, {index: value}))


def translate_reference(worker: WorkerContext, value: bytes) -> bytes:
    """Return a reference to a tracked call as the party that it addresses knows that call."""
    if worker.dialog_tracker is None:
        return value
    signer, party = worker.branch_and_route_signer, find_referenced_party(worker, value)
    if party is None or (hiding_state := read_hiding_state(party)) is None:
        return decrypt_dialog_ids_in_header(signer, value)
    return _translate(signer, value, hiding_state, not party.is_caller)


def find_referenced_party(worker: WorkerContext, value: bytes) -> Party | None:
    """Return the party that a reference addresses, in whichever party's identifiers it is written; None if unknown."""
    call_id, _, params = decrypt_dialog_ids_in_header(worker.branch_and_route_signer, value).partition(b";")
    tags = {match[1].lower(): match[3] for match in DIALOG_TAG_PARAM_PATTERN.finditer(params)}
    own, other = tags.get(b"to") or tags.get(b"local", b""), tags.get(b"from") or tags.get(b"remote", b"")
    return None if worker.dialog_tracker is None else worker.dialog_tracker.find_party_by_tags(call_id, own, other)


def is_refer(request: Message) -> bool:
    """Return True if a request is a REFER. The first letter is compared first, for speed."""
    return request.data[request.start] == ord("R") and request.method == "REFER"


def may_reference_dialog(request: Message) -> bool:
    """Return False if `list_reference_headers` would certainly find nothing. This is much faster."""
    for index in range(request.header_count):
        if not request.header_id[index]:
            letter = request.data[request.name_start[index]] | 0x20
            if letter == ord("j") or letter == ord("t"):
                return True
    return request.has(REPLACES)


def list_reference_headers(request: Message) -> list[int]:
    """Return the indexes of all Replaces, Target-Dialog and Join lines."""
    return [index for name in _HEADERS_REFERENCING_A_DIALOG for index in request.header_indexes_by_name(name)]


class DialogReferenceTranslator(Feature):
    """Translates the references that routing does not depend on, when their request is relayed."""

    def before_relay(self, request: Any, targets: list[Target] | None) -> None:
        """Translate Join, Target-Dialog and the Replaces in Refer-To, unless the policy has changed them."""
        received: ServerRequest = request
        if received.message.has(REFER_TO) or (not received.in_dialog and may_reference_dialog(received.message)):
            _translate_relayed_request(received.forwarding)


def _translate_relayed_request(forwarding: ForwardingState) -> None:
    worker, request, changes = forwarding.worker, forwarding.message, forwarding.header_changes()
    values = {
        index: translate_reference(worker, request.value(index))
        for index in list_reference_headers(request)
        if index != request.first_header_index(REPLACES) and find_referenced_party(worker, request.value(index))
    }
    refer_to = request.header(REFER_TO) or b""
    if match := _REPLACES_IN_URI.search(refer_to):
        replaces = unquote_to_bytes(match[1])
        translated = _translate_for_transferee(forwarding, contact_uri(refer_to).partition(b"?")[0], replaces)
        if translated != replaces:
            values[request.first_header_index(REFER_TO)] = refer_to.replace(match[1], quote(translated, "").encode())
    for index in values.keys() - dict(changes.line_edits).keys():
        changes.set_line_value(index, values[index])


def _translate_for_transferee(refer: ForwardingState, target_uri: bytes, replaces: bytes) -> bytes:
    """Translate the Replaces in Refer-To if the transferee is also the transfer target, as a PBX is.

    Any other transferee must not learn the hidden identifiers. Its INVITE is translated instead.
    """
    worker, signer = refer.worker, refer.worker.branch_and_route_signer
    if (party := find_referenced_party(worker, replaces)) is not None:
        return translate_reference(worker, replaces) if _is_same_agent(party.contact, refer.request_uri) else replaces
    # Without a dialog record, only a masked Contact has the state of the call.
    uri = parse_uri(move_user_part_to_parameters(target_uri))
    if (hidden := read_masked_contact(signer, uri)) is not None and _is_same_agent(hidden[0], refer.request_uri):
        return _translate(signer, replaces, hidden[1], uri.param(b"th") == DIRECTION_TO_CALLEE)
    return replaces


def _is_same_agent(contact: bytes, other_contact: bytes) -> bool:
    if not contact:
        return False
    first, second = parse_uri(contact), parse_uri(other_contact)
    return (first.host, first.port or SIP_PORT) == (second.host, second.port or SIP_PORT)


def _translate(signer: BranchAndRouteSigner, value: bytes, hiding_state: TopologyHidingState, to_callee: bool) -> bytes:
    return encrypt_dialog_ids_in_header(signer, hiding_state, to_callee, decrypt_dialog_ids_in_header(signer, value))
