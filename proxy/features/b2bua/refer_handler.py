"""Handling of a REFER that the policy passes to `request.transfer()`, so that this server carries out the transfer.

The resulting INVITE is routed by the policy as if the transferor had sent it. The policy coroutine
that handled the REFER continues with that INVITE as its request.
"""

from __future__ import annotations

import types
from collections.abc import Callable, Collection, Coroutine, Generator
from typing import TYPE_CHECKING, Any, Final

from proxy.constants import VIA_BRANCH_MAGIC_COOKIE
from proxy.core.async_operations import AsyncOperation
from proxy.core.context import WorkerContext
from proxy.core.privacy import strip_identity_headers
from proxy.core.proxy_request import make_proxy_request
from proxy.core.request import ServerRequest
from proxy.core.user import User
from proxy.dialog.billing.account import extract_user_at_host
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import TRANSFEROR_FIELD
from proxy.dialog.encoding.record import dialog_key
from proxy.dialog.feature_state.bridge import (
    STEP_AWAITING_TARGET_OFFER,
    STEP_CALLING_TARGET,
    STEP_CALLS_BRIDGED,
    STEP_TRANSFER_FAILED,
    CallPartyReference,
    TransfereeState,
    TransferRequest,
    TransferState,
)
from proxy.dialog.feature_state.bridged import find_transferee
from proxy.dialog.feature_state.topology_hiding import (
    FLAG_AES_SIV,
    FLAG_B2BUA,
    FLAG_KEEP_CONTACT_USER,
    TopologyHidingState,
    read_hiding_state,
)
from proxy.dialog.states import DialogState
from proxy.dialog.view import Party
from proxy.features.access.actor import find_sending_leg
from proxy.features.access.parties import initial_host_of, local_aor, verified_aor
from proxy.features.access.payers import user_for_aor
from proxy.features.access.refer import REASON_UNKNOWN_SENDER, may_refer_without_authentication, reject_refer
from proxy.features.access.tenants import has_several_tenants
from proxy.features.auth.address_groups import source_group
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.sender import authenticate, needs_authentication
from proxy.features.b2bua.attended_transfer import cancel_ringing_consultation_call
from proxy.features.b2bua.bridges import BridgeManager
from proxy.features.b2bua.consultation import find_consultation_call
from proxy.features.b2bua.hold_music import MusicOnHold
from proxy.features.b2bua.initial_offer import guess_target_profiles, prepare_conversion_of_offer
from proxy.features.b2bua.offer_answer import reusable_sdp_offer
from proxy.features.b2bua.refer import (
    ReferTarget,
    build_aor_uri,
    build_diversion_header_line,
    build_referred_by_and_diversion,
    build_target_invite,
    decode_billed_user,
    derive_dialog_key_for_new_call,
    has_refer_sub_false,
    is_sip_uri,
    parse_refer_to,
    transfer_seed,
    transferee_display,
    transferee_name_addr,
)
from proxy.features.b2bua.refer_to_headers import allowed_header_patterns, select_refer_to_headers
from proxy.features.b2bua.stored_transfer import TransferStep
from proxy.features.b2bua.transfer import SDP_ANSWER_TIMEOUT_S, Transfer
from proxy.features.caller_id.evidence import verified_party_uri
from proxy.features.dialog_tracking.call_setup.identity import has_privacy_header, stored_caller_id_headers
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.in_dialog.gateway_legs import poses_as_gateway
from proxy.features.dialog_tracking.in_dialog.target_refresh import find_user_of
from proxy.features.gateways.failover import find_source_gateway
from proxy.features.media.bridged_media import has_media_relay, parse_stored_address
from proxy.features.toll_fraud.protected import normalize_host_of_address
from proxy.features.uac.change import Result
from proxy.limits.counters import CALL_TRANSFERS_STARTED
from proxy.sip.address import Address, parse_address
from proxy.sip.message import Message, parse
from proxy.sip.uri import parse_uri, unescape_user

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest

