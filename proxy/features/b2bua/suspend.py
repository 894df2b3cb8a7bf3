"""Stops a transfer whose virtual IP has moved to another node, where resume.py restarts it."""

from __future__ import annotations

from proxy.dialog.feature_state.bridged import find_transferee
from proxy.features.b2bua.transfer import Transfer
from proxy.sip.message import parse


def suspend_transfer(transfer: Transfer) -> None:
    """Stop running a call transfer on this worker and discard its transactions. Its state stays
    in the dialog record, so the transfer can be restarted from there later.

    The REFER's server transaction is discarded too, because the restart processes that REFER
    again.
    """
    worker = transfer.bridged_calls.worker
    (dialog, transfer_state), layer = transfer.load_dialog_and_state(), worker.transaction_layer
    if (
        transfer_state
        and transfer_state.refer_source
        and (refer := layer.get_server_transaction(parse(transfer_state.refer_request)))
    ):
        layer.abandon_transaction(refer)
    if dialog is not None and transfer_state is not None:
        parties = find_transferee(dialog, transfer_state), transfer_state.transferor_endpoint(dialog.key)
        for party in (*parties, transfer_state.target_endpoint):
            transfer.leg(party).suspend()
    transfer.remove_from_running_transfers()
