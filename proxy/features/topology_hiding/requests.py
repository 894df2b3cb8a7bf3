"""Undoes topology hiding in incoming requests that are addressed to a Contact which this server has issued.

All later processing sees the request as it would be without topology hiding.
"""

from __future__ import annotations

from functools import partial
from operator import add
from typing import TYPE_CHECKING

import cython

from proxy.core.rewritten_routes import has_own_host
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.dialog.feature_state.topology_hiding import (
    DIRECTION_TO_CALLEE,
    DIRECTION_TO_CALLER,
    FLAG_KEEP_CONTACT_USER,
    TopologyHidingState,
    move_user_part_to_parameters,
    put_callee_cseq_offset,
    read_hiding_state,
)
from proxy.dialog.legs.nat import without_flow
from proxy.errors import BadMessage
from proxy.features.topology_hiding.b2bua_tags import (
    FLAG_TRANSLATE_CALL_ID,
    FLAG_TRANSLATE_TAGS,
    decode_b2bua_tag,
    encode_masking_flags_and_cseq_offset,
    header_changes_to_restore_dialog_ids,
    to_tag_from_replaces,
)
from proxy.features.topology_hiding.dialog_references import (
    find_referenced_dialog,
    translate_dialog_reference_headers,
    translate_replaces,
)
from proxy.features.topology_hiding.external_headers import (
    HeaderLineChanges,
    read_masked_contact,
    remove_header_lines,
    rewrite_message,
)
from proxy.limits.bounds import MAX_CSEQ_TO_GATEWAY
from proxy.sip.header_ids import REPLACES, ROUTE
from proxy.sip.headers import split_commas
from proxy.sip.message import Message, parse
from proxy.sip.references import renumber_cseq_in_rack_and_event
from proxy.sip.uri import Uri, parse_uri

if not cython.compiled:
    from proxy.sip.grammar import contains_text

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext


def restore_topology_in_request(
    worker: WorkerContext, request: Message
) -> tuple[Message, TopologyHidingState | None] | None:
    """Undo topology hiding in a received request. Return None if there is nothing to undo.

    A request is restored if its Request-URI is a Contact that this server has substituted for a
    party's real one. A new INVITE is also restored if its Replaces header names a call with
    topology hiding.

    The result is a pair: the restored request, and the dialog's topology hiding state. The state is
    None for a request outside a dialog.
    """
    signer = worker.branch_and_route_signer
    party = decode_b2bua_tag(signer, request.to_tag or to_tag_from_replaces(request))
    request_uri = request.request_uri
    if party is None and not contains_text(request_uri, b";th=") and not contains_text(request_uri, b".th."):
        is_new = not request.to_tag and request.has(REPLACES)
        return _unhide_replaces(worker, request) if is_new else None
    uri, tag_flag = parse_uri(move_user_part_to_parameters(request_uri)), b""
    direction, did = uri.param(b"th"), uri.param(b"did")
    if direction is None and party is not None:
        direction, did, tag_flag = party.party, party.dialog_id, FLAG_TRANSLATE_TAGS
    if direction not in (DIRECTION_TO_CALLER, DIRECTION_TO_CALLEE):
        return None
    # Asterisk's `rewrite_contact` gives our Contact the source port of a connection that this server has opened.
    if not worker.server_identity.is_ours(uri) and not (uri.transport and has_own_host(worker.server_identity, uri)):
        return None
    from_callee = direction == DIRECTION_TO_CALLER
    match = read_masked_contact(signer, uri)
    if match is not None:
        restored = _with_internal_ids(signer, request, encode_masking_flags_and_cseq_offset(match[1], from_callee))
        return _restore_target_and_route(signer, restored, direction, match[0], match[1])
    # In a spiral, the internal Call-ID may itself be a masked one.
    for translation in (tag_flag + FLAG_TRANSLATE_CALL_ID, tag_flag) if from_callee else (tag_flag,):
        restored = _with_internal_ids(signer, request, translation)
        match = _hiding_state_from_dialog(worker, restored, did, direction)
        if match is not None and (not tag_flag or request.method == "BYE" or _is_b2bua_contact(uri, match[1])):
            return _restore_target_and_route(signer, restored, direction, match[0], match[1])
    return _unhide_replaces(worker, request) if tag_flag and not request.to_tag else None


def _unhide_replaces(worker: WorkerContext, request: Message) -> tuple[Message, None] | None:
    """Translate a new INVITE's Replaces header to the Call-ID and tags that its receiver knows.

    Return None if the header needs no change. Otherwise return `(translated INVITE, None)`, which
    `restore_topology_in_request` passes on as its own result. The second item is None because a new
    INVITE has no topology hiding state.
    """
    message = translate_replaces(worker, request)
    return None if message is None else (message, None)