INVITE_DELAY_AFTER_CANCEL_S: Final = 0.5
_TRANSFER_NOTIFY_MODES: Final = ("progress", "result", "never")
_HOLD_WITHOUT_MUSIC: Final = b"hold"  # instead of a media server URI: put the transferee on hold
Policy = Callable[[Any], Coroutine[Any, Any, None]]


class AcceptedTransfer:
    """A transfer whose REFER was accepted and whose INVITE to the transfer target is ready.

    It also holds the user to whom that new call is billed.
    """

    def __init__(
        self,
        transfer_handler: Transfer,
        transfer_state: TransferState,
        invite_to_target: Message,
        billed_user: User | None,
        transferee_address: Address,
        verified_caller_uri: bytes,
    ) -> None:
        self.transfer_handler = transfer_handler
        self.transfer_state = transfer_state
        self.invite_to_target = invite_to_target
        self.billed_user = billed_user
        # the transferee's address, for which responses are prepared
        self.transferee_address = transferee_address
        self.verified_caller_uri = verified_caller_uri  # empty if nothing proves who the transferee is
        self.profile_guesses = ""  # see `guess_target_profiles`

    def route_target_invite_through_policy(self, refer: ServerRequest, call: ServerRequest) -> AsyncOperation:
        """Start the INVITE to the transfer target, and return an awaitable for the policy.

        The policy coroutine that handled the REFER awaits it, and then continues with the INVITE as
        its request.
        """
        self.prepare_invite_to_target(call)
        return _PolicySwitchToInvite(refer, call)

    def prepare_invite_to_target(self, call: ServerRequest) -> None:
        """Set up the server's own INVITE to the transfer target, so that the policy can route it.

        This also creates the dialog record of the new call, and starts hold or music for the
        transferee.
        """
        transfer, state = self.transfer_handler, self.transfer_state
        call.verified_caller_uri = self.verified_caller_uri
        dialog = self._invite(call, state.target_call_callee_tag, transfer.on_target_result, transfer.notify_transferor)
        if dialog is None:
            return
        prepare_conversion_of_offer(call.worker, dialog, call.message, self.profile_guesses)
        if state.moh_uri and (transfer_call := transfer.load_dialog()) is not None:
            music = MusicOnHold(transfer, find_transferee(transfer_call, state))
            if state.moh_uri != _HOLD_WITHOUT_MUSIC:
                self._start_music_on_hold(music)
            elif state.sdp_offered_to_target:
                sdp = transfer.bridged_calls.hold_sdp(state.sdp_offered_to_target)
                music.divert_transferee(
                    sdp, lambda result: None if result.sdp else music.continue_without_music_server()
                )
        elif state.transferee_state is TransfereeState.OFFERING:
            transfer.start_offer_timer(SDP_ANSWER_TIMEOUT_S if state.sdp_offered_to_target else 0.0)

    def _invite(
        self,
        call: ServerRequest,
        callee_tag: bytes,
        on_result: Callable[[Result], None],
        on_progress: Callable[[bytes], None] | None = None,
    ) -> Dialog | None:
        """Open a call that is billed to the transferor. Return None if the dialog table is full."""
        transfer, state, user = self.transfer_handler, self.transfer_state, self.billed_user
        transferor = state.control_command or (
            user.aor if user else extract_user_at_host(parse(state.refer_request).from_uri)
        )

        def store_transferor(record: Dialog) -> bool:
            record.transferred_by, record.forwarded_by = transferor, b"" if user is None else user.aor
            record.put(TRANSFEROR_FIELD, record.forwarded_by)
            return True

        call.is_transfer_invite = True
        callee = CallPartyReference(dialog_key(call.message.call_id, call.message.from_tag), b"", callee_tag, False)
        dialog = transfer.leg(callee).invite(call, self.transferee_address, transfer.dialog_key, on_result, on_progress)
        if dialog is not None:
            dialog.update_or_retry(store_transferor)
        return dialog

    def _start_music_on_hold(self, music: MusicOnHold) -> None:
        """Call the music-on-hold server on behalf of the transferee, unless that call has already been made."""
        transfer, state, worker = self.transfer_handler, self.transfer_state, self.transfer_handler.worker
        tag = _derive_tag(worker, b"music " + state.target_call_key)
        key = state.moh_call_key or derive_dialog_key_for_new_call(transfer.dialog_key, tag)
        stored_call, transferee = transfer.bridged_calls.load_dialog(key), transfer.leg(music.transferee).party
        if transferee is None or state.interim_answer_sdp or state.step != STEP_CALLING_TARGET:
            return
        if stored_call is not None and stored_call.state > DialogState.CONFIRMED_NA:
            # the server rejected the call, and the worker crashed before handling that
            if not state.moh_reinvite_cseq:
                music.continue_without_music_server()
            return
        transfer.set_transfer_state_fields(moh_call_key=key)
        if (parent := transfer.load_dialog()) is not None:
            transfer.bridged_calls.legs.add_dependent_leg(parent, key)

        def invite_media_server(offer: bytes) -> None:
            invite = _build_transfer_invite(transfer, state, transferee, key, ReferTarget(state.moh_uri), offer)
            call = make_proxy_request(worker, invite, self.transferee_address, state.refer_listener_id)
            if (dialog := self._invite(call, b"", music.on_server_result)) is not None:
                prepare_conversion_of_offer(worker, dialog, invite, "")
                call.forwarding.topology_hiding_state = _inherited_topology_hiding(transferee)
                call.run(_relay_to_request_uri)

        if state.needs_transferee_offer or state.interim_ack_cseq:
            music.request_transferee_offer(invite_media_server)
        else:
            invite_media_server(b"")


