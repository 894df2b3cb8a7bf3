"""Anycast: passes each SIP message to the cluster node that has its transaction.

Responses go to the node named in the Via that this cluster added.

A retransmitted INVITE, its CANCEL and the ACK for a failure response go to the node that created
the dialog record. So do re-INVITEs, because the node that sends a failure response retransmits it
until it gets the ACK. If two nodes forwarded the same INVITE, the owner is the node that receives
the callee's responses. That node is the last to have changed the dialog record. A CANCEL that is
still retransmitted a second later is handled where it arrives.

While the routing policy awaits something, such as a database query, an INVITE has no dialog record
yet. The node therefore tells the other nodes that it is handling this INVITE. It also tells them if
it ends an INVITE before a callee has responded, because they may have received that callee's
responses.

A request with digest credentials goes to the node that issued the nonce, which tracks the nonce's
use. Any node can handle the other in-dialog requests (proxy/dialog/replication/replica_merge.py).

Any other request may be forwarded by several nodes. Its recipient sends all responses to the Via of
the first copy that it received. A node that gets a duplicate response therefore passes it to the
other nodes. So does a node that gets an ACK without a transaction, because a dialog record that
arrives late may have sent that ACK or its INVITE to the wrong node.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from proxy.constants import CALL_PICKUP_IPC_TYPE
from proxy.core.request import ServerRequest
from proxy.dialog.feature_state.topology_hiding import move_user_part_to_parameters
from proxy.dialog.replication.replication_wait import RecentlySeenMessages
from proxy.dialog.states import DialogState
from proxy.errors import SipherdError
from proxy.features.dialog_tracking.failover.unreplicated import UnreplicatedDialogFilter
from proxy.features.policy_tools.services import PolicyServices
from proxy.features.stored_requests.request_store import make_stored_request_key
from proxy.features.topology_hiding.b2bua_tags import decode_b2bua_tag
from proxy.features.topology_hiding.filter import TopologyHiding
from proxy.features.topology_hiding.requests import restore_topology_in_request
from proxy.sip.message import Message, parse
from proxy.sip.patching import reason_header_lines
from proxy.transaction.timers import TimerOwner
from workers.runtime.anycast_messages import (
    ANYCAST_BROADCAST_MESSAGE_TYPE,
    ANYCAST_DATAGRAM_MESSAGE_TYPE,
    AnycastDatagram,
    starts_transaction,
)
from workers.runtime.internal_messages import CLUSTERER_PSEUDO_WORKER_INDEX, send_internal_message

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext
    from proxy.dialog.dialog import Dialog
    from workers.runtime.child import ChildProcessContext

SIP_STATUS_LINE_PREFIX: Final = b"SIP/2.0 "
# a REFER too, because the timers of the call's node would run the transfer a second time
_OWNED_REQUEST_PREFIXES: Final = (b"CANCEL ", b"ACK ", b"INVITE ", b"REFER ", b"BYE ")
DIALOG_ID_PARAM: Final = b";did="  # in this server's Route header
_TOPOLOGY_HIDING_PARAM: Final = b";th="  # in a Contact rewritten by topology hiding
_BRANCH_PARAM: Final = b";branch="
STATUS_REQUEST_TERMINATED: Final = 487
_OWNER_NODE_UNKNOWN: Final = -1  # pseudo node ID: the owner is not known yet
_DIALOG_REPLICATION_POLL_INTERVAL_S: Final = 0.02
_MAX_DIALOG_REPLICATION_POLLS: Final = 15  # polls; covers the replication delay
_CANCEL_HANDOVER_TIMEOUT_S: Final = 1.0  # the second retransmission is the first after it
MAX_REQUESTS_AWAITING_DIALOG: Final = 1_000
MAX_REMEMBERED_INVITE_OWNERS: Final = 10_000
_MAX_NODE_ID_DIGITS: Final = 5  # maximum digits of a node ID
# Matches the node ID in a nonce (proxy/features/auth/nonce.py), but not in a cnonce.
_NODE_ID_IN_NONCE_PATTERN: Final = re.compile(rb'nonce(?<!cnonce)\s*=\s*"[0-9a-f]{12}([0-9a-f]{4})[0-9a-f]{28}"')


class AnycastRouter:
    """Decides which anycast node owns a datagram, before this node processes it."""

    def __init__(self, process_context: ChildProcessContext, worker: WorkerContext) -> None:
        self.process_context = process_context
        self.worker = worker
        self.node_id = process_context.config.node.id
        # number of requests waiting for their dialog to replicate
        self.requests_awaiting_dialog_count = 0
        # INVITEs waiting in another node's policy, and that node
        self.owner_node_by_pending_invite: dict[bytes, int] = {}
        self.transferors = RecentlySeenMessages()
        self.handed_over_cancels = RecentlySeenMessages()
        # this node's Via values, up to the node ID
        self.via_prefixes_without_node_id: list[bytes] = []

    def recompute_via_header_prefixes(self) -> None:
        """Recompute the Via prefixes that identify responses to this anycast cluster's requests.

        There is one prefix per listener. It is the listener's Via value, cut off before the node
        ID, so it matches the Via of every node. Call this after the worker's addresses have been
        set or changed.
        """
        suffix_length = len(b"%d" % self.node_id + _BRANCH_PARAM)
        self.via_prefixes_without_node_id = [via[5:-suffix_length] for via in self.worker.server_identity.via_prefixes]

    def forward_if_owned_by_other_node(self, listener: int, sockaddr: bytes, data: bytes) -> bool:
        """Pass a received datagram to the anycast node that owns it, if that is another node.

        Return True if this node must not process the datagram now: it was passed on, or it is held
        until its owner is known.
        """
        is_response = data.startswith(SIP_STATUS_LINE_PREFIX)
        node = self._response_owner_node(listener, data) if is_response else self.find_request_owner_node(data)
        if node in (0, self.node_id):
            if not (self.process_context.tables.worker_table.is_stopping and starts_transaction(data)):
                return False
            node = self.node_id  # the clusterer chooses a peer
        elif is_response and self._is_repeated_failure(data):
            return False  # its node would continue the policy, although the caller has gone
        datagram = AnycastDatagram(listener, sockaddr, data)
        if node == _OWNER_NODE_UNKNOWN:
            return _RequestAwaitingDialog(self, datagram).start_waiting()
        return self.send_to_node(node, datagram)

    def _is_repeated_failure(self, response: bytes) -> bool:
        if response.startswith((b"1", b"2"), len(SIP_STATUS_LINE_PREFIX)):
            return False
        unknown_calls = self.worker.features.get(UnreplicatedDialogFilter)
        try:
            return unknown_calls is not None and unknown_calls.has_forwarded_failure(parse(response))
        except SipherdError:
            return False

    def send_to_node(self, node: int, datagram: AnycastDatagram) -> bool:
        """Pass a received datagram to a cluster node, where the worker that owns the call handles it.

        The datagram goes through the clusterer (the process that talks to the other nodes), even if
        `node` is this node. Return False if the clusterer's inbox is full.
        """
        message = node.to_bytes(2, "little") + datagram.encode()
        return send_internal_message(
            self.process_context, CLUSTERER_PSEUDO_WORKER_INDEX, ANYCAST_DATAGRAM_MESSAGE_TYPE, message
        )

    def broadcast_message_to_peers(self, data: bytes) -> None:
        """Send a copy of a SIP message to all other anycast nodes.

        This is done for an INVITE while this node's policy awaits a lookup or similar, so that the
        other nodes know where the INVITE is being handled.

        It is also done for a CANCEL of a branch whose provisional response may have reached another
        node, and for an ACK or a late response that matches no pending transaction here.
        """
        send_internal_message(self.process_context, CLUSTERER_PSEUDO_WORKER_INDEX, ANYCAST_BROADCAST_MESSAGE_TYPE, data)

    def on_sip_broadcast_from_peer(self, node_and_message: bytes) -> None:
        """Handle a copy of a SIP message that another anycast node has sent to all nodes.

        For an INVITE, remember that the sending node is handling it. A CANCEL ends the matching
        local INVITE, and a response or an ACK is passed to the transaction layer.
        """
        if node_and_message[2] == CALL_PICKUP_IPC_TYPE:  # no SIP message starts with this byte
            self.worker.internal_message_handlers[CALL_PICKUP_IPC_TYPE](node_and_message[3:])
            return
        message = parse(node_and_message[2:])
        if not message.is_request or message.method == "ACK":
            self.worker.transaction_layer.match_received_message(message, self.worker.now)
            return
        if message.method == "CANCEL":
            self._on_cancel_from_peer_node(message)
            return
        if len(self.owner_node_by_pending_invite) == MAX_REMEMBERED_INVITE_OWNERS:
            del self.owner_node_by_pending_invite[next(iter(self.owner_node_by_pending_invite))]
        self.owner_node_by_pending_invite[make_stored_request_key(message)] = int.from_bytes(
            node_and_message[:2], "little"
        )

    def _on_cancel_from_peer_node(self, cancel: Message) -> None:
        """Handle a CANCEL from another anycast node: cancel the branches that this node has
        forwarded for the same INVITE, without responding to the caller.

        This applies when both nodes received and forwarded the same INVITE.
        """
        invite = self.worker.transaction_layer.find_cancelled_invite(cancel)
        fork = invite.transaction_user.fork if invite and isinstance(invite.transaction_user, ServerRequest) else None
        if fork is not None and not fork.final_status:
            fork.cancel_reason_headers = reason_header_lines(cancel)
            fork.end_without_responding_upstream(STATUS_REQUEST_TERMINATED, self.worker.now)

    def _response_owner_node(self, listener: int, response: bytes) -> int:
        """Return the ID of the node named in a response's Via, or 0 if there is none."""
        via = self.via_prefixes_without_node_id[listener]
        position = response.find(via)
        if position < 0:
            return 0
        digits = response[position + len(via) : position + len(via) + _MAX_NODE_ID_DIGITS + 1].partition(b";")[0]
        return int(digits) if digits.isdigit() and len(digits) <= _MAX_NODE_ID_DIGITS else 0

    def find_request_owner_node(self, request: bytes) -> int:
        """Return the ID of the anycast node that must handle a request.

        Return 0 if any node can handle it, and `_OWNER_NODE_UNKNOWN` if its dialog has not been
        replicated to this node yet.
        """
        try:
            node = self._invite_owner_node(request) if request.startswith(_OWNED_REQUEST_PREFIXES) else 0
            if (
                node == 0
                and self.worker.features[TopologyHiding].policy_uses_topology_hiding
                and self._is_topology_hiding_dialog_missing(request)
            ):
                return _OWNER_NODE_UNKNOWN
        except SipherdError:  # the core reports the error; raising here would crash the worker
            node = 0
        return node or _nonce_issuer_node_id(request)

    def _is_topology_hiding_dialog_missing(self, request: bytes) -> bool:
        """Return True if a request belongs to a topology hiding dialog that has not been replicated
        to this node yet.
        """
        message = parse(request)
        if not message.to_tag:
            return False
        has_hiding_param = _TOPOLOGY_HIDING_PARAM in move_user_part_to_parameters(
            message.request_uri
        ) or decode_b2bua_tag(self.worker.branch_and_route_signer, message.to_tag)
        return bool(has_hiding_param) and restore_topology_in_request(self.worker, message) is None

    def _invite_owner_node(self, request: bytes) -> int:
        """Return the ID of the node that has the INVITE transaction for an INVITE, CANCEL or ACK.

        Return 0 if any node can handle the request, and `_OWNER_NODE_UNKNOWN` if its dialog has not
        been replicated to this node yet.
        """
        tracker = self.worker.dialog_tracker
        if tracker is None:
            return 0
        message = parse(request)
        if message.method == "REFER":
            self.transferors.add((message.call_id, message.from_tag), self.worker.now)
        elif message.method == "BYE":
            return self._bye_owner_node(message, tracker.match_dialog(message))
        dialog = tracker.find_dialog_created_by_invite(message, message.branch)
        if dialog is None:
            dialog = tracker.match_dialog(message)
            if dialog is not None and _is_ack_for_initial_invite(message, dialog):
                return 0
        if dialog is None:
            node = (
                self.owner_node_by_pending_invite.get(make_stored_request_key(message), 0)
                if self.owner_node_by_pending_invite
                else 0
            )
            return node or (_OWNER_NODE_UNKNOWN if self._is_dialog_not_yet_replicated(message) else 0)
        if message.method == "CANCEL" and dialog.state == DialogState.EARLY and self._is_repeated_cancel(message):
            return 0
        by_owner = dialog.state in (DialogState.EARLY, DialogState.DELETED)
        return dialog.owner_node if by_owner else dialog.node

    def _is_repeated_cancel(self, cancel: Message) -> bool:
        """Remember a CANCEL, and return True if an earlier copy was passed to its node.

        If the call still rings, the link has lost that copy. A link that flaps can lose every one, and never count as
        down when one arrives.
        """
        now = self.worker.now
        first_seen_at = self.handed_over_cancels.add((cancel.call_id, cancel.branch), now)
        return first_seen_at is not None and now - first_seen_at >= _CANCEL_HANDOVER_TIMEOUT_S

    def _bye_owner_node(self, bye: Message, dialog: Dialog | None) -> int:
        """Return the node that runs a transfer in a BYE's call; 0 if there is none.

        A transferor hangs up as soon as it is notified, when this node's record may not show the transfer yet. The BYE
        would then disconnect the transferee. A worker to which the kernel has not steered the call has not seen its
        REFER, and must assume one. The transferee's BYE stays here if the record shows no running transfer, because
        this node may have completed it while the call's node was unreachable.
        """
        if dialog is None:
            return 0
        is_transferor = self.transferors.contains((bye.call_id, bye.from_tag), self.worker.now)
        is_steered = self.worker.features[PolicyServices].is_call_id_owned_by_worker(bye.call_id)
        return dialog.node if is_transferor or dialog.transfer_state or not is_steered else 0

    def _is_dialog_not_yet_replicated(self, message: Message) -> bool:
        """Return True if a CANCEL, re-INVITE or REFER belongs to a dialog that has not been replicated here yet."""
        if message.method == "CANCEL":
            return self.worker.transaction_layer.find_cancelled_invite(message) is None
        return message.method != "ACK" and message.to_tag != b"" and DIALOG_ID_PARAM in message.data


