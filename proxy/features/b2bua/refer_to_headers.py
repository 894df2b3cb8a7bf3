"""Headers in a Refer-To URI (RFC 3261 §19.1.5), with which a transferor passes context to the transfer target."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from fnmatch import fnmatchcase
from typing import Final
from urllib.parse import unquote_to_bytes

from proxy.core.header_changes import header_name_key, validate_header_value
from proxy.features.caller_id.claims import is_unparsed_claim_header
from proxy.sip.header_ids import REFER_TO, SUBJECT
from proxy.sip.headers import parse_name_addr
from proxy.sip.message import Message

MAX_REFER_TO_HEADERS: Final = 16
_USER_TO_USER: Final = b"user-to-user"  # RFC 7433
_HEADER_NAME: Final = re.compile(rb"[A-Za-z0-9*][A-Za-z0-9_.*-]*")
# Forbidden in addition to the headers that the parser knows. P- headers are valid only within a trust domain.
_FORBIDDEN_NAMES: Final = re.compile(rb"p-.*|content-.*|geolocation.*|body|join|resource-priority|target-dialog")


def split_uri_headers(headers: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the unescaped name and value of each header in the part of a URI after its question mark."""
    for part in headers.split(b"&"):
        name, _, value = part.partition(b"=")
        yield unquote_to_bytes(name), unquote_to_bytes(value)


def allowed_header_patterns(names: Collection[str]) -> list[bytes]:
    """Return the patterns for User-to-User and the policy's `names`; raise ValueError for a forbidden name."""
    if isinstance(names, str):
        raise TypeError("headers takes a list of names, not one string")
    for name in names:
        if not _may_be_passed_on(name.encode()):
            raise ValueError(
                f"{name!r} cannot be passed on from Refer-To: it is invalid, or affects identity or routing"
            )
    return [_USER_TO_USER, *(name.encode().lower() for name in names)]


def select_refer_to_headers(refer: Message, patterns: list[bytes]) -> bytes | None:
    """Return the lines for the INVITE to the target; None if there are too many, or one has control characters."""
    lines = []
    for name, value in split_uri_headers(parse_name_addr(refer.header(REFER_TO) or b"").uri.partition(b"?")[2]):
        if _may_be_passed_on(name) and any(fnmatchcase(name.lower(), pattern) for pattern in patterns):
            try:
                validate_header_value(value)
            except ValueError:
                return None
            lines.append(b"%b: %b\r\n" % (name, value))
    return b"".join(lines) if len(lines) <= MAX_REFER_TO_HEADERS else None


def _may_be_passed_on(name: bytes) -> bool:
    if not _HEADER_NAME.fullmatch(name) or _FORBIDDEN_NAMES.fullmatch(name.lower()) or is_unparsed_claim_header(name):
        return False
    return header_name_key(name) in (name.lower(), SUBJECT)
