"""Finds a request's calling and called numbers, in the canonical form of RFC 8224 §8.3."""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import unquote

from proxy.core.forwarding import ForwardingState
from proxy.errors import BadMessage
from proxy.sip.header_ids import FROM, P_ASSERTED_IDENTITY, TO
from proxy.sip.headers import parse_name_addr, split_commas
from proxy.sip.uri import parse_uri

ASSERTED_IDENTITY_HEADER_NAME: Final = b"P-Asserted-Identity"
MAX_PHONE_NUMBER_DIGITS: Final = 32

_PHONE_NUMBER_PATTERN: Final = re.compile(r"\+?[0-9*#().-]+")
# the fast path
_PLAIN_NUMBER_URI_PATTERN: Final = re.compile(rb"sip:\+?([0-9]{1,%d})@" % MAX_PHONE_NUMBER_DIGITS)
_STRIP_SEPARATORS_TABLE: Final = str.maketrans("", "", "+().-")
SERVICE_URN_PREFIX: Final = "urn:service:"  # RFC 5031
_MIN_NATIONAL_NUMBER_DIGITS: Final = 8
_NUMBER_URI_SCHEMES: Final = (b"sip", b"sips", b"tel")


def canonical_number(text: str) -> str:
    """Return a telephone number without "+" and visual separators; "" if `text` is not one."""
    number = text.removeprefix("+")
    if not (number.isascii() and number.isdigit()):
        number = text.translate(_STRIP_SEPARATORS_TABLE) if _PHONE_NUMBER_PATTERN.fullmatch(text) else ""
    return number if len(number) <= MAX_PHONE_NUMBER_DIGITS else ""


def number_in_uri(uri: bytes) -> str:
    """Return the number in a sip, sips or tel URI, without parameters such as `rn`; else ""."""
    if match := _PLAIN_NUMBER_URI_PATTERN.match(uri):
        return match[1].decode()
    try:
        parsed = parse_uri(uri)
    except BadMessage:
        return ""
    if parsed.scheme not in _NUMBER_URI_SCHEMES:
        return ""
    user = parsed.user.partition(b";")[0].decode("latin-1")
    return canonical_number(unquote(user) if "%" in user else user)


def destination_in_uri(uri: bytes) -> str:
    """Return the number in a URI, or a service URN such as `urn:service:sos` in lower case; else ""."""
    if number := number_in_uri(uri):
        return number
    text = uri.partition(b";")[0].decode("latin-1").lower()
    return text if text.startswith(SERVICE_URN_PREFIX) else ""


def is_same_number(first: str, second: str) -> bool:
    """Return True if two canonical numbers differ at most in a trunk prefix, country code or technical prefix."""
    if first == second:
        return True
    shorter, longer = sorted((first.lstrip("0"), second.lstrip("0")), key=len)
    return len(shorter) >= _MIN_NATIONAL_NUMBER_DIGITS and longer.endswith(shorter)


def is_emergency_destination(forwarding_state: ForwardingState, destination: str) -> bool:
    """Return True if a number or service URN is that of an emergency service."""
    matcher = forwarding_state.worker.emergency_call_matcher
    return destination.partition(".")[0] == "urn:service:sos" or matcher.is_emergency_number(destination.encode())


def number_in_name_addr(value: bytes) -> str:
    """Return the number in a name-addr; "" if it has none or is malformed."""
    try:
        return number_in_uri(parse_name_addr(value).uri)
    except BadMessage:
        return ""


def _split_addresses(lines: list[bytes]) -> list[bytes]:
    """Split header values such as P-Asserted-Identity at their commas into single addresses,
    skipping malformed values.
    """
    values: list[bytes] = []
    for line in lines:
        try:
            values += split_commas(line)
        except BadMessage:
            continue
    return values


def asserted_identities(forwarding_state: ForwardingState) -> list[bytes]:
    """Return the P-Asserted-Identity values after the policy's changes."""
    changes = forwarding_state.pending_header_changes
    if changes is None or not (changes.lines_to_insert or changes.line_edits):
        lines = forwarding_state.message.headers(P_ASSERTED_IDENTITY)
    else:
        lines = changes.values_after_changes(ASSERTED_IDENTITY_HEADER_NAME)
    return _split_addresses(lines) if lines else lines


def calling_number(forwarding_state: ForwardingState, prefers_from: bool) -> str:
    """Return the number in P-Asserted-Identity, else in From, after the policy's changes.

    `prefers_from` reverses that order.
    """
    from_uri = _changed_uri(forwarding_state, FROM) or forwarding_state.message.from_uri
    return _select_calling_number(asserted_identities(forwarding_state), from_uri, prefers_from)


def received_calling_number(forwarding_state: ForwardingState, prefers_from: bool) -> str:
    """Return what `calling_number` returned before the policy changed the request."""
    message = forwarding_state.message
    asserted = _split_addresses(message.headers(P_ASSERTED_IDENTITY))
    return _select_calling_number(asserted, message.from_uri, prefers_from)


def _select_calling_number(asserted: list[bytes], from_uri: bytes, prefers_from: bool) -> str:
    if prefers_from and (number := number_in_uri(from_uri)):
        return number
    for value in asserted:
        if number := number_in_name_addr(value):
            return number
    return number_in_uri(from_uri)


def called_number(forwarding_state: ForwardingState) -> str:
    """Return the number or service URN in To, else in the Request-URI, after the policy's changes."""
    to_uri = _changed_uri(forwarding_state, TO) or forwarding_state.message.to_uri
    return destination_in_uri(to_uri) or destination_in_uri(forwarding_state.request_uri)


def _changed_uri(forwarding_state: ForwardingState, header: int) -> bytes:
    """Return the URI that the policy has put into From or To; empty if the header is unchanged."""
    changes = forwarding_state.pending_header_changes
    value = b"" if changes is None else changes.new_header_value(header)
    return parse_name_addr(value).uri if value else b""
