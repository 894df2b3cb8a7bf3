"""The numbers that an invoice lists: the one that the policy has routed, and the caller ID that was presented."""

from __future__ import annotations

from proxy.core.forwarding import ForwardingState
from proxy.core.reject_reasons import MAX_CDR_FIELD_BYTES
from proxy.sip.header_ids import FROM, P_ASSERTED_IDENTITY


def encode_invoice_numbers(forwarding: ForwardingState) -> bytes:
    """Return both numbers of a request as it is being relayed, separated by a NUL."""
    changes, message = forwarding.pending_header_changes, forwarding.message
    if changes is None:
        caller = message.header(P_ASSERTED_IDENTITY) or message.from_uri
    else:
        asserted = changes.values_after_changes(b"P-Asserted-Identity")
        caller = asserted[0] if asserted else changes.new_header_value(FROM) or message.from_uri
    return _user_part(forwarding.request_uri) + b"\0" + _user_part(caller)


def _user_part(address: bytes) -> bytes:
    """Return the user or number of a URI, or of the last one in angle brackets; a display name may contain anything."""
    start = address.rfind(b"<") + 1
    colon = address.find(b":", start)
    if colon < 0 or address[start] | 0x20 == ord("u"):  # a service URN
        return b""
    for end in range(colon + 1, len(address)):
        if address[end] == ord("@") or address[end] == ord(";") or address[end] == ord(">"):
            break
    else:
        end = len(address)
    is_only_host = address[start] | 0x20 == ord("s") and address.find(b"@", colon) < 0
    return b"" if is_only_host else address[colon + 1 : min(end, colon + 1 + MAX_CDR_FIELD_BYTES)]
