"""Recall of a transferor who has hung up before a blind transfer failed.

The recall is another transfer of the same transferee, with the transferor as its target and payer.
It replaces the failed one in a single write, so a worker crash cannot lose the transferee.
"""

from __future__ import annotations

from typing import Final

from proxy.constants import BRANCH_COOKIE
from proxy.core.signing.signer import Signer
from proxy.dialog.bridge import TransferState
from proxy.features.b2bua.refer import decode_billed_user, make_server_initiated_transfer, user_uri
from proxy.sip.header_ids import TO
from proxy.sip.message import parse

RECALL_ORIGIN: Final = b"recall"  # recorded instead of the transferor


def may_recall(plan: TransferState) -> bool:
    """Return True if the transferor is to be called back when it has hung up and its transfer
    fails.

    That applies to a local user's blind transfer whose target has not answered. A PBX or a carrier
    has no address at which the same person is certain to be reached.
    """
    is_blind = not plan.command and not plan.is_attended and not plan.target_call_tag
    is_declined = plan.cancel_on_hangup or plan.release_transferor  # by the policy
    is_returning = plan.transferor_reinvite_cseq > 0
    return (
        is_blind
        and bool(plan.billed_user)
        and not (is_declined or is_returning or plan.bye_pending)
    )


def recall_plan(signer: Signer, key: bytes, failed: TransferState) -> TransferState:
    """Build the state of a transfer that takes the transferee back to the transferor.

    It follows the failed transfer `failed` in the dialog `key`. Music on hold keeps playing.
    """
    user = decode_billed_user(failed.billed_user)
    assert user is not None
    token = signer.via_branch_for_own_request(b"recall " + failed.target_call_key)[
        len(BRANCH_COOKIE) :
    ]
    shown = parse(failed.refer).header(TO) or b""
    plan = make_server_initiated_transfer(
        failed.transferor_end(key), user_uri(user), token, RECALL_ORIGIN, shown
    )
    plan.billed_user, plan.transferor_left = failed.billed_user, 1
    plan.moh_call_key, plan.moh_offer_sdp = failed.moh_call_key, failed.moh_offer_sdp
    plan.moh_reinvite_cseq = failed.moh_reinvite_cseq
    if failed.interim_answer_sdp:
        plan.interim_answer_sdp = failed.interim_answer_sdp
        plan.interim_ack_cseq = failed.interim_ack_cseq
    return plan
