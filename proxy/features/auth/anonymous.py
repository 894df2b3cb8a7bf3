"""Authentication of callers whose From names no user, such as `sip:anonymous@anonymous.invalid` (RFC 3323)."""

from __future__ import annotations

from proxy.core.privacy import claimed_caller_uri, proxy_authorization_realm
from proxy.core.request import ServerRequest
from proxy.core.user import User
from proxy.sip.header_ids import FROM
from proxy.sip.uri import Uri, parse_uri, unescape_user


def is_domain_guessed(request: ServerRequest) -> bool:
    """Return True if neither From nor an identity header says in which domain the sender is."""
    message, domains = request.message, request.worker.registrar.rules.domains
    return claimed_caller_uri(message) is None and not domains.is_local_host(parse_uri(message.from_uri).host)


def anonymous_caller_uri(request: ServerRequest) -> Uri:
    """Return an anonymous URI in the domain in which an anonymous caller is authenticated.

    That is the realm of its credentials, else the dialled domain, because phones append their own to a number.
    """
    message, domains = request.message, request.worker.registrar.rules.domains
    if is_domain_guessed(request):
        host = proxy_authorization_realm(message) or parse_uri(message.request_uri).host
        if host in domains.served and b":" not in host:
            return parse_uri(b"sip:anonymous@" + host)
    return parse_uri(message.from_uri)


def remove_number_from_anonymous_from(request: ServerRequest, user: User) -> None:
    """Replace a From such as `sip:OTHER-NUMBER@anonymous.invalid`, whose user part carriers would present."""
    uri, forwarding = parse_uri(request.message.from_uri), request.forwarding
    if request.in_dialog or not uri.host.endswith(b".invalid") or FROM in forwarding.headers_before_rewrite:
        return
    if uri.user.lower() not in (b"", b"anonymous") and unescape_user(uri.user) != user.name:
        forwarding.anonymize_from()
