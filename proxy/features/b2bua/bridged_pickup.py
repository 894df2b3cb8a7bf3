"""Call pickup without Replaces, which JsSIP and SIP.js do not support for a ringing call.

This server answers the ringing INVITE itself, as one more branch. The call is then like a parked
one without a slot, and the phone that picks up retrieves it.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.core.branch import Branch
from proxy.core.branch_states import PROCEEDING
from proxy.dialog.encoding.optional_fields import ANSWERED_BY_FIELD
from proxy.dialog.feature_state.bridge import ParkingState
from proxy.dialog.states import DialogState
from proxy.features.b2bua.bridged_calls import BridgedCalls
from proxy.features.b2bua.parking import answer_retrieving_call
from proxy.features.media.anchored_fork import SdpRewritingFork
from proxy.limits import causes
from proxy.registrar.lookup import target_for
from proxy.sip.message import parse
from proxy.sip.sdp import extract_sdp

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest

_POLL_INTERVAL_S: Final = 0.1  # the ringing call may belong to another worker
_MAX_POLLS: Final = 50
_UNRETRIEVED_CALL_TIMEOUT_S: Final = 10


def answer_ringing_call(bridged_calls: BridgedCalls, fork: SdpRewritingFork, user: bytes) -> None:
    """Add a branch to a ringing INVITE that this server answers on behalf of the AoR `user`."""
    branch = fork.add_branch(target_for(fork.forwarding.message.request_uri), 1)
    branch.address_without_dns_lookup = bridged_calls.worker.server_identity.listeners[0]
    branch.callback_instead_of_resending = partial(_answer_branch, bridged_calls, fork, user)
    fork.send_branch(branch, bridged_calls.worker.now)  # this gets the branch's offer from the media relay


def _answer_branch(
    bridged_calls: BridgedCalls, fork: SdpRewritingFork, user: bytes, branch: Branch, now: float
) -> None:
    """Give a branch a client transaction without sending its INVITE, and pass a 200 to that transaction."""
    worker, uas, forwarding = bridged_calls.worker, bridged_calls.uas_for_call_parking, fork.forwarding
    dialog, address, layer = forwarding.dialog, worker.server_identity.listeners[0], worker.transaction_layer
    branch.callback_instead_of_resending = None
    if dialog is None or any(each.has_queued_answer() for each in ([fork] if fork.group is None else fork.group.forks)):
        fork.close_branch(branch, 487, None, now)  # a callee or another pickup was faster
        return
    uas.become_callee(dialog, ParkingState(expires_at=worker.wall + _UNRETRIEVED_CALL_TIMEOUT_S))
    dialog.set_optional_field(ANSWERED_BY_FIELD, user)
    branch.state, branch.via_branch = PROCEEDING, forwarding.make_via_branch(branch.target, 0)
    branch.destination, branch.listener = address, forwarding.listener
    invite = parse(forwarding.build_branch_request(branch.target, branch.via_branch, branch.listener, 1))
    call_id_hash = fork.server_transaction.call_id_hash if forwarding.topology_hiding_state is None else 0
    branch.client_transaction = layer.restore_invite_transaction(invite, address, branch.listener, branch, call_id_hash)
    response = uas.build_200(invite, extract_sdp(invite), dialog, branch.listener)
    uas.retransmit_until_ack(
        fork.server_transaction, forwarding.message, lambda: layer.match_received_message(response, worker.now)
    )
    layer.match_received_message(response, now)


async def retrieve_picked_up_call(bridged_calls: BridgedCalls, request: ProxyRequest, key: bytes) -> None:
    """Connect a pickup INVITE to the call `key` once this server has answered that; else reply 480."""
    for _ in range(_MAX_POLLS):
        await request.pause(_POLL_INTERVAL_S)
        call = bridged_calls.load_dialog(key)
        if call is None or not call.is_live or request.final_status:
            break
        if call.state == DialogState.CONFIRMED:
            parking_state = call.parking
            if parking_state is None or not parking_state.local_to_tag:
                break
            answer_retrieving_call(request, call)
            return
    request.failure_cause = causes.NO_SUCH_CALL
    request.reply(480)
