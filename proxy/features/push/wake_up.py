"""Push notifications (RFC 8599): wake a phone, and hold its branch of a request until it has re-registered.

A phone whose connection is closed gets a push. Its branch waits, like one in DNS lookup, until the
phone has registered again over any flow. The user's location record is polled several times a
second, so the REGISTER may arrive via another worker, another node or a database.

A phone that appears reachable is called at once. It gets the push if it does not respond within a
second or the request cannot be delivered.

Meanwhile the request is stored (`RequestStore`), so that it survives a worker crash.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final, cast

import orjson

from proxy.core.branch_states import CALLING, FINAL_RESPONSE_RECEIVED, RESOLVING_DNS
from proxy.core.hooks import Feature
from proxy.core.next_hop.flows import is_reachable
from proxy.core.privacy import asks_for_identity_privacy, is_anonymous_uri
from proxy.errors import ShmError
from proxy.features.home_nodes.forwarding import RegistrarNodeRouter
from proxy.features.lookups.http_lookup import PUSH_NOTIFICATION_URL_MARKER, HttpLookup, HttpLookupClient, HttpResult
from proxy.features.stored_requests.request_store import RequestStore, make_stored_request_key
from proxy.limits import counters as counter_ids
from proxy.registrar.edit import LocationEditor
from proxy.registrar.lookup import Target, lookup
from proxy.registrar.push import PushRecipient
from proxy.sip.header_ids import FROM
from proxy.sip.headers import parse_name_addr
from proxy.sip.uri import parse_uri
from proxy.transaction.timers import TimerOwner

if TYPE_CHECKING:
    from proxy.core.async_operations import AsyncOperation
    from proxy.core.branch import Branch
    from proxy.core.context import WorkerContext
    from proxy.core.fork import Fork
    from proxy.core.forwarding import ForwardingState
    from proxy.sip.message import Message

_PUSH_EVENT_BY_METHOD: Final = {"INVITE": "call", "MESSAGE": "message"}  # push event by SIP method
_FAST_REGISTRATION_POLL_INTERVAL_S: Final = 0.2  # interval for polling the location record
# the interval used later, when most phones have registered
_SLOW_REGISTRATION_POLL_INTERVAL_S: Final = 1.0
_DURATION_OF_FAST_POLLING_S: Final = 6.0
# response timeout before a reachable phone gets a push
_RESPONSE_TIMEOUT_BEFORE_PUSH_S: Final = 1.0
_PUSH_SERVICE_TIMEOUT_S: Final = 10.0  # timeout for the push service
STATUS_REQUEST_TIMEOUT: Final = 408  # after a transaction timeout the caller is gone
# status of a branch whose phone did not wake; ranks below other 4xx
_STATUS_NO_REGISTER_AFTER_PUSH: Final = 430
_STATUS_PUSH_TOKEN_INVALID: Final = 410
_MAX_CALLER_ID_CHARS: Final = 256  # limit on caller URI and name; APNs allows 4,096 bytes in all


class BranchAwaitingPush(TimerOwner):
    """A branch of a fork that may have to wait until a push notification wakes its phone.

    `stored_request_key` identifies the request as stored for crash recovery. It is empty until the
    push is sent.
    """

    def __init__(
        self, notifier: PushNotifier, branch: Branch, push_contact: PushRecipient, request: Message, now: float
    ) -> None:
        self.notifier = notifier
        self.branch = branch
        self.push_contact = push_contact
        self.request = request
        self.is_done_waiting = False
        self.waiting_since = now
        self.deadline = 0.0
        self.stored_request_key = b""
        # CAS token of the user's location record at the last poll
        self.location_record_version = 0
        self.caller_id_for_push: dict[str, str] = {}

    def on_timer(self, timer: int, now: float) -> None:
        """Poll for the phone's registration and schedule the next poll."""
        if not self.is_done_waiting:
            interval = (
                _FAST_REGISTRATION_POLL_INTERVAL_S
                if now < self.waiting_since + _DURATION_OF_FAST_POLLING_S
                else _SLOW_REGISTRATION_POLL_INTERVAL_S
            )
            # restart the timer first, because the poll may raise
            self.notifier.worker.transaction_layer.timers.start(now, interval, self, 0)
            if not self.notifier.poll_for_reregistration_after_push(self, now):
                self.is_done_waiting = True

    def resume(self, operation: AsyncOperation) -> None:
        """Handle the response to the HTTP request `operation`, which sent the push notification, or its timeout."""
        self.notifier.on_push_response(self, operation.outcome())


