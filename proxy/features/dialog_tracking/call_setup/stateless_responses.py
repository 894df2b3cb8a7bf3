"""Updates dialog records from responses that are forwarded without a transaction (rule R4 in ARCHITECTURE.md)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from proxy.core.next_hop.flows import response_destination
from proxy.core.reject_reasons import MAX_CDR_FIELD_BYTES, gateway_cdr_fields
from proxy.dialog.billing.last_seen import on_answer_retransmitted
from proxy.dialog.billing.rejection_sources import REJECTED_NO_ANSWER
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.branch_hash import hash_via_branch
from proxy.dialog.encoding.layout import (
    FLAG_CDR_WRITE_STARTED,
    LEG_FLAG_CALLEE_IS_EXTERNAL,
    LEG_FLAG_GATEWAY,
)
from proxy.dialog.encoding.optional_fields import (
    CALLED_NUMBER_FIELD,
    FORWARDED_BY_FIELD,
    GATEWAYS_TRIED_FIELD,
    INVOICE_NUMBERS_FIELD,
    REJECTED_BY_FIELD,
    REJECTION_PHRASE_FIELD,
)
from proxy.dialog.feature_state.parallel_forwards import assign_callee, end_forwards_to
from proxy.dialog.legs.nat import nat_address_for_contact
from proxy.dialog.legs.reachability import refresh_targets
from proxy.dialog.legs.route_set import extract_route_set_to_callee, remote_target
from proxy.dialog.replication.deferred_messages import (
    CalleeRoutingInfo,
    MessageAwaitingDialog,
    update_dialog_or_defer_message,
)
from proxy.dialog.states import DialogEvent
from proxy.dialog.store import DialogStore
from proxy.dialog.view import Party
from proxy.features.dialog_tracking.call_setup.callee_fields import (
    is_gateway_or_rewritten_request_uri,
    set_callee_cdr_fields,
    set_invoice_numbers,
)
from proxy.features.dialog_tracking.failover.setup_state import (
    StoredBranch,
    find_stored_branch,
    load_pending_invite_state,
    remove_pending_invite_on_next_write,
    restore_forwarding_state,
)
from proxy.features.dialog_tracking.failover.unreplicated import cseq_offset_from_record_route
from proxy.features.dialog_tracking.in_dialog.cseq import store_cseq_offset_of_initial_invite
from proxy.features.dialog_tracking.in_dialog.gateway_legs import is_party_at, leads_to_gateway
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.limits.bounds import MAX_RESOLVED_TARGETS
from proxy.sip.address import Address
from proxy.sip.header_ids import RECORD_ROUTE, VIA
from proxy.sip.headers import parse_name_addr, parse_via
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri

if TYPE_CHECKING:
    from proxy.features.dialog_tracking.call_tracker import CallTracker

EMPTY_BYTES = b""
_MAX_DIALOG_IDS_PER_RESPONSE = 4  # limited, because the callee could add any number of them
_MIN_TIMEOUT_MS = 1_000  # an earlier CANCEL is the caller's


def track_stateless_response(call_tracker: CallTracker, response: Message, source: Address, listener: int) -> None:
    """Update the dialog record from a response to INVITE, UPDATE or BYE that is forwarded
    statelessly. Do not call this for 100 Trying.
    """
    status, method = response.status, response.cseq_method
    dialog = _find_initial_dialog(call_tracker, response) if method == "INVITE" else None
    if dialog is None:
        if method == "INVITE" and status >= 300:
            call_tracker.dialog_tracker.on_invite_failure_without_dialog(
                response, parse_via(response.values(VIA)[1]).branch
            )
        elif method == "INVITE" and status >= 200 and call_tracker.failover.peers_may_have_unreplicated_calls():
            _store_2xx_of_unknown_call(call_tracker.dialog_tracker.store, response, source)
        _track_in_dialog_response(call_tracker, response, source)
        return
    local_address: Address = call_tracker.worker.server_identity.listeners[listener]
    nat_address = nat_address_for_contact(remote_target(response), EMPTY_BYTES, source)
    stored = find_stored_branch(dialog, response.branch)
    flags = 0
    if stored is not None and status < 300:
        dialog.update_or_retry(assign_callee, stored.forward_key, response.to_tag)
    if status >= 200 and stored is not None:
        flags = _store_branch_cdr_fields(call_tracker, dialog, stored, source)
    elif status >= 200 and load_pending_invite_state(dialog) is not None:
        flags = _store_inferred_cdr_fields(call_tracker, dialog, response, source)
        if not dialog.gateways_tried:  # the other node has gone on from a phone, perhaps to another number
            dialog.queue_optional_field_for_next_write(INVOICE_NUMBERS_FIELD, EMPTY_BYTES)
    if status >= 300:
        if status == 487 and _may_peer_have_timed_out(dialog):
            dialog.queue_optional_field_for_next_write(REJECTED_BY_FIELD, REJECTED_NO_ANSWER)  # an inferred end
        else:
            dialog.cancelled = status == 487  # the worker that saw the CANCEL has crashed
        dialog.queue_optional_field_for_next_write(REJECTION_PHRASE_FIELD, response.reason[:MAX_CDR_FIELD_BYTES])
        dialog.on_failure(status)
        return
    socket, destination = local_address.hostport_with_uri_params, source.hostport_with_uri_params
    if status < 200:
        dialog.on_provisional(response, socket, destination, EMPTY_BYTES, nat_address)
    else:
        remove_pending_invite_on_next_write(dialog)
        leg = dialog.copy().find_party(response.to_tag)
        dialog.on_answer(response, socket, destination, EMPTY_BYTES, nat_address, flags)
        if leg is not None and leg.answered_at_ms:
            if leg.is_gateway():
                on_answer_retransmitted(dialog)
        elif flags & LEG_FLAG_GATEWAY:
            _on_gateway_answer(call_tracker, dialog, response)
    cseq = response.cseq
    sent_cseq = cseq + cseq_offset_from_record_route(response) if stored is None else stored.cseq
    if sent_cseq > cseq:
        store_cseq_offset_of_initial_invite(dialog, response.to_tag, cseq, sent_cseq)


def _may_peer_have_timed_out(dialog: Dialog) -> bool:
    """Return True if an unreachable peer may have cancelled a call itself, and sent the caller another response."""
    return dialog.store.may_lack_peer_changes() and dialog.store.wall_ms - dialog.created_ms >= _MIN_TIMEOUT_MS


def _on_gateway_answer(call_tracker: CallTracker, dialog: Dialog, response: Message) -> None:
    """Remember a gateway's first 2xx, so that its retransmissions are no late answers. Hang up if a BYE crossed it."""
    payer = dialog.get_optional_field(FORWARDED_BY_FIELD) or dialog.account
    call_tracker.forks.recent_answers.append((response.branch, response.to_tag, payer))
    call_tracker.forks.hang_up_if_ended(dialog, response.to_tag)


