"""Delivers the last messages of a call's setup to a phone whose connection has closed, once it has registered again.

A phone keeps ringing until it gets a CANCEL, and a caller waits for its final response. A failover closes all
connections, and only a 2xx is retransmitted over TCP, TLS or WebSocket. So the worker holds the others (rule R27).
"""

from __future__ import annotations

from typing import Final, NamedTuple

from proxy.core.context import WorkerContext
from proxy.core.next_hop.moved_phones import parse_device_address, read_location_record
from proxy.dialog.encoding.layout import FLAG_CDR_WRITTEN
from proxy.dialog.encoding.record import dialog_key
from proxy.dialog.view import DialogView
from proxy.errors import BadMessage
from proxy.limits.counters import HELD_MESSAGES_DROPPED
from proxy.registrar.devices import device_address, find_device, list_bindings
from proxy.sip.address import Address
from proxy.sip.message import Message, parse
from proxy.transaction.layer import Transaction, TransactionUser
from proxy.transaction.timers import TimerOwner

_CHECK_INTERVAL_S: Final = 0.5
_MAX_WAIT_S: Final = 64.0
MAX_HELD_MESSAGES: Final = 4_096  # per worker


class LastMessage(NamedTuple):
    """A CANCEL or a failure response, with what identifies its recipient after a reconnection."""

    datagram: bytes
    address: Address  # where the INVITE went or came from
    listener: int
    user_uri: bytes  # the address of record under which the phone registers
    contact: bytes


def send_last_message(worker: WorkerContext, message: LastMessage) -> None:
    """Send a message to its phone now or, if the phone's connection has closed, once it has a new one."""
    if _try_to_send(worker, message):
        return
    waiting = worker.features.get(_HeldMessages)
    if waiting is None:
        waiting = worker.features[_HeldMessages] = _HeldMessages(worker)
    waiting.add(message)


def follow_caller(worker: WorkerContext, response: Message, address: Address) -> Address:
    """Return where to send a response that the callee retransmits: the caller's new connection if the old is closed."""
    flows, tracker = worker.open_connection_tables, worker.dialog_tracker
    if flows is None or tracker is None or flows.is_open(address.flow):
        return address
    call = tracker.get_dialog(dialog_key(response.call_id, response.from_tag))
    if call is None or call.has_flag(FLAG_CDR_WRITTEN) or call.caller.is_gateway():
        return address
    current = _find_current_address(worker, caller_user_uri(call), call.caller.contact, address)
    # The response leaves through the same listener.
    is_compatible = current is not None and (current.transport, current.is_v6) == (address.transport, address.is_v6)
    return current if current is not None and is_compatible else address


def follow_responder(client: Transaction, source: Address) -> None:
    """Move an INVITE whose connection has closed to the connection on which its response has arrived (rule R34).

    A phone may open one for its response without registering again (RFC 3261 §18.2.2). Only the INVITE's recipient
    knows the signed Via branch. The host and the transport must stay the same, so that no leg loses its TLS.
    """
    if (source.host, source.transport) == (client.address.host, client.address.transport):
        client.set_destination_address(source)


def caller_user_uri(call: DialogView) -> bytes:
    """Return the address of record under which a call's caller registers."""
    return b"sip:" + call.account if call.account else call.from_uri


def _find_current_address(worker: WorkerContext, user_uri: bytes, contact: bytes, previous: Address) -> Address | None:
    """Return `previous`, or the phone's new address if that connection has closed; None while it has none.

    Only the same device or the same Contact counts (rule R34), because the user's other phones may reconnect first.
    """
    flows = worker.open_connection_tables
    if flows is None or not previous.flow or flows.is_open(previous.flow):
        return previous
    bindings = list_bindings(read_location_record(worker, user_uri))
    device = find_device(bindings, previous.hostport_with_uri_params, contact)
    for binding in bindings:
        text = device_address(binding) if binding is device or binding.contact == contact else b""
        address = parse_device_address(text) if text else None
        if address is not None and (not address.flow or flows.is_open(address.flow)):
            return address
    return None


def _try_to_send(worker: WorkerContext, message: LastMessage) -> bool:
    """Return False if the phone is still disconnected."""
    try:
        address = _find_current_address(worker, message.user_uri, message.contact, message.address)
        if address is None:
            return False
        parsed, layer = parse(message.datagram), worker.transaction_layer
    except BadMessage:
        return True  # it can never be sent
    listener = worker.server_identity.find_compatible_listener(address, message.listener)
    if listener < 0:
        return False
    cancel = layer.find_client_transaction(parsed.branch, "CANCEL") if parsed.is_request else None
    if parsed.is_request and cancel is None:
        user = TransactionUser()
        layer.send_request(parsed.branch, "CANCEL", message.datagram, address, listener, user, worker.now, 0)
    elif cancel is None or cancel.address.hostport_with_uri_params != address.hostport_with_uri_params:
        layer.send_stateless(message.datagram, address, listener)
    return True


class _HeldMessages(TimerOwner):
    """The messages that one worker holds."""

    def __init__(self, worker: WorkerContext) -> None:
        self._worker = worker
        self._held: dict[bytes, tuple[LastMessage, float]] = {}  # by datagram, with the deadline

    def add(self, message: LastMessage) -> None:
        """Hold a message, unless it is held already."""
        if len(self._held) >= MAX_HELD_MESSAGES:
            self._worker.counters.add(HELD_MESSAGES_DROPPED, 1)
            return
        if not self._held:
            self._worker.transaction_layer.timers.start(self._worker.now, _CHECK_INTERVAL_S, self, 0)
        self._held.setdefault(message.datagram, (message, self._worker.now + _MAX_WAIT_S))

    def on_timer(self, timer: int, now: float) -> None:
        """Send the messages whose phones are back, and drop those that have waited too long."""
        for datagram, (message, deadline) in list(self._held.items()):
            if _try_to_send(self._worker, message):
                del self._held[datagram]
            elif now >= deadline:
                del self._held[datagram]
                self._worker.counters.add(HELD_MESSAGES_DROPPED, 1)
        if self._held:
            self._worker.transaction_layer.timers.start(now, _CHECK_INTERVAL_S, self, 0)
