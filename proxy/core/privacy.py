"""Caller identity and privacy (RFC 3323, RFC 3325).

An anonymous caller has an anonymous From, and names itself only to its own provider, in identity
headers such as P-Asserted-Identity. The older Remote-Party-ID header has its own privacy parameter
(draft-ietf-sip-privacy-04).

In in-dialog requests and all responses, a withheld identity is passed only to gateways and to hosts
in the `address` table (RFC 3325 §7). For an initial request the decision depends on the policy,
which knows whether the destination is a phone.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from proxy.core.default_checks import DefaultChecks
from proxy.core.header_changes import HeaderChanges, header_name_key
from proxy.sip.address import Address
from proxy.sip.credentials import parse_credentials
from proxy.sip.header_ids import (
    FROM,
    IDENTITY,
    P_ASSERTED_IDENTITY,
    P_PREFERRED_IDENTITY,
    PRIVACY,
    PROXY_AUTHORIZATION,
    REMOTE_PARTY_ID,
)
from proxy.sip.headers import contact_uri
from proxy.sip.message import Message
from proxy.sip.uri import Uri, parse_uri

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext

IDENTITY_HEADERS = (b"P-Asserted-Identity", b"P-Preferred-Identity", b"Remote-Party-ID")
# A PASSporT has the calling number too, and is not encrypted (RFC 8224 §11).
PRIVATE_HEADERS = (*IDENTITY_HEADERS, b"Identity")
# Privacy values; "full" predates RFC 3323
_IDENTITY_HIDING_PRIVACY_VALUES = (b"id", b"user", b"header", b"full")
# in Remote-Party-ID
_RPID_PRIVACY_PATTERN = re.compile(rb"""; *privacy *= *"?(?!off\b)[a-z]""", re.IGNORECASE)
_ANONYMOUS_USERS = (b"", b"anonymous", b"restricted", b"unavailable", b"unknown")


def has_privacy_header(message: Message) -> bool:
    """Return True if a message has a Privacy or Remote-Party-ID header."""
    return message.has(PRIVACY) or message.has(REMOTE_PARTY_ID)


def may_need_identity_edits(response: Message) -> bool:
    """Return False if `edits_to_remove_asserted_identity` would certainly remove nothing. This is much faster."""
    return response.has(P_ASSERTED_IDENTITY) or has_privacy_header(response)


def asks_for_identity_privacy(message: Message, changes: HeaderChanges | None) -> bool:
    """Return True if a message's Privacy or Remote-Party-ID header asks to withhold the sender's
    identity. Pending header edits in `changes` are taken into account.
    """
    is_added = changes is not None and (changes.has_added_header(PRIVACY) or changes.has_added_header(REMOTE_PARTY_ID))
    if not is_added and not has_privacy_header(message):
        return False
    if changes is None:
        lines, parties = message.headers(PRIVACY), message.headers(REMOTE_PARTY_ID)
    else:
        lines, parties = (changes.values_after_changes(b"Privacy"), changes.values_after_changes(b"Remote-Party-ID"))
    privacy_values = {part.strip().lower() for line in lines for part in re.split(b"[;,]", line)}
    return not privacy_values.isdisjoint(_IDENTITY_HIDING_PRIVACY_VALUES) or any(
        map(_RPID_PRIVACY_PATTERN.search, parties)
    )


def has_passport_of_anonymous_caller(message: Message, changes: HeaderChanges | None) -> bool:
    """Return True if a request has an Identity header although its From, after `changes`, is anonymous."""
    if not message.has(IDENTITY) and (changes is None or not changes.has_added_header(IDENTITY)):
        return False
    new_from = b"" if changes is None else changes.new_header_value(FROM)
    return is_anonymous_uri(parse_uri(contact_uri(new_from) if new_from else message.from_uri))


def strip_identity_headers(lines: bytes) -> bytes:
    """Return the header lines `lines` without P-Asserted-Identity and the other identity headers.
    `lines` are the headers to be added to a request for one target.
    """
    name_keys = [header_name_key(name) for name in PRIVATE_HEADERS]
    header_lines = lines.splitlines(keepends=True)
    return b"".join(line for line in header_lines if header_name_key(line.partition(b":")[0]) not in name_keys)


def is_anonymous_uri(uri: Uri) -> bool:
    """Return True if a From URI denotes an anonymous caller."""
    user = uri.user
    # lets numeric callers skip the name comparison
    is_number = len(user) > 0 and user[0] <= ord("9")
    return uri.host.endswith(b".invalid") or (not is_number and user.lower() in _ANONYMOUS_USERS)


def claimed_caller_uri(message: Message) -> Uri | None:
    """Return the caller's claimed URI from From or an identity header; None if anonymous."""
    uri = parse_uri(message.from_uri)
    if not is_anonymous_uri(uri):
        return uri
    for header in (P_PREFERRED_IDENTITY, P_ASSERTED_IDENTITY, REMOTE_PARTY_ID):
        value = message.header(header)
        claimed_uri = contact_uri(value) if value else b""
        if claimed_uri:
            return parse_uri(claimed_uri)
    return None


def proxy_authorization_realm(message: Message) -> bytes:
    """Return the realm of a request's Proxy-Authorization, or b"" if there is none."""
    for value in message.headers(PROXY_AUTHORIZATION):
        credentials = parse_credentials(value)
        if credentials is not None:
            return credentials.realm
    return b""


def is_trusted_address(worker: WorkerContext, address: Address) -> bool:
    """Return True if an address is a gateway or in the `address` table (the trust domain)."""
    return any(feature.is_in_trust_domain(address) for feature in worker.features.hooks_for_is_in_trust_domain)


class ClusterHosts:
    """The key in `worker.features` of the feature that knows the hosts of the other cluster nodes."""

    cluster_hosts: frozenset[bytes]


def describe_offender(worker: WorkerContext, source: Address) -> dict[str, bytes]:
    """Return the log field for the source of a rejected request.

    A UDP source can be forged, and fail2ban must not ban a gateway, an edge proxy, a cluster node or a virtual IP.
    """
    hosts = worker.features[ClusterHosts].cluster_hosts
    if hosts:
        hosts = hosts.union([listener.host for listener in worker.server_identity.listeners])
    return {"trusted_source" if source.host in hosts or is_trusted_address(worker, source) else "source": source.host}


def edits_to_remove_asserted_identity(
    worker: WorkerContext, response: Message, responder: Address | None, caller: Address
) -> tuple[tuple[int, None], ...]:
    """Return the header edits that remove P-Asserted-Identity and similar headers from a response (RFC 3325 §5, §7).

    They are removed if the responder is untrusted, or if it asks for privacy and the caller is untrusted. `responder`
    is None if its address is unknown, or is that of an edge proxy.
    """
    names: tuple[bytes, ...] = ()
    if asks_for_identity_privacy(response, None) and not is_trusted_address(worker, caller):
        names = PRIVATE_HEADERS
    elif DefaultChecks in worker.features and (responder is None or not is_trusted_address(worker, responder)):
        names = IDENTITY_HEADERS
    return tuple((index, None) for name in names for index in response.header_indexes_by_name(name))
