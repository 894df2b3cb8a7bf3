"""Directed call pickup: the implementation of `request.pick_up()`.

An early dialog can be replaced only at the UA that initiated it (RFC 3891 §3). If the caller is a
registered phone, the pickup INVITE is sent to it with Replaces; that phone cancels its call and
accepts the new one.

A carrier rejects Replaces, and a transferee did not initiate the ringing call. For such callers the
phone that picks up must support Replaces: its own call gets a 180, and it then receives the
caller's INVITE, which replaces that call.

If Replaces cannot work, the server bridges the two calls instead (`b2bua/bridged_pickup.py`).
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.constants import CALL_PICKUP_IPC_TYPE, LISTENER_ID_FOR_IPC_MESSAGES
from proxy.core.context import WorkerContext
from proxy.core.request import ServerRequest
from proxy.core.targets import make_target_behind_nat
from proxy.dialog.encoding.header import read_state
from proxy.dialog.feature_state.topology_hiding import read_hiding_state
from proxy.dialog.legs.nat import caller_nat_address
from proxy.dialog.legs.route_set import remote_target
from proxy.dialog.states import DialogState
from proxy.dialog.view import DialogView
from proxy.features.access.actor import may
from proxy.features.access.permissions import Action
from proxy.features.auth.sender import authenticate, needs_authentication
from proxy.features.blf.call_index import TenantCallIndex
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.home_nodes.forwarding import RegistrarNodeRouter
from proxy.features.home_nodes.operations import PICK_UP, find_home_of_replica, relay_operation, relay_to_counting_site
from proxy.features.media.anchored_fork import SdpRewritingFork
from proxy.features.media.anchoring import load_media_session
from proxy.features.media.profiles import MEDIA_PROFILES, profile_of_sdp
from proxy.features.toll_fraud.destinations import is_trusted_source
from proxy.features.toll_fraud.protected import canonical_uri_host
from proxy.features.topology_hiding.b2bua_tags import encrypt_dialog_ids_in_header
from proxy.features.uac.byes import find_initial_invites_of_dialog
from proxy.limits import causes
from proxy.registrar.layout import TARGET_FROM_3XX_OR_REFER_FLAG
from proxy.registrar.lookup import Target
from proxy.shm.table import SharedHashTable
from proxy.sip.header_ids import RECORD_ROUTE
from proxy.sip.sdp import extract_sdp
from proxy.sip.uri import parse_uri, uri_with
from proxy.subscriptions.site_calls import RINGING_PROFILE
from proxy.subscriptions.user_calls import UserCallIndex, normalize_contact

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest

DIALOGS_PER_SCAN_BATCH: Final = 5_000  # dialog records scanned before yielding to the event loop
_PAUSE_DURING_PICKUP_S: Final = 0.1
_PICKUP_TIMEOUT_S: Final = 5.0  # a phone that supports Replaces has cancelled its own call by then
_REPLACES_HEADERS_TEMPLATE: Final = b"Replaces: %b;to-tag=%b;from-tag=%b;early-only\r\nRequire: replaces\r\n"


async def pick_up(request: ProxyRequest, user: bytes, allow_anyone: bool) -> bool:
    """Connect the sender of an INVITE to the call that is ringing at `user` (directed call pickup).

    Return True if the request has been handled, which includes a challenge or a rejection. Return
    False if no call is ringing or dialog tracking is off. Unless `allow_anyone` is True, the sender
    must be in the same domain as `user`.
    """
    worker = request.worker
    if worker.dialog_tracker is None:
        return False
    aor = worker.registrar.rules.domains.aor_key_for_uri(parse_uri(uri_with(request.uri, user, None, None)))
    if not await authorize_pickup(request, aor, allow_anyone):
        return True
    pickup_aor = request.forwarded_by.aor if request.forwarded_by else request.forwarding.authenticated_caller
    if await pick_up_local_call(request, aor, pickup_aor):
        return True
    return relay_to_counting_site(request, PICK_UP, RINGING_PROFILE, aor)


async def pick_up_local_call(request: ProxyRequest, aor: bytes, pickup_aor: bytes) -> bool:
    """Pick up a call of this site that is ringing at `aor`; return False if there is none.

    `pickup_aor` is the authenticated sender of the request, or empty.
    """
    worker, table = request.worker, request.worker.features[CallTracker].dialog_tracker.store.table
    calls = TenantCallIndex(table, worker.registrar.location_table, worker.registrar.rules.domains)
    await _scan_early_dialogs(request, calls, table)
    call_role = next(iter(calls.find_calls_of_user(aor, calls.registered_phones(aor, worker.wall))), None)
    if call_role is None or call_role.callee_leg is None or not call_role.is_ringing:
        return False
    call, caller = call_role.dialog_record, call_role.dialog_record.caller
    phone = _find_registered_contact(request, call.from_uri, caller.contact) if call.caller.is_in_call else None
    if _needs_bridge(request, call, is_caller_registered=phone is not None):
        _send_to_ringing_call(request, call, pickup_aor, b"", b"", b"")
        await worker.features[CallTracker].bridged_calls.retrieve_picked_up_call(request, call.key)
        return True
    dialog = None if phone is not None else worker.features[CallTracker].dialog_tracker.get_dialog(call.key)
    if dialog is not None and not request.is_from_peer_node and (home := find_home_of_replica(worker, dialog)):
        relay_operation(request, home, PICK_UP, aor)  # only that node has the caller's INVITE
        return True
    if phone is None:
        await _pick_up_by_forking_invite(request, call, b"sip:" + pickup_aor if pickup_aor else b"")
        return True
    replaces = b"%b;to-tag=%b;from-tag=%b;early-only" % (call.call_id, caller.tag, call_role.callee_leg.tag)
    hiding_state = read_hiding_state(call_role.callee_leg)
    if hiding_state is not None:
        replaces = encrypt_dialog_ids_in_header(worker.branch_and_route_signer, hiding_state, False, replaces)
    changes = request.forwarding.header_changes()
    changes.add(b"Replaces", replaces)
    changes.add(b"Require", b"replaces")  # a phone without Replaces support would just ring
    request.relay([phone])
    return True


def _needs_bridge(request: ProxyRequest, call: DialogView, is_caller_registered: bool) -> bool:
    """Return True if an INVITE with Replaces would be rejected, and the call can be bridged instead.

    Its receiver may be a browser, or use another kind of encryption than it would be offered.
    """
    tracker = request.worker.dialog_tracker
    dialog = None if tracker is None else tracker.get_dialog(call.key)
    if tracker is None or dialog is None:
        return False
    if not (tracker.store.rules.is_anycast_cluster or dialog.is_owned()):
        return False
    sdps = load_media_session(dialog).sdp_from(call.caller.tag), extract_sdp(request.message)
    receiver, sender = map(profile_of_sdp, sdps if is_caller_registered else sdps[::-1])
    if receiver is None or sender is None:
        return False
    offered = MEDIA_PROFILES["rtp"] if sender.uses_ice else sender
    return receiver.uses_ice or receiver.protocol != offered.protocol


async def authorize_pickup(request: ProxyRequest, owner: bytes, allow_anyone: bool) -> bool:
    """Return True if a request may take the call that rings at the AoR `owner`, or is parked in that slot.

    Otherwise the request has been challenged or rejected. A sender from another tenant gets 403, unless `allow_anyone`
    is True.
    """
    if request.method == "ACK" or (needs_authentication(request) and await authenticate(request) is None):
        return False
    return allow_anyone or require_permission(request, Action.PICK_UP, owner)


def require_permission(request: ProxyRequest, action: Action, owner: bytes) -> bool:
    """Return True if a request's actor may do an action to `owner`, and otherwise respond 403."""
    if may(request, action, owner):
        return True
    request.failure_cause = causes.FORBIDDEN_TARGET
    request.reply(403)
    return False


