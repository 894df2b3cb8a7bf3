"""The user@domain under which a call is billed and listed."""

from __future__ import annotations

import cython

from proxy.dialog.encoding.fields import read_optional_field_value
from proxy.dialog.encoding.header import has_flag
from proxy.dialog.encoding.layout import FLAG_CALLER_AUTHENTICATED, FROM_URI_INDEX
from proxy.dialog.encoding.optional_fields import CALLER_ACCOUNT_FIELD
from proxy.dialog.encoding.record import read_dialog_string
from proxy.shm.history import MAX_BYTES_PER_TEXT_FIELD

if not cython.compiled:
    from proxy.sip.grammar import find_byte


def read_caller_account(encoded_dialog: bytes) -> bytes:
    """Return the caller's user@domain as verified by `authorize()`, or empty bytes."""
    account = read_optional_field_value(encoded_dialog, CALLER_ACCOUNT_FIELD)
    if account or not has_flag(encoded_dialog, FLAG_CALLER_AUTHENTICATED):
        return account
    return extract_user_at_host(read_dialog_string(encoded_dialog, FROM_URI_INDEX))


def extract_user_at_host(uri: bytes) -> bytes:
    """Return the user@host part of a URI."""
    p = uri
    offset = find_byte(p, 0, len(uri), ord(":")) + 1
    return p[offset : min(_find_end_of_user_at_host(p, offset, len(uri)), offset + MAX_BYTES_PER_TEXT_FIELD)]


def _find_end_of_user_at_host(data: bytes, offset: int, end: int) -> int:
    """Return the offset at which user@host ends, before any port, parameters or headers."""
    host_end = find_byte(data, offset, end, ord(";"))
    end = end if host_end < 0 else host_end
    host_end = find_byte(data, offset, end, ord("?"))
    host_end = end if host_end < 0 else host_end
    port_start = host_end
    while port_start > offset and 48 <= data[port_start - 1] <= 57:
        port_start -= 1
    return port_start - 1 if port_start > offset and data[port_start - 1] == ord(":") else host_end
