"""In-dialog requests that the server generates: BYEs, keepalive pings and session refreshes.

Each step is written to the dialog record before it is taken: the requested end, the end itself, the
pending BYEs and their CSeq numbers. After a crash another worker continues from the record, and the
receiver sees any duplicate as a retransmission.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from proxy.cluster.sharing_tags import NODE_ID_BITS_IN_TAG_EPOCH
from proxy.core.client_request import STATUS_UNREACHABLE, UacRequest, noop_status_callback
from proxy.core.context import WorkerContext
from proxy.core.next_hop.flows import party_address_after_reconnect
from proxy.core.request import ServerRequest
from proxy.dialog import layout
from proxy.dialog.bridge import (
    STEP_CALLING_TARGET,
    CallPartyReference,
    has_caller_left_call,
    is_leg_answered_locally,
    is_party_still_in_call,
    read_bridge_state,
    read_transfer_state,
)
from proxy.dialog.cseq_shift import allocate_cseq
from proxy.dialog.deadlines import (
    DialogKeepalivePing,
    DialogTimerSettings,
    confirm_dialog_without_ack,
    is_parked_call_check_due,
    list_due_keepalive_requests,
    next_dialog_timer_deadline,
    reason_to_end_call_now,
)
from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.dialog import Dialog
from proxy.dialog.fields import list_profile_keys, read_optional_field_value
from proxy.dialog.local_requests import (
    HEADER_LINES_PATTERN,
    HeadersAndBody,
    InDialogDestination,
    build_in_dialog_request,
    in_dialog_destination_of,
)
from proxy.dialog.record import read_dialog_id
from proxy.dialog.replication_wait import RecentlySeenMessages
from proxy.dialog.session_timers import active_session_timers, restart_session_timer
from proxy.dialog.states import DialogEvent, DialogState, EndReason
from proxy.dialog.store import dialog_record_version
from proxy.dialog.tracker import DialogTracker
from proxy.errors import BadMessage
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.gateways.failover import Gateways
from proxy.features.gateways.trunk_auth import find_gateway_of_call_leg, new_cnonce
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.toll_fraud.destinations import may_send_generated_in_dialog_request
from proxy.features.topology_hiding.b2bua_tags import (
    header_changes_for_cseq_shift,
    rewrite_tag_and_cseq_for_recipient,
    unmask_tags_in_response,
)
from proxy.features.topology_hiding.external_headers import rewrite_message
from proxy.limits.counters import BYES_SENT_BY_SERVER, DIALOG_PINGS
from proxy.shm.little_endian import get_u16, get_u32
from proxy.shm.shared_cluster_state import PEERS_IN_SYNC
from proxy.sip.address import Address
from proxy.sip.digest_client import AUTH_HEADERS_BY_STATUS, DigestClient
from proxy.sip.message import Message, parse
from proxy.transaction.layer import Transaction
from proxy.transaction.timers import TimerOwner
from proxy.versions.hlc import version_timestamp_ms

# dialog variable with extra headers for operator-requested BYEs
DIALOG_VARIABLE_FOR_BYE_HEADERS = b"end_headers"
DIALOG_GONE_STATUSES = frozenset({408, 481})
STATUS_NO_SUCH_DIALOG = 481
STATUS_OK = 200
_BYE_TO_LOCAL_UAS_DELAY_S = 0.1
_PING_481_DELAY_S = 0.75  # enough for one retransmission of a BYE
STATUS_REQUEST_PENDING = 491
GLARE_STATUSES = frozenset({STATUS_REQUEST_PENDING, 500})  # glare, RFC 3261 §14.2
GLARE_RETRY_S = 5
# a node that runs a transfer changes its record every two or three seconds
_PEER_TRANSFER_IDLE_TIMEOUT_MS = 5_000
SESSION_UPDATE_METHODS = ("INVITE", "UPDATE")
STATUS_REQUEST_TERMINATED = 487
_END_REASON_BY_PING_METHOD = {
    "OPTIONS": EndReason.PING_TIMEOUT,
    "UPDATE": EndReason.PING_TIMEOUT,
    "INVITE": EndReason.REINVITE_PING_TIMEOUT,
}
TIMEOUT_END_REASONS = (EndReason.SETUP_TIMEOUT, EndReason.PING_TIMEOUT)
ResponseHandler = Callable[[Message], bool]  # returns True if the handler sends the ACK itself
_PENDING_BYE_FLAGS = ((layout.FLAG_BYE_TO_CALLEE_PENDING, False), (layout.FLAG_BYE_TO_CALLER_PENDING, True))


class InDialogSender:
    """Sender of server-generated in-dialog requests for the dialogs that one worker owns."""

    def __init__(self, worker: WorkerContext, tracker: DialogTracker) -> None:
        self.worker = worker
        self.tracker = tracker
        self.timer_settings = tracker.store.rules.timer_settings
        # 481 responses, by dialog key and `to_caller`
        self.recent_481_responses = RecentlySeenMessages()

    @property
    def bridged_calls(self) -> Any:
        """The object that manages transferred and parked calls, whose legs this server bridges as a
        B2BUA. None if dialog tracking is off.
        """
        calls = self.worker.features.get(CallTracker)
        return None if calls is None else calls.bridged_calls

    def send_due_requests_for_dialog(self, dialog_key: bytes, is_triggered_by_message: bool = False) -> None:
        """Carry out the actions that are due according to the record of the dialog `dialog_key`.

        An action may be a BYE, a keepalive ping, the release of the media relay, or the next step
        of a transfer. Other processes request this when the dialog's timer expires.

        `is_triggered_by_message` means that a SIP message of the call just arrived. A transfer then
        continues on this node even if a cluster peer still seems to be handling it.
        """
        dialog = self._load_dialog_owned_by_this_node(dialog_key)
        if dialog is None:
            return
        if not dialog.is_live:
            self._clean_up_ended_call(dialog)
            return
        record = dialog.record()
        if record.owner_node != self.tracker.store.rules.node_id:
            if record.transfer_state and not is_triggered_by_message and self._is_peer_still_handling_call(dialog):
                return
            confirm_dialog_without_ack(record)
        reason = reason_to_end_call_now(record, self.worker.wall, self.timer_settings)
        is_unresponsive = reason in TIMEOUT_END_REASONS and not record.flags & layout.FLAG_END_REQUESTED
        if is_unresponsive and self.tracker.store.peer_replication_state() != PEERS_IN_SYNC:
            return  # the peer may have received the ACK or the session refresh
        if is_unresponsive and self.worker.features[CallTracker].has_pending_bye(dialog):
            return
        if reason or (record.bridge_state and self._has_bridged_call_ended(dialog)):
            self.end_call(dialog, reason or EndReason.PING_TIMEOUT)
        elif record.transfer_state or is_parked_call_check_due(record, self.worker.wall):
            self._refresh_sessions_during_transfer(
                dialog, list_due_keepalive_requests(record, self.worker.wall, self.timer_settings)
            )
            self.bridged_calls.continue_transfer_or_parking(dialog)
        elif record.next_check_at <= self.worker.wall:
            self._send_due_pings(dialog, list_due_keepalive_requests(record, self.worker.wall, self.timer_settings))
        elif not record.bridge_state and self.tracker.store.is_split_brain():
            self.probe_dialog(dialog_key)  # requested by `SplitBrainCallProber`

    def _has_bridged_call_ended(self, dialog: Dialog) -> bool:
        """Return True if `dialog` is still live although the call that it is bridged with has ended.

        That happens if a node saw the BYE before it learned of the transfer.
        """
        store, bridge = self.tracker.store, read_bridge_state(dialog.encoded_record)
        if not store.rules.replicated or store.peer_replication_state() != PEERS_IN_SYNC:
            return False
        if bridge is None or bridge.bridged_call_reference is None or read_transfer_state(dialog.encoded_record):
            return False
        partner = self.tracker.get_dialog(bridge.bridged_dialog_key)
        return partner is None or not partner.is_live

    def _is_peer_still_handling_call(self, dialog: Dialog) -> bool:
        """Return True if a cluster peer has recently changed a call's dialog record, although this
        node has already become the active node for that call.

        This happens at the end of a split brain. Both nodes then have the virtual IP, but the
        call's messages arrive at the peer. The peer stops handling the call once it learns that
        this node has become active.
        """
        store, payload = self.tracker.store, dialog.encoded_record
        changed_ms = version_timestamp_ms(dialog_record_version(payload))
        activated_ms = store.sharing_tag_epoch(payload) >> NODE_ID_BITS_IN_TAG_EPOCH
        is_recent = 0 < activated_ms < changed_ms and abs(store.wall_ms - changed_ms) < _PEER_TRANSFER_IDLE_TIMEOUT_MS
        return is_recent and store.peer_replication_state() != PEERS_IN_SYNC

    def _clean_up_ended_call(self, dialog: Dialog) -> None:
        """Send an ended call's pending BYEs, release its media and notify its bridged call."""
        payload = dialog.encoded_record
        flags = get_u32(payload, layout.FLAGS_OFFSET)
        if flags & layout.BYE_PENDING_FLAGS:
            self._send_byes(dialog.record())
        if flags & layout.FLAG_USES_MEDIA_RELAY and MediaAnchor in self.worker.features:
            self.worker.features[MediaAnchor].release_relay_sessions(dialog)
        if read_optional_field_value(payload, b"joined"):
            self.bridged_calls.on_call_ended(dialog, EndReason(get_u16(payload, layout.END_REASON_OFFSET)))

    def _load_dialog_owned_by_this_node(self, key: bytes) -> Dialog | None:
        """Return the dialog stored under `key`; None if it is gone or another node is responsible."""
        dialog = self.tracker.get_dialog(key)
        if dialog is None or not self.tracker.store.is_owned_by_this_node(dialog.encoded_record):
            return None
        return dialog

    # -- termination --------------------------------------------------------------------------

    def end_call(self, dialog: Dialog, reason: EndReason) -> None:
        """End a call: send BYE to both parties, or cancel it if it is not yet answered."""
        if dialog.state in (DialogState.UNCONFIRMED, DialogState.EARLY):
            dialog.end(DialogEvent.ENDED_BY_SERVER, reason, STATUS_REQUEST_TERMINATED)
            self._cancel_initial_invites(dialog.key)
            return
        dialog.modify_record(partial(mark_byes_pending, reason=reason, now=self.worker.wall))
        event = DialogEvent.LIFETIME_EXPIRED if reason == EndReason.LIFETIME_TIMEOUT else DialogEvent.ENDED_BY_SERVER
        if dialog.end(event, reason, 0, layout.BYE_PENDING_FLAGS):
            record = dialog.record()
            self._send_byes(record)
            if record.bridge_state or record.transfer_state:
                self.bridged_calls.on_call_ended(dialog, reason)

    def _cancel_initial_invites(self, key: bytes) -> None:
        """Cancel the dialog's initial INVITE if this worker received it."""
        for invite in find_initial_invites_of_dialog(self.worker, key):
            invite.cancel(b"", self.worker.now)

    def _send_byes(self, record: DialogRecord) -> None:
        """Send the BYEs that a dialog record marks as pending, except those that already await a response."""
        headers = record.variables.get(DIALOG_VARIABLE_FOR_BYE_HEADERS, b"")
        if not HEADER_LINES_PATTERN.fullmatch(headers):  # the value may come from a cluster peer
            headers = b""
        for leg in record.callees:
            for bit, to_caller in _PENDING_BYE_FLAGS:
                if leg.flags & bit:
                    cseq = leg.proxy_cseq_to_caller if to_caller else leg.proxy_cseq_to_callee
                    report = partial(self._on_bye_result, record.key, leg.tag, bit)
                    self.send_in_dialog_request(record, leg, to_caller, "BYE", cseq, report, HeadersAndBody(headers))

    def _on_bye_result(self, key: bytes, tag: bytes, pending_bye_flag: int, status: int) -> None:
        """Record in the dialog that a BYE sent by this server has completed.

        `key` identifies the dialog and `tag` its callee leg. `pending_bye_flag` says whether the
        BYE went to the caller or to the callee. A BYE that could not be sent stays pending, and is
        retried at the next periodic check of the dialog.
        """
        dialog = self._load_dialog_owned_by_this_node(key) if status != STATUS_UNREACHABLE else None
        if dialog is not None and not dialog.is_live:
            now, intervals = self.worker.wall, self.timer_settings
            dialog.modify_record(
                partial(
                    mark_bye_as_completed,
                    tag=tag,
                    pending_bye_flag=pending_bye_flag,
                    now=now,
                    intervals=intervals,
                    status=status,
                )
            )

    # -- pings --------------------------------------------------------------------------------

    def _send_due_pings(self, dialog: Dialog, pings: list[DialogKeepalivePing]) -> None:
        """Send the in-dialog keepalive requests in `pings`, and schedule the next ones.

        Their CSeq numbers are written to the dialog record first. A ping other than OPTIONS also
        restarts the session timer.
        """
        allocated: list[tuple[DialogKeepalivePing, bytes, int]] = []

        def allocate(record: DialogRecord) -> bool:
            allocated.clear()
            if record.owner_node != self.tracker.store.rules.node_id:
                confirm_dialog_without_ack(record)
            for ping in pings:
                for leg in record.callees:
                    if leg.state == DialogState.CONFIRMED and (cseq := allocate_cseq(leg, ping.to_caller)):
                        allocated.append((ping, leg.tag, cseq))
                if ping.method != "OPTIONS":
                    restart_session_timer(record, ping.to_caller, self.worker.wall)
            record.next_check_at = next_dialog_timer_deadline(record, self.worker.wall, self.timer_settings)
            return True

        if not dialog.modify_record(allocate):
            return
        record = dialog.record()
        tag_epoch = self.tracker.store.sharing_tag_epoch(dialog.encoded_record)
        for ping, tag, cseq in allocated:
            leg = record.find_callee(tag)
            if leg is not None:
                self._send_ping(record, leg, ping, cseq, tag_epoch)

    def _refresh_sessions_during_transfer(self, dialog: Dialog, pings: list[DialogKeepalivePing]) -> None:
        """Send the session refreshes (RFC 4028) that fall due while a call is being transferred.

        They are needed because the transfer target may ring for minutes. A refresh by UPDATE can go
        to either party. A refresh by re-INVITE could collide with the transfer's own re-INVITEs or
        undo them. This method therefore never re-INVITEs the transferee, and leaves that to the
        transfer. It re-INVITEs the transferor only while no other re-INVITE is pending.
        """
        transfer_state = read_transfer_state(dialog.encoded_record)
        if transfer_state is None or not pings:
            return
        dialog_pings = [DialogKeepalivePing(not transfer_state.transferor_is_caller, "UPDATE")]
        transferor_is_caller = bool(transfer_state.transferor_is_caller)
        timer = active_session_timers(dialog.record()).get(transferor_is_caller)
        if (
            timer is not None
            and transfer_state.has_transferor_and_transferee
            and timer.refresh_or_bye_due_at <= self.worker.wall
        ):
            dialog_pings.append(DialogKeepalivePing(transferor_is_caller, "UPDATE"))
            if (
                transfer_state.step == STEP_CALLING_TARGET
                and not self.bridged_calls.get_or_create_transfer(dialog.key).is_hold_reinvite_pending
            ):
                dialog_pings.append(DialogKeepalivePing(transferor_is_caller, "INVITE"))
        if due := [ping for ping in pings if ping in dialog_pings]:
            self._send_due_pings(dialog, due)

    def _send_ping(self, record: DialogRecord, leg: Leg, ping: DialogKeepalivePing, cseq: int, sent_epoch: int) -> None:
        method, timer = ping.method, active_session_timers(record).get(ping.to_caller)
        headers = sdp = b""
        if method != "OPTIONS" and timer is not None:
            headers = b"Supported: timer\r\n" + timer.session_expires_line(b"uac", b"uas")
        # In bridged calls the last SDP is known only for legs with a session timer
        # (`store_sent_sdp`).
        if method == "INVITE" and (timer is not None or not record.bridge_state):
            # a refresh would undo the transfer
            if record.bridge_state and self.bridged_calls.is_being_transferred(record.key):
                self._on_refresh_result(record.key, ping.to_caller, noop_status_callback, STATUS_REQUEST_PENDING)
                return
            sdp = leg.sdp if ping.to_caller else record.caller.sdp
        # a re-INVITE without SDP would solicit an unwanted offer
        if method == "INVITE" and not sdp:
            method = "UPDATE" if headers else "OPTIONS"
        content = HeadersAndBody(headers, sdp)
        self.worker.counters.add(DIALOG_PINGS, 1)
        report = partial(
            self._on_ping_result, record.key, ping.to_caller, _END_REASON_BY_PING_METHOD[ping.method], sent_epoch
        )
        report = partial(self._delay_481, report)
        if timer is not None and headers:
            report = partial(self._on_refresh_result, record.key, ping.to_caller, report)
        result = None
        if method != "OPTIONS" and (ping.to_caller or not is_leg_answered_locally(record, leg)):
            result = self.bridged_calls.make_session_refresh_callback(
                CallPartyReference(record.key, b"", leg.tag, ping.to_caller)
            )
        self.send_in_dialog_request(record, leg, ping.to_caller, method, cseq, report, content, None, result)

    def _delay_481(self, on_status: Callable[[int], None], status: int) -> None:
        """Pass a ping's final status to `on_status`, but a 481 only after a short delay.

        A party that has just hung up responds 481. Its BYE may have been overtaken or lost, and
        should still determine the call's end.
        """
        if status != STATUS_NO_SUCH_DIALOG:
            on_status(status)
            return
        callback = OneShotCallback(partial(on_status, status))
        self.worker.transaction_layer.timers.start(self.worker.now, _PING_481_DELAY_S, callback, 0)

    def _on_refresh_result(self, key: bytes, to_caller: bool, on_status: Callable[[int], None], status: int) -> None:
        """Handle the final status of a session refresh (RFC 4028), and pass it to `on_status`.

        A 491 or 500 means that the refresh collided with another request (glare), so a retry is
        scheduled.
        """
        dialog = self._load_dialog_owned_by_this_node(key) if status in GLARE_STATUSES else None

        def schedule_retry(record: DialogRecord) -> bool:
            is_recorded = restart_session_timer(record, to_caller, self.worker.wall, GLARE_RETRY_S)
            record.next_check_at = next_dialog_timer_deadline(record, self.worker.wall, self.timer_settings)
            return is_recorded

        if dialog is not None and dialog.is_live:
            dialog.modify_record(schedule_retry)
        on_status(status)

    def _on_ping_result(self, key: bytes, to_caller: bool, reason: EndReason, sent_epoch: int, status: int) -> None:
        """Handle the result of an in-dialog keepalive ping: end the call on 408 or 481.

        If the pinged party is a transferor, the call continues without that party.

        `sent_epoch` detects a failover since the ping was sent. It is the value that the epoch of
        the call's sharing tag had then; the epoch changes whenever another node becomes active for
        the call. After a failover the result is ignored, because that node may have received the
        response.
        """
        dialog = self._load_dialog_owned_by_this_node(key) if status in DIALOG_GONE_STATUSES else None
        if (
            dialog is None
            or not dialog.is_live
            or not is_party_still_in_call(dialog.record(), to_caller)
            or self.worker.features[CallTracker].has_pending_bye(dialog)
        ):
            return
        store = self.tracker.store
        if store.sharing_tag_epoch(dialog.encoded_record) != sent_epoch:
            return
        if store.peer_replication_state() != PEERS_IN_SYNC and (
            status != STATUS_NO_SUCH_DIALOG or not self._on_481_while_peer_unreachable(dialog, to_caller)
        ):
            return  # the peer may have received the response, or may know why the dialog is gone
        transfer_state = read_transfer_state(dialog.encoded_record)
        if (
            transfer_state is not None
            and bool(transfer_state.transferor_is_caller) == to_caller
            and not transfer_state.cancels_on_transferor_hangup
        ):
            self.bridged_calls.get_or_create_transfer(key).on_transferor_hung_up()
        else:
            self.end_call(dialog, reason)

    def _on_481_while_peer_unreachable(self, dialog: Dialog, to_caller: bool) -> bool:
        """Handle a 481 to an in-dialog keepalive ping while a cluster peer is unreachable.

        Return True if the call may be ended because of the 481.

        In a split brain, the peer may have seen the BYE and recorded the true end time. The call is
        therefore not ended here, and only stops counting against limits.

        If the policy transfers calls, the peer may have replaced one party by a transfer. That
        party responds 481 although the call continues. The call is then ended only once both
        parties have responded 481.
        """
        store, payload = self.tracker.store, dialog.encoded_record
        if store.is_split_brain():
            for profile in list_profile_keys(payload):
                store.profiles.remove_dialog(profile, read_dialog_id(payload), store.wall)
            return False
        if not self.worker.features[CallTracker].stores_sdp or dialog.record().bridge_state:
            return True
        self.recent_481_responses.add((dialog.key, b"%d" % to_caller), self.worker.now)
        return self.recent_481_responses.contains((dialog.key, b"%d" % (not to_caller)), self.worker.now)

    def probe_dialog(self, key: bytes, to_caller: bool = False) -> None:
        """Check with OPTIONS whether a call is still up, in case all nodes missed its BYE.

        The callee is probed first. After a 481 the caller is probed too, because some gateways send
        481 for a live call.
        """
        dialog = self._load_dialog_owned_by_this_node(key)
        if dialog is None or dialog.state not in (DialogState.CONFIRMED_NA, DialogState.CONFIRMED):
            return
        if has_caller_left_call(dialog.record()) is to_caller:
            to_caller = not to_caller
        allocated: list[tuple[bytes, int]] = []

        def allocate(record: DialogRecord) -> bool:
            confirmed_legs = [leg for leg in record.callees if leg.is_confirmed]
            allocated[:] = [(leg.tag, allocate_cseq(leg, to_caller)) for leg in confirmed_legs[:1]]
            return bool(allocated)

        if not dialog.modify_record(allocate):
            return
        record, (tag, cseq) = dialog.record(), allocated[0]
        leg = record.find_callee(tag)
        if leg is not None and cseq:
            tag_epoch = self.tracker.store.sharing_tag_epoch(dialog.encoded_record)
            report = partial(self._on_probe_result, key, to_caller, tag_epoch)
            self.send_in_dialog_request(record, leg, to_caller, "OPTIONS", cseq, report, HeadersAndBody())

    def _on_probe_result(self, key: bytes, to_caller: bool, sent_epoch: int, status: int) -> None:
        if status != STATUS_NO_SUCH_DIALOG:
            return
        dialog = self._load_dialog_owned_by_this_node(key)
        if to_caller or (dialog is not None and has_caller_left_call(dialog.record())):
            self._on_ping_result(key, to_caller, EndReason.PING_TIMEOUT, sent_epoch, status)
        else:
            self.recent_481_responses.add((key, b"0"), self.worker.now)
            self.probe_dialog(key, to_caller=True)

    # -- sending ------------------------------------------------------------------------------

    def send_in_dialog_request(
        self,
        record: DialogRecord,
        leg: Leg,
        to_caller: bool,
        method: str,
        cseq: int,
        on_status: Callable[[int], None],
        content: HeadersAndBody,
        digest_client: DigestClient | None = None,
        on_response: ResponseHandler | None = None,
    ) -> None:
        """Send an in-dialog request, unless the same request already awaits a response.

        The request goes to the caller if `to_caller` is True, and otherwise to the callee of `leg`.
        The final response is passed to `on_response`, with the changes of topology hiding to its
        tags and CSeq undone. `on_status` is then called with its status code.
        """
        if not to_caller and is_leg_answered_locally(record, leg):
            self._deliver_to_local_uas(record, leg, method, cseq, on_status, content, on_response)
            return
        party = CallPartyReference(record.key, b"", leg.tag, to_caller)
        branch_seed = via_branch_hash_input(party, method, cseq)
        try:
            routing = current_in_dialog_destination(self.worker, record, leg, to_caller)
        except BadMessage:
            on_status(0)
            return
        content = self._with_next_sdp_version(party, method, content)
        authorized = self._with_credentials(content, digest_client, method, routing.request_uri)

        def build(built_method: str, via: bytes, local_hostport: bytes) -> bytes:
            request_content = authorized if built_method == method else HeadersAndBody()
            datagram = build_in_dialog_request(
                record, leg, to_caller, built_method, cseq, routing, via, request_content
            )
            return rewrite_tag_and_cseq_for_recipient(
                self.worker.branch_and_route_signer, record, leg, to_caller, datagram
            )

        request = _InDialogRequest(self.worker, method, branch_seed, build, on_status)
        request.on_response, request.cseq_in_dialog_record = on_response, cseq
        request.is_destination_allowed = partial(
            may_send_generated_in_dialog_request, self.worker, record, leg, to_caller, method
        )
        request.on_challenge = partial(
            self._resend_with_credentials,
            record.key,
            leg.tag,
            to_caller,
            method,
            on_status,
            content,
            digest_client,
            on_response,
        )
        if not request.is_in_flight:
            if method == "BYE":
                self.worker.counters.add(BYES_SENT_BY_SERVER, 1)
            request.send_to(routing.next_hop, routing.socket)

    def _with_credentials(
        self, content: HeadersAndBody, digest_client: DigestClient | None, method: str, uri: bytes
    ) -> HeadersAndBody:
        """Return `content`, a request's headers and body, with digest authorization headers added.

        If there was no challenge, `digest_client` is None and `content` is returned unchanged.
        """
        if digest_client is None:
            return content
        cnonce = new_cnonce(self.worker.features[Gateways].random_float_function)
        lines = digest_client.authorization_headers(method.encode(), uri, cnonce, content.body)
        return replace(content, headers=content.headers + lines)

    def _with_next_sdp_version(self, party: CallPartyReference, method: str, content: HeadersAndBody) -> HeadersAndBody:
        """Return the `content` of a re-INVITE or UPDATE with its SDP o= line rewritten for `party`.

        The party then sees a new version of the SDP session that it already knows (RFC 3264 §8).
        """
        if method not in SESSION_UPDATE_METHODS or not content.body:
            return content
        return replace(content, body=self.bridged_calls.rewrite_sdp_origin(party, content.body))

    def _deliver_to_local_uas(
        self,
        record: DialogRecord,
        leg: Leg,
        method: str,
        cseq: int,
        on_status: Callable[[int], None],
        content: HeadersAndBody,
        on_response: ResponseHandler | None,
    ) -> None:
        """Deliver a server-generated in-dialog request without using the network.

        This applies when the server itself answered the call, as it does for a parked call.
        `on_status` always gets 200.
        """

        def deliver() -> None:
            self.bridged_calls.uas_for_call_parking.on_server_generated_request(
                record, leg, method, cseq, content.body, on_response
            )
            on_status(STATUS_OK)

        # Defer a BYE, so that another worker can resume the call until the earlier messages are
        # sent.
        if method == "BYE":
            self.worker.transaction_layer.timers.start(
                self.worker.now, _BYE_TO_LOCAL_UAS_DELAY_S, OneShotCallback(deliver), 0
            )
        else:
            deliver()

    def _resend_with_credentials(
        self,
        key: bytes,
        tag: bytes,
        to_caller: bool,
        method: str,
        on_status: Callable[[int], None],
        content: HeadersAndBody,
        digest_client: DigestClient | None,
        on_response: ResponseHandler | None,
        response: Message,
        client: Transaction,
    ) -> bool:
        """Resend an in-dialog request with trunk credentials after a gateway has challenged it.
        Return False if it is not resent.

        `response` is the challenge, and `client` is the transaction that received it. `key`
        identifies the dialog and `tag` its callee leg. An OPTIONS ping is not resent, because the
        challenge already shows that the gateway is up.
        """
        gateways = self.worker.features.get(Gateways)
        dialog = self._load_dialog_owned_by_this_node(key)
        if gateways is None or dialog is None or method == "OPTIONS":
            return False
        listener: Address = self.worker.server_identity.listeners[client.listener]
        profiles = [] if to_caller else dialog.profiles()
        gateway = find_gateway_of_call_leg(gateways, profiles, client.address, listener.hostport)
        if gateway is None or not gateway.username:
            return False
        digest_client = digest_client or DigestClient(gateway.username, gateway.password)
        if not digest_client.accept_challenge(response):
            self.worker.log.warning("gateway refuses our login", gateway=gateway.name, status=response.status)
            return False
        allocated_cseq: list[int] = []

        def allocate(record: DialogRecord) -> bool:
            leg = record.find_callee(tag)
            allocated_cseq[:] = [0 if leg is None else allocate_cseq(leg, to_caller)]
            return allocated_cseq[0] > 0

        if not dialog.modify_record(allocate):
            return False
        record = dialog.record()
        leg = record.find_callee(tag)
        if leg is not None:
            self.send_in_dialog_request(
                record, leg, to_caller, method, allocated_cseq[0], on_status, content, digest_client, on_response
            )
        return leg is not None


