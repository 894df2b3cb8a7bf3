"""The fast path for in-dialog OPTIONS pings, of which a call has more than of all other requests together.

It takes ordinary calls whose parties are still at the IP address of the INVITE, over UDP or an open connection. For
any other call it changes nothing, and `InDialogSender` sends the same pings. That also handles every failure.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from proxy.core.client_request import STATUS_TIMEOUT
from proxy.core.context import WorkerContext
from proxy.core.next_hop.locate import copy_uri_with_default_transport, hop_address_if_ip_literal, next_hop
from proxy.dialog.bridge import CallPartyReference
from proxy.dialog.dialog import Dialog
from proxy.dialog.header import read_created_ms
from proxy.dialog.last_seen import store_last_seen
from proxy.dialog.layout import LEG_TAG_INDEX
from proxy.dialog.legs import (
    has_gateway_party,
    host_of,
    is_gateway_party,
    read_party_address,
    read_party_routes,
    read_party_socket,
)
from proxy.dialog.outage import Outage
from proxy.dialog.record import find_leg_offset, read_leg_field
from proxy.dialog.routine_pings import (
    allocate_ping_cseq,
    build_ping,
    copy_with_next_round,
    find_leg_to_ping,
    is_pinged,
    read_party_contact,
    read_party_nat_address,
)
from proxy.dialog.states import EndReason
from proxy.errors import BadMessage, NextHopUnreachable
from proxy.limits.counters import CLIENT_TRANSACTIONS_CREATED, DIALOG_PINGS
from proxy.sip.address import Address, parse_hostport_with_uri_params, parse_ipv4_hostport
from proxy.sip.headers import parse_name_addr, split_commas
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri
from proxy.transaction.layer import Transaction, TransactionUser

if TYPE_CHECKING:
    from proxy.features.uac.dialog_requests import InDialogSender

_CONCLUSIVE_STATUSES = (200, 405, 501)  # how a party that has the call usually responds


def send_routine_pings(worker: WorkerContext, dialog: Dialog, handler: InDialogSender) -> bool:
    """Send a call's due pings and schedule the next ones. Return False if the call needs the general path."""
    record, interval_s = dialog.encoded_record, dialog.store.rules.timer_settings.options_ping_interval_s
    leg = find_leg_to_ping(record, worker.wall, interval_s)
    if leg < 0 or worker.transaction_layer.is_nearly_full():
        return False
    draft, pings = copy_with_next_round(record, worker.wall, interval_s), []
    for to_caller in (True, False):
        if is_pinged(record, to_caller):
            ping = _Ping(handler, to_caller, allocate_ping_cseq(draft, leg, to_caller))
            if not ping.cseq or not ping.find_route(worker, record, leg):
                return False
            pings.append(ping)
    if not dialog.edit_encoded_record({record: draft}.get):  # None if another process has changed the record
        return False
    for ping in pings:
        ping.send(worker, dialog, leg)
    return True


def _find_address(worker: WorkerContext, record: bytes, leg: int, to_caller: bool, listener: int) -> Address | None:
    """Return a party's open connection or UDP address, as `LegRoute` does; None if there is more to decide."""
    routes, nat_address = read_party_routes(record, leg, to_caller), read_party_nat_address(record, leg, to_caller)
    contact, identity = read_party_contact(record, leg, to_caller), worker.server_identity
    if not contact:
        return None
    if routes:
        uri = parse_uri(parse_name_addr(split_commas(routes)[0]).uri)
        if not uri.lr:
            return None
    elif b";" in nat_address:
        address, flows = parse_hostport_with_uri_params(nat_address), worker.open_connection_tables
        is_open = address is not None and address.flow and flows is not None and flows.is_open(address.flow)
        return address if is_open else None
    elif nat_address:
        address = parse_ipv4_hostport(nat_address)  # thousands of phones would evict the gateways from the cache
        if address is not None:
            return address
        uri, listener = parse_uri(b"sip:" + nat_address), -1
    else:
        uri = parse_uri(contact)
    uri = copy_uri_with_default_transport(uri, identity.outbound_transport(listener))
    address = hop_address_if_ip_literal(next_hop(uri, identity.transports))
    return None if address is None or address.transport else address