def _is_b2bua_contact(uri: Uri, hiding_state: TopologyHidingState) -> bool:
    """Return True if a Request-URI has the form of the Contact that this server issues in B2BUA mode.

    That Contact has no user part, unless `hiding_state` keeps user parts.

    The check excludes the ACK for a non-2xx response. That ACK has a To tag generated by this
    server too, but its Request-URI is that of the original INVITE.
    """
    return not uri.user or contains_text(hiding_state.flags, FLAG_KEEP_CONTACT_USER)


def _with_internal_ids(signer: BranchAndRouteSigner, request: Message, translation: bytes) -> Message:
    """Undo topology hiding in the Call-ID, tag and CSeq of an in-dialog request, and return the request.

    `translation` says which of the three are masked, in the format of
    `encode_masking_flags_and_cseq_offset`. A request without a To tag is returned unchanged.
    """
    if not request.to_tag or not translation:
        return request
    return parse(rewrite_message(request, header_changes_to_restore_dialog_ids(signer, request, translation)))


def _restore_target_and_route(
    signer: BranchAndRouteSigner, request: Message, party: bytes, contact: bytes, hiding_state: TopologyHidingState
) -> tuple[Message, TopologyHidingState | None]:
    """Undo topology hiding in a request's Request-URI and Route.

    The Request-URI becomes `contact`, the real Contact of the recipient. `party` says whether the
    recipient is the caller or the callee. An in-dialog request gets its full route set back. In any
    other request, Replaces, Join and Target-Dialog are translated instead.

    Return the new request and `hiding_state`, or the new request and None if it is outside a
    dialog.
    """
    lines, dialog_state = b"", None
    if request.to_tag:
        dialog_state = hiding_state
        changes: HeaderLineChanges = {}
        remove_header_lines(changes, request, request.first_header_index(ROUTE))
        if request.method == "NOTIFY":  # its Event id is the REFER's external CSeq
            changes |= renumber_cseq_in_rack_and_event(
                request, partial(add, hiding_state.cseq_offset(party == DIRECTION_TO_CALLER))
            )
        lines = b"Route: " + _build_unhidden_route_value(hiding_state, party) + b"\r\n"
    else:
        changes = translate_dialog_reference_headers(signer, request, hiding_state, party == DIRECTION_TO_CALLEE)
    if not contact:
        raise BadMessage("Topology-hidden Contact without a target")
    return parse(rewrite_message(request, changes, lines, contact)), dialog_state


def _hiding_state_from_dialog(
    worker: WorkerContext, request: Message, dialog_id: bytes | None, party: bytes
) -> tuple[bytes, TopologyHidingState] | None:
    """Look up the real Contact of a request's recipient and the call's topology hiding state.

    Return them as a pair, or None if the dialog record or either value is missing. `dialog_id` is
    the dialog ID that the request carries. `party` is `DIRECTION_TO_CALLER` or
    `DIRECTION_TO_CALLEE`.

    The callee's first request in B2BUA mode also stores the callee's CSeq offset in the record.
    """
    if worker.dialog_tracker is None or not dialog_id:
        return None
    dialog = (
        worker.dialog_tracker.match_dialog(request, dialog_id)
        if request.to_tag
        else find_referenced_dialog(worker, request, dialog_id)
    )
    if dialog is None:
        return None
    is_caller = party == DIRECTION_TO_CALLER
    recipient = dialog.sender() if dialog.from_caller == is_caller else dialog.recipient()
    hiding_state = read_hiding_state(recipient)
    is_cseq_usable = len(request.to_tag) > 0 and request.cseq <= MAX_CSEQ_TO_GATEWAY
    if is_caller and is_cseq_usable and hiding_state is not None and hiding_state.needs_callee_cseq_offset():
        dialog.on_in_dialog_request(request)  # server-generated requests continue from this CSeq
        recipient.update(put_callee_cseq_offset, request.cseq)
        hiding_state = read_hiding_state(recipient)
    contact = recipient.contact
    if not contact and request.method == "BYE":  # the call must end although its 2xx had no Contact
        contact = b"sip:" + without_flow(recipient.address)
    return (contact, hiding_state) if contact and hiding_state is not None else None


def _build_unhidden_route_value(hiding_state: TopologyHidingState, party: bytes) -> bytes:
    """Return the Route value that a request to `party` would have without topology hiding."""
    if not hiding_state.server_routes:
        raise BadMessage("Topology-hidden Contact without our Route")
    own_routes, hidden_routes = hiding_state.server_routes, hiding_state.routes_to_caller
    if party == DIRECTION_TO_CALLEE:
        hidden_routes = hiding_state.routes_to_callee
        if contains_text(own_routes, b","):
            own_routes = b", ".join(reversed(split_commas(own_routes)))
    return own_routes + b", " + hidden_routes if hidden_routes else own_routes
