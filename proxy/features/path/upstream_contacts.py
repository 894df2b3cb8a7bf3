"""The Contacts that an edge proxy registers upstream, and the way back from them to its own bindings.

Each gets a `BindingToken`. An app that this server wakes by push also gets a constant address and loses its push
parameters, so that the PBX has one contact for it however often it reconnects, and never sees its device token.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from hashlib import blake2b

from proxy.core.branch import Branch
from proxy.core.context import WorkerContext
from proxy.core.fork import Fork
from proxy.core.forwarding import ForwardingState
from proxy.core.signing.binding_token import (
    BINDING_TOKEN_PARAM,
    BindingToken,
    add_binding_token,
    read_binding_token,
    remove_binding_token,
)
from proxy.errors import BadMessage, RequestRejected
from proxy.features.path.granted_bindings import split_push_parameters
from proxy.features.topology_hiding.external_headers import HeaderLineChanges, header_line_indexes, rewrite_message
from proxy.registrar.lookup import Target, lookup
from proxy.sip.header_ids import CONTACT
from proxy.sip.headers import ContactValue, parse_contacts
from proxy.sip.message import Message, parse
from proxy.sip.uri import parse_uri


def add_binding_tokens(forwarding: ForwardingState) -> None:
    """Replace the Contacts of a REGISTER with those for the registrar, unless the policy has changed them."""
    worker, register, changes = forwarding.worker, forwarding.message, forwarding.header_changes()
    if changes.values_after_changes(b"Contact") != register.headers(CONTACT):
        return
    contacts = _contacts_by_token(worker, register)

    def upstream_uri(contact: ContactValue) -> bytes:
        token = _make_token(worker, register, contact)
        if token is None:
            return contact.uri
        uri = contact.uri
        if split_push_parameters(contact, worker.registrar.rules.push).token:
            if contact.raw != contacts[token].raw:  # an app removes its former address, which the PBX never had
                return b""
            user = parse_uri(uri).user or parse_uri(register.to_uri).user
            uri = b"sip:%b@%b" % (user, worker.server_identity.contact_address(0, b""))
        return add_binding_token(worker.branch_and_route_signer, uri, token)

    for index, value in _replace_contact_uris(register, upstream_uri).items():
        changes.set_line_value(index, value)


class RegisterFork(Fork):
    """The fork of a REGISTER with binding tokens, which shows the phone its own Contact in the 200."""

    def on_branch_response(self, branch: Branch, message: Message, now: float) -> None:
        """Restore the Contacts of a 2xx, then handle the response like any other."""
        if 200 <= message.status < 300 and not self.final_status:
            with suppress(BadMessage):
                message = _restore_contacts(self.worker, self.forwarding.message, message)
        Fork.on_branch_response(self, branch, message, now)


def find_binding(worker: WorkerContext, token: BindingToken, method: str) -> Target | None:
    """Return the binding to which a registrar's request goes; None if it has expired or was removed.

    Raises:
        RequestRejected: With 200, for an OPTIONS to an app with push. A PBX would not call the app any more if its
            health check timed out.
    """
    flows = lookup(worker.registrar.location_table, token.aor, "", worker.wall)
    for flow in flows:
        push = flow.push_notification_data
        if _hash_device(flow.uri, push.token if push else b"") == token.device:
            if push and method == "OPTIONS":
                raise RequestRejected("OK", 200)
            return flow
        if flow.fallback_outbound_flow is not None:
            flows.append(flow.fallback_outbound_flow)
    return None


def _restore_contacts(worker: WorkerContext, register: Message, response: Message) -> Message:
    """Return a registrar's 2xx without tokens, and with Feature-Caps for an app (RFC 8599 §5.6.1)."""
    contacts = _contacts_by_token(worker, register)

    def original_uri(contact: ContactValue) -> bytes:
        token = read_binding_token(worker.branch_and_route_signer, contact.uri)
        if token is None:
            return contact.uri
        return contacts[token].uri if token in contacts else remove_binding_token(contact.uri)

    push = worker.registrar.rules.push
    feature_caps = max((split_push_parameters(each, push).feature_caps for each in contacts.values()), default=b"")
    return parse(rewrite_message(response, _replace_contact_uris(response, original_uri), feature_caps))


def _contacts_by_token(worker: WorkerContext, register: Message) -> dict[BindingToken, ContactValue]:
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


def _hash_device(contact: bytes, push_token: bytes) -> bytes:
    """Return a hash of a binding's push token, or else of its user, address and transport."""
    uri = parse_uri(contact)
    name = push_token or b" ".join((uri.user, uri.hostport, uri.transport))
    return blake2b(name, digest_size=4).hexdigest().encode()


def _replace_contact_uris(message: Message, new_uri: Callable[[ContactValue], bytes]) -> HeaderLineChanges:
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
