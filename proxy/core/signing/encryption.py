"""Authenticated encryption of tokens that travel in SIP messages; only the cluster can read them.

A token is the URL-safe base64 of the output of AES-SIV (RFC 5297): a 16-byte tag, then the ciphertext. SIV needs
no nonce, so every node produces the same token.
"""

from __future__ import annotations

from binascii import a2b_base64
from typing import Any

import cython
from cryptography.exceptions import InvalidTag

from proxy.core.signing.released_tokens import decrypt_released, encrypt_released
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.sip.bytes_builder import BytesBuilder

if not cython.compiled:
    from proxy.shm.little_endian import immutable_copy, zeroed_buffer
    from proxy.sip.grammar import slice_equals

_TAG_BYTES = 16
# a ringing call's responses bring its tokens back, so the cache saves decrypting them
_TOKEN_CACHE_SIZE = 4_096
# RFC 4648 §5: characters that are allowed in a URI parameter
_BASE64_DIGITS = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
_URLSAFE_TO_STANDARD_BASE64 = bytes.maketrans(b"-_", b"+/")
# Compression dictionary for Via and Route. Other nodes decode with it, so it must not change.
_COMPRESSION_DICTIONARY = (
    (b"SIP/2.0/UDP ", b"\x80"),
    (b"SIP/2.0/T", b"\x81"),
    (b"<sip:", b"\x82"),
    (b";branch=z9hG4bK", b"\x83"),
    (b";received=", b"\x84"),
    (b";rport=", b"\x85"),
    (b";transport=", b"\x86"),
    (b";lr;did=", b"\x87"),
    (b";k=", b"\x88"),
)
_IS_DICTIONARY_WORD_START_BY_BYTE = bytes(
    any(word[0] == byte for word, _ in _COMPRESSION_DICTIONARY) for byte in range(256)
)
_DICTIONARY_ENTRIES_BY_SECOND_BYTE = tuple(
    tuple(entry for entry in _COMPRESSION_DICTIONARY if entry[0][1] == byte) for byte in range(256)
)
_UNCOMPRESSED_MARKER = b"\xff"  # prefix of uncompressed text that has non-ASCII bytes
_token_buffer = BytesBuilder()


def encrypt_token(
    signer: BranchAndRouteSigner, context: bytes, plaintexts: list[bytes], compress: bool = False
) -> bytes:
    """Encrypt a list of strings into a URI-safe token that only this cluster can decrypt.

    Every node produces the same token. `plaintexts` must not contain NUL bytes. `context` is the
    context that the token is valid for, such as a Call-ID. With `compress` the texts are compressed
    first.
    """
    return _encrypt(signer, context, plaintexts, compress, signer.issues_released_tokens)


def encrypt_identifier(
    signer: BranchAndRouteSigner, context: bytes, plaintexts: list[bytes], has_released_cipher: bool
) -> bytes:
    """Return a token like `encrypt_token`, for a Call-ID, tag or Contact that must never change.

    `has_released_cipher` is True if its call or binding has begun with the cipher of release 1.4.
    """
    return _encrypt(signer, context, plaintexts, False, has_released_cipher)


def _encrypt(
    signer: BranchAndRouteSigner, context: bytes, plaintexts: list[bytes], compress: bool, has_released_cipher: bool
) -> bytes:
    text = b"\0".join(plaintexts)
    if not text:  # OpenSSL before 3.5 cannot encrypt it
        return b""
    if compress:
        text = _compress_headers(text)
    if has_released_cipher:
        encrypted = encrypt_released(signer, context, text)
    else:
        encrypted = signer.token_cipher.encrypt(text, _list_associated_data(context))
    token = _encode_base64(encrypted)
    put_in_bounded_cache(signer.decrypted_token_cache, token, (context, plaintexts))
    return token


def decrypt_token(
    signer: BranchAndRouteSigner, context: bytes, token: bytes, is_compressed: bool = False
) -> list[bytes]:
    """Return the list of strings that `encrypt_token` has put into `token`. The list is empty if
    the token is forged, or was encrypted for another `context`, such as another Call-ID.
    """
    cached = signer.decrypted_token_cache.get(token)
    if cached is not None and cached[0] == context:
        return cached[1]
    try:
        encrypted = a2b_base64(token.translate(_URLSAFE_TO_STANDARD_BASE64) + b"==")
    except ValueError:
        return []
    plaintext = _decrypt_aes_siv(signer, context, encrypted) or decrypt_released(signer, context, encrypted)
    if not plaintext:
        return []
    texts = (_decompress_headers(plaintext) if is_compressed else plaintext).split(b"\0")
    put_in_bounded_cache(signer.decrypted_token_cache, token, (context, texts))
    return texts


def _decrypt_aes_siv(signer: BranchAndRouteSigner, context: bytes, encrypted: bytes) -> bytes:
    """Return the plaintext; empty if the tag is wrong."""
    if len(encrypted) <= _TAG_BYTES:
        return b""
    try:
        return signer.token_cipher.decrypt(encrypted, _list_associated_data(context))
    except InvalidTag:
        return b""


def _list_associated_data(context: bytes) -> list[bytes]:
    """Leave out an empty context, because versions of OpenSSL disagree on its tag (CVE-2023-2975)."""
    return [context] if context else []


def put_in_bounded_cache(cache: dict[bytes, Any], key: bytes, value: Any) -> int:
    """Store `value` under `key` in the size-limited cache `cache`.

    A full cache is cleared first. The cache saves work for later messages of the same call.
    """
    if len(cache) >= _TOKEN_CACHE_SIZE:
        cache.clear()
    cache[key] = value
    return 0


def _encode_base64(raw: bytes) -> bytes:
    """Encode `raw` as URL-safe base64 without padding. The standard library is not used, because it
    would need three passes over the data.
    """
    size = len(raw)
    text = zeroed_buffer((size + 2) // 3 * 4)
    p, q, digits = raw, text, _BASE64_DIGITS
    offset = 0
    for i in range(0, size, 3):
        group = p[i] << 16
        if i + 1 < size:
            group |= p[i + 1] << 8 | (p[i + 2] if i + 2 < size else 0)
        q[offset], q[offset + 1] = digits[group >> 18], digits[group >> 12 & 63]
        q[offset + 2], q[offset + 3] = digits[group >> 6 & 63], digits[group & 63]
        offset += 4
    return immutable_copy(text)[: (4 * size + 2) // 3]


def _compress_headers(text: bytes) -> bytes:
    """Compress text by replacing common Via and Route substrings with single bytes."""
    if not text.isascii():
        return _UNCOMPRESSED_MARKER + text
    p = text
    draft = _token_buffer
    draft.reset()
    start = offset = 0
    end, first_byte_flags = len(text), _IS_DICTIONARY_WORD_START_BY_BYTE
    while offset + 1 < end:
        if first_byte_flags[p[offset]]:
            entries = _DICTIONARY_ENTRIES_BY_SECOND_BYTE[p[offset + 1]]
            for phrase, byte in entries:
                phrase_end = offset + len(phrase)
                if phrase_end <= end and slice_equals(p, offset, phrase_end, phrase):
                    draft.add_slice(text, start, offset)
                    draft.add(byte)
                    start = phrase_end
                    offset = phrase_end - 1
                    break
        offset += 1
    draft.add_slice(text, start, end)
    return draft.to_bytes()


def _decompress_headers(text: bytes) -> bytes:
    """Decompress text that `_compress_headers` has compressed."""
    if text.startswith(_UNCOMPRESSED_MARKER):
        return text[1:]
    for phrase, byte in _COMPRESSION_DICTIONARY:
        text = text.replace(byte, phrase)
    return text
