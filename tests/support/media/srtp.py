"""SRTP with the suites AES_CM_128_HMAC_SHA1_80 and _32 (RFC 3711), for test parties and recorders."""

from __future__ import annotations

import hmac
from base64 import b64decode

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

_HEADER_BYTES = 12


def _apply_keystream(key: bytes, counter: int, data: bytes) -> bytes:
    return Cipher(algorithms.AES(key), modes.CTR((counter << 16).to_bytes(16))).encryptor().update(data)


class SrtpStream:
    """The packets under one SDES key, whose rollover counter starts at 0 for each SSRC (RFC 4568 §6.4)."""

    def __init__(self, inline_key: str, suite: str = "AES_CM_128_HMAC_SHA1_80", rollovers: int = 0) -> None:
        self._tag_bytes, self._rollovers = int(suite[-2:]) // 8, rollovers
        master = b64decode(inline_key)
        derived = [
            _apply_keystream(master[:16], int.from_bytes(master[16:]) ^ label << 48, bytes(size))
            for label, size in enumerate((16, 20, 14))
        ]
        self._cipher_key, self._auth_key, self._salt = derived
        self._index_by_ssrc: dict[bytes, int] = {}

    def _advance(self, packet: bytes) -> int:
        """Return the index of a packet, which is the one nearest to the previous packet's (§3.3.1)."""
        ssrc, sequence = packet[8:12], int.from_bytes(packet[2:4])
        previous = self._index_by_ssrc.get(ssrc, self._rollovers << 16 | sequence)
        self._index_by_ssrc[ssrc] = max(previous + (sequence - previous + 0x8000) % 0x10000 - 0x8000, sequence)
        return self._index_by_ssrc[ssrc]

    def _convert_payload(self, packet: bytes, index: int) -> bytes:
        counter = int.from_bytes(self._salt) ^ int.from_bytes(packet[8:12]) << 48 ^ index
        return packet[:_HEADER_BYTES] + _apply_keystream(self._cipher_key, counter, packet[_HEADER_BYTES:])

    def _sign(self, packet: bytes, index: int) -> bytes:
        return hmac.digest(self._auth_key, packet + (index >> 16).to_bytes(4), "sha1")[: self._tag_bytes]

    def encrypt(self, packet: bytes) -> bytes:
        index = self._advance(packet)
        encrypted = self._convert_payload(packet, index)
        return encrypted + self._sign(encrypted, index)

    def decrypt(self, packet: bytes) -> bytes:
        """Return the RTP packet; empty if its authentication fails."""
        index, encrypted = self._advance(packet), packet[: -self._tag_bytes]
        return (
            self._convert_payload(encrypted, index)
            if self._sign(encrypted, index) == packet[-self._tag_bytes :]
            else b""
        )
