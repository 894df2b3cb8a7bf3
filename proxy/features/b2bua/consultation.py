"""Finds the consultation call that an attended transfer names, and verifies that it is the transferor's own."""

from __future__ import annotations

from collections.abc import Callable

from proxy.core.context import WorkerContext
from proxy.core.proxy_request import ProxyRequest
from proxy.core.user import User
from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.bridge import CallPartyReference
from proxy.dialog.legs.route_set import remote_target
from proxy.dialog.states import DialogState
from proxy.dialog.view import Party
from proxy.features.access.parties import may_act_as
from proxy.features.access.permissions import Action, Actor, is_permitted
from proxy.features.access.refer import reject_refer
from proxy.features.access.tenants import has_several_tenants
from proxy.features.auth.authentication import Authentication
from proxy.features.b2bua.bridged_calls import BridgedCalls
from proxy.features.dialog_tracking.in_dialog.target_refresh import find_user_of
from proxy.features.home_nodes.operations import is_tracked_elsewhere
from proxy.features.toll_fraud.destinations import is_trusted_source, parse_ip_address_from_uri
from proxy.features.topology_hiding.b2bua_tags import decrypt_and_parse_replaces_header
from proxy.subscriptions.user_calls import normalize_contact

Consultation = tuple[CallPartyReference, Dialog]  # the transferor's end of the call, and the call's record


async def find_consultation_call(
    request: ProxyRequest, bridged_calls: BridgedCalls, replaces: bytes, transferor: User | None
) -> Consultation | None:
    """Return the local call that the Replaces in a REFER's Refer-To names; None if it is unknown or cannot be bridged.

    The REFER is rejected if `transferor` is no party to that call. None stands for a gateway or a trusted address.
    """
    named = find_replaced_party(bridged_calls, replaces)
    if named is None:
        return None
    own_ends = [party.is_caller for party in (named, named.other) if await _is_own_leg(request, party, transferor)]
    transfer = None if request.dialog is None else request.dialog.transfer
    is_repeated = transfer is not None and transfer.refer_request == request.message.data  # after a worker's crash
    if transferor is not None and not own_ends and not is_repeated:
        reject_refer(request, b"the sender is no party to the call that Replaces names")
    contact = remote_target(request.message)
    found = find_call_of_transferor(bridged_calls, replaces, contact, lambda party: party.is_caller in own_ends)
    refer_dialog = bridged_calls.dialog_tracker.match_dialog(request.message)
    # a call cannot be bridged with itself
    return None if found and refer_dialog is not None and refer_dialog.key == found[0].dialog_key else found


async def _is_own_leg(request: ProxyRequest, party: Party, transferor: User | None) -> bool:
    """Return True if the sender of a REFER is at this end of a call, also under another of its names."""
    worker = request.worker
    if not party.is_in_call and has_several_tenants(worker.registrar.rules.domains):  # it still knows the tags
        return False
    if may_hand_over(worker, b"" if transferor is None else transferor.aor, party):
        return True
    if transferor is None:
        return False
    if owner := find_user_of(worker.registrar.rules.domains, party):
        return await may_act_as(request, transferor, owner)
    # The policy need not authenticate every call.
    return not party.is_gateway() and not party.route_set and party.address == request.source.hostport_with_uri_params


def may_hand_over(worker: WorkerContext, transferor: bytes, party: Party) -> bool:
    """Return True if the user `transferor` may give this end of a call away. b"" stands for a trusted address."""
    if Authentication not in worker.features:
        return True
    domains = worker.registrar.rules.domains
    if not transferor:
        if party.route_set and has_several_tenants(domains) and find_user_of(domains, party):
            return False  # a user behind a trusted proxy
        address = parse_ip_address_from_uri(b"sip:" + party.address)
        return party.is_gateway() or (address is not None and is_trusted_source(worker, address))
    return is_permitted(domains, Actor(transferor), Action.HAND_OVER, find_user_of(domains, party))


def find_replaced_party(bridged_calls: BridgedCalls, replaces: bytes) -> Party | None:
    """Return the party whose tag is the to-tag of a Replaces value; None if the table has no such call."""
    identifiers = decrypt_and_parse_replaces_header(bridged_calls.worker.branch_and_route_signer, replaces)
    return bridged_calls.dialog_tracker.find_party_by_tags(*identifiers)


def find_call_of_transferor(
    bridged_calls: BridgedCalls, replaces: bytes, contact: bytes, is_transferor: Callable[[Party], bool]
) -> Consultation | None:
    """Return the transferor's end of the local call that a Replaces value names.

    A user or a PBX can be at both ends of a call, so the transferor's Contact must match too.
    """
    party = find_replaced_party(bridged_calls, replaces)
    if party is None or party.state == DialogState.DELETED or party.dialog.bridge_state or party.dialog.transfer_state:
        return None
    if is_tracked_elsewhere(bridged_calls.worker, party.dialog):
        return None
    for each in (party, party.other) if party.is_caller else (party.other, party):
        if normalize_contact(each.contact) == normalize_contact(contact) and is_transferor(each):
            return each.reference, each.dialog
    return None
