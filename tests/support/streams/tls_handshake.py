"""TLS handshakes in memory."""

from __future__ import annotations

import ssl


def phone_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    return context


def handshake(server: ssl.SSLContext, phone: ssl.SSLContext, session: ssl.SSLSession | None = None) -> ssl.SSLObject:
    """Run a TLS handshake in memory and return the phone's end."""
    to_server, to_phone = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [
        phone.wrap_bio(to_phone, to_server, session=session),
        server.wrap_bio(to_server, to_phone, server_side=True),
    ]
    for _ in range(4):
        for end in ends:
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
    return ends[0]