class _RequestAwaitingDialog(TimerOwner):
    """A request that arrived before its dialog was replicated, held until that happens."""

    def __init__(self, router: AnycastRouter, datagram: AnycastDatagram) -> None:
        self.router = router
        self.datagram = datagram
        self.dialog_lookup_count = 0
        self.max_dialog_lookups = _MAX_DIALOG_REPLICATION_POLLS
        if datagram.data.startswith(b"CANCEL "):  # an INVITE is only announced after waiting this long
            self.max_dialog_lookups += round(router.worker.trying_delay_s / _DIALOG_REPLICATION_POLL_INTERVAL_S)

    def start_waiting(self) -> bool:
        """Hold the request until its dialog has been replicated. Return False if too many requests are already held."""
        if self.router.requests_awaiting_dialog_count >= MAX_REQUESTS_AWAITING_DIALOG:
            return False
        self.router.requests_awaiting_dialog_count += 1
        self._schedule_check(self.router.worker.now)
        return True

    def _schedule_check(self, now: float) -> None:
        """Start the timer for the next check of which anycast node owns the held request."""
        self.dialog_lookup_count += 1
        self.router.worker.transaction_layer.timers.start(now, _DIALOG_REPLICATION_POLL_INTERVAL_S, self, 0)

    def on_timer(self, timer: int, now: float) -> None:
        """Check again which anycast node owns the waiting request's dialog, and forward the request
        to that node if it is now known.

        If the owner is still unknown after the last attempt, this node handles the request itself.
        """
        node = self.router.find_request_owner_node(self.datagram.data)
        if node == _OWNER_NODE_UNKNOWN and self.dialog_lookup_count < self.max_dialog_lookups:
            self._schedule_check(now)
            return
        self.router.requests_awaiting_dialog_count -= 1
        self.router.send_to_node(node if node > 0 else self.router.node_id, self.datagram)


def _is_ack_for_initial_invite(message: Message, call: Dialog) -> bool:
    """Return True if a message is the caller's ACK for the 2xx to the initial INVITE."""
    invite_cseq = call.invite_cseq
    return message.method == "ACK" and call.from_caller and message.cseq == invite_cseq


def _nonce_issuer_node_id(request: bytes) -> int:
    """Return the ID of the node that issued the nonce in a request's credentials, or 0."""
    match = None if request.startswith(b"ACK ") else _NODE_ID_IN_NONCE_PATTERN.search(request)
    return 0 if match is None else int(match[1], 16)


def setup_anycast_router(process_context: ChildProcessContext, worker: WorkerContext) -> AnycastRouter | None:
    """Create the object that passes SIP messages to the anycast node that has their transaction,
    and connect it to the worker. Return None if anycast is not configured.
    """
    if not process_context.config.cluster.anycast:
        return None
    router = AnycastRouter(process_context, worker)
    router.recompute_via_header_prefixes()
    worker.send_to_anycast_peers = router.broadcast_message_to_peers
    worker.internal_message_handlers[ANYCAST_BROADCAST_MESSAGE_TYPE] = router.on_sip_broadcast_from_peer
    return router
