"""The key that encrypts TLS session tickets."""

from __future__ import annotations

import mmap
import secrets
import struct
from typing import Final

TLS_TICKET_KEY_BYTES: Final = 80  # OpenSSL's format: key name, HMAC key and AES key
TICKET_KEY_LIFETIME_S: Final = 12 * 3_600
_KEY_RECORD: Final = struct.Struct(f"d{TLS_TICKET_KEY_BYTES}s")  # the key's creation time, and the key


class SharedTicketKey:
    """A random key in memory that forked processes share, so that it survives their crashes and reaches no file.

    A leaked key decrypts every TLS 1.2 session that it has protected, so it is replaced regularly (RFC 5077 §5.5).
    """

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, _KEY_RECORD.size)

    def current(self, now: float) -> bytes:
        """Return the key for the Unix time `now`. Processes that replace it at once agree at their next call."""
        if abs(now - _KEY_RECORD.unpack_from(self._memory)[0]) >= TICKET_KEY_LIFETIME_S:
            # the key first, so that neither a reader nor a crash can make the initial zeros valid
            record = _KEY_RECORD.pack(now, secrets.token_bytes(TLS_TICKET_KEY_BYTES))
            self._memory[-TLS_TICKET_KEY_BYTES:] = record[-TLS_TICKET_KEY_BYTES:]
            self._memory[:] = record
        return self._memory[-TLS_TICKET_KEY_BYTES:]
