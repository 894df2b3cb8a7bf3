"""The Contacts that an edge proxy registers upstream, and the way back from them to its own bindings.

Each gets a `BindingToken`. An app that this server wakes by push also gets a constant address and loses its push
parameters, so that the PBX has one contact for it however often it reconnects, and never sees its device token.

The options of `add_path()` give every Contact that address or a longer expiry, or merge all of a user into one.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Final

from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.core.signing.binding_token import BINDING_TOKEN_PARAM, BindingToken, add_binding_token
from proxy.errors import RequestRejected
from proxy.features.path.granted_bindings import read_expires_header, split_push_parameters
from proxy.features.path.grants import read_grant
from proxy.features.topology_hiding.external_headers import HeaderLineChanges, header_line_indexes
from proxy.registrar.binding import Binding
from proxy.registrar.devices import list_bindings
from proxy.registrar.layout import PUSH_TOKEN_FIELD, REGISTERED_SINCE_FIELD, SHARED_CONTACT_FIELD
from proxy.registrar.lookup import Target, lookup
from proxy.sip.header_ids import CONTACT, EXPIRES
from proxy.sip.headers import ContactValue, parse_contacts
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri

_SHARED_CONTACT_PREFIX: Final = b"*"  # of `BindingToken.device`, for a Contact that stands for a user's devices
_QUOTED_OR_EXPIRES_PATTERN: Final = re.compile(rb'("(?:\\.|[^"\\])*")|; ?expires ?=[^;]*', re.IGNORECASE)


@dataclass
class MappedContact:
    """A phone's Contact, and what the registrar is asked to store for it. An expiry of 0 removes a Contact."""

    contact: ContactValue
    token: BindingToken
    upstream_token: BindingToken
    requested_s: int  # by the phone
    upstream_s: int  # requested from the registrar
    granted_s: int = 0  # by the registrar's 2xx


@dataclass
class UpstreamRegistration:
    """The state of a REGISTER with binding tokens. `contacts` is empty unless options of `add_path()` apply."""

    edge_address: bytes  # in the Contacts that name this server
    expires: int = 0
    contact_mode: str = ""
    contacts: list[MappedContact] = field(default_factory=list)


def add_binding_tokens(forwarding: ForwardingState, expires: int, contact_mode: str) -> None:
    """Replace the Contacts of a REGISTER with those for the registrar, unless the policy has changed them."""
    worker, register, changes = forwarding.worker, forwarding.message, forwarding.header_changes()
    if changes.values_after_changes(b"Contact") != register.headers(CONTACT):
        return
    upstream = forwarding.upstream_registration = UpstreamRegistration(worker.server_identity.contact_address(0, b""))
    contacts = contacts_by_token(worker, register)
    if (expires or contact_mode) and contacts and _has_only_own_contacts(worker, register):
        upstream.expires, upstream.contact_mode = expires, contact_mode
        upstream.contacts = _map_contacts(worker, register, upstream, contacts)
        lines = _build_mapped_lines(worker, register, upstream)
    else:
        lines = replace_contact_uris(register, lambda each: _build_default_uri(forwarding, contacts, each))
    for index, value in lines.items():
        changes.set_line_value(index, value)


def _has_only_own_contacts(worker: WorkerContext, register: Message) -> bool:
    return all(_make_token(worker, register, each) for each in parse_contacts(register.headers(CONTACT)))


def _build_default_uri(
    forwarding: ForwardingState, contacts: dict[BindingToken, ContactValue], contact: ContactValue
) -> bytes:
    """Return a Contact's URI for the registrar if `add_path()` has no options; empty to leave the Contact out."""
    worker, register = forwarding.worker, forwarding.message
    token = _make_token(worker, register, contact)
    if token is None:
        return contact.uri
    if _is_app(worker, contact) and contact.raw != contacts[token].raw:
        return b""  # an app removes its former address, which the PBX never had
    return _build_upstream_uri(worker, register, forwarding.upstream_registration, contact, token)