class OneShotCallback(TimerOwner):
    """A callback that runs only once, when a request gets its final response or when a timer expires."""

    def __init__(self, callback: Callable[[], None] | None) -> None:
        self.callback = callback

    def on_final_status(self, status: int) -> None:
        """Run the callback because the request has completed, unless it has already run."""
        callback, self.callback = self.callback, None
        if callback is not None:
            callback()

    def on_timer(self, timer: int, now: float) -> None:
        """Run the callback because the timer expired."""
        self.on_final_status(0)


class _InDialogRequest(UacRequest):
    """A server-generated in-dialog request that can respond to a digest challenge."""

    on_challenge: Callable[[Message, Transaction], bool]
    on_response: ResponseHandler | None
    cseq_in_dialog_record: int  # CSeq in the dialog record; a B2BUA leg sees a different one

    def on_response_received(self, client: Transaction, response: Message, now: float) -> None:
        """Handle a response; after a challenge, a request with credentials replaces this one."""
        is_challenge = response.status in AUTH_HEADERS_BY_STATUS and not self.is_finished
        if is_challenge and self.on_challenge(response, client):
            self.is_finished = True
        is_final = response.status >= 200 and (response.status < 300 or not self.is_finished)
        response_handler = self.on_response if is_final else None
        if response_handler is not None and response_handler(self._restore_internal_ids(response)):
            self.ack_datagram = b""
        super().on_response_received(client, response, now)

    def _restore_internal_ids(self, response: Message) -> Message:
        internal = unmask_tags_in_response(self.worker.branch_and_route_signer, response)
        shift = self.cseq_in_dialog_record - internal.cseq
        return parse(rewrite_message(internal, header_changes_for_cseq_shift(internal, shift))) if shift else internal


