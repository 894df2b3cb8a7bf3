"""The body of a request that this server sends with an SDP and a further part (RFC 5621)."""

from __future__ import annotations

from typing import Final

from proxy.sip.sdp import SDP_CONTENT_TYPE

_BOUNDARY: Final = b"sipherd-boundary"


def attach_to_sdp(sdp: bytes, attachment: bytes) -> tuple[bytes, bytes]:
    """Return a body and its content type.

    `attachment` is empty, or a part with its headers in which no line starts with "--".
    """
    if not attachment:
        return sdp, SDP_CONTENT_TYPE
    parts = (b"Content-Type: %b\r\n\r\n%b" % (SDP_CONTENT_TYPE, sdp), attachment)
    body = b"".join(b"--%b\r\n%b\r\n" % (_BOUNDARY, part) for part in parts) + b"--%b--\r\n" % _BOUNDARY
    return body, b"multipart/mixed;boundary=" + _BOUNDARY