async def _scan_early_dialogs(request: ProxyRequest, calls: UserCallIndex, table: SharedHashTable) -> None:
    """Add all early (ringing) dialogs in the dialog table `table` to the index `calls`.

    The scan pauses after each batch, so that the worker can handle other messages.
    """
    cursor = 0
    while True:
        records, cursor = table.scan(cursor, DIALOGS_PER_SCAN_BATCH)
        for key, payload in records:
            if read_state(payload) == DialogState.EARLY:
                calls.update_call(key, payload)
        if cursor == 0:
            return
        await request.pause(_PAUSE_DURING_PICKUP_S)


def _find_registered_contact(request: ServerRequest, user: bytes, contact: bytes) -> Target | None:
    """Return the target through which a request reaches the user's binding with this Contact, or None."""
    worker, router = request.worker, request.worker.features.get(RegistrarNodeRouter)
    for phone in worker.registrar.lookup_targets(parse_uri(user), "", worker.wall):
        if normalize_contact(phone.uri) == normalize_contact(contact):
            return phone if router is None else router.route_binding(worker, request.message, user, phone)
    return None


async def _pick_up_by_forking_invite(request: ProxyRequest, call: DialogView, user: bytes) -> None:
    """Pick up a ringing call whose caller, such as a carrier, cannot be sent Replaces.

    The pickup phone's own call gets a 180. The caller's INVITE is then forked to that phone, with a
    Replaces header that names the pickup call.
    """
    message, worker = request.message, request.worker
    if not request.ensure_transaction():
        return
    local_hostport = worker.server_identity.contact_address(request.listener, b"")
    lines = [b"Contact: <sip:%b@%b>\r\n" % (request.uri.user, local_hostport)]
    lines += [b"Record-Route: %b\r\n" % value for value in message.values(RECORD_ROUTE)]
    request.reply(180, headers=b"".join(lines))
    tag = worker.branch_and_route_signer.local_to_tag(message)
    replaces_headers = _REPLACES_HEADERS_TEMPLATE % (message.call_id, message.from_tag, tag)
    contact = remote_target(message)
    nat_address = caller_nat_address(message, request.source)
    # a PBX may be called at its address
    if not nat_address and is_trusted_source(worker, request.source):
        nat_address = (
            request.source.hostport_with_uri_params if canonical_uri_host(contact) == request.source.host else b""
        )
    # the phone must have its early dialog before it is replaced
    await request.pause(_PAUSE_DURING_PICKUP_S)
    _send_to_ringing_call(request, call, user or message.from_uri, contact, nat_address, replaces_headers)
    await request.pause(_PICKUP_TIMEOUT_S)
    request.failure_cause = causes.NO_SUCH_CALL
    request.reply(480)  # no effect if the phone has cancelled its call