async def accept_refer(
    request: ProxyRequest, cancels: bool, notify: str, music: bytes, renegotiate: bool, headers: Collection[str]
) -> AcceptedTransfer | None:
    """Validate a REFER and start the transfer that it requests.

    Return the transfer, with the INVITE to the transfer target ready to be routed. Return None if
    the REFER was rejected, or if no INVITE is needed, as in an attended transfer.

    This implements `Request.transfer`, which documents the options. `cancels` is its `cancel_on_hang_up`.
    """
    _validate_transfer_options(notify, music)
    patterns = allowed_header_patterns(headers)
    worker = request.worker
    if CallTracker not in worker.features:
        raise RuntimeError("transfer() needs [dialog] enabled = true")
    bridged_calls = worker.features[BridgeManager]
    if request.method != "REFER" or not request.came_by_our_route:
        raise ValueError("transfer() needs an in-dialog REFER")
    domains = worker.registrar.rules.domains
    refer_target = parse_refer_to(request.message, domains)
    if refer_target is None or (header_lines := select_refer_to_headers(request.message, patterns)) is None:
        request.reply(400, "Bad Refer-To")
        return None
    previous_state = _dialog_transfer_state(request.dialog)
    # retransmission after a worker crash
    if previous_state is not None and previous_state.refer_request == request.message.data:
        user = decode_billed_user(previous_state.billed_user)
    else:
        user = await billed_user(request)
        if user is not None and poses_as_gateway(request.forwarding, request.dialog):
            reject_refer(request, b"the sender uses the tag of a gateway")
        if request.final_status:
            return None
    if not request.ensure_transaction():
        return None
    gateway = find_source_gateway(request)
    # Microsoft Teams expects the new call at its own host
    is_phone = gateway is None or not gateway.advertised_hostport
    refer_target = parse_refer_to(request.message, domains, user, is_phone) or refer_target
    transfer_state = TransferState(cancels_on_transferor_hangup=int(cancels), final_notify_only=int(notify == "result"))
    transfer_state.needs_transferee_offer, transfer_state.refer_to_headers = int(renegotiate), header_lines
    transfer_state.sends_bye_to_transferor, transfer_state.moh_uri = int(notify == "never"), music
    consultation = await find_consultation_call(request, bridged_calls, refer_target.replaces, user)
    if request.final_status:
        return None
    if consultation is None:
        return _start_transfer(request, bridged_calls, refer_target, user, transfer_state)
    end, record = consultation
    if record.state != DialogState.EARLY:
        return _start_transfer(request, bridged_calls, refer_target, user, transfer_state, end)
    refer_target = ReferTarget(cancel_ringing_consultation_call(bridged_calls, end, record))
    # let the target's phone process the CANCEL first
    await request.pause(INVITE_DELAY_AFTER_CANCEL_S)
    return _start_transfer(request, bridged_calls, refer_target, user, transfer_state)


