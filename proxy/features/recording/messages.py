"""The internal message that makes a call's worker take the recording's step."""

from __future__ import annotations

from typing import Final

STEP_DUE_IPC_TYPE: Final = 65


def encode_step_request(key: bytes) -> bytes:
    """Return the payload for the call with this dialog key. It is routed by its Call-ID, like a datagram."""
    return b"\r\nCall-ID: %b\r\n\r\n%b" % (key.partition(b"\0")[0], key)


def decode_step_request(payload: bytes) -> bytes:
    """Return the dialog key in a payload."""
    return payload.partition(b"\r\n\r\n")[2]
