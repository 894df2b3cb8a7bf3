"""Sans-I/O TLS for stream connections, based on ssl.MemoryBIO.

All connections of a process share one input BIO and one output BIO, which are empty between calls.
This saves memory: a pair of BIOs per connection would make up an eighth of an idle connection's
memory.
"""

from __future__ import annotations

import ssl
from typing import Any, Final

# The subjectAltName types that identify a peer (RFC 5922 §7.1).
_SAN_TYPES: Final = ("DNS", "URI", "IP Address")

_incoming_bio = ssl.MemoryBIO()
_outgoing_bio = ssl.MemoryBIO()


def _clear_shared_bios() -> None:
    """Discard what a failed connection left in the shared BIOs, usually an alert."""
    _incoming_bio.read()
    _outgoing_bio.read()


class TlsLayer:
    """Performs the TLS handshake, encryption and decryption for one connection, without any socket
    I/O. `pending_output` holds TLS protocol bytes, such as handshake messages, that must still be
    sent.
    """

    def __init__(self, context: ssl.SSLContext, is_server: bool, name: str | None = None) -> None:
        # The wrapper is bypassed for speed, but the SNI callback receives it during the handshake.
        self._wrapper: ssl.SSLObject | None = context.wrap_bio(_incoming_bio, _outgoing_bio, is_server, name)
        self.ssl_object: Any = getattr(self._wrapper, "_sslobj", self._wrapper)
        self.is_input_at_record_boundary = True  # the input so far ends at a record boundary
        self.pending_output = b""
        self.is_peer_closed = False  # the peer has sent close_notify

    def do_handshake(self, data: bytes) -> bytes | None:
        """Continue the TLS handshake with newly received bytes; may raise ssl.SSLError.

        Return None while the handshake is incomplete. Once it is complete, return the received
        bytes that follow it.
        """
        _incoming_bio.write(data)
        try:
            self.ssl_object.do_handshake()
        except ssl.SSLWantReadError:
            return None
        finally:
            self.pending_output += _outgoing_bio.read()
            data = _incoming_bio.read()
        self._wrapper = None
        return data

    def decrypt(self, data: bytes) -> bytes:
        """Decrypt received data and return the plaintext; may raise ssl.SSLError."""
        is_single_record = self._is_single_record(data)
        size = len(data)
        plaintext = b""
        _incoming_bio.write(data)
        while True:  # drain the shared BIO, or another connection would read it
            try:
                chunk: bytes = self.ssl_object.read(size)
            except ssl.SSLWantReadError:
                break
            except Exception:
                _clear_shared_bios()
                raise
            if is_single_record and chunk:
                return chunk  # a single record: nothing else can be left
            if not chunk:
                self.is_peer_closed = True
                break
            plaintext = plaintext + chunk if plaintext else chunk
            if len(chunk) < size and not _incoming_bio.pending:
                break  # raising SSLWantReadError costs more than decrypting
        if _incoming_bio.pending:
            _incoming_bio.read()  # discard data after close_notify
        if _outgoing_bio.pending:
            self.pending_output += _outgoing_bio.read()
        return plaintext

    def _is_single_record(self, data: bytes) -> bool:
        """Return True if `data` is exactly one TLS record, which is the common case."""
        p = data
        offset = count = 0
        size = len(data)
        while offset + 5 <= size:
            offset += 5 + p[offset + 3] * 256 + p[offset + 4]
            count += 1
        self.is_input_at_record_boundary = self.is_input_at_record_boundary and offset == size
        return self.is_input_at_record_boundary and count == 1

    def encrypt(self, data: bytes) -> bytes:
        """Encrypt `data` and return the bytes to write, including pending protocol bytes."""
        if data:
            try:
                self.ssl_object.write(data)
            except Exception:
                _clear_shared_bios()
                raise
        if not self.pending_output:
            return _outgoing_bio.read()
        output, self.pending_output = self.pending_output, b""
        return output + _outgoing_bio.read()

    def build_close_notify_alert(self) -> bytes:
        """Return the close_notify alert, which shows the peer that nothing was truncated."""
        try:  # noqa: SIM105 - a context manager would run as interpreted code
            self.ssl_object.shutdown()
        except ssl.SSLError:
            pass  # shutdown would wait for the peer's close_notify
        output, self.pending_output = self.pending_output, b""
        return output + _outgoing_bio.read()

    @property
    def peer_subject_alt_names(self) -> tuple[str, ...]:
        """The subjectAltName values in the peer's certificate, if it was verified."""
        certificate: dict[str, Any] | None = self.ssl_object.getpeercert()
        if not certificate:
            return ()
        return tuple(value for kind, value in certificate.get("subjectAltName", ()) if kind in _SAN_TYPES)
