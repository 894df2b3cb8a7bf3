"""Call parking and retrieval: the implementation of `request.park()` and `request.unpark()`.

The parked party has called the server or was transferred to it (`CallParkingUas`). The retrieving
party calls the server too. The two calls are then bridged as in an attended transfer with the
server as transferor.

If both parties use the same codecs, the retrieving party gets the parked party's SDP at once, and
only the parked party gets a re-INVITE. Both parties get a re-INVITE if the codecs differ or if the
parked party's media address has changed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from proxy.constants import VIA_BRANCH_MAGIC_COOKIE
from proxy.dialog.billing.rejection_sources import REJECTED_BY_CALL_LIMIT, REJECTED_BY_OVERLOAD_CONTROL
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.record import dialog_key
from proxy.dialog.feature_state.bridge import (
    STEP_AWAITING_TARGET_OFFER,
    CallPartyReference,
    ParkingState,
    TransferState,
)
from proxy.dialog.feature_state.bridged import is_being_transferred, store_transfer_state
from proxy.dialog.profiles import PARKED_CALLS_PROFILE
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.timers.deadlines import confirm_dialog_without_ack
from proxy.dialog.transitions import extract_sdp_to_store
from proxy.features.access.permissions import Action
from proxy.features.access.tenants import has_several_tenants
from proxy.features.auth.authentication import Authentication
from proxy.features.b2bua.connected_line import connected_line_header
from proxy.features.b2bua.local_leg import store_parking_state
from proxy.features.b2bua.offer_answer import is_valid_sdp_answer, reusable_sdp_offer
from proxy.features.b2bua.refer import is_sip_uri, make_server_initiated_transfer
from proxy.features.dialog_tracking.call_setup.identity import store_caller_id_headers
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.home_nodes.operations import (
    RETRIEVE,
    find_home_of_replica,
    mask_call_id,
    relay_operation,
    relay_to_counting_site,
)
from proxy.features.media.anchoring import is_media_anchored
from proxy.features.media.bridged_media import has_media_relay
from proxy.features.pickup.call_pickup import authorize_pickup, require_permission
from proxy.sip.uri import parse_uri, uri_with

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest
    from proxy.features.b2bua.bridges import BridgeManager

_STATUS_BUSY_HERE: Final = 486
_REDIRECT_ON_CALLEE_HANG_UP_LABEL: Final = b"on_hang_up"  # recorded instead of the transferor
_MAX_PARK_SECONDS: Final = 86_400
_INFINITE_RECALL_TIMEOUT_S: Final = 10 * 365 * _MAX_PARK_SECONDS


def park(request: ProxyRequest, slot_name: bytes, seconds: int, recall_uri: bytes, music: bytes) -> bool:
    """Park the caller of an INVITE in the slot `slot_name`; return False if the slot is occupied.
    After `seconds`, the call is sent to `recall_uri`, by default the user who parked it. `music` is
    the URI of a music-on-hold server, if any.
    """
    if not 1 <= seconds <= _MAX_PARK_SECONDS:
        raise ValueError(f"the parking time must be 1 to {_MAX_PARK_SECONDS} seconds, not {seconds!r}")
    for item in filter(None, (recall_uri, music)):
        if not is_sip_uri(item):
            raise ValueError(f"{item!r} is not a SIP URI that can be called")
    aor = _parking_slot_aor(request, slot_name)
    if _has_senders_choice_of_tenant(request) and not require_permission(request, Action.PARK, aor):
        return True
    dialog = _create_dialog_or_reject(request)
    if dialog is None:
        return True
    if not dialog.join_profile(PARKED_CALLS_PROFILE, aor, 1):
        request.fallback_response_status = _STATUS_BUSY_HERE
        request.rejected_by = REJECTED_BY_CALL_LIMIT + PARKED_CALLS_PROFILE
        return False
    recall_at = request.worker.wall + seconds
    parking_state = ParkingState(b"", aor, seconds, recall_at, recall_uri)
    if music:
        dialog.update_or_retry(store_parking_state, parking_state)
        request.set_request_uri(music)
        request.relay(request.lookup() if request.is_for_us else None)
    else:
        _require_bridge_manager(request).uas_for_call_parking.answer_call(request, dialog, parking_state)
    return True


def _has_senders_choice_of_tenant(request: ProxyRequest) -> bool:
    """Return True if the sender has chosen in which tenant a call is parked, and not the policy or an operator."""
    worker = request.worker
    if Authentication not in worker.features or not has_several_tenants(worker.registrar.rules.domains):
        return False
    chosen_uri = request.forwarding.uri_from_3xx_or_refer
    if not chosen_uri and not request.is_transfer_invite:
        chosen_uri = request.forwarding.addressed_uri
    return bool(chosen_uri) and parse_uri(chosen_uri).host == request.uri.host


def transfer_caller_when_callee_hangs_up(request: ProxyRequest, uri: bytes) -> None:
    """Store in a call's dialog record that the caller is to be transferred to `uri` when the callee hangs up.

    This reuses the recall of parked calls, with a timeout that never expires. Raise ValueError if
    `uri` is not a SIP URI.
    """
    if not is_sip_uri(uri):
        raise ValueError(f"{uri!r} is not a SIP URI that can be called")
    dialog = _create_dialog_or_reject(request)
    if dialog is not None:
        parking_state = ParkingState(
            recall_after_s=_INFINITE_RECALL_TIMEOUT_S,
            expires_at=request.worker.wall + _INFINITE_RECALL_TIMEOUT_S,
            recall_uri=uri,
        )
        dialog.update_or_retry(store_parking_state, parking_state)


async def retrieve_parked_call(request: ProxyRequest, slot_name: bytes, allow_anyone: bool) -> bool:
    """Connect the caller to the call that is parked in the slot `slot_name`. Return False if the
    slot is empty. Unless `allow_anyone` is set, the caller must be a user of the same domain.
    """
    slot, message = _parking_slot_aor(request, slot_name), request.message
    if not await authorize_pickup(request, slot, allow_anyone):
        return True
    bridged_calls = _require_bridge_manager(request)
    parked_call = find_parked_call(bridged_calls, slot)
    if parked_call is None:
        return relay_to_counting_site(request, RETRIEVE, PARKED_CALLS_PROFILE, slot)
    if home := find_home_of_replica(request.worker, parked_call):
        mask_call_id(request)
        relay_operation(request, home, RETRIEVE, slot)
        return True
    if parked_call.key == dialog_key(message.call_id, message.from_tag):
        # the slot holds this same call because its INVITE is rerun after a crash
        return False
    answer_retrieving_call(request, parked_call)
    return True


def answer_retrieving_call(request: ProxyRequest, parked_call: Dialog) -> None:
    """Answer an INVITE whose call is to be bridged to `parked_call` as soon as its ACK arrives."""
    bridged_calls = _require_bridge_manager(request)
    dialog, message = _create_dialog_or_reject(request), request.message
    if dialog is None:
        return
    parking_state = ParkingState(expires_at=request.worker.wall, retrieved_call_key=parked_call.key)
    offer, parked_sdp = extract_sdp_to_store(message), _parked_party_sdp(bridged_calls, parked_call)
    if not is_media_anchored(dialog) and is_valid_sdp_answer(parked_sdp, offer):
        parking_state.offer_sdp, parking_state.answer_sdp = offer, parked_sdp
    if request.is_from_us:
        parked_party = CallPartyReference(parked_call.key, parked_call.did, b"", True)
        parking_state.connected_identity_header = connected_line_header(bridged_calls.dialog_tracker, parked_party)
    bridged_calls.uas_for_call_parking.answer_call(request, dialog, parking_state)


def answer_replacing_call(request: ProxyRequest, transferor: CallPartyReference) -> None:
    """Answer an INVITE whose caller is to take the transferor's place in a consultation call."""
    if (dialog := _create_dialog_or_reject(request)) is not None:
        state = ParkingState(expires_at=request.worker.wall, retrieved_call_key=transferor.dialog_key)
        state.consultation_callee_tag, state.replaces_caller = transferor.callee_tag, int(transferor.is_caller)
        _require_bridge_manager(request).uas_for_call_parking.answer_call(request, dialog, state)


