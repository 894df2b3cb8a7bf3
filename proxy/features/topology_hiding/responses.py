"""Topology hiding for responses: restores the headers that were encrypted into this server's Via,
and hides the responder's Contact and Record-Route.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import cython

from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.topology_hiding import (
    DIRECTION_TO_CALLEE,
    DIRECTION_TO_CALLER,
    TopologyHidingState,
    are_own_record_routes_stored,
    build_topology_hiding_contact,
    put_hiding_state,
)
from proxy.dialog.legs.reachability import refresh_targets
from proxy.features.topology_hiding.b2bua_tags import (
    FLAG_TRANSLATE_TAGS,
    header_changes_to_mask_dialog_ids,
    header_changes_to_restore_dialog_ids,
)
from proxy.features.topology_hiding.call_ids import external_call_id
from proxy.features.topology_hiding.external_headers import (
    header_changes_to_hide_contacts,
    remove_header_lines,
    rewrite_message,
)
from proxy.features.topology_hiding.outgoing import VIA_TOKEN_KIND_INITIAL_REQUEST
from proxy.features.topology_hiding.session_timers import SESSION_REFRESH_METHODS, negotiate_session_timers_in_2xx
from proxy.features.topology_hiding.via_token import ViaToken, read_via_token
from proxy.sip.header_ids import CONTACT, RECORD_ROUTE, VIA
from proxy.sip.headers import parse_via, split_commas
from proxy.sip.message import Message, parse

if not cython.compiled:
    from proxy.sip.grammar import contains_text, ranges_equal

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext
    from proxy.core.forwarding import ForwardingState


def restore_topology_in_response(
    worker: WorkerContext, response: Message, via_token: ViaToken | None = None
) -> Message:
    """Undo topology hiding on a received response; other responses are returned unchanged.

    `via_token` is the one in the response's Via, if it has already been read.
    """
    if via_token is None:
        via_token = read_via_token(worker.branch_and_route_signer, response)
    if via_token is None:
        return response
    hiding_state, top_via_index = via_token.hiding_state, response.first_header_index(VIA)
    changes = header_changes_to_restore_dialog_ids(
        worker.branch_and_route_signer, response, via_token.dialog_id_translation
    )
    hidden_vias = via_token.hidden_via_values
    if b"," in hidden_vias:
        hidden_vias = b"\r\nVia: ".join(split_commas(hidden_vias))
    changes[top_via_index] = response.value(top_via_index) + b"\r\nVia: " + hidden_vias
    lines = b""
    if (
        via_token.direction_or_initial_marker == VIA_TOKEN_KIND_INITIAL_REQUEST
        and hiding_state.server_routes
        and response.status < 300
    ):
        caller_routes = b", " + hiding_state.routes_to_caller if hiding_state.routes_to_caller else b""
        lines = b"Record-Route: " + hiding_state.server_routes + caller_routes + b"\r\n"
    return parse(rewrite_message(response, changes, lines))


def hide_topology_in_response(
    worker: WorkerContext,
    response: Message,
    datagram: bytes,
    dialog: Dialog | None = None,
    via_token: ViaToken | None = None,
) -> bytes:
    """Apply topology hiding to a response that is about to be forwarded; return the bytes to send.

    `datagram` is `response` as it would be sent without hiding. Pass the response's `dialog` and
    the `via_token` in its Via if they have already been looked up.
    """
    if via_token is None:
        via_token = read_via_token(worker.branch_and_route_signer, response)
    if via_token is None:
        return datagram
    kind, hiding_state = via_token.direction_or_initial_marker, via_token.hiding_state
    message = response if _is_response_minus_top_via(datagram, response) else parse(datagram)
    changes = header_changes_to_mask_dialog_ids(
        worker.branch_and_route_signer, hiding_state, kind == DIRECTION_TO_CALLEE, message
    )
    if message is response:
        changes[response.first_header_index(VIA)] = None
    first_route = message.first_header_index(RECORD_ROUTE)
    remove_header_lines(changes, message, first_route)
    if message.status >= 300:
        return rewrite_message(message, changes)
    if dialog is None and hiding_state.has_dialog_record:
        dialog = _find_response_dialog(worker, response, hiding_state, kind == VIA_TOKEN_KIND_INITIAL_REQUEST)
    if kind == VIA_TOKEN_KIND_INITIAL_REQUEST and hiding_state.server_routes:
        hiding_state = _with_callee_routes(hiding_state, message.values(RECORD_ROUTE))
        if first_route >= 0 and hiding_state.routes_to_caller:
            changes[first_route] = b"\r\nRecord-Route: ".join(split_commas(hiding_state.routes_to_caller))
        if message.to_tag and dialog is not None:
            _store_hiding_state(worker.branch_and_route_signer, response, hiding_state, dialog)
    party = DIRECTION_TO_CALLER if kind == DIRECTION_TO_CALLEE else DIRECTION_TO_CALLEE
    changes |= header_changes_to_hide_contacts(worker.branch_and_route_signer, hiding_state, party, message)
    # after a transfer, only the responder's leg may have a session timer
    has_timers = hiding_state.has_session_timers or (
        hiding_state.has_dialog_record and contains_text(via_token.dialog_id_translation, FLAG_TRANSLATE_TAGS)
    )
    lines = b""
    if has_timers and message.status >= 200 and message.cseq_method in SESSION_REFRESH_METHODS:
        timer_changes, lines = negotiate_session_timers_in_2xx(
            worker, dialog, message, via_token.encoded_session_timer, kind != DIRECTION_TO_CALLEE
        )
        changes |= timer_changes
    return rewrite_message(message, changes, lines)


def _is_response_minus_top_via(datagram: bytes, response: Message) -> bool:
    """Return True if `datagram` is exactly `response` without its first Via line."""
    top_via_index = response.first_header_index(VIA)
    head = response.name_start[top_via_index] - response.start
    rest_at = response.name_start[top_via_index + 1]
    rest = response.body_end - rest_at
    return (
        len(datagram) == head + rest
        and ranges_equal(datagram, 0, response.data, response.start, head)
        and ranges_equal(datagram, head, response.data, rest_at, rest)
    )


def _find_response_dialog(
    worker: WorkerContext, response: Message, hiding_state: TopologyHidingState, is_new: bool
) -> Dialog | None:
    """Return the tracked dialog that a response belongs to, or None.

    `is_new` is True for a response to the initial INVITE, and False for a response to an in-dialog
    request.
    """
    if worker.dialog_tracker is None:
        return None
    if is_new:
        next_via = parse_via(response.values(VIA)[1])
        match: Dialog | None = worker.dialog_tracker.find_dialog_created_by_invite(
            response, next_via.branch, hiding_state.dialog_id()
        )
    else:
        match = worker.dialog_tracker.match_dialog(response, hiding_state.dialog_id())
        if match is None:  # the request may come from a bridged leg without hiding
            dialog = worker.dialog_tracker.match_dialog(response)
            match = dialog if dialog is not None and dialog.has_bridge_state() else None
    return match


def store_contact_from_stateless_2xx(worker: WorkerContext, response: Message) -> None:
    """Store the new Contact of the sender of a re-INVITE or UPDATE, when the 2xx is forwarded statelessly.

    This worker has no transaction for the request, so the Contact is read from the encrypted token
    in this server's Via.
    """
    token = read_via_token(worker.branch_and_route_signer, response) if 200 <= response.status < 300 else None
    if token is not None and token.sender_remote_target:
        dialog = _find_response_dialog(worker, response, token.hiding_state, False)
        if dialog is not None:
            contact, _, nat_address = token.sender_remote_target.partition(b" ")
            refresh_targets(dialog, (contact, nat_address))


def _with_callee_routes(hiding_state: TopologyHidingState, routes: list[bytes]) -> TopologyHidingState:
    """Return the topology hiding state with the route set towards the callee, taken from a
    response's Record-Route values `routes`.
    """
    if len(routes) == 1:
        if routes[0] == hiding_state.server_routes and not hiding_state.routes_to_callee:
            return hiding_state
        return TopologyHidingState(
            hiding_state.flags, hiding_state.call_id_prefix, routes[0], hiding_state.routes_to_caller, b""
        )
    end = len(routes) - len(split_commas(hiding_state.routes_to_caller))
    start = end - len(split_commas(hiding_state.server_routes))
    callee_routes = routes[:start]
    callee_routes.reverse()
    own_routes, to_callee = b", ".join(routes[start:end]), b", ".join(callee_routes)
    return TopologyHidingState(
        hiding_state.flags, hiding_state.call_id_prefix, own_routes, hiding_state.routes_to_caller, to_callee
    )


def _store_hiding_state(
    signer: BranchAndRouteSigner, response: Message, hiding_state: TopologyHidingState, dialog: Dialog
) -> None:
    """Store a callee's hiding state (route set and masked Call-ID) in the dialog record."""
    if are_own_record_routes_stored(dialog, response.to_tag, hiding_state):
        return
    external_id = external_call_id(signer, hiding_state, response.call_id, response.from_tag)
    call_id = b"" if external_id == response.call_id else external_id
    dialog.update_or_retry(put_hiding_state, response.to_tag, hiding_state, call_id)


def hide_topology_in_local_response(forwarding_state: ForwardingState, datagram: bytes) -> bytes:
    """Apply topology hiding to this server's own response to an in-dialog request.

    The response gets the Call-ID and tags that the request's sender knows.
    """
    hiding_state = forwarding_state.topology_hiding_state
    if hiding_state is None or not hiding_state.call_id_prefix or not forwarding_state.message.to_tag:
        return datagram
    message = parse(datagram)
    changes = header_changes_to_mask_dialog_ids(
        forwarding_state.worker.branch_and_route_signer, hiding_state, not forwarding_state.is_sent_by_caller, message
    )
    lines = b""
    if 200 <= message.status < 300 and not message.has(CONTACT):
        party = DIRECTION_TO_CALLEE if forwarding_state.is_sent_by_caller else DIRECTION_TO_CALLER
        lines = b"Contact: %b\r\n" % build_topology_hiding_contact(hiding_state, party, forwarding_state.request_uri)
    return rewrite_message(message, changes, lines)