def _validate_transfer_options(notify: str, music: bytes) -> None:
    if notify not in _TRANSFER_NOTIFY_MODES:
        raise ValueError(f"notify must be {' or '.join(_TRANSFER_NOTIFY_MODES)}, not {notify!r}")
    if music not in (b"", _HOLD_WITHOUT_MUSIC) and not is_sip_uri(music):
        raise ValueError(f"music must be a SIP URI or 'hold', not {music!r}")


async def billed_user(request: ProxyRequest) -> User | None:
    """Return the local user who is billed for the call to the transfer target.

    The user is authenticated if `[auth]` is enabled. The result is None if the REFER comes from a
    gateway or a trusted address; the new call is then authorised by that address, like any other.
    With `[auth]`, any other sender is rejected.
    """
    if find_source_gateway(request) is not None:
        return None
    if source_group(request) >= 0:
        if not (user := _find_user_behind_proxy(request)):
            return None
        request.forwarding.authenticated_caller = user
    if needs_authentication(request):
        return await authenticate(request, must_own_uri=False)
    # the dialog knows the user, although From does not name one
    if request.forwarding.authenticated_caller:
        return await _authenticate_refer_sender(request)
    if not request.is_from_us:
        if not may_refer_without_authentication(request.forwarding):
            reject_refer(request, REASON_UNKNOWN_SENDER)
            return None
        return _registered_user_of_sender(request)
    uri = parse_uri(request.message.from_uri)
    domain = request.worker.registrar.rules.domains.local_domain_for_host(uri.host) or uri.host
    return User(unescape_user(uri.user), domain, domain)


def _find_user_behind_proxy(request: ProxyRequest) -> bytes:
    """Return a user of the call if a trusted proxy has only passed this REFER on, and tenants must be kept apart.

    The other party can use the sender's tags, so the result only says that a password is needed, and in which realm.
    """
    worker, sender = request.worker, find_sending_leg(request.forwarding)
    domains = worker.registrar.rules.domains
    if sender is None or Authentication not in worker.features or not has_several_tenants(domains):
        return b""
    host = normalize_host_of_address(request.source)
    parties = [each for each in (sender, sender.other) if each.route_set and initial_host_of(each) == host]
    if any(each is sender for each in parties) and not find_user_of(domains, sender):
        return b""  # an outside caller who came through that proxy
    return next(filter(None, (find_user_of(domains, each) for each in parties)), b"")


def _registered_user_of_sender(request: ProxyRequest) -> User | None:
    """Return the local user whose registered phone sent this in-dialog request, according to the
    dialog record. Return None if there is no such user.
    """
    dialog = request.dialog
    if dialog is None or not dialog.has_leg():
        return None
    aor = verified_aor(request.worker, dialog.sender())
    return user_for_aor(request.worker, aor) if aor else None


async def _authenticate_refer_sender(request: ProxyRequest) -> User | None:
    """Authenticate the sender of a REFER in the realm of the user at that end of the dialog.

    The source address alone must not authorise a charge, because it can be forged over UDP.
    """
    auth = request.worker.features.get(Authentication)
    assert auth is not None
    realm = user_for_aor(request.worker, request.forwarding.authenticated_caller).realm
    return await authenticate(request, None if auth.rules.realm else realm, must_own_uri=False)