def _require_bridge_manager(request: ProxyRequest) -> BridgeManager:
    return cast("BridgeManager", _require_call_tracker(request).bridged_calls)


def _require_call_tracker(request: ProxyRequest) -> CallTracker:
    """Return the worker's `CallTracker`; raise RuntimeError if dialog tracking is off."""
    calls: CallTracker | None = request.worker.features.get(CallTracker)
    if calls is None:
        raise RuntimeError("park(), unpark() and redirect_on_hang_up() need [dialog] enabled = true")
    return calls


def _create_dialog_or_reject(request: ProxyRequest) -> Dialog | None:
    """Create the dialog of an initial INVITE; reply 503 and return None if the table is full."""
    calls, forwarding = _require_call_tracker(request), request.forwarding
    if request.method != "INVITE" or request.in_dialog:
        raise ValueError("only an initial INVITE can be parked; park an established call by a transfer")
    request.ensure_worker_owns_request()
    forwarding.adds_record_route = True
    if not calls.create_dialog(forwarding, 0, 0, b"") or forwarding.dialog is None:
        request.rejected_by = REJECTED_BY_OVERLOAD_CONTROL
        request.reject(503)
    store_caller_id_headers(forwarding)
    return forwarding.dialog


def _parking_slot_aor(request: ProxyRequest, slot: bytes) -> bytes:
    """Return the address of record that identifies a parking slot: the slot's name in the domain of the Request-URI."""
    domains = request.worker.registrar.rules.domains
    return domains.aor_key_for_uri(parse_uri(uri_with(request.uri, slot, None, None)))


