"""Tells a new password from the same one in another form, such as a hash in place of the plaintext."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final

from proxy.registrar.domains import normalize_domain
from proxy.sip.digest import compute_all_ha1s
from workers.settings.phones import AuthSettings
from workers.storage.aliases import column_text
from workers.storage.kamailio_rows import convert_subscriber

_HASH_COLUMNS: Final = ("ha1", "ha1_sha256", "ha1_sha512t256")
_DIGITS: Final = 8  # too few to authenticate with

# The first digits of a hash of the plaintext, and of each HA1. Those that the row does not determine are empty.
PasswordFingerprint = Sequence[str]


def compute_fingerprint(row: Mapping[Any, Any], auth: AuthSettings) -> PasswordFingerprint:
    """Return the fingerprint of the credentials in a row of the table `subscriber`."""
    row = convert_subscriber(row)
    hashes = [column_text(row.get(column)).lower()[:_DIGITS] for column in _HASH_COLUMNS]
    password = column_text(row.get("password")).encode()
    if not password or (any(hashes) and not auth.calculate_ha1):
        return ["", *hashes]
    realm = auth.realm.encode() or normalize_domain(column_text(row["domain"]).encode())
    computed = compute_all_ha1s(column_text(row["username"]).encode(), realm, password)
    return [blake2b(password).hexdigest()[:_DIGITS], *(each.decode()[:_DIGITS] for each in computed)]


def is_password_revoked(old: PasswordFingerprint, new: PasswordFingerprint) -> bool:
    """Return True if a user had a password, and is not known to have it still."""
    if old[0] and new[0]:  # the hashes also depend on the realm
        return old[0] != new[0]
    matches = [first == second for first, second in zip(old, new, strict=True) if first and second]
    return any(old) and not (matches and all(matches))