def _store_branch_cdr_fields(call_tracker: CallTracker, dialog: Dialog, branch: StoredBranch, source: Address) -> int:
    """Store the CDR fields that say where a call was routed, such as the gateway. They come from
    the stored `branch`, because another worker forwarded the INVITE. Return the flags for the
    callee leg in the dialog record.
    """
    forwarding = restore_forwarding_state(call_tracker.worker, dialog)
    flags = LEG_FLAG_CALLEE_IS_EXTERNAL if is_gateway_or_rewritten_request_uri(forwarding, branch.target) else 0
    if leads_to_gateway(call_tracker.worker.features[GatewayAndTrustedAddresses], forwarding, branch.target, source):
        flags |= LEG_FLAG_GATEWAY
    for target, _ in forwarding.gateways_tried or ():
        if target.uri == branch.target.uri and target.received == branch.target.received:
            branch.target = target
    set_callee_cdr_fields(
        dialog, call_tracker.worker.features[GatewayAndTrustedAddresses], forwarding, branch.target, source, flags
    )
    set_invoice_numbers(dialog, forwarding, not branch.failure_status)
    return flags if branch.target.aor else flags | LEG_FLAG_CALLEE_IS_EXTERNAL


def _store_inferred_cdr_fields(call_tracker: CallTracker, dialog: Dialog, response: Message, source: Address) -> int:
    """Set the CDR's gateway and called number for a call whose INVITE another cluster node has forwarded.

    This node does not know how the INVITE was routed, so it identifies the gateway by the
    response's source address. The number is set only if the response's Via branch shows that the
    policy did not change the number.

    Return the flags for the callee leg, or 0 if the source is not a gateway.
    """
    protected = call_tracker.worker.features[GatewayAndTrustedAddresses]
    gateway = protected.gateways and protected.gateways.index_by_source_address.find_gateway(source, EMPTY_BYTES)
    if not gateway:
        if not _may_be_gateway(protected, dialog, source):  # this node has called one, but the other node a phone
            dialog.staged_optional_fields = {GATEWAYS_TRIED_FIELD: EMPTY_BYTES, CALLED_NUMBER_FIELD: EMPTY_BYTES}
        return 0
    if response.status < 300:  # no known forward has sent this Via branch, so none may be billed for it
        dialog.update_or_retry(end_forwards_to, gateway.name_bytes)
    forwarding = restore_forwarding_state(call_tracker.worker, dialog)
    target = gateway.build_target(forwarding.request_uri, parse_uri(forwarding.request_uri).user)
    earlier = [tried for tried in forwarding.gateways_tried or () if tried[1] != gateway.name_bytes]
    forwarding.gateways_tried = [*earlier, (target, gateway.name_bytes)]
    dialog.staged_optional_fields = gateway_cdr_fields(forwarding, target)
    attempts = (0, MAX_RESOLVED_TARGETS)  # without and with credentials
    if all(forwarding.make_via_branch(target, attempt) != response.branch for attempt in attempts):
        dialog.queue_optional_field_for_next_write(CALLED_NUMBER_FIELD, EMPTY_BYTES)
    return LEG_FLAG_CALLEE_IS_EXTERNAL | LEG_FLAG_GATEWAY