def find_parked_call(bridged_calls: BridgeManager, slot: bytes) -> Dialog | None:
    """Return the dialog of the call that is parked in a slot, or None.

    A call that is already being retrieved, or that belongs to a node with an unknown address, is not returned.
    """
    store = bridged_calls.dialog_tracker.store
    key = store.profiles.make_table_key(PARKED_CALLS_PROFILE, slot)
    for hash32 in store.profiles.table.list_dialog_hashes(key):
        for name, _, _ in store.table.records_in_hash_bucket(hash32):
            dialog = bridged_calls.load_dialog(name)
            if dialog is None or not dialog.is_live:
                continue
            is_local = store.rules.is_anycast_cluster or dialog.is_owned()
            if not is_local and not find_home_of_replica(bridged_calls.worker, dialog):
                continue
            parking_state = dialog.parking
            if parking_state is None or parking_state.slot != slot:
                continue
            transfer_state = dialog.transfer
            if transfer_state is not None and not transfer_state.has_replaced_consultation_caller(name):
                continue
            # otherwise it is still ringing at the media server
            if _callee_tag_of_parked_call(dialog, parking_state):
                return dialog
    return None


def _is_parking_in_progress(bridged_calls: BridgeManager, dialog: Dialog) -> bool:
    """Return True if a call is being parked by a transfer that has not completed yet."""
    transfer_state = dialog.transfer
    bridge = dialog.bridge
    if transfer_state is not None:
        return transfer_state.has_replaced_consultation_caller(dialog.key)
    if bridge is None:
        return False
    return bridged_calls.is_transfer_active(dialog.key, bridge.transfer_dialog_key) or is_being_transferred(
        bridged_calls.dialog_tracker, dialog
    )


def _parked_party_sdp(bridged_calls: BridgeManager, parked_dialog: Dialog) -> bytes:
    """Return the parked party's latest SDP as an offer for another call; empty if it is not reusable."""
    partner = None if has_media_relay(parked_dialog) else bridged_calls.find_dialog_bridged_to(parked_dialog)
    if partner is not None:  # the SDP in the call to the slot may be the transferor's
        return reusable_sdp_offer(partner, partner.recipient().reference)
    parking_state = parked_dialog.parking or ParkingState()
    tag = _callee_tag_of_parked_call(parked_dialog, parking_state)
    return reusable_sdp_offer(parked_dialog, CallPartyReference(parked_dialog.key, parked_dialog.did, tag, True))


def retrieve_or_recall_if_due(bridged_calls: BridgeManager, dialog: Dialog, parking_state: ParkingState) -> None:
    """Take the next step for a parked call, or for a call that retrieves a parked call.

    If the call's ACK was lost, the call is treated as confirmed. A retrieving call is bridged to
    the parked call. A parked call whose time is up is transferred back to the user who parked it
    (recall), or ended if there is no recall target.
    """
    if bridged_calls.uas_for_call_parking.has_missed_ack(dialog, parking_state):
        dialog.update_or_retry(confirm_dialog_without_ack)
        bridged_calls.uas_for_call_parking.continue_after_local_answer(dialog)
    elif parking_state.retrieved_call_key:
        if dialog.state == DialogState.CONFIRMED:
            bridge = _bridge_consultation_call if parking_state.consultation_callee_tag else _bridge_parked_call
            bridge(bridged_calls, dialog, parking_state)
    elif parking_state.expires_at > bridged_calls.worker.wall or _is_parking_in_progress(bridged_calls, dialog):
        return
    elif not start_parking_recall(bridged_calls, dialog, parking_state):
        bridged_calls.in_dialog_sender.end_call(dialog, EndReason.LIFETIME_TIMEOUT)


