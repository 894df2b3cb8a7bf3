"""`request.screen_caller_id()`: puts a verified number into From and P-Asserted-Identity (RFC 3323, RFC 3325)."""

from __future__ import annotations

from proxy.core.forwarding import ForwardingState
from proxy.core.header_changes import validate_header_value
from proxy.core.privacy import IDENTITY_HEADERS, asks_for_identity_privacy, is_anonymous_uri, is_trusted_address
from proxy.core.proxy_request import ProxyRequest
from proxy.core.withheld import is_withheld
from proxy.features.caller_id.claims import remove_received_claims
from proxy.features.caller_id.display_names import find_display_name
from proxy.features.caller_id.evidence import (
    NO_NUMBER_URI,
    account_uri,
    find_allowed_number,
    shows_other_number,
    user_uri,
)
from proxy.features.gateways.gateway_sets import find_source_gateway
from proxy.sip.header_ids import FROM, P_ASSERTED_IDENTITY, REFERRED_BY
from proxy.sip.headers import contact_uri, parse_name_addr, quote_string, rewrite_name_addr
from proxy.sip.uri import parse_uri

_MAX_DISPLAY_NAME_BYTES = 128


def apply_screening(request: ProxyRequest, number: bytes, allowed: tuple[bytes, ...], name: bytes | None) -> bool:
    """Present a verified caller ID; return False if there is none. `sipherd.Request` documents the arguments."""
    if request.in_dialog:
        raise ValueError("the caller ID can be screened only in an initial request")
    if name is not None:
        validate_header_value(name)
    forwarding, message = request.forwarding, request.message
    if request.is_transfer_invite:
        _screen_referred_by(request)
    if not number and not allowed and _is_asserted_already(request):
        return True
    if allowed:
        number = find_allowed_number(message, allowed) or number
    uri = user_uri(number, _local_domain(request)) if number else find_verified_uri(request)
    changes = forwarding.pending_header_changes
    is_private = is_withheld(message, changes)
    if is_private and not asks_for_identity_privacy(message, changes):
        # A user whose own name is "anonymous" withholds nothing by using it.
        is_own_name = message.from_uri == uri and is_anonymous_uri(parse_uri(uri)) and not request.is_transfer_invite
        is_private = not is_own_name
    _remove_identities(request)
    if is_private and request._is_emergency():  # the emergency centre must be able to call back
        forwarding.header_changes().remove(b"Privacy")
        is_private = False
    if is_private:
        # A transferor must not learn a withheld number at a server of its own choice.
        _withhold(forwarding, b"" if request.is_transfer_invite and not request._is_for_us() else uri)
    elif uri:
        _present(forwarding, uri, (find_display_name(request) or None) if name is None else name)
    return len(uri) > 0


def _is_asserted_already(request: ProxyRequest) -> bool:
    """Return True if the caller ID comes from the trust domain: from a gateway, or from the call being transferred."""
    if request.is_transfer_invite:
        uri, message = request.verified_caller_uri, request.message
        if not uri or shows_other_number(message.from_addr.display, uri):
            return False
        return message.has(P_ASSERTED_IDENTITY) or is_anonymous_uri(parse_uri(uri))
    if request.forwarding.authenticated_caller:
        return False
    if request.forwarded_by is not None:
        return is_trusted_address(request.worker, request.source)
    return find_source_gateway(request) is not None


def find_verified_uri(request: ProxyRequest) -> bytes:
    """Return the caller's proven URI, else that of the user who forwards or transfers the call, else b""."""
    if request.verified_caller_uri:
        return request.verified_caller_uri
    account = request.forwarding.authenticated_caller
    if account:
        uri = b"sip:" + account
        return uri if uri == request.message.from_uri else account_uri(account)
    return b"" if request.forwarded_by is None else account_uri(request.forwarded_by.aor)


def _local_domain(request: ProxyRequest) -> bytes:
    account = request.forwarding.authenticated_caller if request.forwarded_by is None else request.forwarded_by.aor
    return account.rpartition(b"@")[2] or request.worker.server_identity.default_host


def _remove_identities(request: ProxyRequest) -> None:
    """Remove what the sender claims, and what an earlier screening of this request has asserted."""
    changes = request.forwarding.header_changes()
    if not request.is_transfer_invite:  # whose Diversion is the server's own
        remove_received_claims(request.forwarding)
    if request.is_transfer_invite or changes.lines_to_insert:
        for header in IDENTITY_HEADERS:
            changes.remove(header)


def _screen_referred_by(request: ProxyRequest) -> None:
    """Remove the Referred-By of a user's transfer if it names another user."""
    value = request.message.header(REFERRED_BY)
    if value and request.forwarded_by is not None:
        own_user = account_uri(request.forwarded_by.aor).partition(b"@")[0]
        if contact_uri(value).partition(b"@")[0] != own_user:
            request.forwarding.header_changes().remove(b"Referred-By")


def _withhold(forwarding: ForwardingState, uri: bytes) -> None:
    """Make From anonymous, and name the caller only to the trust domain (RFC 3325 §9.3)."""
    forwarding.anonymize_from()
    request_identity_privacy(forwarding)
    if uri:
        forwarding.header_changes().add(b"P-Asserted-Identity", b"<" + uri + b">")


def request_identity_privacy(forwarding: ForwardingState) -> None:
    """Put `id` into the Privacy header, and keep the other kinds of privacy that the sender has asked for."""
    changes = forwarding.header_changes()
    requested = b";".join(changes.values_after_changes(b"Privacy")).lower()
    kept = [value for value in (b"header", b"session", b"user", b"critical") if value in requested]
    changes.replace(b"Privacy", b";".join([b"id", *kept]))


def _present(forwarding: ForwardingState, uri: bytes, name: bytes | None) -> None:
    """Name the caller in P-Asserted-Identity, and in From unless that does so already."""
    changes, message = forwarding.header_changes(), forwarding.message
    sender = parse_name_addr(changes.new_header_value(FROM) or message.value(message.first_header_index(FROM)))
    display = sender.display
    if name is None:
        name = display if display and sender.uri != NO_NUMBER_URI and is_acceptable_name(display, uri) else b""
    if name != display or (sender.uri != uri and not _names_same_user(forwarding, sender.uri, uri)):
        forwarding.rewrite_from_to_or_call_id(FROM, rewrite_name_addr(sender, name, uri))
    parts = (quote_string(name), b" <", uri, b">") if name else (b"<", uri, b">")
    changes.add(b"P-Asserted-Identity", b"".join(parts))


def is_acceptable_name(name: bytes, uri: bytes) -> bool:
    """Return True if the sender's display name may accompany the verified `uri`."""
    has_digit = False
    for byte in name:
        if byte < ord(" ") or byte == 0x7F:
            return False
        has_digit = has_digit or ord("0") <= byte <= ord("9")
    if len(name) > _MAX_DISPLAY_NAME_BYTES or (len(name) == len(b"anonymous") and name.lower() == b"anonymous"):
        return False
    return not has_digit or not shows_other_number(name, uri)


def _names_same_user(forwarding: ForwardingState, claimed: bytes, verified: bytes) -> bool:
    """Return True if two URIs differ only in the port, the transport or the spelling of the local domain."""
    first, second = parse_uri(claimed), parse_uri(verified)
    for parameter in first.params.lower().split(b";"):
        if parameter and not parameter.startswith((b"user=", b"transport=")):  # such as verstat or tgrp
            return False
    domains = forwarding.worker.registrar.rules.domains
    is_same_domain = first.host == second.host or domains.local_domain_for_host(first.host) == second.host
    return is_same_domain and first.user == second.user and not first.password
