"""Finds a phone that has registered from another address since its call last heard from it (rule R34)."""

from __future__ import annotations

import cython

from proxy.core.branch import Branch
from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.core.next_hop.locate import address_if_ip_literal
from proxy.dialog.billing.account import extract_user_at_host
from proxy.dialog.legs.reachability import read_address_time_ms
from proxy.dialog.view import Party
from proxy.errors import BadMessage
from proxy.registrar.binding import Binding
from proxy.registrar.devices import arrival_time_ms, contact_hostport, device_address, find_device, list_bindings
from proxy.registrar.layout import MOVES_FIELD
from proxy.registrar.lookup import has_tls_transport, is_sips
from proxy.sip.address import Address, parse_hostport_with_uri_params
from proxy.sip.uri import parse_uri
from proxy.transaction.layer import Transaction

if cython.compiled:
    from cython.cimports.proxy.dialog.legs.party_location import read_nat_address, read_user_uri  # type: ignore[import-untyped]
    from cython.cimports.proxy.sip.grammar import contains_text  # type: ignore[import-untyped]
else:
    from proxy.dialog.legs.party_location import read_nat_address, read_user_uri
    from proxy.sip.grammar import contains_text


def read_location_record(worker: WorkerContext, uri: bytes) -> bytes:
    """Return the encoded bindings of the user in a URI; empty if there are none."""
    registrar = worker.registrar
    record = registrar.location_table.read(extract_user_at_host(uri))  # most URIs need no normalising
    if record is not None:
        return record
    try:
        return registrar.location_table.read(registrar.rules.domains.aor_key_for_uri(parse_uri(uri))) or b""
    except BadMessage:
        return b""


def find_moved_party(worker: WorkerContext, party: Party) -> Binding | None:
    """Return the binding at a party's new address; None if the dialog record has its latest address."""
    if party.is_gateway():
        return None
    user_uri = read_user_uri(party)
    record, nat_address = read_location_record(worker, user_uri), read_nat_address(party)
    if not _may_have_moved(record, nat_address) or party.route_set:
        return None
    addresses = nat_address or contact_hostport(party.contact), party.address
    device = _find_new_binding(worker, record, user_uri, party.contact, addresses, read_address_time_ms(party))
    # A phone that has registered while it rang may have answered on a still newer connection.
    if device is not None and _is_connected(worker, nat_address) and _is_connected(worker, device.received) is False:
        return None
    return device


def _is_connected(worker: WorkerContext, address: bytes) -> bool | None:
    """Return whether the connection that an address names is open; None if it names none."""
    flows, parsed = worker.open_connection_tables, parse_hostport_with_uri_params(address)
    return None if flows is None or parsed is None or not parsed.flow else flows.is_open(parsed.flow)


def find_moved_phone(worker: WorkerContext, user_uri: bytes, contact: bytes, address: bytes) -> Binding | None:
    """Return the new binding of a user's phone that has left `address`, or None.

    Without a dialog record the age of `address` is unknown, so it counts for as long as a binding has it.
    """
    record = read_location_record(worker, user_uri)
    if not record or contains_text(record, address):
        return None
    return _find_new_binding(worker, record, user_uri, contact, (address,), 0)


def _may_have_moved(record: bytes, address: bytes) -> bool:
    if not record:
        return False
    return contains_text(record, MOVES_FIELD) or (len(address) > 0 and not contains_text(record, address))


def _find_new_binding(
    worker: WorkerContext, record: bytes, user_uri: bytes, contact: bytes, addresses: tuple[bytes, ...], since_ms: int
) -> Binding | None:
    """Return the binding of a phone that has left the first of its known `addresses` after `since_ms`, or None."""
    bindings, device = list_bindings(record), None
    for address in addresses:
        device = device or find_device(bindings, address, contact)
    # The binding may have expired in between. Any user can register a Contact, so it must name this one.
    if device is None and contact.partition(b"@")[0] == user_uri.partition(b"@")[0]:
        for binding in bindings:
            if binding.contact == contact and device_address(binding):
                device = binding
    if device is None or device_address(device) == addresses[0] or arrival_time_ms(device) <= since_ms:
        return None
    if is_sips(contact) and not has_tls_transport(device.received):
        return None
    # Only the node with this listener has the phone's connection or NAT mapping.
    return device if device.socket in worker.server_identity.listener_by_socket else None


def follow_branch(request: ForwardingState | None, branch: Branch, resends: bool) -> None:
    """Redirect a branch whose phone has moved. `request` is None after another branch has answered."""
    client, target = branch.client_transaction, branch.target
    if request is None or client is None or target.next_hop or target.path:
        return
    if resends and target.push_notification_data is not None:
        return  # the app gets a new branch when it registers (rule R21)
    if request.dialog is not None and request.dialog.has_leg():
        redirect_transaction(client, find_moved_party(request.worker, request.dialog.recipient()), resends)
    elif target.aor:
        user_uri, addresses = b"sip:" + target.aor, (client.address.hostport_with_uri_params,)
        record = read_location_record(request.worker, user_uri)
        if _may_have_moved(record, target.received):
            device = _find_new_binding(request.worker, record, user_uri, target.uri, addresses, branch.sent_at_ms)
            redirect_transaction(client, device, resends)
    elif request.message.to_tag and target.received:
        device = find_moved_phone(request.worker, request.message.to_uri, target.uri, target.received)
        redirect_transaction(client, device, resends)


def redirect_transaction(transaction: Transaction, device: Binding | None, resends: bool) -> bool:
    """Send a transaction's further messages to a device, starting with the last one if `resends` is True.

    Return False if nothing changes. A transaction keeps its transport and IP version, because its Via names them.
    """
    old = transaction.address
    new = None if device is None else parse_device_address(device_address(device))
    if new is None or (new.transport, new.is_v6) != (old.transport, old.is_v6):
        return False
    if new.hostport_with_uri_params == old.hostport_with_uri_params:
        return False
    transaction.set_destination_address(new)
    if resends and transaction.datagram:
        transaction.layer.send_stateless(transaction.datagram, new, transaction.listener)
    return True


def parse_device_address(text: bytes) -> Address | None:
    """Parse the result of `device_address`; return None if it is a host name."""
    uri = parse_uri(b"sip:" + text)
    return parse_hostport_with_uri_params(text) or address_if_ip_literal(uri.host, uri.port)
