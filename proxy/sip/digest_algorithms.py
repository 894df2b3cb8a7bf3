"""IDs and properties of the digest algorithms of RFC 8760."""

from __future__ import annotations

from typing import Final

MD5: Final = 1
MD5_SESS: Final = 2
SHA_256: Final = 3
SHA_256_SESS: Final = 4
SHA_512_256: Final = 5
SHA_512_256_SESS: Final = 6

ALGORITHM_NAME_BY_ID: Final[dict[int, bytes]] = {
    MD5: b"MD5",
    MD5_SESS: b"MD5-sess",
    SHA_256: b"SHA-256",
    SHA_256_SESS: b"SHA-256-sess",
    SHA_512_256: b"SHA-512-256",
    SHA_512_256_SESS: b"SHA-512-256-sess",
}
# Length of the response in hex digits, by algorithm ID.
RESPONSE_HEX_LENGTHS: Final = (0, 32, 32, 64, 64, 64, 64)
# Strongest first, because a client uses the topmost challenge it supports (RFC 8760 §2.4).
ALGORITHMS_STRONGEST_FIRST: Final = (SHA_512_256, SHA_512_256_SESS, SHA_256, SHA_256_SESS, MD5, MD5_SESS)

# The underlying hash functions. Each also identifies the `subscriber` column with its HA1.
HASH_NAMES: Final = ("md5", "sha256", "sha512_256")
HASH_BY_ALGORITHM: Final = (0, 0, 0, 1, 1, 2, 2)
