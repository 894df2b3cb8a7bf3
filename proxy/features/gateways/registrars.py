"""Remembers which PBX has accepted each registration at an edge proxy, so that calls follow the registrations.

The hash of the user usually selects that PBX too. The two differ from the moment that a PBX is disabled, added or
returns until the user's next REGISTER.

The state of that PBX also decides whether the edge responds to a refresh itself (path/local_refresh.py).
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, NamedTuple

from proxy.core.privacy import claimed_caller_uri
from proxy.core.proxy_request import ProxyRequest
from proxy.errors import BadMessage, CorruptRecord, ShmError
from proxy.features.gateways.affinity import sender_username
from proxy.features.gateways.backend_auth import find_digest_username
from proxy.features.gateways.gateway_sets import Gateways, find_source_gateway
from proxy.features.path.local_refresh import commit_changed_bindings, find_unchanged_refresh
from proxy.gateways.gateway import Gateway, GatewaySet
from proxy.gateways.health import read_recovery_time
from proxy.registrar.binding import Binding, decode_bindings
from proxy.registrar.layout import DIGEST_USERNAME_FIELD, UPSTREAM_REGISTRAR_FIELD
from proxy.sip.header_ids import REPLACES
from proxy.sip.uri import Uri, parse_uri

_MAX_USERNAME_BYTES: Final = 128


class _Registration(NamedTuple):
    gateway: Gateway
    hash_key: bytes  # by which its REGISTER was routed


def store_registrar(request: ProxyRequest, gateway: Gateway, hash_key: bytes) -> None:
    """Name the gateway that has accepted a REGISTER in our copy of its bindings. A refresh repeats a failed write."""
    worker, message, registrar = request.worker, request.message, request.worker.registrar
    fields = {UPSTREAM_REGISTRAR_FIELD: gateway.name_bytes + b"\n" + hash_key}
    if (username := find_digest_username(request)) not in (b"", sender_username(message)):
        fields[DIGEST_USERNAME_FIELD] = username[:_MAX_USERNAME_BYTES]
    with suppress(BadMessage, CorruptRecord, ShmError):
        aor = registrar.rules.domains.aor_key_for_uri(parse_uri(message.to_uri))
        record, cas_token = registrar.location_table.read_with_cas_token(aor)
        bindings = decode_bindings(record) if record else []
        own = [each for each in bindings if each.call_id == message.call_id and each.is_live(worker.wall)]
        if all(fields.items() <= each.optional_fields.items() for each in own):
            return
        for binding in own:
            binding.optional_fields.update(fields)
        commit_changed_bindings(worker, aor, cas_token, bindings, own)


def respond_to_refresh(
    request: ProxyRequest, members: GatewaySet, hash_key: bytes | None, has_failed: bool
) -> Gateway | None:
    """Respond to a REGISTER that the PBX need not or cannot get, and return that PBX; None if there was no response.

    `has_failed` means that the request was forwarded, and has failed.
    """
    refresh = find_unchanged_refresh(request)
    registration = None if refresh is None else _read_registration(refresh.binding, members)
    if refresh is None or registration is None:
        return None
    worker, gateway, gateways = request.worker, registration.gateway, request.worker.features[Gateways]
    selected = gateways.create_gateway_selector(members, worker, hash_key, "").next_gateway(worker.wall_ms)
    table = gateways.state_table
    if has_failed or selected is None or not table.is_gateway_available(selected.state_table_row, worker.wall_ms):
        return gateway if refresh.respond_during_outage() else None
    recovered_at = read_recovery_time(table, gateway.state_table_row)
    if selected is gateway and refresh.respond_within_grant(recovered_at):
        return gateway
    refresh.hold_while_forwarded()
    return None


def find_registrar(request: ProxyRequest, members: GatewaySet, policy_key: bytes) -> Gateway | None:
    """Return the PBX at which the sender or the callee of a request is registered, or None.

    The sender's PBX is preferred, except for a pickup and while either user is about to move to another PBX. If the
    policy has passed a key, only registrations with the same key count.
    """
    caller = None if find_source_gateway(request) else claimed_caller_uri(request.message)
    sender = _find_registration(request, caller, members, policy_key)
    callee = _find_registration(request, request.uri, members, policy_key)
    if callee is not None and (sender is None or sender.gateway is not callee.gateway):
        is_moving = any(_is_about_to_move(request, each, members) for each in (sender, callee) if each)
        if is_moving or caller is None or request.message.has(REPLACES):
            return callee.gateway
    return None if sender is None else sender.gateway


def _find_registration(
    request: ProxyRequest, user: Uri | None, members: GatewaySet, policy_key: bytes
) -> _Registration | None:
    """Return a user's latest registration, if it is at one of `members`."""
    if user is None or not user.is_sip:
        return None
    registrar = request.worker.registrar
    record = registrar.location_table.read(registrar.rules.domains.aor_key_for_uri(user))
    try:
        bindings = [each for each in decode_bindings(record) if each.is_live(request.worker.wall)] if record else []
    except CorruptRecord:
        return None
    if not bindings:
        return None
    latest = max(bindings, key=lambda each: (each.modified_at, each.replication_version))
    registration = _read_registration(latest, members)
    return registration if registration is not None and policy_key in (b"", registration.hash_key) else None


def _read_registration(binding: Binding, members: GatewaySet) -> _Registration | None:
    """Return where a binding is registered, if that is one of `members`."""
    name, _, key = binding.optional_fields.get(UPSTREAM_REGISTRAR_FIELD, b"").partition(b"\n")
    gateway = next((each for each in members.members if each.name_bytes == name), None)
    return None if gateway is None else _Registration(gateway, key)


def _is_about_to_move(request: ProxyRequest, registration: _Registration, members: GatewaySet) -> bool:
    """Return True if the next refresh of a registration will go to another PBX."""
    worker = request.worker
    selector = worker.features[Gateways].create_gateway_selector(members, worker, registration.hash_key or None, "")
    return selector.next_gateway(worker.wall_ms) is not registration.gateway
