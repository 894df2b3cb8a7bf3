"""Header lines that a policy adds, removes or replaces in a forwarded message.

All other lines are kept byte for byte (rule R6 in ARCHITECTURE.md). Headers that transactions,
dialogs and loop detection depend on are protected: either RFC 3261 §16.6 forbids a proxy to change
them, or the core manages them.
"""

from __future__ import annotations

import cython

from proxy.core.local_names import ServerIdentity
from proxy.errors import BadMessage
from proxy.limits.bounds import MAX_ADDED_HEADERS, MAX_ADDED_HEADERS_BYTES, MAX_DATAGRAM_BYTES, MAX_DIALOG_CONTACT_BYTES
from proxy.sip.body import with_body
from proxy.sip.header_ids import (
    CALL_ID,
    CONTACT,
    CONTENT_LENGTH,
    CONTENT_TYPE,
    CSEQ,
    FROM,
    HEADER_NAMES,
    MAX_BREADTH,
    MAX_FORWARDS,
    RECORD_ROUTE,
    ROUTE,
    TO,
    VIA,
)
from proxy.sip.headers import contact_uri
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri

if not cython.compiled:
    from proxy.sip.grammar import TOKEN_CHARS, equals_ignore_case, find_byte, header_id_at

_HEADERS_POLICY_CANNOT_CHANGE = frozenset(
    {CALL_ID, CONTENT_LENGTH, CSEQ, FROM, MAX_BREADTH, MAX_FORWARDS, RECORD_ROUTE, ROUTE, TO, VIA}
)
MAX_HEADER_NAME_BYTES = 128
_NAME_LENGTH_BY_HEADER_ID = cython.declare(bytes, bytes([len(HEADER_NAMES.get(header, b"")) for header in range(256)]))


class HeaderChanges:
    """Pending header changes for one message: lines to insert and edits of existing lines.

    `line_edits` holds (header index, new value) pairs; a value of None removes the line.
    """

    def __init__(self, message: Message) -> None:
        self.message = message
        self.lines_to_insert: list[bytes] = []
        self.line_edits: tuple[tuple[int, bytes | None], ...] = ()

    def added_lines(self) -> bytes:
        """Return the added header lines as one byte string."""
        return b"".join(self.lines_to_insert)

    def add(self, name: bytes, value: bytes) -> None:
        """Add a header line above the received lines of that header, and below those added earlier."""
        _validate_header_name(name)
        validate_header_value(value)
        line = b"".join((name, b": ", value, b"\r\n"))
        size = len(line)
        for added_line in self.lines_to_insert:
            size += len(added_line)
        if len(self.lines_to_insert) >= MAX_ADDED_HEADERS or size > MAX_ADDED_HEADERS_BYTES:
            raise ValueError(
                f"a message has at most {MAX_ADDED_HEADERS} header lines and {MAX_ADDED_HEADERS_BYTES} bytes"
            )
        self.lines_to_insert.append(line)

    def add_first(self, name: bytes, value: bytes) -> None:
        """Add a header line above all other lines of that header."""
        self.add(name, value)
        for index in range(len(self.lines_to_insert) - 1):
            if _line_has_header_name(self.lines_to_insert[index], name):
                self.lines_to_insert.insert(index, self.lines_to_insert.pop())
                return

    def remove(self, name: bytes) -> int:
        """Remove all lines of a header, including added ones; return how many were removed."""
        _validate_header_name(name)
        removed = 0
        if self.lines_to_insert:
            remaining = [line for line in self.lines_to_insert if not _line_has_header_name(line, name)]
            removed = len(self.lines_to_insert) - len(remaining)
            self.lines_to_insert = remaining
        for index in self.message.header_indexes_by_name(name):
            if (index, None) not in self.line_edits:
                self.set_line_value(index, None)
                removed += 1
        return removed

    def replace(self, name: bytes, value: bytes) -> None:
        """Replace all lines of a header with a single one, adding it if there is none."""
        validate_header_value(value)
        self.remove(name)
        indexes = self.message.header_indexes_by_name(name)
        if indexes:
            self.set_line_value(indexes[0], value)
        else:
            self.add(name, value)

    def set_line_value(self, index: int, value: bytes | None) -> None:
        """Set a new value for the header line at `index`; None removes the line."""
        if not self.line_edits:
            self.line_edits = ((index, value),)
            return
        other_edits = [edit for edit in self.line_edits if edit[0] != index]
        other_edits.append((index, value))
        self.line_edits = tuple(other_edits)

    def copy_with_headers_removed(self, header_names: tuple[bytes, ...]) -> HeaderChanges:
        """Return a copy of these changes that also removes the headers in `header_names`."""
        header_changes = HeaderChanges(self.message)
        header_changes.lines_to_insert = list(self.lines_to_insert)
        header_changes.line_edits = self.line_edits
        for name in header_names:
            header_changes.remove(name)
        return header_changes

    def values_after_changes(self, name: bytes) -> list[bytes]:
        """Return the values of a header's lines after all changes are applied, in the order in which they are sent."""
        values = []
        for line in self.lines_to_insert:
            if _line_has_header_name(line, name):
                values.append(line.partition(b":")[2].strip())
        for index in self.message.header_indexes_by_name(name):
            value = dict(self.line_edits).get(index, self.message.value(index))
            if value is not None:
                values.append(value)
        return values

    def has_added_header(self, header: int) -> bool:
        """Return True if the changes add a line of the header with the ID `header`."""
        for line in self.lines_to_insert:  # noqa: SIM110 - no closures in cpdef
            if _line_has_header_id(line, header):
                return True
        return False

    def new_header_value(self, header_id: int) -> bytes:
        """Return the new value of a header's first line, or empty bytes if it is unchanged."""
        first_index = self.message.first_header_index(header_id)
        for index, value in self.line_edits:
            if index == first_index and value is not None:
                return value
        for line in self.lines_to_insert:
            if _line_has_header_id(line, header_id):
                return line.partition(b":")[2].strip()
        return b""


