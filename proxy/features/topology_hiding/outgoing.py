"""Topology hiding for outgoing requests, which show only this server's Via and Contact.

Up to this last step the proxy works on the unhidden message, so routing, dialog records, cookies
and policies behave the same for all calls.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import cython

from proxy.core.forwarding import ForwardingState
from proxy.core.signing.encryption import encrypt_token
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.record import dialog_key
from proxy.dialog.feature_state.topology_hiding import (
    DIRECTION_TO_CALLEE,
    DIRECTION_TO_CALLER,
    FLAG_HAS_DIALOG_RECORD,
    TopologyHidingState,
    read_hiding_state,
    topology_hiding_state_after_transfer,
)
from proxy.dialog.legs.nat import sender_nat_address
from proxy.dialog.legs.route_set import remote_target
from proxy.dialog.timers.timer_negotiation import parse_session_timer
from proxy.features.topology_hiding.b2bua_tags import (
    encode_masking_flags_and_cseq_offset,
    header_changes_to_mask_dialog_ids,
)
from proxy.features.topology_hiding.external_headers import (
    HeaderLineChanges,
    header_changes_to_hide_contacts,
    remove_header_lines,
    rewrite_message,
)
from proxy.features.topology_hiding.session_timers import (
    SESSION_REFRESH_METHODS,
    rewrite_session_timer_headers_in_request,
)
from proxy.sip.header_ids import RECORD_ROUTE, VIA
from proxy.sip.message import Message, parse

if not cython.compiled:
    from proxy.sip.grammar import contains_text

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext
    from proxy.registrar.lookup import Target
    from proxy.sip.address import Address


VIA_TOKEN_KIND_INITIAL_REQUEST = b"n"  # an initial or out-of-dialog request


def build_request_with_topology_hidden(
    forwarding_state: ForwardingState, target: Target, branch: bytes, listener: int, breadth: int
) -> bytes:
    """Build a branch's request like `ForwardingState.build_branch_request`, then hide the topology.

    The removed data is encrypted into our Via and comes back in the response.
    """
    hiding_state = forwarding_state.topology_hiding_state
    assert hiding_state is not None
    forwarding_state.topology_hiding_state = None
    try:
        message = parse(forwarding_state.build_branch_request(target, branch, listener, breadth))
    finally:
        forwarding_state.topology_hiding_state = hiding_state
    signer, received = forwarding_state.worker.branch_and_route_signer, forwarding_state.message
    dialog, from_caller = forwarding_state.dialog, forwarding_state.is_sent_by_caller
    kind = DIRECTION_TO_CALLER if from_caller else DIRECTION_TO_CALLEE  # where its responses go
    if not message.to_tag and message.method != "CANCEL":
        kind = VIA_TOKEN_KIND_INITIAL_REQUEST
        hiding_state = _hiding_state_from_request(message, hiding_state, forwarding_state)
    elif not from_caller and not hiding_state.routes_to_callee and not hiding_state.has_dialog_record:
        routes_to_callee = _route_set_to_callee(received, forwarding_state.source)
        flags, prefix, own_routes, to_caller, _ = hiding_state.to_fields()
        hiding_state = TopologyHidingState(flags, prefix, own_routes, to_caller, routes_to_callee)
    top_via_index = message.first_header_index(VIA)
    changes: HeaderLineChanges = {}
    remove_header_lines(changes, message, message.next_header_index(top_via_index))
    remove_header_lines(changes, message, message.first_header_index(RECORD_ROUTE))
    to_callee, outgoing_state = from_caller, hiding_state
    if message.to_tag and dialog is not None:
        to_callee = dialog.from_caller
        outgoing_state = _outgoing_leg_hiding_state(dialog, hiding_state)
    if message.method != "ACK":  # an ACK gets no response
        lower_vias = b", ".join(message.headers(VIA)[1:])
        sender_target = (
            _sender_remote_target(forwarding_state)
            if hiding_state.has_dialog_record and kind != VIA_TOKEN_KIND_INITIAL_REQUEST
            else b""
        )
        timer = parse_session_timer(received, b"uas") if hiding_state.has_session_timers else None
        encoded_timer = b"" if timer is None else timer.encode()
        translation = kind + encode_masking_flags_and_cseq_offset(outgoing_state, to_callee)
        texts = [translation, lower_vias, sender_target, encoded_timer, *hiding_state.to_fields()]
        token = encrypt_token(signer, message.branch, texts, True)
        changes[top_via_index] = message.value(top_via_index) + b";th=" + token
    if outgoing_state.call_id_prefix or outgoing_state.is_b2bua:
        changes |= header_changes_to_mask_dialog_ids(signer, outgoing_state, to_callee, message)
    changes |= header_changes_to_hide_contacts(
        signer, outgoing_state, DIRECTION_TO_CALLER if to_callee else DIRECTION_TO_CALLEE, message
    )
    lines = b""
    has_timers = hiding_state.has_session_timers or outgoing_state.has_session_timers
    if has_timers and message.method in SESSION_REFRESH_METHODS:
        timer_changes, lines = rewrite_session_timer_headers_in_request(message, dialog, outgoing_state, to_callee)
        changes |= timer_changes
    return rewrite_message(message, changes, lines)


def _outgoing_leg_hiding_state(dialog: Dialog, hiding_state: TopologyHidingState) -> TopologyHidingState:
    """Return the topology hiding state to apply to an outgoing in-dialog request.

    Normally that is `hiding_state`, the state of the dialog in which the request arrived. In a
    bridged call the request leaves in another dialog, `dialog`, and that dialog's state applies.
    """
    if not dialog.has_bridge_state() or not dialog.has_leg():
        return hiding_state
    return read_hiding_state(dialog.sender()) or topology_hiding_state_after_transfer(hiding_state)


def _hiding_state_from_request(
    request: Message, hiding_state: TopologyHidingState, forwarding_state: ForwardingState
) -> TopologyHidingState:
    """Return `hiding_state` completed with the data of an outgoing initial request.

    The request's top Record-Route entry, or the top two with double Record-Route, are this server's
    own. The others become the route set to the caller. In B2BUA mode the caller's CSeq offset is
    added too.
    """
    routes, flags = request.values(RECORD_ROUTE), hiding_state.flags
    own_count = 2 if routes and contains_text(routes[0], b";r2=on") else 1
    if forwarding_state.dialog is not None:
        flags += FLAG_HAS_DIALOG_RECORD
        if hiding_state.is_b2bua:
            cseq = forwarding_state.message.cseq  # signed when compiled, because it may be 0
            flags += b"%d" % (cseq - 1)
    own_routes, to_caller = b", ".join(routes[:own_count]), b", ".join(routes[own_count:])
    return TopologyHidingState(flags, hiding_state.call_id_prefix, own_routes, to_caller, hiding_state.routes_to_callee)


def _sender_remote_target(forwarding_state: ForwardingState) -> bytes:
    """Return the Contact and real (NAT) address of an INVITE's or UPDATE's sender, space-separated.

    They become the sender's remote target if the request is accepted. Other methods give empty
    bytes.
    """
    if forwarding_state.message.method not in ("INVITE", "UPDATE") or forwarding_state.is_sender_unverified:
        return b""
    contact = remote_target(forwarding_state.message)
    return contact + b" " + sender_nat_address(contact, forwarding_state.message, forwarding_state.source)


def find_topology_hiding_state_of_invite(worker: WorkerContext, request: Message) -> TopologyHidingState | None:
    """Return the topology hiding state of the INVITE that an ACK or CANCEL belongs to. Return None
    if that call does not use topology hiding.
    """
    key = dialog_key(request.call_id, request.from_tag)
    dialog = None if worker.dialog_tracker is None else worker.dialog_tracker.get_dialog(key)
    hiding_state = read_hiding_state(dialog.callees[0]) if dialog is not None and dialog.callees else None
    if hiding_state is None:
        return None
    return TopologyHidingState(hiding_state.flags, hiding_state.call_id_prefix, hiding_state.server_routes)


def _route_set_to_callee(request: Message, source: Address) -> bytes:
    """Derive the route set to the callee from a request that the callee has sent.

    This is needed if no route set was stored. The request's Record-Route headers are used if it has
    any. Otherwise, if the request came through a proxy, the route set is that proxy's address,
    `source`.
    """
    routes = request.values(RECORD_ROUTE)
    if not routes and request.via_count > 1:
        routes = [b"<sip:" + source.hostport_with_uri_params + b";lr>"]
    return b", ".join(routes)