def _may_be_gateway(protected: GatewayAndTrustedAddresses, dialog: Dialog, source: Address) -> bool:
    """Return True if an address is trusted, or is the host of a stored branch that does not lead to a phone."""
    state = load_pending_invite_state(dialog)
    servers = [each.destination for each in (state.branches if state else ()) if not each.target.methods]
    return protected.is_trusted_source(source) or any(each and each.host == source.host for each in servers)


def _track_in_dialog_response(call_tracker: CallTracker, response: Message, source: Address) -> None:
    """Update the dialog after forwarding a response to an in-dialog request statelessly."""
    dialog = call_tracker.dialog_tracker.match_dialog(response)
    if dialog is None or response.status < 200:
        return
    has_arrived = _may_be_party(call_tracker, dialog.recipient(), source)
    if response.cseq_method == "BYE":
        sender = response_destination(response.via, parse_via(response.values(VIA)[1]))[0]  # our branch signs its host
        is_verified = sender is not None and _may_be_party(call_tracker, dialog.sender(), sender)
        call_tracker.byes.on_bye_result(dialog, response.cseq, response.status, not is_verified, has_arrived)
    elif response.status < 300 and has_arrived:
        contact, responder = remote_target(response), dialog.recipient()
        nat_address = nat_address_for_contact(contact, responder.nat_address and responder.contact, source)
        refresh_targets(dialog, (EMPTY_BYTES, EMPTY_BYTES), (contact, nat_address))


def _may_be_party(call_tracker: CallTracker, party: Party, address: Address) -> bool:
    """Return False if the party is a gateway and `address` is not its own. A phone may be anywhere."""
    return not party.is_gateway() or is_party_at(call_tracker.worker, party, address)


def _find_initial_dialog(call_tracker: CallTracker, response: Message) -> Dialog | None:
    """Return the dialog whose initial INVITE a response belongs to, or None.

    Another call may have had the same Via branch, so the dialog ID in Record-Route takes precedence.
    """
    find, dids = call_tracker.dialog_tracker.find_dialog_created_by_invite, _dialog_ids(response)
    dialog = find(response, parse_via(response.values(VIA)[1]).branch)
    if not dids or (dialog is not None and dialog.did in dids):
        return dialog
    named = next(filter(None, (find(response, EMPTY_BYTES, did) for did in dids)), None)
    is_earlier_call = dialog is not None and dialog.answered_ms and dialog.has_flag(FLAG_CDR_WRITE_STARTED)
    return named or (None if is_earlier_call else dialog)


def _dialog_ids(response: Message) -> list[bytes]:
    """Return the values of all `did` (dialog ID) parameters in a response's Record-Route headers.
    There can be several, because other proxies may use the same parameter.
    """
    uris = [parse_uri(parse_name_addr(value).uri) for value in response.values(RECORD_ROUTE)]
    return [did for uri in uris if (did := uri.param(b"did"))]


def _store_2xx_of_unknown_call(store: DialogStore, response: Message, source: Address) -> None:
    """Store the callee's address from a 2xx for a call that this node has no record of. This
    happens if another cluster node forwarded the INVITE and is now unreachable.

    The address is replicated to that cluster peer later. The peer needs it to send its own requests
    to the callee, and to allow re-INVITEs to a callee that is a gateway.
    """
    contact = remote_target(response)
    nat_address = nat_address_for_contact(contact, EMPTY_BYTES, source)
    for did in dict.fromkeys(_dialog_ids(response)[:_MAX_DIALOG_IDS_PER_RESPONSE] if contact else ()):
        callee = CalleeRoutingInfo(
            source.hostport_with_uri_params, nat_address, contact, extract_route_set_to_callee(response, did)
        )
        unmatched = MessageAwaitingDialog(
            DialogEvent.INVITE_2XX,
            response.call_id,
            response.from_tag,
            response.to_tag,
            False,
            did,
            store.wall_ms,
            store.clock_step_ms(),
            cseq=response.cseq + cseq_offset_from_record_route(response),
            branch_hash=hash_via_branch(response.branch),
            callee_addresses=callee,
        )
        update_dialog_or_defer_message(store, unmatched)