def _build_upstream_uri(
    worker: WorkerContext, register: Message, upstream: UpstreamRegistration, contact: ContactValue, token: BindingToken
) -> bytes:
    uri = contact.uri
    if upstream.contact_mode or _is_app(worker, contact):
        own_user = b"" if upstream.contact_mode == "user" else parse_uri(uri).user
        uri = b"sip:%b@%b" % (own_user or parse_uri(register.to_uri).user, upstream.edge_address)
    return add_binding_token(worker.branch_and_route_signer, uri, token, _has_released_cipher(worker, token))


def _has_released_cipher(worker: WorkerContext, token: BindingToken) -> bool:
    """Return True if a Contact must keep the token of release 1.4, because the registrar would add a second one."""
    signer = worker.branch_and_route_signer
    if signer.issues_released_tokens or not signer.cipher_switch_time:
        return signer.issues_released_tokens
    return any(
        int(binding.optional_fields.get(REGISTERED_SINCE_FIELD, b"0")) <= signer.cipher_switch_time
        for binding in list_bindings(worker.registrar.location_table.read(token.aor))
        if binding.is_live(worker.wall)
        and token.device in (hash_binding(binding), binding.optional_fields.get(SHARED_CONTACT_FIELD))
    )


def _is_app(worker: WorkerContext, contact: ContactValue) -> bool:
    return bool(split_push_parameters(contact, worker.registrar.rules.push).token)


def _map_contacts(
    worker: WorkerContext, register: Message, upstream: UpstreamRegistration, contacts: dict[BindingToken, ContactValue]
) -> list[MappedContact]:
    """Return the token and the expiry with which each of a phone's Contacts is registered."""
    header_s = read_expires_header(register)
    default_s = worker.registrar.rules.default_expires if header_s < 0 else header_s
    mapped = []
    for token, contact in contacts.items():
        seconds = default_s if contact.expires < 0 else contact.expires
        mapped.append(MappedContact(contact, token, token, seconds, max(seconds, upstream.expires) if seconds else 0))
    if upstream.contact_mode == "user":
        # Edges with addresses of their own each have a Contact, so each must stand only for its own devices.
        shared = BindingToken(mapped[0].token.aor, _SHARED_CONTACT_PREFIX + _hash_name(upstream.edge_address))
        seconds = max(_seconds_for_other_devices(worker, upstream, shared, mapped), *(m.upstream_s for m in mapped))
        for each in mapped:
            each.upstream_token, each.upstream_s = shared, seconds
    return mapped


def _seconds_for_other_devices(
    worker: WorkerContext, upstream: UpstreamRegistration, shared: BindingToken, own: list[MappedContact]
) -> int:
    """Return for how long a user's other devices need the shared Contact; 0 if there are none.

    A device's unregistration thus becomes a refresh, which the registrar still authenticates.
    """
    own_devices = {each.token.device for each in own}
    ends = [
        max(binding.expires_at, grant.expires_at if (grant := read_grant(binding)) else 0)
        for binding in list_shared_bindings(worker, shared)
        if hash_binding(binding) not in own_devices
    ]
    # A short rest could get 423 Interval Too Brief.
    least_s = upstream.expires or max(each.requested_s for each in own) or worker.registrar.rules.default_expires
    return max(max(ends) - worker.wall, least_s) if ends else 0


def _build_mapped_lines(worker: WorkerContext, register: Message, upstream: UpstreamRegistration) -> HeaderLineChanges:
    """Return the changes that write the mapped Contacts and their expiry into a REGISTER."""
    is_shared = upstream.contact_mode == "user"
    values = [
        build_contact(
            _build_upstream_uri(worker, register, upstream, each.contact, each.upstream_token),
            each.upstream_s,
            b"" if is_shared else params_without_expiry(each.contact),  # an instance ID would split it up again
        )
        for each in upstream.contacts[: 1 if is_shared else None]
    ]
    lines: HeaderLineChanges = dict.fromkeys(header_line_indexes(register, CONTACT))
    lines[register.first_header_index(CONTACT)] = b", ".join(values)
    longest = b"%d" % max(each.upstream_s for each in upstream.contacts)
    return lines | dict.fromkeys(header_line_indexes(register, EXPIRES), longest)


def build_contact(uri: bytes, seconds: int, params: bytes) -> bytes:
    """Return a Contact value. `params` are its other header parameters, each with its semicolon."""
    return b"<%b>;expires=%d%b" % (uri, seconds, params)