def _start_transfer(
    request: ProxyRequest,
    bridged_calls: BridgeManager,
    refer_target: ReferTarget,
    user: User | None,
    transfer_state: TransferState,
    call_party: CallPartyReference | None = None,
) -> AcceptedTransfer | None:
    """Start a transfer: store its state, reply 202 to the REFER and build the INVITE to the target.

    Return None if the REFER is rejected or no INVITE is needed. `user` is billed for the new call.

    An attended transfer needs no INVITE, because the transferor already has a consultation call
    with the transfer target. `call_party` then identifies the transferor in that call.
    """
    refer, worker = request.message, request.worker
    dialog = worker.dialog_tracker.match_dialog(refer) if worker.dialog_tracker is not None else None
    if dialog is None or not dialog.is_live:
        request.reply(481)
        return None
    if not dialog.sender().is_in_call:
        request.reply(202)  # already done, but the worker crashed before replying
        return None
    state = dialog.transfer
    # Until the sender has answered, another callee may take the call. Until it is bridged, it has no peer to transfer.
    has_peer = dialog.sender().answered_at_ms and (dialog.bridge is None or dialog.bridge.bridged_dialog_key)
    if not has_peer if state is None else state.refer_request != refer.data:
        request.reply(491)
        return None
    if state is None:
        state = transfer_state
        _fill_state_from_refer(state, request, dialog, refer_target, user, call_party)
        if not dialog.update(bridged_calls.store_transfer_and_update_timers, state):
            request.reply(503)
            return None
        worker.counters.add(CALL_TRANSFERS_STARTED, 1)
    has_to_call = bridged_calls.needs_invite_to_target(state)
    target_call = prepare_call_to_transfer_target(bridged_calls, dialog, state, user) if has_to_call else None
    if target_call is None and has_to_call:
        request.reply(481)
        return None
    request.reply(202, headers=b"Refer-Sub: false\r\n" if has_refer_sub_false(refer) else b"")
    if state.sends_bye_to_transferor:
        bridged_calls.get_or_create_transfer(dialog.key).send_bye_before_transfer_completes(state)
    elif state.step not in (STEP_CALLS_BRIDGED, STEP_TRANSFER_FAILED):
        bridged_calls.get_or_create_transfer(dialog.key).notify_transferor(state.last_notify_status or b"100 Trying")
    if not has_to_call:
        bridged_calls.in_dialog_sender.send_due_requests_for_dialog(dialog.key)
    return target_call


def _fill_state_from_refer(
    transfer_state: TransferState,
    request: ProxyRequest,
    dialog: Dialog,
    refer_target: ReferTarget,
    user: User | None,
    call_party: CallPartyReference | None,
) -> None:
    """Add a REFER's details, such as its CSeq and source address, to a new `transfer_state`."""
    refer = request.message
    transfer_state.step = STEP_CALLING_TARGET
    transfer_state.refer_request = refer.data
    transfer_state.refer_cseq = refer.cseq
    transfer_state.refer_source = request.source.sockaddr
    transfer_state.refer_listener_id = request.listener
    transfer_state.callee_tag, transfer_state.transferor_is_caller = (
        dialog.sender().callee_tag,
        int(dialog.from_caller),
    )
    transfer_state.billed_user = b"" if user is None else b"\0".join([user.name, user.realm, user.domain])
    transfer_state.suppress_notify = int(has_refer_sub_false(refer))
    # the transferor is about to get a BYE
    transfer_state.has_transferor_left = transfer_state.sends_bye_to_transferor
    tag = _derive_tag(request.worker, b"tag %b %b %d" % (refer.call_id, refer.from_tag, refer.cseq))
    transfer_state.target_call_key = derive_dialog_key_for_new_call(dialog.key, tag)
    transfer_state.target, transfer_state.replaces_header = refer_target
    if call_party is not None:
        transfer_state.step = STEP_AWAITING_TARGET_OFFER
        transfer_state.is_attended = 1
        transfer_state.target_call_key = call_party.dialog_key
        transfer_state.target_call_callee_tag, transfer_state.target_is_caller = (
            call_party.callee_tag,
            int(not call_party.is_caller),
        )


