"""Recognizes push service responses that reject a device token, and defines the HTTP status codes
that report token problems to the workers.
"""

from __future__ import annotations

from typing import Final

UNKNOWN_DEVICE_TOKEN_STATUS: Final = 410  # the push service no longer knows the token
# a VoIP token may only announce calls, and this push was for a message
VOIP_TOKEN_NOT_ALLOWED_STATUS: Final = 405

# Found in APNs and FCM responses when a device token is expired or invalid.
_BAD_DEVICE_TOKEN_ERROR_TEXTS: Final = (
    b"BadDeviceToken",
    b"DeviceTokenNotForTopic",
    b"UNREGISTERED",
    b"registration token",
)


def is_device_token_unknown(status: int, body: bytes) -> bool:
    """Return True if a push response says that the device token is unknown.

    A bare 404 does not count, because it may only mean a wrong URL.
    """
    return status == UNKNOWN_DEVICE_TOKEN_STATUS or (
        status >= 400 and any(word in body for word in _BAD_DEVICE_TOKEN_ERROR_TEXTS)
    )