def params_without_expiry(contact: ContactValue) -> bytes:
    """Return a Contact's header parameters other than `expires` on one line, each with its semicolon."""
    params = b";" + b" ".join(contact.params.split()) if contact.params else b""
    return _QUOTED_OR_EXPIRES_PATTERN.sub(rb"\1", params)


def is_shared_contact(token: BindingToken) -> bool:
    """Return True for the token of a Contact that stands for all devices of a user."""
    return token.device.startswith(_SHARED_CONTACT_PREFIX)


def list_shared_bindings(worker: WorkerContext, shared: BindingToken) -> list[Binding]:
    """Return the live bindings for which a shared Contact stands."""
    return [
        binding
        for binding in list_bindings(worker.registrar.location_table.read(shared.aor))
        if binding.is_live(worker.wall) and binding.optional_fields.get(SHARED_CONTACT_FIELD) == shared.device
    ]


def find_bindings(worker: WorkerContext, token: BindingToken, method: str) -> list[Target]:
    """Return the bindings to which a registrar's request goes: at most one, unless its Contact is shared.

    Raises:
        RequestRejected: With 200, for an OPTIONS to an app with push. A PBX would not call the app any more if its
            health check timed out.
    """
    flows = lookup(worker.registrar.location_table, token.aor, "", worker.wall)
    if is_shared_contact(token):
        contacts = {binding.contact for binding in list_shared_bindings(worker, token)}
        found = [flow for flow in flows if flow.uri in contacts]
    else:
        found = _find_device(flows, token.device)
    if method == "OPTIONS" and any(flow.push_notification_data for flow in found):
        raise RequestRejected("OK", 200)
    return found


def _find_device(flows: list[Target], device: bytes) -> list[Target]:
    for flow in flows:
        push = flow.push_notification_data
        if _hash_device(flow.uri, push.token if push else b"") == device:
            return [flow]
        if flow.fallback_outbound_flow is not None:
            flows.append(flow.fallback_outbound_flow)
    return []


def contacts_by_token(worker: WorkerContext, register: Message) -> dict[BindingToken, ContactValue]:
    """Return the Contacts of a REGISTER. Among those with one token, a removal yields to the others."""
    contacts = sorted(parse_contacts(register.headers(CONTACT)), key=lambda contact: contact.expires != 0)
    return {token: contact for contact in contacts if (token := _make_token(worker, register, contact))}


def _make_token(worker: WorkerContext, register: Message, contact: ContactValue) -> BindingToken | None:
    """Return a Contact's token; None if this server will not store it, or another edge proxy has added one."""
    rules, user = worker.registrar.rules, parse_uri(register.to_uri)
    is_stored = user.user and (rules.domains.accepts_any_domain or rules.domains.is_local_host(user.host))
    if not is_stored or contact.is_wildcard or BINDING_TOKEN_PARAM in contact.uri:
        return None
    device = _hash_device(contact.uri, split_push_parameters(contact, rules.push).token)
    return BindingToken(rules.domains.aor_key_for_uri(user), device)


def hash_binding(binding: Binding) -> bytes:
    """Return the `BindingToken.device` of a binding."""
    return _hash_device(binding.contact, binding.optional_fields.get(PUSH_TOKEN_FIELD, b""))


def _hash_device(contact: bytes, push_token: bytes) -> bytes:
    """Return a hash of a binding's push token, or else of its user, address and transport."""
    uri = parse_uri(contact)
    return _hash_name(push_token or b" ".join((uri.user, uri.hostport, uri.transport)))


def _hash_name(name: bytes) -> bytes:
    return blake2b(name, digest_size=4).hexdigest().encode()


def replace_contact_uris(message: Message, new_uri: Callable[[ContactValue], bytes]) -> HeaderLineChanges:
    """Return the changes that give each Contact its `new_uri`, and remove those for which that is empty."""
    changes: HeaderLineChanges = {}
    for index in header_line_indexes(message, CONTACT):
        values = []
        for contact in parse_contacts([message.value(index)]):
            if contact.is_wildcard:
                values.append(b"*")
            elif uri := new_uri(contact):
                old = b"<%b>" % contact.uri if contact.bracketed else contact.uri
                values.append(contact.raw.replace(old, b"<%b>" % uri, 1))
        changes[index] = b", ".join(values) or None
    return changes
