"""Keeps a number or a local name that nobody vouches for from reaching a phone or a mailbox as the caller ID.

Phones and voicemail servers go by the user part of From, whatever its host is. The call is marked and not challenged,
because a carrier that signals from an unlisted address has no credentials, and would lose its calls.
"""

from __future__ import annotations

from typing import Final

from proxy.core.forwarding import ForwardingState
from proxy.core.proxy_request import ProxyRequest
from proxy.core.withheld import is_withheld
from proxy.features.auth.known_users import get_number_owner
from proxy.features.caller_id.evidence import MIN_NUMBER_DIGITS, NO_NUMBER_URI
from proxy.features.caller_id.recipients import Recipients
from proxy.features.caller_id.screening import is_acceptable_name
from proxy.gateways.roles import CARRIER, PBX
from proxy.sip.header_ids import FROM
from proxy.sip.headers import parse_name_addr, rewrite_name_addr
from proxy.sip.uri import parse_uri, unescape_user

_VALID_SIGNATURE: Final = b"verstat=TN-Validation-Passed"


def mark_unverified_caller(request: ProxyRequest, recipients: Recipients) -> None:
    """Remove a number or a local user's name from an unauthenticated caller's From, unless the policy has set it."""
    forwarding, received = request.forwarding, request.message.from_addr
    new_from = forwarding.header_changes().new_header_value(FROM)
    sender = parse_name_addr(new_from) if new_from else received
    uri = parse_uri(sender.uri)
    is_signed = _VALID_SIGNATURE in sender.uri and b"verstat" not in received.uri  # by `verify_caller`
    if recipients.roles <= {CARRIER, PBX} or is_signed or uri.user != parse_uri(received.uri).user:
        return
    name = unescape_user(uri.user).partition(b";")[0] or (uri.host if uri.host.isdigit() else b"")
    if not (_looks_like_number(name) or _is_local_name(request, uri.user, recipients)):
        if sender.display == received.display and _looks_like_number(sender.display):
            forwarding.rewrite_from_to_or_call_id(FROM, rewrite_name_addr(sender, b"", None))
        return
    if is_withheld(request.message, forwarding.pending_header_changes):
        forwarding.anonymize_from()
        return
    address = b"%b@%b (unverified)" % (uri.user, uri.host)
    is_shown = not _looks_like_number(name) and is_acceptable_name(address, NO_NUMBER_URI)
    forwarding.rewrite_from_to_or_call_id(
        FROM, rewrite_name_addr(sender, address if is_shown else b"Unverified", NO_NUMBER_URI)
    )
    request.worker.log.warning(
        "unverified caller ID removed",
        source=request.source.host,
        caller=received.uri,
        call_id=request.message.call_id,
        remedy="if the source is your carrier, add it to the `sources` of its gateway",
    )


def is_marked_as_unverified(forwarding: ForwardingState) -> bool:
    """Return True if an earlier relay has removed the caller ID of a request."""
    return NO_NUMBER_URI in forwarding.header_changes().new_header_value(FROM)


def _looks_like_number(text: bytes) -> bool:
    """Return True for an extension, and for any text that has a telephone number, in the digits of any script."""
    characters = text.decode("utf-8", "replace")
    digit_count = sum(map(str.isdigit, characters))
    return digit_count >= MIN_NUMBER_DIGITS or (digit_count > 0 and not any(map(str.isalpha, characters)))


def _is_local_name(request: ProxyRequest, user_part: bytes, recipients: Recipients) -> bool:
    """Return True if a user in a called tenant has this name or alias."""
    domains = {user.rpartition(b"@")[2] for user in recipients.list_users()}
    domains.add(request.worker.registrar.rules.domains.local_domain_for_host(request.uri.host) or b"")
    return any(get_number_owner(request.worker, user_part, domain) for domain in domains)
