"""Converts a password that the policy supplies into the form of a `subscriber` row."""

from __future__ import annotations

import re
from typing import Final

from proxy.features.auth.result_cache import (
    RESULT_FOUND,
    RESULT_NOT_FOUND,
    CachedUserQueryResult,
    make_user_query_result,
)
from proxy.features.auth.subscriber import pack_ha1s
from proxy.limits.bounds import MAX_PASSWORD_BYTES
from proxy.sip.digest import compute_all_ha1s

_HEX_HA1_PATTERN: Final = re.compile(rb"0x([0-9a-fA-F]{32}|[0-9a-fA-F]{64})")
Ha1PerAlgorithm = tuple[bytes | None, bytes | None, bytes | None]


def ha1_per_algorithm(username: bytes, realm: bytes, password: bytes) -> Ha1PerAlgorithm:
    """Return the digest HA1 for each supported hash algorithm. `password` is either plain text, or
    a ready HA1 in hex with the prefix "0x".
    """
    if not 0 < len(password) <= MAX_PASSWORD_BYTES:
        raise ValueError(f"a password must have 1 to {MAX_PASSWORD_BYTES} bytes")
    if match := _HEX_HA1_PATTERN.fullmatch(password):
        return (match[1], None, None) if len(match[1]) == 32 else (None, match[1], None)
    return compute_all_ha1s(username, realm, password)


def build_subscriber_from_password(username: bytes, realm: bytes, password: bytes) -> CachedUserQueryResult:
    """Build a subscriber lookup result from a password that the policy supplies. An empty password
    gives "user not found".
    """
    if not password:
        return make_user_query_result(RESULT_NOT_FOUND, b"", 0)
    return make_user_query_result(RESULT_FOUND, pack_ha1s(ha1_per_algorithm(username, realm, password)), 0)
