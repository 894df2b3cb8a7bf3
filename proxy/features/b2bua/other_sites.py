"""Retrieval, pickup and attended transfer of calls that another site tracks.

The site that receives the request authorises it, and sends an INVITE to the site that has the call. That site bridges
it there, as if it came from a phone of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.legs.route_set import remote_target
from proxy.dialog.states import DialogState
from proxy.features.b2bua.attended_transfer import cancel_ringing_consultation_call
from proxy.features.b2bua.bridges import BridgeManager
from proxy.features.b2bua.consultation import find_call_of_transferor, find_replaced_party, may_hand_over
from proxy.features.b2bua.parking import answer_replacing_call, answer_retrieving_call, find_parked_call
from proxy.features.b2bua.refer_handler import INVITE_DELAY_AFTER_CANCEL_S
from proxy.features.home_nodes import operations
from proxy.features.home_nodes.forwarding import RegistrarNodeRouter, record_route_untracked
from proxy.features.pickup.call_pickup import pick_up_local_call
from proxy.limits import causes
from proxy.sip.header_ids import REPLACES
from proxy.sip.message import Message

_STATUS_CONSULTATION_CANCELLED: Final = 410


async def join_remote_consultation(invite: ProxyRequest, refer: Message) -> bool:
    """Offer a transfer's INVITE with an unknown Replaces to the other sites, because carriers reject Replaces.

    Return True if a site has bridged it. Otherwise the policy has to route it.
    """
    router, replaces = invite.worker.features.get(RegistrarNodeRouter), invite.message.header(REPLACES)
    if router is None or not replaces:
        return False
    replica = find_replaced_party(invite.worker.features[BridgeManager], replaces)
    known_home = b"" if replica is None else operations.find_home_of_replica(invite.worker, replica.dialog)
    hiding_state = invite.forwarding.topology_hiding_state
    if known_home:
        operations.mask_call_id(invite)
    for home in [known_home] if known_home else sorted(set(router.peer_addresses.values())):
        outcome = await operations.relay_operation(invite, home, operations.JOIN, replaces, remote_target(refer))
        if invite.fork is None or invite.final_status or invite.cancelled:
            return True
        invite.discard_failed_fork()  # the policy can anchor only a request that has no fork
        if outcome.status == _STATUS_CONSULTATION_CANCELLED:
            invite.forwarding.header_changes().remove(b"Replaces")
            await invite.pause(INVITE_DELAY_AFTER_CANCEL_S)
            break
    invite.forwarding.topology_hiding_state = hiding_state
    return False


async def _on_join(request: ProxyRequest, user: bytes, replaces: bytes, transferor_contact: bytes) -> None:
    bridged_calls, request.forwarding.authenticated_caller = request.worker.features[BridgeManager], user
    is_transferor = partial(may_hand_over, request.worker, user)
    consultation = find_call_of_transferor(bridged_calls, replaces, transferor_contact, is_transferor)
    if consultation is None:
        request.failure_cause = causes.NO_SUCH_CALL
        request.reply(481)
    elif consultation[1].state == DialogState.EARLY:
        cancel_ringing_consultation_call(bridged_calls, *consultation)
        request.failure_cause = causes.CANCELLED
        request.reply(_STATUS_CONSULTATION_CANCELLED)
    else:
        answer_replacing_call(request, consultation[0])


async def _on_retrieve(request: ProxyRequest, user: bytes, slot: bytes) -> None:
    request.forwarding.authenticated_caller = user
    call = find_parked_call(request.worker.features[BridgeManager], slot)
    if call is None or operations.is_tracked_elsewhere(request.worker, call):
        request.failure_cause = causes.NO_SUCH_CALL
        request.reply(480)
    else:
        answer_retrieving_call(request, call)


async def _on_pick_up(request: ProxyRequest, user: bytes, aor: bytes) -> None:
    request.forwarding.authenticated_caller = user
    record_route_untracked(request)
    if not await pick_up_local_call(request, aor, user):
        request.failure_cause = causes.NO_SUCH_CALL
        request.reply(480)


OPERATIONS: Final[dict[bytes, Callable[..., Coroutine[Any, Any, None]]]] = {
    operations.JOIN: _on_join,
    operations.RETRIEVE: _on_retrieve,
    operations.PICK_UP: _on_pick_up,
}
