"""The edge proxy's copy of the bindings that an upstream registrar has accepted.

NAT keepalives are sent to the contacts in this copy, so each binding must last exactly as long as
the registrar has granted (RFC 3261 §10.2.4). This node's own limits on expiry and on the number of
contacts do not apply.
"""

from __future__ import annotations

from typing import Final

from proxy.errors import BadMessage
from proxy.limits.bounds import MAX_EXPIRES_SECONDS
from proxy.registrar.push import ContactWithPushParams, PushRules, parse_push_contact
from proxy.registrar.registration import contact_reg_id
from proxy.registrar.rules import RegistrarRules
from proxy.registrar.save import Registrar
from proxy.sip.header_ids import ALLOW, CALL_ID, CONTACT, CSEQ, EXPIRES, FROM, PATH, TO, USER_AGENT, VIA
from proxy.sip.headers import ContactValue, parse_contacts, parse_expires
from proxy.sip.message import Message, parse
from proxy.sip.uri import parse_uri, uri_equal

# The headers of a REGISTER that a binding is made from, apart from Contact and Expires.
_REGISTER_HEADERS_NEEDED_FOR_BINDING: Final = (
    (b"Via", VIA),
    (b"From", FROM),
    (b"To", TO),
    (b"Call-ID", CALL_ID),
    (b"CSeq", CSEQ),
    (b"Path", PATH),
    (b"Allow", ALLOW),
    (b"User-Agent", USER_AGENT),
)


def copy_registrar_without_limits(local_registrar: Registrar) -> Registrar:
    """Return a copy of `local_registrar` without limits on expiry or on the number of contacts. It
    uses the same location table and domains, and stores bindings as the upstream registrar granted
    them.
    """
    rules = local_registrar.rules
    unrestricted = RegistrarRules(
        rules.domains,
        default_expires=rules.default_expires,
        min_expires=0,
        max_expires=0,
        max_contacts=0,
        short_expires="raise",
        cseq_delay=rules.cseq_delay,
        match_call_id=rules.match_call_id,
        replicated=rules.replicated,
        node=rules.node,
        tag=rules.tag,
        push=rules.push and rules.push._replace(min_expires=0, max_expires=MAX_EXPIRES_SECONDS),
    )
    return Registrar(
        local_registrar.location_table,
        unrestricted,
        local_registrar.record_version_clock,
        local_registrar.error_counts,
        local_registrar.on_binding_event,
    )


def copy_register_with_granted_expiry(request: Message, response: Message, push: PushRules | None) -> Message:
    """Return a copy of a REGISTER in which each contact has the expiry that the registrar granted.

    The edge proxy saves this copy, so that its bindings last as long as those at the registrar.
    """
    lines = [b"REGISTER %b SIP/2.0" % request.to_uri]
    for name, header in _REGISTER_HEADERS_NEEDED_FOR_BINDING:
        lines += [b"%b: %b" % (name, value) for value in request.headers(header)]
    requested = read_expires_header(request)
    if requested >= 0:
        lines.append(b"Expires: %d" % requested)
    for contact in parse_contacts(request.headers(CONTACT)):
        seconds = requested if contact.expires < 0 else contact.expires
        if seconds != 0 and not contact.is_wildcard and (granted := _granted_expiry_s(contact, response)) >= 0:
            seconds = granted
        parts = split_push_parameters(contact, push)
        uri = contact.uri if parts.token else parts.contact
        lines.append(b"Contact: " + _contact_with_expiry(contact, uri, seconds))
    return parse(b"\r\n".join([*lines, b"Content-Length: 0", b"", b""]))


def split_push_parameters(contact: ContactValue, push: PushRules | None) -> ContactWithPushParams:
    """Separate the push parameters from a Contact. The token is empty unless this server can wake the app."""
    if push is None or b";pn-" not in contact.uri:
        return ContactWithPushParams(contact.uri, b"", b"")
    try:
        return parse_push_contact(contact, MAX_EXPIRES_SECONDS, False, push)
    except BadMessage:  # the registrar may support this push service (RFC 8599 §5.6.1.1)
        return parse_push_contact(contact, 0, False, push)._replace(token=b"")


def _granted_expiry_s(contact: ContactValue, response: Message) -> int:
    """Return the expiry in seconds that a response grants to a contact, or -1 if it gives none.

    A registrar that rewrites contacts lists them with another host and port. They are then matched
    by user part. If several match, the longest expiry counts, because that binding was refreshed
    last.
    """
    try:
        uri = parse_uri(contact.uri)
        contacts = [
            (parse_uri(item.uri), item) for item in parse_contacts(response.headers(CONTACT)) if not item.is_wildcard
        ]
    except BadMessage:
        return read_expires_header(response)
    matches = [item for contact_uri, item in contacts if uri_equal(contact_uri, uri)]
    matches = matches or [item for contact_uri, item in contacts if contact_uri.user == uri.user]
    seconds = max((item.expires for item in matches), default=-1)
    return seconds if seconds >= 0 else read_expires_header(response)


def read_expires_header(message: Message) -> int:
    """Return the seconds in a message's Expires header; -1 if it has none."""
    value = message.header(EXPIRES)
    return -1 if value is None else parse_expires(value)


def _contact_with_expiry(contact: ContactValue, uri: bytes, seconds: int) -> bytes:
    """Build a Contact header value that expires in `seconds`, or has no expiry if `seconds` is -1.
    The +sip.instance, reg-id and q parameters are copied from `contact`.
    """
    if contact.is_wildcard:
        return b"*"
    value = b"<%b>" % uri
    if contact.instance:
        value += b';+sip.instance="%b"' % contact.instance
    if contact_reg_id(contact):
        value += b";reg-id=%d" % contact.reg_id
    if contact.q >= 0:
        value += b";q=%d.%03d" % divmod(contact.q, 1_000)
    return value if seconds < 0 else value + b";expires=%d" % seconds
