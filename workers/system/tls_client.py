"""The TLS context for outgoing connections, with the same certificate checks on every Python version."""

from __future__ import annotations

import ssl


def create_client_context(authorities: str | bytes | None = None) -> ssl.SSLContext:
    """Return a context that trusts these CA certificates (PEM or DER), or the system's if they are None."""
    context = ssl.create_default_context(cadata=authorities)
    # Python 3.13 turns both on. The strict mode rejects a CA without Key Usage, as `openssl req -x509` creates it.
    context.verify_flags &= ~(ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN)
    return context