def via_branch_hash_input(call_party: CallPartyReference, method: str, cseq: int) -> bytes:
    """Return bytes that identify an in-dialog request by its dialog, party, method and CSeq. The
    request's Via branch is derived from them, so a resent request has the same branch.
    """
    return b"%b %b %d %b %d" % (
        call_party.dialog_key,
        call_party.callee_tag,
        call_party.is_caller,
        method.encode(),
        cseq,
    )


def current_in_dialog_destination(
    worker: WorkerContext, record: DialogRecord, leg: Leg, to_caller: bool
) -> InDialogDestination:
    """Return the Request-URI, Route and next hop for an in-dialog request to one party, using its
    current connection. Raise BadMessage if its remote target is unknown.
    """
    party = record.caller if to_caller else leg
    aor = record.from_uri if to_caller else record.to_uri
    party.nat_address = party_address_after_reconnect(worker, aor, party.contact, party.nat_address)
    return in_dialog_destination_of(party)


def find_initial_invites_of_dialog(worker: WorkerContext, dialog_key: bytes) -> list[ServerRequest]:
    """Return this worker's initial INVITE requests that belong to a dialog. `dialog_key` is the
    dialog's key in the dialog table.
    """
    users = [
        server.transaction_user for server in worker.transaction_layer.server_transactions.list_by_method("INVITE")
    ]
    return [user for user in users if isinstance(user, ServerRequest) and _is_initial_invite_of(user, dialog_key)]


