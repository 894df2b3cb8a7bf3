"""Storage of caller ID headers, such as P-Asserted-Identity and Privacy, in the dialog record. They
are needed when the server itself sends an INVITE on behalf of a party.

A call that is forwarded by a 3xx keeps these headers because the INVITE itself is sent on. A
transfer builds a new INVITE much later, and copies them from the dialog record.
"""

from __future__ import annotations

from typing import Final

from proxy.core.forwarding import ForwardingState
from proxy.core.header_changes import HeaderChanges
from proxy.core.privacy import IDENTITY_HEADERS, asks_for_identity_privacy, is_trusted_address
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import IDENTITY_HEADERS_FIELD
from proxy.dialog.view import Party
from proxy.sip.message import Message

_MAX_CALLER_ID_HEADERS_BYTES: Final = 1_024  # per party; further lines are not stored
_MAX_STORED_CALLEE_TAG_BYTES: Final = 64  # how much of a callee's tag is used as its entry's name
_PRIVACY_ID: Final = b"Privacy: id\r\n"


def store_caller_id_headers(forwarding_state: ForwardingState) -> None:
    """Store the caller ID headers of an initial INVITE in its dialog record, including the policy's changes to them.

    An asserted identity from an untrusted source is not stored (RFC 3325 §5), nor is a diversion that a user claims.
    """
    message, dialog = forwarding_state.message, forwarding_state.dialog
    if dialog is None:
        return
    changes = forwarding_state.pending_header_changes or HeaderChanges(message)
    is_source_trusted = is_trusted_address(forwarding_state.worker, forwarding_state.source)
    lines = _privacy_header_if_requested(changes)
    for name in (*IDENTITY_HEADERS, b"Diversion", b"History-Info"):
        is_claim = name in IDENTITY_HEADERS or forwarding_state.authenticated_caller
        untrusted = message.named(name) if is_claim and not is_source_trusted else []
        for value in changes.values_after_changes(name):
            line = header_line(name, value)
            if value not in untrusted and len(lines) + len(line) <= _MAX_CALLER_ID_HEADERS_BYTES:
                lines += line
    _store_caller_id_lines(dialog, b"", lines)


def store_callee_privacy(dialog: Dialog, response: Message) -> None:
    """Store the Privacy header of a callee's 2xx in the dialog record. The header asks that the
    callee's number is not shown to the other party.
    """
    _store_caller_id_lines(
        dialog, response.to_tag[:_MAX_STORED_CALLEE_TAG_BYTES], _privacy_header_if_requested(HeaderChanges(response))
    )


def stored_caller_id_headers(party: Party) -> bytes:
    """Return the identity and privacy header lines stored for a party of a call; empty if none."""
    name = b"" if party.is_caller else party.tag[:_MAX_STORED_CALLEE_TAG_BYTES]
    return party.dialog.get_entry(IDENTITY_HEADERS_FIELD, name)


def has_privacy_header(lines: bytes) -> bool:
    """Return True if a party's stored identity header lines include a request for privacy."""
    return lines.startswith(b"Privacy:")


def header_line(name: bytes, value: bytes) -> bytes:
    """Return a complete header line with a received value, without line folding."""
    return b"%b: %b\r\n" % (name, b" ".join(part.strip() for part in value.splitlines()))


def _privacy_header_if_requested(changes: HeaderChanges) -> bytes:
    """Return a message's Privacy header line if it asks to withhold the sender's identity, and
    otherwise empty bytes.
    """
    if not asks_for_identity_privacy(changes.message, changes):
        return b""
    values = [value for value in changes.values_after_changes(b"Privacy") if value.lower() != b"none"]
    line = header_line(b"Privacy", b";".join(values))
    return line if values and len(line) <= _MAX_CALLER_ID_HEADERS_BYTES else _PRIVACY_ID


def _store_caller_id_lines(dialog: Dialog, name: bytes, lines: bytes) -> None:
    dialog.update_or_retry(Dialog.put_entry, IDENTITY_HEADERS_FIELD, name, lines)
