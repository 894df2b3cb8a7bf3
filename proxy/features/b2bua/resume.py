"""Transfers that start without a new REFER: by a control command, or after a worker crash.

A command is not a SIP request, so no policy approves it. The INVITE to the transfer target is
routed like any other call and billed to the user who pays for the existing call.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from proxy.core.context import WorkerContext
from proxy.core.proxy_request import create_invite_on_behalf_of_user
from proxy.core.user import User
from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.bridge import STEP_TRANSFEREE_NOT_YET_CALLED, TransferState
from proxy.dialog.feature_state.bridged import find_transferee
from proxy.dialog.view import Party
from proxy.features.access.parties import local_aor, verified_aor
from proxy.features.access.payers import user_billed_for_parking_recall, user_for_aor
from proxy.features.auth.authentication import Authentication
from proxy.features.b2bua.bridges import BridgeManager
from proxy.features.b2bua.click_to_dial import start_click_to_call
from proxy.features.b2bua.refer import decode_billed_user
from proxy.features.b2bua.refer_handler import prepare_call_to_transfer_target
from proxy.features.media.bridged_media import parse_stored_address
from proxy.limits.counters import CALL_TRANSFERS_STARTED
from proxy.sip.address import address_from_sockaddr, parse_address

if TYPE_CHECKING:
    from proxy.core.proxy_core import ProxyCore


def resume_transfer(core: ProxyCore, dialog: Dialog, transfer_state: TransferState) -> None:
    """Start the transfer whose state is stored in a dialog record, or restart it after a crash."""
    if transfer_state.step == STEP_TRANSFEREE_NOT_YET_CALLED:
        start_click_to_call(core, dialog, transfer_state)
    elif transfer_state.control_command:
        if not transfer_state.internal_start_attempt_count:
            core.worker.counters.add(CALL_TRANSFERS_STARTED, 1)
        _call_transfer_target(core, dialog, transfer_state)
    else:
        core.replay_request(
            transfer_state.refer_request,
            address_from_sockaddr(transfer_state.refer_source),
            transfer_state.refer_listener_id,
        )


def _call_transfer_target(core: ProxyCore, dialog: Dialog, transfer_state: TransferState) -> None:
    """Call the transfer target of a transfer that was requested by a control command.

    The call is made as if the party being replaced had sent a REFER.
    """
    worker = core.worker
    bridged_calls = worker.features[BridgeManager]
    transferee = find_transferee(dialog, transfer_state)
    transferor = dialog.party(transfer_state.transferor_endpoint(dialog.key))
    parties = [party for party in (transferor, bridged_calls.find_party(transferee)) if party is not None]
    transfer_state.refer_listener_id = worker.server_identity.listener_by_socket.get(transferor.socket, 0)
    is_recall = _is_recall_transfer(dialog, transfer_state)
    user = decode_billed_user(transfer_state.billed_user) or (
        user_billed_for_parking_recall(worker, dialog, transfer_state.target)
        if is_recall
        else find_user_to_bill_for_transfer(worker, parties)
    )
    target_call = prepare_call_to_transfer_target(bridged_calls, dialog, transfer_state, user)
    if target_call is None or not transferor.callee_tag:
        bridged_calls.get_or_create_transfer(dialog.key).fail(b"481 Call/Transaction Does Not Exist")
        return
    address = parse_stored_address(dialog.source if is_recall else transferor.address)
    source = address or parse_address(b"127.0.0.1", 0)
    invite = create_invite_on_behalf_of_user(
        worker, target_call.invite_to_target, source, transfer_state.refer_listener_id, target_call.billed_user
    )
    if is_recall or transfer_state.billed_user:
        invite.forwarding.uri_from_3xx_or_refer = transfer_state.target
    target_call.prepare_invite_to_target(invite)
    invite.run(core.policy)


def find_user_to_bill_for_transfer(worker: WorkerContext, parties: list[Party]) -> User | None:
    """Return the user to bill for a transfer that a control command has started.

    That is the user billed for the existing call, else a local user in that call. If there is
    neither, the result is None, and the transfer target must be one that unauthenticated callers
    may reach.
    """
    for party in parties:
        name, _, domain = (party.dialog.forwarded_by or party.dialog.account).rpartition(b"@")
        if name:
            return User(name, domain, domain)
    for party in parties:
        aor = verified_aor(worker, party)
        # without authentication, From and To are trusted
        if not aor and Authentication not in worker.features:
            aor = local_aor(worker, party.uri)
        if aor:
            return user_for_aor(worker, aor)
    return None


def _is_recall_transfer(dialog: Dialog, transfer_state: TransferState) -> bool:
    """Return True if a transfer returns a parked call to the user who parked it.

    That is not so if the policy named another recall target with `back_to`.
    """
    parking_state = dialog.parking
    return (
        parking_state is not None
        and not parking_state.recall_uri
        and transfer_state.control_command == parking_state.slot
    )
