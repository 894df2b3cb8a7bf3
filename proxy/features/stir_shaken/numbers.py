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


def calling_number(forwarding_state: ForwardingState) -> str:
    """Return the number in P-Asserted-Identity, else in From, after the policy's changes."""
    for value in asserted_identities(forwarding_state):
        if number := number_in_name_addr(value):
            return number
    new_value = (
        b""
        if forwarding_state.pending_header_changes is None
        else forwarding_state.pending_header_changes.new_header_value(FROM)
    )
    return number_in_name_addr(new_value) if new_value else number_in_uri(forwarding_state.message.from_uri)


def received_calling_number(forwarding_state: ForwardingState) -> str:
    """Return the number in P-Asserted-Identity, else in From, as the request was received."""
    for value in _split_addresses(forwarding_state.message.headers(P_ASSERTED_IDENTITY)):
        if number := number_in_name_addr(value):
            return number
    return number_in_uri(forwarding_state.message.from_uri)


def called_number(forwarding_state: ForwardingState) -> str:
    """Return the number in To, else in the Request-URI, after the policy's changes."""
    new_value = (
        b""
        if forwarding_state.pending_header_changes is None
        else forwarding_state.pending_header_changes.new_header_value(TO)
    )
    number = number_in_name_addr(new_value) if new_value else number_in_uri(forwarding_state.message.to_uri)
    return number or number_in_uri(forwarding_state.request_uri)
