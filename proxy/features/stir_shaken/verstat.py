"""The `verstat` URI parameter, which tells the called phone the result of STIR/SHAKEN verification."""

from __future__ import annotations

import re
from typing import Final

from proxy.core.forwarding import ForwardingState
from proxy.core.header_changes import HeaderChanges
from proxy.core.privacy import IDENTITY_HEADERS, asks_for_identity_privacy, is_anonymous_uri
from proxy.features.stir_shaken.numbers import (
    ASSERTED_IDENTITY_HEADER_NAME,
    asserted_identities,
    is_same_number,
    number_in_name_addr,
)
from proxy.features.stir_shaken.verdict import VERSTAT_NOT_VALIDATED, VERSTAT_PASSED
from proxy.sip.header_ids import FROM
from proxy.sip.headers import parse_name_addr, rewrite_name_addr
from proxy.sip.uri import parse_uri

# Any character of a URI parameter may be percent-escaped (RFC 3261 §19.1.4).
# `ord` is needed because Cython fails to format the items of a bytes literal as integers.
_VERSTAT_NAME_PATTERN: Final = b"".join(b"(?:%c|%%%x|%%%x)" % (c, c, c - 32) for c in map(ord, "verstat"))
_VERSTAT_START_PATTERN: Final = re.compile(rb"(?:;|%%3b)\s*%b" % _VERSTAT_NAME_PATTERN, re.IGNORECASE)
# The closing quote is optional, or an unterminated string would take quadratic time.
_QUOTED_STRING_PATTERN: Final = rb'"(?:[^"\\]|\\.)*+"?'
# Group 1 is a quoted string outside the parameter, such as a display name.
_VERSTAT_PARAM_PATTERN: Final = re.compile(
    rb"(%b)|%b(?:\s*(?:=|%%3d)\s*(?:%b|[^;>@,?\s\"]*)|(?=[;>@,?\s]|$))"
    % (_QUOTED_STRING_PATTERN, _VERSTAT_START_PATTERN.pattern, _QUOTED_STRING_PATTERN),
    re.IGNORECASE,
)


def set_verstat(forwarding_state: ForwardingState, number: str, verstat: str, prefers_from: bool) -> None:
    """Replace all `verstat` parameters in a request with this server's result for the calling `number`.

    `verstat` is added to each P-Asserted-Identity URI that has this number. It is added to From if
    there is no such URI, if phones will not get it because of privacy, or with `prefers_from`. No
    other number is marked as passed, because the result does not apply to it.
    """
    changes, message = forwarding_state.header_changes(), forwarding_state.message
    current = changes.new_header_value(FROM) or message.value(message.first_header_index(FROM))
    sender = current
    if changes.lines_to_insert or changes.line_edits or may_contain_verstat(message.data):
        sender = _without_verstat(current)
        for name in IDENTITY_HEADERS:
            lines = changes.values_after_changes(name)
            cleaned = [_without_verstat(line) for line in lines]
            if cleaned != lines:
                _replace_header(changes, name, cleaned)
    identities = asserted_identities(forwarding_state)
    marked = [
        _with_verstat(identity, verstat)
        if number and is_same_number(number_in_name_addr(identity), number)
        else identity
        for identity in identities
    ]
    if marked != identities:
        _replace_header(changes, ASSERTED_IDENTITY_HEADER_NAME, marked)
    if marked == identities or prefers_from or asks_for_identity_privacy(message, changes):
        if verstat == VERSTAT_PASSED and _names_another_caller(sender, number):
            verstat = VERSTAT_NOT_VALIDATED
        sender = _with_verstat(sender, verstat)
    if sender != current:
        forwarding_state.rewrite_from_to_or_call_id(FROM, sender)


def _names_another_caller(sender: bytes, number: str) -> bool:
    """Return True if a From value neither has `number` nor is anonymous."""
    if shown := number_in_name_addr(sender):
        return not is_same_number(shown, number)
    return not is_anonymous_uri(parse_uri(parse_name_addr(sender).uri))


def _without_verstat(value: bytes) -> bytes:
    """Return a header value without `verstat` user, URI and header parameters."""
    if not may_contain_verstat(value):
        return value
    # In a quoted string only the name is overwritten, in case a phone's parser is lenient.
    return _VERSTAT_PARAM_PATTERN.sub(lambda match: _VERSTAT_START_PATTERN.sub(b";-", match[1] or b""), value)


def _with_verstat(value: bytes, verstat: str) -> bytes:
    """Return a name-addr whose URI also has the given `verstat` parameter.

    `verstat` is a tel URI parameter, so it belongs in the user part if the URI has `user=phone`
    (RFC 3261 §19.1.6). In any other URI it becomes a URI parameter, because phones would show it as
    part of the number if it were in the user part.
    """
    address = parse_name_addr(value)
    uri, parameter = parse_uri(address.uri), b";verstat=" + verstat.encode()
    if uri.params and uri.user and (uri.param(b"user") or b"").lower() == b"phone":
        position = len(uri.scheme) + 1 + len(uri.user)
    else:
        position = len(uri.raw) - (len(uri.headers) + 1 if uri.headers else 0)
    return rewrite_name_addr(address, None, uri.raw[:position] + parameter + uri.raw[position:])


def _replace_header(changes: HeaderChanges, name: bytes, values: list[bytes]) -> None:
    try:
        changes.replace(name, b", ".join(values))
    except ValueError:  # the caller has put control characters into it
        changes.remove(name)


def may_contain_verstat(text: bytes) -> bool:
    """Return False if a text certainly has no `verstat` parameter."""
    return b"verstat" in text.lower() or (b"%" in text and _VERSTAT_START_PATTERN.search(text) is not None)
