"""Contact masking and message rewriting helpers for topology hiding."""

from __future__ import annotations

import re

from proxy.core.signing.encryption import decrypt_token, encrypt_token
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.dialog.feature_state.topology_hiding import (
    HIDING_STATE_FIELD_COUNT,
    TopologyHidingState,
    build_topology_hiding_contact,
)
from proxy.sip.bytes_builder import BytesBuilder
from proxy.sip.header_ids import CONTACT
from proxy.sip.headers import contact_uri
from proxy.sip.message import Message
from proxy.sip.uri import Uri

MASKED_CALL_ID_PREFIX = b"th"
# a token (RFC 3261 §25.1) or empty
is_valid_call_id_prefix = re.compile(rb"[\w.!%*+`'~-]{0,32}").fullmatch
EMPTY_ENCRYPTION_CONTEXT = b""  # not bound to a Call-ID: another call may use such a Contact
_message_buffer = BytesBuilder()

# new header values by line index; None removes the line
HeaderLineChanges = dict[int, bytes | None]


def _external_contact(
    signer: BranchAndRouteSigner, hiding_state: TopologyHidingState, party: bytes, contact: bytes
) -> bytes:
    """Return the Contact with this server's address that replaces a party's real `contact`.

    `party` says whether that party is the caller or the callee. Without dialog tracking, the real
    Contact travels encrypted in a URI parameter.
    """
    if hiding_state.has_dialog_record:
        return build_topology_hiding_contact(hiding_state, party, contact)
    info = b";thinfo=" + encrypt_token(
        signer, EMPTY_ENCRYPTION_CONTEXT, [party, contact, *hiding_state.to_fields()], True
    )
    return build_topology_hiding_contact(hiding_state, party, contact, info)


def read_masked_contact(signer: BranchAndRouteSigner, uri: Uri) -> tuple[bytes, TopologyHidingState] | None:
    """Decrypt a party's real Contact and the topology hiding state from a URI's `thinfo` parameter.
    Return None if the parameter is missing or invalid.
    """
    text = uri.param(b"thinfo")
    if not text:
        return None
    texts = decrypt_token(signer, EMPTY_ENCRYPTION_CONTEXT, text, True)
    if len(texts) != 2 + HIDING_STATE_FIELD_COUNT or texts[0] != uri.param(b"th"):
        return None
    return texts[1], TopologyHidingState(*texts[2:])


def header_changes_to_hide_contacts(
    signer: BranchAndRouteSigner, hiding_state: TopologyHidingState, party: bytes, message: Message
) -> HeaderLineChanges:
    """Return the header changes that replace each Contact of a message with one that has this server's address.

    `party` says whether the message comes from the caller or the callee. The new Contact is built
    from this server's Record-Route entry, so without such an entry the Contacts are removed
    instead.
    """
    changes: HeaderLineChanges = {}
    index = message.first_header_index(CONTACT)
    while index >= 0:
        contact = contact_uri(message.value(index))
        changes[index] = _external_contact(signer, hiding_state, party, contact) if hiding_state.server_routes else None
        index = message.next_header_index(index)
    return changes


def rewrite_message(
    message: Message, header_changes: HeaderLineChanges, extra_header_lines: bytes = b"", new_request_uri: bytes = b""
) -> bytes:
    """Return a message's bytes with `header_changes` applied and `extra_header_lines` appended.

    `new_request_uri`, if given, replaces that of a request.
    """
    data = message.data
    draft = _message_buffer
    draft.reset()
    offset = message.start
    if new_request_uri:
        draft.add_slice(data, offset, offset + len(message.method) + 1)
        draft.add(new_request_uri)
        draft.add(b" SIP/2.0\r\n")
        offset = message.first_line_end
    last_index = -1
    for _ in range(len(header_changes)):  # in ascending order; cheaper than sorting so few lines
        index = message.header_count
        new_value = None
        for line, value in header_changes.items():
            if last_index < line < index:
                index, new_value = line, value
        last_index = index
        if new_value is None:
            draft.add_slice(data, offset, message.name_start[index])
        else:
            draft.add_slice(data, offset, message.value_start[index])
            draft.add(new_value)
            draft.add(b"\r\n")
        offset = message.name_start[index + 1]
    draft.add_slice(data, offset, message.headers_end)
    draft.add(extra_header_lines)
    draft.add_slice(data, message.headers_end, message.body_end)
    return draft.to_bytes()


def remove_header_lines(changes: HeaderLineChanges, message: Message, first_line: int) -> None:
    """Add entries to `changes` that remove all lines of one header from a message.

    `first_line` is the index of the header's first line, or -1 if the message has no such header.
    """
    while first_line >= 0:
        changes[first_line] = None
        first_line = message.next_header_index(first_line)


def header_line_indexes(message: Message, header: int) -> list[int]:
    """Return the indexes of all lines of a header."""
    indexes = []
    index = message.first_header_index(header)
    while index >= 0:
        indexes.append(index)
        index = message.next_header_index(index)
    return indexes
