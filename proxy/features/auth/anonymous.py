"""Authentication of callers whose From names no user, such as `sip:anonymous@anonymous.invalid` (RFC 3323)."""

from __future__ import annotations

from typing import Final

from proxy.core.privacy import claimed_caller_uri, proxy_authorization_realm
from proxy.core.request import ServerRequest
from proxy.core.user import User
from proxy.errors import BadMessage
from proxy.registrar.devices import contact_hostport
from proxy.registrar.lookup import Target
from proxy.sip.header_ids import CONTACT, FROM
from proxy.sip.headers import contact_uri, parse_routes
from proxy.sip.uri import Uri, parse_uri, unescape_user

_MAX_DOMAINS_SEARCHED: Final = 16  # each costs a lookup for a request that is not yet authenticated


def is_domain_guessed(request: ServerRequest) -> bool:
    """Return True if neither From nor an identity header says in which domain the sender is."""
    message, domains = request.message, request.worker.registrar.rules.domains
    return claimed_caller_uri(message) is None and not domains.is_local_host(parse_uri(message.from_uri).host)


def anonymous_caller_uri(request: ServerRequest) -> Uri:
    """Return an anonymous URI in the domain in which an anonymous caller is authenticated.

    That is the realm of its credentials, else the domain in which it is registered, else the dialled domain,
    because phones append their own to a number.
    """
    message, domains = request.message, request.worker.registrar.rules.domains
    if is_domain_guessed(request):
        realm = proxy_authorization_realm(message)
        if any(feature.serves_realm(realm) for feature in request.worker.features.hooks_for_serves_realm):
            realm = b""  # all domains share it
        registered = find_registered_domain(request) if not realm and len(domains.served) > 1 else b""
        host = realm or registered or parse_uri(message.request_uri).host
        if host in domains.served and b":" not in host:
            return parse_uri(b"sip:anonymous@" + host)
    return parse_uri(message.from_uri)


def find_registered_domain(request: ServerRequest) -> bytes:
    """Return the domain in which the name in a request's Contact is registered from its source, or b""."""
    worker, contact = request.worker, contact_uri(request.message.header(CONTACT) or b"")
    served = worker.registrar.rules.domains.served
    user, at_sign, _ = contact.partition(b"@")
    if not at_sign or len(served) > _MAX_DOMAINS_SEARCHED:
        return b""
    try:
        phones = [
            phone
            for domain in served
            if b":" not in domain
            for phone in worker.registrar.lookup_targets(parse_uri(user + b"@" + domain), "", worker.wall)
            if parse_first_hop(phone).host == request.source.host
        ]
        # Customers behind one NAT or one edge proxy may have the same extension.
        by_port = [phone for phone in phones if parse_first_hop(phone).hostport == request.source.hostport]
    except BadMessage:
        return b""
    by_contact = [phone for phone in by_port or phones if contact_hostport(phone.uri) == contact_hostport(contact)]
    found = {phone.aor.rpartition(b"@")[2] for phone in by_contact or by_port or phones}
    return found.pop() if len(found) == 1 else b""


def parse_first_hop(phone: Target) -> Uri:
    """Return the address to which requests for a registered phone are sent."""
    if phone.path:
        return parse_uri(parse_routes([phone.path])[0].uri)
    return parse_uri(b"sip:" + phone.received if phone.received else phone.uri)


def remove_number_from_anonymous_from(request: ServerRequest, user: User) -> None:
    """Replace a From such as `sip:OTHER-NUMBER@anonymous.invalid`, whose user part carriers would present."""
    uri, forwarding = parse_uri(request.message.from_uri), request.forwarding
    if request.in_dialog or not uri.host.endswith(b".invalid") or FROM in forwarding.headers_before_rewrite:
        return
    if uri.user.lower() not in (b"", b"anonymous") and unescape_user(uri.user) != user.name:
        forwarding.anonymize_from()
