"""A TLS session ticket key shared by all processes, so that clients can resume sessions.

OpenSSL gives each context its own key, which would invalidate all tickets on a process restart or
reload. That matters most after a crash, when all phones reconnect at once.
"""

from __future__ import annotations

import _ssl
import ctypes
import secrets
import ssl
import sys
from collections.abc import Iterable
from typing import Final

_SSL_CTRL_SET_TICKET_KEYS: Final = 59  # SSL_CTRL_SET_TLSEXT_TICKET_KEYS in openssl/ssl.h
# Python versions whose SSLContext is known to start with its SSL_CTX (PySSLContext in
# Modules/_ssl.c).
_PYTHON_VERSIONS_WITH_SSL_CTX_ACCESS: Final = ((3, 11), (3, 12), (3, 13), (3, 14), (3, 15))


def set_session_ticket_key(contexts: Iterable[ssl.SSLContext], key: bytes) -> bool:
    """Make TLS server contexts share one session ticket key, so clients can resume sessions.

    Return False if this Python build gives no access to that OpenSSL setting.

    Contexts that verify client certificates get a new key of their own. A resumed session is not verified again,
    so a client could otherwise reconnect after its CA has lost trust.
    """
    file = getattr(_ssl, "__file__", None)
    if (
        file is None
        or sys.implementation.name != "cpython"
        or sys.version_info[:2] not in _PYTHON_VERSIONS_WITH_SSL_CTX_ACCESS
    ):
        return False
    ssl_ctx_ctrl = getattr(ctypes.CDLL(file), "SSL_CTX_ctrl", None)
    if ssl_ctx_ctrl is None:
        return False
    ssl_ctx_ctrl.argtypes = (ctypes.c_void_p, ctypes.c_int, ctypes.c_long, ctypes.c_char_p)
    ssl_ctx_ctrl.restype = ctypes.c_long
    for context in contexts:
        own_key = key if context.verify_mode == ssl.CERT_NONE else secrets.token_bytes(len(key))
        ssl_ctx = ctypes.c_void_p.from_address(id(context) + object.__basicsize__)
        ssl_ctx_ctrl(ssl_ctx.value, _SSL_CTRL_SET_TICKET_KEYS, len(own_key), own_key)
    return True