def prepare_call_to_transfer_target(
    bridged_calls: BridgeManager, dialog: Dialog, transfer_state: TransferState, user: User | None
) -> AcceptedTransfer | None:
    """Build the INVITE to the transfer target, and return it in an `AcceptedTransfer`; None if the
    transferee's call is gone. `user` is billed for the new call. After a worker crash, exactly the
    same INVITE is built again.
    """
    transferee = find_transferee(dialog, transfer_state)
    party = bridged_calls.find_party(transferee)
    if party is None:
        return None
    transferee_call = party.dialog
    transfer = Transfer(bridged_calls, dialog.key)
    if transfer_state.interim_answer_sdp or transfer_state.first_party_ack_cseq:
        request = (
            TransferRequest.ASK_TRANSFEREE if transfer_state.interim_answer_sdp else TransferRequest.CONFIRM_FIRST_PARTY
        )
        transfer.leg(transferee).confirm(transfer_state.interim_answer_sdp, TransferStep(transfer, request))
    transfer.add_to_running_transfers()
    # otherwise the INVITE may already have been sent
    if not transfer_state.sdp_offered_to_target and bridged_calls.load_dialog(transfer_state.target_call_key) is None:
        transfer_state.sdp_offered_to_target = reusable_sdp_offer(transferee_call, transferee)
        transfer.set_transfer_state_fields(sdp_offered_to_target=transfer_state.sdp_offered_to_target)
    refer_target = ReferTarget(transfer_state.target, transfer_state.replaces_header)
    key, offer = transfer_state.target_call_key, transfer_state.sdp_offered_to_target
    headers = _referred_by_and_diversion_lines(bridged_calls.worker, transfer_state, user, party)
    headers += transfer_state.refer_to_headers
    invite = _build_transfer_invite(transfer, transfer_state, party, key, refer_target, offer, headers)
    # with a media relay, the relay receives the SDP instead
    receiver = None if has_media_relay(transferee_call) else parse_stored_address(party.address)
    caller = verified_party_uri(bridged_calls.worker, party)
    accepted = AcceptedTransfer(
        transfer, transfer_state, invite, user, receiver or parse_address(b"127.0.0.1", 0), caller
    )
    accepted.profile_guesses = guess_target_profiles(
        bridged_calls.worker, transferee_call, transferee, transfer_state.target
    )
    return accepted


def _referred_by_and_diversion_lines(
    worker: WorkerContext, transfer_state: TransferState, user: User | None, transferee: Party
) -> bytes:
    """Return the Referred-By and Diversion lines for the INVITE to a transfer target.

    After a REFER, both lines name the transferor. A transfer that a control command has started
    gets only Diversion, which names the billed `user`. That line is left out if the user is the
    transferee or the transfer target.
    """
    if transfer_state.refer_source:
        return build_referred_by_and_diversion(
            parse(transfer_state.refer_request), user, worker.registrar.rules.domains
        )
    if user is None:
        return b""
    caller, diverter_aor = transferee.uri, verified_aor(worker, transferee)
    is_party = user.aor in (diverter_aor, local_aor(worker, caller), local_aor(worker, transfer_state.target))
    return b"" if is_party else build_diversion_header_line(build_aor_uri(user))


def _build_transfer_invite(
    transfer: Transfer,
    transfer_state: TransferState,
    party: Party,
    key: bytes,
    refer_target: ReferTarget,
    offer: bytes,
    headers: bytes = b"",
) -> Message:
    """Build the INVITE from the transferee `party` to the transfer target or the music-on-hold server.

    `key` is the dialog key of the new call, `offer` may be empty, and `headers` are extra header lines.
    """
    worker, identity = transfer.worker, stored_caller_id_headers(party)
    # Otherwise a transferor could learn a restricted number at a server of its own choice.
    if has_privacy_header(identity) and not worker.server_identity.is_ours(parse_uri(refer_target.uri)):
        identity = strip_identity_headers(identity)
    if key != transfer_state.target_call_key:  # music on hold
        identity = b""
    local_hostport = worker.server_identity.contact_address(transfer_state.refer_listener_id, b"").partition(b";")[0]
    purpose = b"transfer " if key == transfer_state.target_call_key else b"music "
    branch = VIA_BRANCH_MAGIC_COOKIE + _derive_tag(worker, purpose + transfer_seed(transfer.dialog_key, transfer_state))
    via = b"Via: SIP/2.0/UDP %b;branch=%b\r\n" % (local_hostport, branch)
    name = transferee_name_addr(transferee_display(transfer_state), party.dialog, party.reference)
    return parse(build_target_invite(refer_target, key, name, headers + identity, party.contact, via, offer))


