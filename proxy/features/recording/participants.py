"""Builds the participant entries of the SIPREC metadata."""

from __future__ import annotations

from typing import Final

from proxy.core.privacy import is_anonymous_uri
from proxy.dialog.feature_state.recording import RecordingState, load_recording
from proxy.dialog.view import Party
from proxy.errors import BadMessage
from proxy.features.dialog_tracking.call_setup.identity import has_privacy_header, stored_caller_id_headers
from proxy.features.recording.metadata import Participant
from proxy.sip.headers import parse_name_addr, unquote
from proxy.sip.uri import parse_uri

_ANONYMOUS_URI: Final = b"sip:anonymous@anonymous.invalid"  # RFC 3323 §4.1.1.3
_MAX_NAME_ADDR_BYTES: Final = 512


def encode_participant(name_addr: str) -> bytes:
    """Return the stored form of a participant that a policy has set; empty if it has set none.

    Raises:
        ValueError: It is neither a URI nor a name-addr, or it is too long.
    """
    value = name_addr.strip().encode()
    if len(value) > _MAX_NAME_ADDR_BYTES:
        raise ValueError(f"a participant is limited to {_MAX_NAME_ADDR_BYTES} bytes")
    try:
        if value:
            parse_uri(parse_name_addr(value).uri)
    except BadMessage:
        raise ValueError(f'a participant must be a URI or have the form "Name <URI>", not {name_addr!r}') from None
    return value


def describe_party(party: Party, gateway_set: bytes) -> Participant:
    """Return a party as the recorders of `gateway_set` may know it."""
    call = party.dialog
    state = load_recording(call) or RecordingState()
    # After a transfer, the party's own call may have been recorded for another customer.
    chosen = (state.caller if party.is_caller else state.callee) if state.gateway_set == gateway_set else b""
    if chosen:
        address = parse_name_addr(chosen)
        uri, name = address.uri, unquote(address.display or b"")
    elif _is_withheld(party):
        uri, name = _ANONYMOUS_URI, b"Anonymous"
    elif not party.is_caller and party.account:  # the call was forwarded or picked up
        uri, name = b"sip:" + party.account, b""
    else:
        uri, name = party.uri, state.caller_name if party.is_caller else state.callee_name
    return Participant(call.key + party.tag, uri, name, call.answered_ms)


def _is_withheld(party: Party) -> bool:
    """Return True if a party has asked for privacy, or the policy has made the caller's From anonymous."""
    if has_privacy_header(stored_caller_id_headers(party)):
        return True
    presented_uri = party.dialog.mangled_from_uri if party.is_caller else b""
    try:
        return bool(presented_uri) and is_anonymous_uri(parse_uri(presented_uri))
    except BadMessage:
        return True