def start_parking_recall(bridged_calls: BridgeManager, dialog: Dialog, parking_state: ParkingState) -> bool:
    """Ring back after a parking timeout: transfer the parked caller to the recall URI, by default
    the user who parked the call.

    Return False if there is no such target.
    """
    target = parking_state.recall_uri or (parking_state.slot and uri_of_user_who_parked(dialog))
    wall = bridged_calls.worker.wall
    if not target:
        return False
    branch_seed = b"parked %b %d" % (dialog.key, parking_state.expires_at)
    token = bridged_calls.worker.branch_and_route_signer.via_branch_for_own_request(branch_seed)[
        len(VIA_BRANCH_MAGIC_COOKIE) :
    ]
    call_party = CallPartyReference(dialog.key, dialog.did, _callee_tag_of_parked_call(dialog, parking_state), False)
    transfer_state = make_server_initiated_transfer(
        call_party, target, token, parking_state.slot or _REDIRECT_ON_CALLEE_HANG_UP_LABEL
    )
    parking_state.expires_at = wall + parking_state.recall_after_s

    def store_recall(record: Dialog) -> bool:
        if record.transfer_state or not record.parking_state:
            return False
        record.parking_state, record.next_check_at = parking_state.encode(), wall
        store_transfer_state(record, transfer_state)
        return True

    if dialog.update(store_recall):
        bridged_calls.in_dialog_sender.send_due_requests_for_dialog(dialog.key)
    return True


def _callee_tag_of_parked_call(record: Dialog, parking_state: ParkingState) -> bytes:
    """Return the To tag of a parked call. The tag is this server's if it answered the call itself,
    and otherwise that of the music-on-hold server.
    """
    return parking_state.local_to_tag or next((leg.tag for leg in record.callees if leg.is_confirmed), b"")


def uri_of_user_who_parked(record: Dialog) -> bytes:
    """Return the URI of the user who parked a call; empty if unknown or parked by a command."""
    if record.transferred_by:
        return b"sip:" + record.transferred_by if b"@" in record.transferred_by else b""
    if record.caller.is_in_call:
        return b""
    # in an attended transfer, the transferor is the one who called the slot
    account = record.account
    return b"sip:" + account if account else record.from_uri


def _bridge_parked_call(bridged_calls: BridgeManager, dialog: Dialog, parking_state: ParkingState) -> None:
    """Start connecting a parked call to the call that retrieves it.

    If the parked call is no longer available, the retrieving call is ended.
    """
    parked_call = bridged_calls.load_dialog(parking_state.retrieved_call_key)
    parked_state = None if parked_call is None else parked_call.parking
    if parked_call is not None and parked_call.is_live and parked_state is not None:
        if _is_parking_in_progress(bridged_calls, parked_call):
            return  # the retrieving call stays due and is retried
        tag = _callee_tag_of_parked_call(parked_call, parked_state)
        transfer_state = TransferState(
            STEP_AWAITING_TARGET_OFFER, callee_tag=tag, suppress_notify=1, is_attended=1, target_call_key=dialog.key
        )
        transfer_state.target_call_callee_tag = parking_state.local_to_tag
        transfer_state.target_is_caller = 1
        transfer_state.target_sdp = parking_state.offer_sdp
        transfer_state.sdp_offered_to_target = parking_state.answer_sdp

        def store_transfer(record: Dialog) -> bool:
            if record.transfer_state:
                return TransferState.decode(record.transfer_state).target_call_key == dialog.key
            record.next_check_at = bridged_calls.worker.wall
            store_transfer_state(record, transfer_state)
            return True

        if parked_call.update(store_transfer):
            bridged_calls.notify_owning_worker(parked_call.key)
            return
        if parked_call.commit_failed:
            return  # the retrieving call stays due
    bridged_calls.in_dialog_sender.end_call(dialog, EndReason.UPSTREAM_BYE)


def _bridge_consultation_call(bridged_calls: BridgeManager, dialog: Dialog, parking_state: ParkingState) -> None:
    """Start an attended transfer in which this server hands its caller to a consulted party."""
    state = TransferState(
        STEP_AWAITING_TARGET_OFFER, callee_tag=parking_state.local_to_tag, suppress_notify=1, is_attended=1
    )
    state.target_call_key, state.target_is_caller = parking_state.retrieved_call_key, 1 - parking_state.replaces_caller
    state.target_call_callee_tag = parking_state.consultation_callee_tag
    parking_state.retrieved_call_key = b""  # if the transfer fails, the call ends as an expired parked call

    def store_transfer(record: Dialog) -> bool:
        record.parking_state, record.next_check_at = parking_state.encode(), bridged_calls.worker.wall
        store_transfer_state(record, state)
        return True

    if dialog.update(store_transfer):
        bridged_calls.notify_owning_worker(dialog.key)
