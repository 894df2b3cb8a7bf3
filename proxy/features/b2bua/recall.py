"""Calling back (recalling) a transferor who has already hung up when a blind transfer fails.

The recall is a second transfer of the transferee, back to the transferor, who is billed for it. Its
state replaces the failed transfer's atomically, so a worker crash cannot strand the transferee.
"""

from __future__ import annotations

from typing import Final

from proxy.constants import VIA_BRANCH_MAGIC_COOKIE
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.dialog.feature_state.bridge import TransferState
from proxy.features.b2bua.refer import (
    build_aor_uri,
    decode_billed_user,
    make_server_initiated_transfer,
    transferee_display,
)

_RECALL_AS_TRANSFER_INITIATOR: Final = b"recall"  # recorded instead of the transferor


def may_recall_transferor(transfer_state: TransferState) -> bool:
    """Return True if a transferor who has hung up is to be called back when the transfer fails.

    That applies to a local user's blind transfer whose target has not answered. A PBX or a carrier
    is not called back, because a new call to it might reach a different person.
    """
    is_blind = (
        not transfer_state.control_command
        and not transfer_state.is_attended
        and not transfer_state.target_call_callee_tag
    )
    # the policy has ruled out a recall
    is_disabled = transfer_state.cancels_on_transferor_hangup or transfer_state.sends_bye_to_transferor
    is_reinvited = transfer_state.transferor_reinvite_cseq > 0
    return (
        is_blind
        and bool(transfer_state.billed_user)
        and not (is_disabled or is_reinvited or transfer_state.is_call_ending)
    )


def build_recall_after_failed_transfer(
    signer: BranchAndRouteSigner, key: bytes, failed_state: TransferState
) -> TransferState:
    """Build the state of a transfer that takes the transferee back to the transferor.

    It follows the failed transfer `failed_state` in the dialog `key`. Music on hold keeps playing.
    """
    user = decode_billed_user(failed_state.billed_user)
    assert user is not None
    token = signer.via_branch_for_own_request(b"recall " + failed_state.target_call_key)[len(VIA_BRANCH_MAGIC_COOKIE) :]
    transfer_state = make_server_initiated_transfer(
        failed_state.transferor_endpoint(key),
        build_aor_uri(user),
        token,
        _RECALL_AS_TRANSFER_INITIATOR,
        transferee_display(failed_state),
    )
    transfer_state.billed_user, transfer_state.has_transferor_left = failed_state.billed_user, 1
    transfer_state.moh_call_key = failed_state.moh_call_key
    transfer_state.moh_offer_sdp = failed_state.moh_offer_sdp
    transfer_state.moh_reinvite_cseq = failed_state.moh_reinvite_cseq
    if failed_state.interim_answer_sdp:
        transfer_state.interim_answer_sdp = failed_state.interim_answer_sdp
        transfer_state.interim_ack_cseq = failed_state.interim_ack_cseq
    return transfer_state
