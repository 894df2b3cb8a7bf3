"""Forwards a REGISTER with binding tokens, and shows the phone its own Contact and expiry in the 200."""

from __future__ import annotations

from contextlib import suppress

from proxy.core.branch import Branch
from proxy.core.context import WorkerContext
from proxy.core.fork import Fork
from proxy.core.signing.binding_token import BINDING_TOKEN_PARAM, read_binding_token, remove_binding_token
from proxy.errors import BadMessage
from proxy.features.path.granted_bindings import read_expires_header, split_push_parameters
from proxy.features.path.upstream_contacts import (
    UpstreamRegistration,
    build_contact,
    contacts_by_token,
    params_without_expiry,
    replace_contact_uris,
)
from proxy.features.topology_hiding.external_headers import HeaderLineChanges, header_line_indexes, rewrite_message
from proxy.sip.header_ids import CONTACT, EXPIRES
from proxy.sip.headers import ContactValue, parse_contacts
from proxy.sip.message import Message, parse


class RegisterFork(Fork):
    """The fork of a REGISTER with our Path."""

    def send_branch(self, branch: Branch, now: float) -> None:
        """Make the Contacts that name this server name the listener that leads to the branch's registrar."""
        forwarding, address = self.forwarding, branch.address_without_dns_lookup
        upstream: UpstreamRegistration | None = forwarding.upstream_registration
        if address is None:
            address = branch.resolved_addresses[branch.resolved_address_index]
        if upstream is not None and (listener := forwarding.select_listener(branch.target, address)) >= 0:
            self._change_edge_address(
                upstream, self.worker.server_identity.contact_address(listener, branch.target.our_name)
            )
        Fork.send_branch(self, branch, now)

    def _change_edge_address(self, upstream: UpstreamRegistration, address: bytes) -> None:
        if address == upstream.edge_address:
            return
        old, new = (b"@" + each + BINDING_TOKEN_PARAM for each in (upstream.edge_address, address))
        changes = self.forwarding.header_changes()
        for index, value in changes.line_edits:
            if value is not None:
                changes.set_line_value(index, value.replace(old, new))
        upstream.edge_address = address

    def on_branch_response(self, branch: Branch, message: Message, now: float) -> None:
        """Restore the Contacts of a 2xx, then handle the response like any other."""
        if 200 <= message.status < 300 and not self.final_status:
            upstream: UpstreamRegistration | None = self.forwarding.upstream_registration
            with suppress(BadMessage):
                if upstream is not None and upstream.contacts:
                    message = _restore_mapped_contacts(self.worker, upstream, message)
                else:
                    message = _restore_contacts(self.worker, self.forwarding.message, message)
        Fork.on_branch_response(self, branch, message, now)


def _restore_contacts(worker: WorkerContext, register: Message, response: Message) -> Message:
    """Return a registrar's 2xx without tokens."""
    contacts = contacts_by_token(worker, register)

    def original_uri(contact: ContactValue) -> bytes:
        token = read_binding_token(worker.branch_and_route_signer, contact.uri)
        if token is None:
            return contact.uri
        return contacts[token].uri if token in contacts else remove_binding_token(contact.uri)

    feature_caps = _build_feature_caps(worker, [*contacts.values()])
    return parse(rewrite_message(response, replace_contact_uris(response, original_uri), feature_caps))


def _restore_mapped_contacts(worker: WorkerContext, upstream: UpstreamRegistration, response: Message) -> Message:
    """Note what a registrar's 2xx grants, and return it with the expiry that the phone has asked for.

    Other devices are left out, because a phone might take their long expiry for its own.
    """
    signer, header_s = worker.branch_and_route_signer, read_expires_header(response)
    listed = {read_binding_token(signer, each.uri): each for each in parse_contacts(response.headers(CONTACT))}
    lines, expiries = b"", []
    for each in upstream.contacts:
        stored = listed.get(each.upstream_token)
        stated_s = header_s if stored is None or stored.expires < 0 else stored.expires
        each.granted_s = min(each.upstream_s, each.requested_s if stated_s < 0 else stated_s)
        if each.requested_s:
            expiries.append(min(each.requested_s, each.granted_s))
            params = params_without_expiry(stored if stored and upstream.contact_mode != "user" else each.contact)
            lines += b"Contact: %b\r\n" % build_contact(each.contact.uri, expiries[-1], params)
    changes: HeaderLineChanges = dict.fromkeys(header_line_indexes(response, CONTACT))
    changes |= dict.fromkeys(header_line_indexes(response, EXPIRES), b"%d" % min(expiries, default=0))
    lines += _build_feature_caps(worker, [each.contact for each in upstream.contacts])
    return parse(rewrite_message(response, changes, lines))


def _build_feature_caps(worker: WorkerContext, contacts: list[ContactValue]) -> bytes:
    """Return the Feature-Caps lines for an app (RFC 8599 §5.6.1)."""
    push = worker.registrar.rules.push
    return max((split_push_parameters(each, push).feature_caps for each in contacts), default=b"")