def _is_initial_invite_of(incoming: ServerRequest, key: bytes) -> bool:
    """Return True if a request is the initial INVITE of the dialog under `key`."""
    dialog = incoming.forwarding.dialog
    return dialog is not None and dialog.key == key and not incoming.message.to_tag


def mark_byes_pending(record: DialogRecord, reason: EndReason, now: int) -> bool:
    """Record in a live call's dialog record that each remaining party must be sent a BYE.

    Return False if the record is unchanged.
    """
    if record.state == DialogState.DELETED:
        return False
    is_marked = False
    for leg in record.callees:
        if not leg.is_confirmed:
            continue
        for bit, to_caller in _PENDING_BYE_FLAGS:
            if leg.flags & bit or not is_party_still_in_call(record, to_caller):
                continue
            if allocate_cseq(leg, to_caller):
                leg.flags |= bit
                is_marked = True
    if not record.flags & layout.FLAG_END_REQUESTED:
        record.flags |= layout.FLAG_END_REQUESTED
        record.end_reason = reason
        record.next_check_at = now
        is_marked = True
    return is_marked


def mark_bye_as_completed(
    record: DialogRecord, tag: bytes, pending_bye_flag: int, now: int, intervals: DialogTimerSettings, status: int = 0
) -> bool:
    """Mark a BYE as no longer pending in a dialog record; return False if it was not pending.

    `tag` identifies the callee leg. `pending_bye_flag` says whether the BYE was for the caller or
    for the callee. `status` is the BYE's final status, if any; a 200 shows that the call was still
    up until then.
    """
    leg = record.find_callee(tag)
    if leg is None or not leg.flags & pending_bye_flag:
        return False
    leg.flags &= ~pending_bye_flag
    if status == STATUS_OK:
        # The call lasted until this BYE, unless a ping had already shown that a party was gone.
        is_end_time_exact = record.end_reason not in _END_REASON_BY_PING_METHOD.values()
        record.flags &= ~(
            layout.ENDED_ONLY_BY_TIMEOUT_FLAGS if is_end_time_exact else layout.FLAG_TIMED_OUT_WHILE_NODE_ISOLATED
        )
    if not any(
        callee.flags & (layout.FLAG_BYE_TO_CALLEE_PENDING | layout.FLAG_BYE_TO_CALLER_PENDING)
        for callee in record.callees
    ):
        record.flags &= ~layout.BYE_PENDING_FLAGS
        record.next_check_at = next_dialog_timer_deadline(record, now, intervals)
    return True
