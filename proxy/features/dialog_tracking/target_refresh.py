"""Decides whether an in-dialog request may change its sender's address (rules R29 and R33)."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.core.next_hop.moved_phones import find_moved_party
from proxy.dialog.nat import host_of
from proxy.dialog.reachability import put_address_time_ms, put_unreachable_since
from proxy.dialog.route_set import remote_target
from proxy.dialog.view import Party
from proxy.registrar.devices import contact_hostport, device_address


def check_sender(request: ForwardingState, sender: Party) -> None:
    """Mark a request as unverified if the other party has sent it in a phone's name. Otherwise it is a sign of life."""
    if request.is_sender_unverified:
        _log_ignored_contact(request, sender)
    elif not sender.is_gateway() and _is_from_other_party(request, sender):
        request.is_sender_unverified = True
    else:
        sender.update(put_unreachable_since, 0)


def _is_from_other_party(request: ForwardingState, sender: Party) -> bool:
    source, host = request.source.hostport_with_uri_params, request.source.host
    if source == sender.address or source in (own := _list_addresses(request.worker, sender)):
        return False
    others = _list_addresses(request.worker, sender.other)
    return source in others or (host in map(host_of, others) and host not in map(host_of, own))


def _log_ignored_contact(request: ForwardingState, gateway: Party) -> None:
    """Warn that a gateway's new Contact is not stored, because its request came from an unknown address."""
    contact = remote_target(request.message)
    if request.message.method in ("INVITE", "UPDATE") and contact and contact != gateway.contact:
        request.worker.log.warning(
            "Contact ignored: the sender is not in the gateway's set",
            source=request.source.hostport,
            contact=contact,
            gateway=gateway.address,
            call_id=gateway.dialog.call_id,
        )


def follow_nat_rebinding(request: ForwardingState, sender: Party) -> None:
    """Store the source of a phone behind NAT whose request has been accepted, even if that is no target refresh."""
    source = request.source.hostport_with_uri_params
    is_direct = not sender.route_set and request.message.via_count == 1 and not sender.is_gateway()
    if is_direct and sender.nat_address not in (b"", source) and sender.is_in_call and not request.is_sender_unverified:
        sender.update(_put_nat_address, source)


def _put_nat_address(party: Party, address: bytes) -> bool:
    party.nat_address = address
    put_address_time_ms(party, party.dialog.store.wall_ms)
    return True


def _list_addresses(worker: WorkerContext, party: Party) -> list[bytes]:
    addresses, device = (
        [party.address, party.nat_address or contact_hostport(party.contact)],
        find_moved_party(worker, party),
    )
    return addresses if device is None else [*addresses, device_address(device)]