def change_body(message: Message, changes: HeaderChanges, body: bytes, content_type: bytes) -> Message:
    """Return the message with a new body, and update Content-Type in `changes`.

    Without `content_type`, the type set by the policy is used, else the original one. Raises
    ValueError if the type is missing or the message would be too large.
    """
    validate_header_value(content_type)
    index = message.first_header_index(CONTENT_TYPE)
    content_type = content_type or changes.new_header_value(CONTENT_TYPE)
    body_type = content_type or (message.value(index) if index >= 0 else b"")
    if body and not body_type:
        raise ValueError("content_type is required when adding a body to a message that has none")
    if len(message.data) - len(message.body) + len(body) > MAX_DATAGRAM_BYTES:
        raise ValueError(f"a message must not exceed {MAX_DATAGRAM_BYTES} bytes")
    changes.remove(b"Content-Type")
    if body and index >= 0:
        changes.set_line_value(index, body_type)
    return with_body(message, body, content_type if body else b"")


def contact_uri_set_by_policy(changes: HeaderChanges | None, server_identity: ServerIdentity) -> bytes:
    """Return the URI that the policy put into Contact, or empty bytes if there is none.

    The result is also empty if the URI is malformed, too long for a dialog record, or points to
    this server. Only the policy could route a request to a URI of this server.
    """
    value = b"" if changes is None else changes.new_header_value(CONTACT)
    if not value:
        return b""
    uri = contact_uri(value)
    try:
        is_unusable = len(uri) > MAX_DIALOG_CONTACT_BYTES or server_identity.is_ours(parse_uri(uri))
    except BadMessage:
        return b""
    return b"" if is_unusable else uri


def header_name_key(name: bytes) -> object:
    """Return a key that is equal for a header's full and compact names, ignoring case."""
    return _header_id_of_name(name) or name.lower()


def _header_id_of_name(name: bytes) -> int:
    """Return the SIP parser's numeric ID for a full or compact header name, or 0 if the parser does
    not know that header.
    """
    return header_id_at(name, 0, len(name), len(name)) if name else 0


def _header_id_of_line(line: bytes) -> int:
    """Return the SIP parser's numeric ID for the header in a complete header line, or 0 if the
    parser does not know that header.
    """
    return header_id_at(line, 0, find_byte(line, 0, len(line), ord(":")), len(line))


@cython.cfunc  # type: ignore[untyped-decorator]
@cython.locals(line=bytes, header=cython.uchar, size=cython.int)  # type: ignore[untyped-decorator]
@cython.returns(cython.bint)  # type: ignore[untyped-decorator]
@cython.exceptval(-1)  # type: ignore[untyped-decorator]
def _line_has_header_id(line: bytes, header: int) -> bool:
    """Return True if an added line belongs to the header with the ID `header`, by its full or its compact name."""
    size = _NAME_LENGTH_BY_HEADER_ID[header]
    has_same_length = line[1] == ord(":") or (len(line) > size and line[size] == ord(":"))
    return has_same_length and _header_id_of_line(line) == header


def _line_has_header_name(line: bytes, name: bytes) -> bool:
    """Return True if an added line belongs to the header `name`, in any of its spellings."""
    header = _header_id_of_name(name)
    if header:
        return _line_has_header_id(line, header)  # type: ignore[no-any-return]
    end = find_byte(line, 0, len(line), ord(":"))
    return end == len(name) and equals_ignore_case(line, 0, end, name.lower())


def _validate_header_name(name: bytes) -> None:
    """Raise ValueError if a header name is invalid, or names a header that a policy may not change, such as Via."""
    p = name
    end = 0
    while end < len(name) and TOKEN_CHARS[p[end]]:
        end += 1
    if not 0 < end <= MAX_HEADER_NAME_BYTES or end < len(name):
        raise ValueError(f"{name!r} is not a valid header name")
    if _header_id_of_name(name) in _HEADERS_POLICY_CANNOT_CHANGE:
        raise ValueError(f"{name.decode()} is a protected header that a policy cannot change directly")


def validate_header_value(value: bytes) -> None:
    """Raise ValueError if a header value contains line breaks or control characters."""
    p = value
    for offset in range(len(value)):
        if (p[offset] < ord(" ") and p[offset] != ord("\t")) or p[offset] == 0x7F:
            raise ValueError(f"a header value must not contain line breaks or control characters: {value!r}")