def _send_to_ringing_call(
    request: ProxyRequest, call: DialogView, user: bytes, contact: bytes, nat_address: bytes, replaces_headers: bytes
) -> None:
    """Have the ringing call's worker add a branch to `contact`; without `replaces_headers`, to this server."""
    worker = request.worker
    # It is routed to the call's worker by Call-ID, like a datagram (rule R3 in ARCHITECTURE.md).
    socket = worker.server_identity.listeners[request.listener].hostport_with_uri_params
    fields = [socket, b"Call-ID: " + call.call_id, b"", call.key, user]
    fields += [contact, nat_address, replaces_headers]
    data = CALL_PICKUP_IPC_TYPE.to_bytes(1, "little") + b"\r\n".join(fields)
    if worker.send_to_anycast_peers is not None:  # any node may have the fork
        worker.send_to_anycast_peers(data)
    if worker.hand_over_to_call_id_owner is None or not worker.hand_over_to_call_id_owner(
        LISTENER_ID_FOR_IPC_MESSAGES, b"", data
    ):
        add_pickup_branch(worker, data[1:])


def add_pickup_branch(worker: WorkerContext, encoded_pickup_request: bytes) -> None:
    """Add a branch to the ringing INVITE, addressed to the phone that is picking up the call. This
    runs in the worker that handles that INVITE.

    `encoded_pickup_request` is the internal message from the worker that handles the pickup
    request.
    """
    socket, _, _, key, user, contact, nat_address, replaces_headers = encoded_pickup_request.split(b"\r\n", 7)
    add = partial(
        _add_branch, worker, key, user, make_target_behind_nat(contact, nat_address, socket), replaces_headers
    )
    if (takeover := worker.features[CallTracker].failover.call_setup_takeover) is None:
        add()
    else:
        takeover.run_with_fork(key, add)


def _add_branch(worker: WorkerContext, key: bytes, user: bytes, sender: Target, replaces_headers: bytes) -> None:
    """Fork the call `key` to the binding of a pickup request's sender, or else to its source."""
    sender.uri_source_flags = 0 if sender.received else TARGET_FROM_3XX_OR_REFER_FLAG
    for invite in find_initial_invites_of_dialog(worker, key):
        fork = invite.fork
        if fork is None or not fork.open_branch_count or fork.cancelled or fork.final_status:
            continue
        if replaces_headers:
            target = _find_registered_contact(invite, user, sender.uri) or sender
            target.headers = replaces_headers
            fork.forward_to_target(target, worker.now)
        elif isinstance(fork, SdpRewritingFork):
            worker.features[CallTracker].bridged_calls.answer_ringing_call(fork, user)