def _inherited_topology_hiding(party: Party) -> TopologyHidingState | None:
    """Return the topology hiding state for the call to a transfer target, or None if the existing
    call of `party` has no topology hiding. The Call-ID prefix and the B2BUA, keep-Contact-user
    and cipher flags are copied from that call.
    """
    hiding_state = read_hiding_state(party)
    if hiding_state is None:
        return None
    return TopologyHidingState(
        bytes(flag for flag in hiding_state.flags if flag in FLAG_KEEP_CONTACT_USER + FLAG_B2BUA + FLAG_AES_SIV),
        hiding_state.call_id_prefix,
    )


async def _relay_to_request_uri(call: ProxyRequest) -> None:
    """Forward an INVITE to its Request-URI, or to that user's registered contacts, without running
    the routing policy.
    """
    call.relay(call.lookup() if call.is_for_us else None)


def _derive_tag(worker: WorkerContext, seed: bytes) -> bytes:
    """Return a tag that every worker derives from the same seed."""
    return worker.branch_and_route_signer.via_branch_for_own_request(seed)[len(VIA_BRANCH_MAGIC_COOKIE) :]


def _dialog_transfer_state(dialog: Dialog | None) -> TransferState | None:
    """Return the transfer state stored in a dialog record; None if no transfer is in progress."""
    return None if dialog is None else dialog.transfer


class _PolicySwitchToInvite(AsyncOperation):
    """An awaitable that switches a running policy from a REFER to the INVITE for the transfer target.

    The policy coroutine awaits this object while it handles the REFER. When the coroutine resumes,
    the request that it routes is the INVITE.
    """

    def __init__(self, refer: ServerRequest, invite: ServerRequest) -> None:
        super().__init__()
        self.refer: ServerRequest | None = refer
        self.invite: ServerRequest | None = invite
        self.is_operation_running = True
        worker = refer.worker
        worker.transaction_layer.timers.start(worker.now, 0.0, self, 0)

    def on_timer(self, timer: int, now: float) -> None:
        """Resume the policy coroutine that handled the REFER, now with the resulting INVITE as its request."""
        refer, call = self.refer, self.invite
        self.refer = self.invite = self.waiter = None
        if refer is None or call is None or refer.coroutine is None:
            return
        coroutine, refer.coroutine, refer.awaited_operation = refer.coroutine, None, None
        self.is_done = True
        refer.on_policy_returned()
        call.run(_TransferInvitePolicyFunction(coroutine, refer.policy))


async def _continue_coroutine(suspended: Coroutine[Any, Any, None]) -> None:
    """Run the rest of a suspended coroutine. A feature that wraps the policy could not `await` it directly."""

    @types.coroutine
    def delegate() -> Generator[Any, Any, None]:
        yield from suspended.__await__()

    await delegate()


class _TransferInvitePolicyFunction:
    """The policy function that routes the INVITE of a transfer.

    Its first invocation continues the suspended coroutine that handled the REFER. Later invocations
    run the normal routing policy.
    """

    def __init__(self, suspended_coroutine: Coroutine[Any, Any, None], policy: Policy | None) -> None:
        self.suspended_coroutine: Coroutine[Any, Any, None] | None = suspended_coroutine
        self.policy = policy

    def __call__(self, request: ServerRequest) -> Coroutine[Any, Any, None]:
        """Return the coroutine that routes a transfer's INVITE. The first call continues the policy
        that handled the REFER, and later calls start the policy afresh.
        """
        coroutine, self.suspended_coroutine = self.suspended_coroutine, None
        if coroutine is not None:
            return _continue_coroutine(coroutine)
        assert self.policy is not None
        return self.policy(request)
