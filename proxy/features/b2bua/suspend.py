"""Stops a transfer whose virtual IP has moved to another node, where resume.py restarts it."""

from __future__ import annotations

from proxy.features.b2bua.transfer import Transfer
from proxy.features.dialog_tracking.virtual_ip import discard_invite_silently
from proxy.sip.message import parse


def suspend_transfer(transfer: Transfer) -> None:
    """Stop running a call transfer on this worker and discard its transactions. Its state stays
    in the dialog record, so the transfer can be restarted from there later.

    The REFER's server transaction is discarded too, because the restart processes that REFER
    again.
    """
    worker = transfer.bridged_calls.worker
    transfer_state, layer = transfer.load_dialog_and_state()[1], worker.transaction_layer
    if (
        transfer_state
        and transfer_state.refer_request
        and (refer := layer.get_server_transaction(parse(transfer_state.refer_request)))
    ):
        layer.abandon_transaction(refer)
    if transfer.target_invite_server_request is not None:
        discard_invite_silently(transfer.target_invite_server_request)
    # A re-INVITE that still has a transaction would not be sent again.
    for seed in transfer.reinvite_branch_seed_by_party.values():
        branch = worker.branch_and_route_signer.via_branch_for_own_request(seed)
        if client := layer.find_client_transaction(branch, "INVITE"):
            layer.abandon_transaction(client)
    if transfer.target_invite is not None:
        transfer.bridged_calls.channel_to_own_policy.handlers_by_via_branch.pop(transfer.target_invite.branch, None)
    transfer.target_invite = None
    transfer.remove_from_running_transfers()
