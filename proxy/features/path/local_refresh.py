"""Lets an edge proxy respond to a REGISTER itself, if that only refreshes what the registrar has accepted.

The edge cannot verify a password. So a local response changes nothing but the binding's expiry, and only for a
request that repeats the accepted one, from the same address. A forged one can only keep the real phone registered.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.core.proxy_request import ProxyRequest
from proxy.errors import ShmError
from proxy.features.path.grants import Grant, read_grant, write_grant
from proxy.features.path.upstream_contacts import (
    MappedContact,
    UpstreamRegistration,
    build_contact,
    hash_binding,
    is_shared_contact,
    params_without_expiry,
)
from proxy.limits.counters import LOCAL_REFRESHES
from proxy.registrar.binding import Binding
from proxy.registrar.commit import commit_bindings
from proxy.registrar.devices import list_bindings
from proxy.registrar.layout import SHARED_CONTACT_FIELD
from proxy.sip.header_ids import ALLOW, CONTACT, PATH, REQUIRE, SUPPORTED, USER_AGENT
from proxy.sip.headers import ContactValue, parse_contacts
from proxy.sip.message import Message

_UNCHANGED_HEADERS: Final = (PATH, ALLOW, SUPPORTED, REQUIRE, USER_AGENT)
# A phone takes a 200 without these as the end of what they announce (RFC 3608 §6.1, RFC 5626 §4.2.1).
_REPEATED_HEADERS: Final = (b"Service-Route", b"P-Associated-URI", b"Require", b"Flow-Timer", b"Feature-Caps")
_MAX_REPEATED_BYTES: Final = 1_024  # with more, the registrar responds to every refresh
_MAX_COMMIT_ATTEMPTS: Final = 8
_OUTAGE_EXPIRES_S: Final = 60  # so that the phones are back soon after the registrar
_HOLD_S: Final = 10  # the response timeouts of two registrars
_MAX_OUTAGE_S: Final = 3_600  # after the end of a grant


@dataclass
class UnchangedRefresh:
    """A REGISTER that repeats an accepted one, with its binding among `bindings`, as read with `cas_token`."""

    request: ProxyRequest
    mapped: MappedContact
    binding: Binding
    grant: Grant
    bindings: list[Binding]
    cas_token: int

    def respond_within_grant(self, recovered_at: int) -> bool:
        """Respond in the first half of the grant; return False if the registrar must get the request.

        A grant from before `recovered_at` does not count, because the registrar may have lost it.
        """
        grant, now, seconds = self.grant, self.request.worker.wall, self.mapped.requested_s
        is_fresh = recovered_at <= grant.granted_at <= now < (grant.granted_at + grant.expires_at) / 2
        return is_fresh and now + seconds < grant.expires_at and self._respond(seconds, now + seconds)

    def respond_during_outage(self) -> bool:
        """Respond for a registrar that is down, so that the phone keeps its flow; return False if it is too late."""
        now, seconds = self.request.worker.wall, min(self.mapped.requested_s, _OUTAGE_EXPIRES_S)
        is_in_time = now < self.grant.expires_at + _MAX_OUTAGE_S
        return is_in_time and self._respond(seconds, max(self.binding.expires_at, now + seconds))

    def hold_while_forwarded(self) -> None:
        """Keep a binding that is about to expire until a silent registrar has timed out, and no longer."""
        worker, binding = self.request.worker, self.binding
        until = min(min(worker.wall, binding.modified_at + self.mapped.requested_s) + _HOLD_S, self.grant.expires_at)
        if until > binding.expires_at:
            binding.expires_at = until
            commit_changed_bindings(worker, self.mapped.token.aor, self.cas_token, self.bindings, [binding])

    def _respond(self, seconds: int, expires_at: int) -> bool:
        worker, binding = self.request.worker, self.binding
        binding.modified_at, binding.expires_at = worker.wall, expires_at
        binding.origin_node, binding.sharing_tag = worker.registrar.rules.node, worker.registrar.rules.tag
        binding.is_unresponsive = False
        if not commit_changed_bindings(worker, self.mapped.token.aor, self.cas_token, self.bindings, [binding]):
            return False
        worker.counters.add(LOCAL_REFRESHES, 1)
        contact = build_contact(self.mapped.contact.uri, seconds, self.grant.response_rest)
        self.request.reply(200, "", b"Expires: %d\r\nContact: %b" % (seconds, contact))
        return True


def find_unchanged_refresh(request: ProxyRequest) -> UnchangedRefresh | None:
    """Return the refresh that a REGISTER is; None if it adds, changes or removes anything."""
    forwarding, message, worker = request.forwarding, request.message, request.worker
    upstream: UpstreamRegistration = forwarding.upstream_registration
    if not upstream.expires or len(message.values(CONTACT)) != 1 or not upstream.contacts[0].requested_s:
        return None
    mapped = upstream.contacts[0]
    fingerprint = _compute_fingerprint(forwarding, mapped)
    record, cas_token = worker.registrar.location_table.read_with_cas_token(mapped.token.aor)
    bindings = list_bindings(record)
    for binding in bindings:
        if binding.is_live(worker.wall) and binding.call_id == message.call_id and binding.cseq < message.cseq:
            grant = read_grant(binding)
            if grant is not None and grant.fingerprint == fingerprint:
                return UnchangedRefresh(request, mapped, binding, grant, bindings, cas_token)
    return None


def store_grants(forwarding: ForwardingState, response: Message) -> None:
    """Note in the bindings what the registrar has granted. `response` is the 2xx that the phone got."""
    worker, aor = forwarding.worker, forwarding.upstream_registration.contacts[0].token.aor
    for _ in range(_MAX_COMMIT_ATTEMPTS):
        record, cas_token = worker.registrar.location_table.read_with_cas_token(aor)
        bindings, changed = list_bindings(record), []
        for binding in bindings:
            fields = dict(binding.optional_fields)
            if binding.is_live(worker.wall):
                _update_fields(forwarding, response, binding)
            if binding.optional_fields != fields:
                changed.append(binding)
        if not changed or commit_changed_bindings(worker, aor, cas_token, bindings, changed):
            return


def _update_fields(forwarding: ForwardingState, response: Message, binding: Binding) -> None:
    """Give an accepted binding its grant, or limit that of another device to the new expiry of their shared Contact."""
    upstream: UpstreamRegistration = forwarding.upstream_registration
    register, fields, shared = forwarding.message, binding.optional_fields, upstream.contacts[0]
    is_accepted = (binding.call_id, binding.cseq) == (register.call_id, register.cseq)
    mapped = next((m for m in upstream.contacts if is_accepted and m.token.device == hash_binding(binding)), None)
    if mapped is not None:
        write_grant(binding, _build_grant(forwarding, response, mapped) if upstream.expires else None)
        fields.pop(SHARED_CONTACT_FIELD, None)
        if is_shared_contact(mapped.upstream_token):
            fields[SHARED_CONTACT_FIELD] = mapped.upstream_token.device
    elif fields.get(SHARED_CONTACT_FIELD) == shared.upstream_token.device and (grant := read_grant(binding)):
        write_grant(
            binding, grant._replace(expires_at=min(grant.expires_at, forwarding.worker.wall + shared.granted_s))
        )


def _build_grant(forwarding: ForwardingState, response: Message, mapped: MappedContact) -> Grant | None:
    listed: list[ContactValue] = parse_contacts(response.headers(CONTACT))
    params = b"".join(params_without_expiry(each) for each in listed if each.uri == mapped.contact.uri)
    lines = [b"%b: %b" % (name, value) for name in _REPEATED_HEADERS for value in response.named(name)]
    rest, now = b"\r\n".join([params, *lines, b""]), forwarding.worker.wall
    if len(rest) > _MAX_REPEATED_BYTES:
        return None
    return Grant(now, now + mapped.granted_s, forwarding.message.cseq, _compute_fingerprint(forwarding, mapped), rest)


def _compute_fingerprint(forwarding: ForwardingState, mapped: MappedContact) -> bytes:
    """Return a hash of a REGISTER's flow and content, without its expiry and its credentials."""
    register, listener = forwarding.message, forwarding.worker.server_identity.listeners[forwarding.listener]
    parts = [
        *(forwarding.source.hostport_with_uri_params, listener.hostport_with_uri_params),
        *(register.call_id, register.from_uri, register.to_uri),
        *(mapped.contact.uri, params_without_expiry(mapped.contact), mapped.upstream_token.device),
        *(b",".join(register.headers(header)) for header in _UNCHANGED_HEADERS),
    ]
    return blake2b(b"\n".join(parts), digest_size=12).hexdigest().encode()


def commit_changed_bindings(
    worker: WorkerContext, aor: bytes, cas_token: int, bindings: list[Binding], changed: list[Binding]
) -> bool:
    """Write an AoR's bindings with a new version for those in `changed`; return False if that fails."""
    registrar, newest = worker.registrar, max(each.replication_version for each in bindings)
    version = registrar.record_version_clock.next_version(worker.wall_ms, newest)
    for binding in changed:
        binding.replication_version = version
    with suppress(ShmError):
        return commit_bindings(registrar.location_table, aor, cas_token, bindings)
    return False
