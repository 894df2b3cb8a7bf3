"""Decides which number a caller has shown to be entitled to."""

from __future__ import annotations

import re
from typing import Final

from proxy.core.context import WorkerContext
from proxy.core.privacy import is_anonymous_uri
from proxy.dialog.view import Party
from proxy.errors import BadMessage
from proxy.features.access.parties import local_aor, verified_aor
from proxy.features.toll_fraud.destinations import is_trusted_source, parse_ip_address_from_uri
from proxy.sip.header_ids import FROM, P_ASSERTED_IDENTITY, P_PREFERRED_IDENTITY, REMOTE_PARTY_ID
from proxy.sip.headers import parse_name_addr, split_commas
from proxy.sip.message import Message
from proxy.sip.uri import escape_user, parse_uri

NO_NUMBER_URI: Final = b"sip:unavailable@unknown.invalid"  # 3GPP TS 23.003: the network has no number
MIN_NUMBER_DIGITS: Final = 6  # fewer are an extension, a room number or a year
_NUMBER: Final = re.compile(rb"\+?[0-9]{1,32}")
_NOT_DIGITS: Final = bytes(byte for byte in range(256) if byte not in b"0123456789")


def user_uri(user: bytes, domain: bytes) -> bytes:
    """Return the SIP URI of an unescaped user name or number in a domain."""
    return b"sip:%b@%b" % (escape_user(user), bracket_ipv6_host(domain))


def bracket_ipv6_host(host: bytes) -> bytes:
    """Return a host as it is written in a URI."""
    return b"[%b]" % host if b":" in host and not host.startswith(b"[") else host


def account_uri(account: bytes) -> bytes:
    """Return the SIP URI of `user@domain`."""
    user, _, domain = account.rpartition(b"@")
    return user_uri(user, domain)


def find_allowed_number(message: Message, prefixes: tuple[bytes, ...]) -> bytes:
    """Return the first number that a request claims and that starts with one of `prefixes`; b"" if there is none."""
    for header in (P_PREFERRED_IDENTITY, P_ASSERTED_IDENTITY, REMOTE_PARTY_ID, FROM):
        try:
            uris = [parse_name_addr(value).uri for line in message.headers(header) for value in split_commas(line)]
            numbers = [parse_uri(uri).user.partition(b";")[0] for uri in uris]
        except BadMessage:
            continue
        for number in numbers:
            if _NUMBER.fullmatch(number) and number.startswith(prefixes):
                return number
    return b""


def shows_other_number(display_name: bytes, uri: bytes) -> bool:
    """Return True if a display name contains a telephone number other than that of `uri`."""
    has_number = len(_significant_digits(display_name)) >= MIN_NUMBER_DIGITS
    return has_number and not _is_spelling_of(display_name, parse_uri(uri).user)


def verified_party_uri(worker: WorkerContext, party: Party) -> bytes:
    """Return the URI under which a party of a call may appear in a transfer; b"" if nothing proves who it is.

    To alone proves nothing about the callee, because the caller wrote it and the call was not routed by it.
    """
    aor, record = verified_aor(worker, party), party.dialog
    if party.is_caller:
        uri = record.mangled_from_uri or record.from_uri
        if aor:
            return account_uri(aor) if is_anonymous_uri(parse_uri(uri)) else uri
        source = parse_ip_address_from_uri(b"sip:" + record.source)
        return uri if source is not None and is_trusted_source(worker, source) else b""
    if aor:
        return record.to_uri if local_aor(worker, record.to_uri) == aor else account_uri(aor)
    return record.to_uri if _is_spelling_of(parse_uri(record.to_uri).user, record.outgoing_called_number) else b""


def _is_spelling_of(text: bytes, number: bytes) -> bool:
    """Return True if `text` is `number`, possibly with separators or without its country code."""
    digits = _significant_digits(text)
    return len(digits) >= MIN_NUMBER_DIGITS and _significant_digits(number).endswith(digits)


def _significant_digits(text: bytes) -> bytes:
    return text.translate(None, _NOT_DIGITS).lstrip(b"0")
