"""Keeps a withheld number out of the SDP and the later messages of a call whose topology is hidden (RFC 3323 §5.3).

The rule needs no state: it applies to each outgoing message whose sender appears as anonymous.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from proxy.core.context import WorkerContext
from proxy.core.default_checks import DefaultChecks
from proxy.core.privacy import PRIVATE_HEADERS
from proxy.dialog.dialog import Dialog
from proxy.features.auth.caller_numbers import number_in
from proxy.features.topology_hiding.dialog_references import list_reference_headers
from proxy.features.topology_hiding.external_headers import HeaderLineChanges, rewrite_message
from proxy.sip.header_ids import (
    CONTACT,
    CONTENT_LENGTH,
    FROM,
    ORGANIZATION,
    P_ASSERTED_IDENTITY,
    REASON,
    REFERRED_BY,
    SERVER,
    SUBJECT,
    TO,
    UNKNOWN,
    USER_AGENT,
    WARNING,
)
from proxy.sip.message import Message, parse

ANONYMOUS_HOST: Final = b"@anonymous.invalid"
_FREE_TEXT_HEADERS: Final = (UNKNOWN, ORGANIZATION, REASON, REFERRED_BY, SERVER, SUBJECT, USER_AGENT, WARNING)
_NUMBER_END_DIGITS: Final = 6  # the country and area codes may be spelt in another way
_SDP: Final = re.compile(rb"(?m)^v=0\r?\n(?:[a-z]=.*\n?)+")  # also as a part of a multipart body
# The fields in which user agents name their user (RFC 8866 §5, RFC 5576 §6.1).
_SDP_REPLACEMENTS: Final = (
    (re.compile(rb"(?m)^o=\S+"), b"o=-"),
    (re.compile(rb"(?m)^s=[^\r\n]*"), b"s=-"),
    (re.compile(rb"(?m)^[iuep]=.*\n?"), b""),
    (re.compile(rb"(?m)^(a=ssrc:\d+ cname:)[^\r\n]*@[^\r\n]*"), rb"\1anonymous"),
)


def conceal_anonymous_sender(
    worker: WorkerContext, datagram: bytes, received: Message | None, dialog: Dialog | None
) -> bytes:
    """Return an outgoing message without what names its sender, if that sender is anonymous.

    `received` is the message before the server changed it, or None if the server has generated it. The headers of an
    initial request stay, because each target may see different ones (caller_id/presentation.py).
    """
    message = parse(datagram)
    sender_uri, sender_header = (message.from_uri, FROM) if message.is_request else (message.to_uri, TO)
    if not sender_uri.endswith(ANONYMOUS_HOST) or DefaultChecks not in worker.features:
        return datagram
    changes: HeaderLineChanges = {}
    if message.to_tag:
        headers = (sender_header, CONTACT, P_ASSERTED_IDENTITY)
        users = [] if received is None else [number_in(received.header(header)) for header in headers]
        if dialog is not None:
            users += [number_in(b"<%b>" % dialog.from_uri), dialog.account.rpartition(b"@")[0]]
        names = list_revealing_headers(message, list_revealing_texts(users))
        changes = {index: None for name in names for index in message.header_indexes_by_name(name)}
    body = _SDP.sub(_anonymize_sdp, message.body)
    if message.has(CONTENT_LENGTH):
        changes[message.first_header_index(CONTENT_LENGTH)] = b"%d" % len(body)
    return rewrite_message(message, changes).removesuffix(message.body) + body


def _anonymize_sdp(match: re.Match[bytes]) -> bytes:
    sdp = match[0]
    for pattern, replacement in _SDP_REPLACEMENTS:
        sdp = pattern.sub(replacement, sdp)
    return sdp


def list_revealing_texts(users: Iterable[bytes]) -> list[bytes]:
    """Return the texts that would reveal one of these users: the end of a number, or the user part of a URI."""
    known = {user for user in users if user and user.lower() != b"anonymous"}
    ends = [user[-_NUMBER_END_DIGITS:] for user in known if len(user) >= _NUMBER_END_DIGITS]
    return [b":%b@" % user for user in known] + [end for end in ends if end.isdigit()]


def list_revealing_headers(message: Message, texts: list[bytes]) -> list[bytes]:
    """Return the names of the identity headers, and of each optional header that contains one of `texts`."""
    names, references = list(PRIVATE_HEADERS), list_reference_headers(message)  # those name calls that the callee knows
    for index in range(message.header_count):
        is_free_text = message.header_id[index] in _FREE_TEXT_HEADERS and index not in references
        if is_free_text and contains_any(message.value(index), texts):
            names.append(message.data[message.name_start[index] : message.value_start[index]].rstrip(b": \t\r\n"))
    return names


def contains_any(text: bytes, parts: list[bytes]) -> bool:
    """Return True if one of `parts` occurs in `text`."""
    return any(part in text for part in parts)
