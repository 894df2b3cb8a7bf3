"""Decides whether an in-dialog request may change its sender's address (rules R29 and R34)."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.core.next_hop.moved_phones import find_moved_party
from proxy.dialog.encoding.layout import LEG_FLAG_CALLEE_IS_EXTERNAL
from proxy.dialog.legs.nat import host_of, without_flow
from proxy.dialog.legs.reachability import put_new_address, put_unreachable_since
from proxy.dialog.legs.route_set import remote_target
from proxy.dialog.view import Party
from proxy.features.access.parties import local_aor_in
from proxy.features.dialog_tracking.failover.setup_state import load_pending_invite_state
from proxy.registrar.devices import contact_hostport, device_address
from proxy.registrar.domains import Domains

_TARGET_REFRESH_METHODS = ("INVITE", "UPDATE")


def check_sender(request: ForwardingState, sender: Party) -> None:
    """Mark a request as unverified if the other party has sent it in a phone's name. Otherwise record activity."""
    if request.is_sender_unverified:
        _log_ignored_contact(request, sender)
    elif not sender.is_gateway() and _is_from_other_party(request, sender):
        request.is_sender_unverified = True
    else:
        sender.update(put_unreachable_since, 0)
        if request.message.method not in _TARGET_REFRESH_METHODS and is_from_new_port(request, sender):
            sender.update(
                put_new_address, request.source.hostport_with_uri_params, sender.socket, request.worker.wall_ms
            )


def _is_from_other_party(request: ForwardingState, sender: Party) -> bool:
    worker, user = request.worker, request.authenticated_caller
    domains = worker.registrar.rules.domains
    if is_from_known_address(request, sender) or (user and user == find_user_of(domains, sender)):
        return False
    source, host = without_flow(request.source.hostport_with_uri_params), request.source.host
    own, others = _list_addresses(worker, sender), _list_addresses(worker, sender.other)
    return source in others or (host in map(host_of, others) and host not in map(host_of, own))


def is_from_known_address(request: ForwardingState, phone: Party) -> bool:
    """Return True if a request comes from an address that the dialog record or the phone's binding has."""
    source = request.source.hostport_with_uri_params
    return source == phone.address or without_flow(source) in _list_addresses(request.worker, phone)


def find_user_of(domains: Domains, party: Party) -> bytes:
    """Return the user who authenticated as the caller, or whose binding was called; empty if there is none.

    Unlike `verified_aor`, this does not depend on the user's current bindings.
    """
    if party.is_gateway():
        return b""
    if party.is_caller or party.answered_at_ms:
        is_named_by_to = not party.is_caller and not party.flags & LEG_FLAG_CALLEE_IS_EXTERNAL
        return party.account or (local_aor_in(domains, party.uri) if is_named_by_to else b"")
    setup = load_pending_invite_state(party.dialog)
    targets = [
        branch.target
        for branch in (() if setup is None else setup.branches)
        if branch.destination is not None and branch.destination.hostport_with_uri_params == party.address
    ]
    # The members of a ring group may all be behind one proxy.
    called = [target for target in targets if target.uri == party.contact] or targets
    return called[0].aor if called else b""


def _log_ignored_contact(request: ForwardingState, gateway: Party) -> None:
    """Warn that a gateway's new Contact is not stored, because its request came from an unknown address."""
    contact = remote_target(request.message)
    if request.message.method in _TARGET_REFRESH_METHODS and contact and contact != gateway.contact:
        request.worker.log.warning(
            "Contact ignored: the sender is not in the gateway's set",
            source=request.source.hostport,
            contact=contact,
            gateway=gateway.address,
            call_id=gateway.dialog.call_id,
        )


def is_from_new_port(request: ForwardingState, phone: Party) -> bool:
    """Return True if a phone's NAT has changed its port. Only a REGISTER or a target refresh can change its host."""
    source, known, message = request.source, phone.nat_address, request.message
    if host_of(known) != source.host or known == source.hostport_with_uri_params or phone.is_gateway():
        return False
    is_same_socket = request.worker.server_identity.listener_by_socket.get(phone.socket) == request.listener
    return is_same_socket and message.via_count == 1 and message.cseq > phone.cseq


def _list_addresses(worker: WorkerContext, party: Party) -> list[bytes]:
    addresses = [party.address, party.nat_address or contact_hostport(party.contact)]
    if (device := find_moved_party(worker, party)) is not None:
        addresses.append(device_address(device))
    return [*map(without_flow, addresses)]