class PushNotifier(Feature):
    """One worker's sender of push notifications, which holds branches until phones register."""

    def __init__(self, worker: WorkerContext, request_store: RequestStore) -> None:
        self.worker = worker
        self.request_store = request_store

    def method_triggers_push_notification(self, method: str) -> bool:
        """Return True if push is enabled and requests of this method trigger it."""
        return method in _PUSH_EVENT_BY_METHOD and self.worker.registrar.rules.push is not None

    # -- sending pushes ----------------------------------------------------------------------

    def delay_branch(self, branch: Branch, now: float) -> bool:
        """Send a push and return True if a branch must wait until its phone re-registers.

        A phone that appears reachable is called at once, and gets the push only if it does not
        respond.
        """
        fork = cast("Fork", branch.fork)
        request, push_client = fork.forwarding.message, branch.target.push_notification_data
        if push_client is None or not self.method_triggers_push_notification(request.method):
            return False
        waiting_branch = BranchAwaitingPush(self, branch, push_client, request, now)
        is_awake = not push_client.is_unreachable and is_reachable(self.worker, branch.target)
        if not is_awake and not self._store_and_push(waiting_branch, now):
            self._close_waiting_branch(waiting_branch, now)
            return True
        self.worker.transaction_layer.timers.start(now, _FAST_REGISTRATION_POLL_INTERVAL_S, waiting_branch, 0)
        return not is_awake

    def on_branch_unreachable(self, branch: Branch, status: int, now: float) -> None:
        """Send a push notification and retry a branch that failed although its phone had appeared to be reachable."""
        fork = cast("Fork", branch.fork)
        target = branch.target
        push_client = target.push_notification_data
        if fork is None or fork.final_status or branch.is_failover_stopped or status == STATUS_REQUEST_TIMEOUT:
            return
        if (
            push_client is None
            or push_client.is_unreachable
            or not self.method_triggers_push_notification(fork.forwarding.message.method)
        ):
            return
        target.push_notification_data = push_client._replace(is_unreachable=True)
        fork.start_branch(target, branch.max_breadth, now)

    def _store_and_push(self, waiting_branch: BranchAwaitingPush, now: float) -> bool:
        """Store a request in shared memory for crash recovery, then send the push notification.
        Return False if it cannot be stored.
        """
        forwarding, now_s = cast("Fork", waiting_branch.branch.fork).forwarding, self.worker.wall
        push = self.worker.registrar.rules.push
        key = make_stored_request_key(waiting_branch.request, waiting_branch.push_contact.token)
        # stored by a crashed worker, which already sent the push
        stored_expiry = self.request_store.stored_request_expiry(key)
        expires_at = stored_expiry or now_s + int(push.wait_for_register_s if push else 0)
        if not self.request_store.store(key, forwarding, expires_at):
            self.worker.counters.add(counter_ids.PUSH_NOTIFICATIONS_FAILED, 1)
            return False
        waiting_branch.stored_request_key, waiting_branch.deadline = key, now + expires_at - now_s
        waiting_branch.caller_id_for_push = caller_id_for_push_notification(forwarding)
        if not stored_expiry:
            self._send_push(waiting_branch, _PUSH_EVENT_BY_METHOD[waiting_branch.request.method])
        return True

    def _send_push(self, waiting_branch: BranchAwaitingPush, event: str) -> None:
        """Send a push notification to the phone of `waiting_branch`, without waiting for the push
        service's response. `event` tells the app what has happened, such as "cancel".
        """
        worker = self.worker
        if HttpLookupClient not in worker.features:
            return
        call_id = waiting_branch.request.call_id.decode("utf-8", "replace")
        push = {"event": event, **waiting_branch.push_contact.push_parameters(event), "call_id": call_id}
        lookup = start_push(worker, push | waiting_branch.caller_id_for_push)
        if lookup.is_done:
            self.on_push_response(waiting_branch, lookup.outcome())
        else:
            lookup.waiter = waiting_branch

    def on_push_response(self, waiting_branch: BranchAwaitingPush, result: HttpResult) -> None:
        """Handle the push service's HTTP response. A 410 means that the device token is no longer
        valid, so the token is removed and the waiting branch is ended.
        """
        if result.ok:
            return
        worker = self.worker
        worker.counters.add(counter_ids.PUSH_NOTIFICATIONS_FAILED, 1)
        if result.status == _STATUS_PUSH_TOKEN_INVALID and not waiting_branch.is_done_waiting:
            waiting_branch.is_done_waiting = True
            self._remove_stored_request(waiting_branch)
            if waiting_branch.branch.state == RESOLVING_DNS:
                self._close_waiting_branch(waiting_branch, worker.now)
            editor = LocationEditor(
                worker.registrar.location_table, worker.registrar.rules, worker.record_version_clock
            )
            with suppress(ShmError):
                editor.remove_push_token(
                    waiting_branch.push_contact.aor, waiting_branch.push_contact.token, worker.wall_ms
                )

    # -- waiting for phones ------------------------------------------------------------------

    def poll_for_reregistration_after_push(self, waiting_branch: BranchAwaitingPush, now: float) -> bool:
        """Check whether the phone of a branch that waits for a push has re-registered.

        Return True if the branch has to keep waiting.
        """
        branch, fork = waiting_branch.branch, waiting_branch.branch.fork
        if branch.state == FINAL_RESPONSE_RECEIVED and not branch.status:
            return False  # taken over by another node, which needs the stored request
        if fork is None or fork.final_status or branch.state > CALLING or branch.is_failover_stopped:
            if waiting_branch.stored_request_key and branch.is_failover_stopped and not branch.has_provisional_response:
                self._send_cancel_push(waiting_branch)
            # a MESSAGE branch is never cancelled
            if fork is not None and branch.state == RESOLVING_DNS:
                self._close_waiting_branch(waiting_branch, now)
            return self._remove_stored_request(waiting_branch)
        phone = self._find_target_if_reregistered(waiting_branch)
        if phone is not None:
            self._call_woken_phone(waiting_branch, phone, now)
            return self._remove_stored_request(waiting_branch)
        if waiting_branch.stored_request_key and now >= waiting_branch.deadline:
            self.worker.counters.add(counter_ids.PHONES_NOT_REGISTERED_AFTER_PUSH, 1)
            self._send_cancel_push(waiting_branch)
            if branch.state == RESOLVING_DNS:
                self._close_waiting_branch(waiting_branch, now)
            return self._remove_stored_request(waiting_branch)
        if (
            not waiting_branch.stored_request_key
            and now >= waiting_branch.waiting_since + _RESPONSE_TIMEOUT_BEFORE_PUSH_S
        ):
            return self._store_and_push(waiting_branch, now)
        return True

    def _find_target_if_reregistered(self, waiting_branch: BranchAwaitingPush) -> Target | None:
        """Return the routing target for a phone that has re-registered after a push notification
        and is reachable; otherwise None.
        """
        worker, push_client = self.worker, waiting_branch.push_contact
        table = worker.registrar.location_table
        cas_token = table.read_with_cas_token(push_client.aor)[1]
        if cas_token == waiting_branch.location_record_version:
            return None
        waiting_branch.location_record_version = cas_token
        for target in lookup(table, push_client.aor, "", worker.wall):
            new_push_client = target.push_notification_data
            if (
                new_push_client
                and new_push_client.token == push_client.token
                and new_push_client.last_register_fingerprint != push_client.last_register_fingerprint
            ):
                return self._route_to_phone(waiting_branch, target)
        return None

    def _route_to_phone(self, waiting_branch: BranchAwaitingPush, phone: Target) -> Target | None:
        """Return the target at which a re-registered phone can be reached, or None if it is
        unreachable. If the phone has registered at another cluster node, the target leads through
        that node.
        """
        worker, fork = self.worker, cast("Fork", waiting_branch.branch.fork)
        if RegistrarNodeRouter in worker.features:
            called_uri = fork.forwarding.request_uri
            target = worker.features[RegistrarNodeRouter].build_target_after_push_wakeup(
                waiting_branch.request, called_uri, phone
            )
            if target is not None:
                return target
        return phone if is_reachable(worker, phone) else None

    def _call_woken_phone(self, waiting_branch: BranchAwaitingPush, phone: Target, now: float) -> None:
        """Replace a waiting branch with one to the re-registered phone."""
        self.worker.counters.add(counter_ids.PHONES_REGISTERED_AFTER_PUSH, 1)
        branch, client = waiting_branch.branch, waiting_branch.branch.client_transaction
        old_target = branch.target
        if client is not None and (phone.uri, phone.received) == (old_target.uri, old_target.received):
            if not client.address.transport:  # UDP: it has missed all retransmissions so far
                self.worker.transaction_layer.send_stateless(client.datagram, client.address, client.listener)
            return
        fork = cast("Fork", branch.fork)
        phone.push_notification_data = None  # no second push
        phone.headers = old_target.headers
        fork.start_branch(phone, branch.max_breadth, now)
        if client is None:
            self._close_waiting_branch(waiting_branch, now)
            return
        # the earlier request may still arrive and must then be cancelled
        branch.is_failover_stopped = True
        fork.on_response_timeout(branch, now)
        branch.status = _STATUS_NO_REGISTER_AFTER_PUSH

    def _close_waiting_branch(self, waiting_branch: BranchAwaitingPush, now: float) -> None:
        """Close a branch that was waiting for a push notification to wake its phone.

        This happens when the phone has not registered in time, and when a new branch replaces it.
        """
        fork = cast("Fork", waiting_branch.branch.fork)
        waiting_branch.branch.target.push_notification_data = None
        fork.close_branch(waiting_branch.branch, _STATUS_NO_REGISTER_AFTER_PUSH, None, now)

    def _send_cancel_push(self, waiting_branch: BranchAwaitingPush) -> None:
        """Send a "cancel" push for an INVITE that is no longer ringing."""
        if waiting_branch.request.method == "INVITE":
            self._send_push(waiting_branch, "cancel")

    def _remove_stored_request(self, waiting_branch: BranchAwaitingPush) -> bool:
        """Delete the copy of a request that was stored for crash recovery while it waited for a push.

        Always return False ("stop waiting"), so that `poll_for_reregistration_after_push` can
        return the result.
        """
        if waiting_branch.stored_request_key:
            self.request_store.remove(waiting_branch.stored_request_key)
        return False


def start_push(worker: WorkerContext, push: Mapping[str, object]) -> HttpLookup:
    """Hand a push notification to the `lookups` process, and return the operation that ends with the response."""
    worker.counters.add(counter_ids.PUSH_NOTIFICATIONS_SENT, 1)
    return worker.features[HttpLookupClient].start_lookup(
        PUSH_NOTIFICATION_URL_MARKER, orjson.dumps(push), "application/json", _PUSH_SERVICE_TIMEOUT_S, worker.now
    )


def caller_id_for_push_notification(forwarding_state: ForwardingState) -> dict[str, str]:
    """Return the caller's URI and display name for a push; empty if they are withheld."""
    message, changes = forwarding_state.message, forwarding_state.pending_header_changes
    changed_from = changes.new_header_value(FROM) if changes is not None else b""
    address = parse_name_addr(changed_from or message.value(message.first_header_index(FROM)))
    if asks_for_identity_privacy(message, changes) or is_anonymous_uri(parse_uri(address.uri)):
        return {"caller": "", "name": ""}
    caller, name = (part.decode("utf-8", "replace")[:_MAX_CALLER_ID_CHARS] for part in (address.uri, address.display))
    return {"caller": caller, "name": name}