class _Ping(TransactionUser):
    """One ping, from its routing to its final response."""

    def __init__(self, handler: InDialogSender, to_caller: bool, cseq: int) -> None:
        self.handler, self.to_caller, self.cseq = handler, to_caller, cseq

    def find_route(self, worker: WorkerContext, record: bytes, leg: int) -> bool:
        """Set the address and the listener; return False if the party needs the general path."""
        identity, seen_at = worker.server_identity, read_party_address(record, leg, self.to_caller)
        if is_gateway_party(record, leg, self.to_caller) and b";" in seen_at:
            return False
        preferred = identity.listener_by_socket.get(read_party_socket(record, leg, self.to_caller), -1)
        try:
            address = _find_address(worker, record, leg, self.to_caller, preferred)
        except (BadMessage, NextHopUnreachable):
            return False
        if address is None or address.host != host_of(seen_at):  # another host needs the toll fraud checks
            return False
        self.address, self.listener = address, identity.select_listener(address, preferred, 0)
        return self.listener >= 0

    def send(self, worker: WorkerContext, dialog: Dialog, leg: int) -> None:
        """Start the client transaction, unless it exists because an earlier round could not be stored."""
        record, layer = dialog.encoded_record, worker.transaction_layer
        self.key, self.callee_tag = dialog.key, read_leg_field(record, leg, LEG_TAG_INDEX)
        self.sent_epoch = dialog.store.sharing_tag_epoch(record)
        seed = b"%b %b %d OPTIONS %d" % (self.key, self.callee_tag, self.to_caller, self.cseq)
        branch = worker.branch_and_route_signer.via_branch_for_own_request(seed)
        worker.counters.add(DIALOG_PINGS, 1)
        if layer.find_client_transaction(branch, "OPTIONS") is None:
            via = worker.server_identity.via_prefix(self.listener, b"") + branch
            datagram = build_ping(self.key, record, leg, self.to_caller, self.cseq, via)
            layer.send_request(branch, "OPTIONS", datagram, self.address, self.listener, self, worker.now)
            worker.counters.add(CLIENT_TRANSACTIONS_CREATED, 1)

    def on_response_received(self, client: Transaction, response: Message, now: float) -> None:
        if response.status >= 200 and not (response.status in _CONCLUSIVE_STATUSES and self._record_response()):
            self.handler.on_ping_status(self._party(), EndReason.PING_TIMEOUT, self.sent_epoch, response.status)

    def on_transaction_timeout(self, transaction: Transaction, now: float) -> None:
        self.handler.on_ping_status(self._party(), EndReason.PING_TIMEOUT, self.sent_epoch, STATUS_TIMEOUT)

    def on_transport_error(self, transaction: Transaction, now: float) -> None:
        self.handler.on_ping_undeliverable(self._party(), EndReason.PING_TIMEOUT, self.sent_epoch)

    def _party(self) -> CallPartyReference:
        return CallPartyReference(self.key, b"", self.callee_tag, self.to_caller)

    def _record_response(self) -> bool:
        """Store that the billing gateway still has the call (rule R32); return False if there may be more to do."""
        dialog = self.handler.load_owned_dialog(self.key)
        if dialog is None or not dialog.is_live or dialog.get_optional_field(b"unreachable"):
            return False
        record = dialog.encoded_record
        leg = find_leg_offset(record, self.callee_tag)
        if not has_gateway_party(record, leg):
            return leg >= 0 and read_created_ms(record) > Outage(dialog.store.table).end_ms
        if self.to_caller != is_gateway_party(record, leg, False):
            store_last_seen(dialog)
        return True
