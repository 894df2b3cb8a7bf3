"""Encodes an AoR's location record as a readable JSON document for a key-value store.

Example: {"version":"…","contacts":{"sip:alice@192.0.2.7:5060":"2026-12-20T04:30:00Z"},"record":"…"}

`version` comes first and has a fixed width, so that the store can compare it without parsing the
rest. The same contacts give the same version on every node. Only `record` is authoritative: it is
the location record in base64, including tombstones.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from binascii import Error
from collections.abc import Iterable
from datetime import UTC, datetime
from functools import lru_cache
from typing import Final, NamedTuple

import orjson

from proxy.registrar.binding import Binding, decode_bindings
from proxy.registrar.layout import TOMBSTONE_FLAG
from proxy.registrar.replica_merge import BindingsCodec
from proxy.registrar.rows import BINDING_VERSION_TICKS_PER_SECOND

BINDINGS_CODEC: Final = BindingsCodec()
DOCUMENT_JSON_PREFIX: Final = b'{"version":"'
# hex digits: the newest contact version, then a checksum of all contacts
DOCUMENT_VERSION_HEX_DIGITS: Final = 32
_CONTACT_VERSION_HEX_DIGITS: Final = 16
_MASK_64: Final = 0xFFFF_FFFF_FFFF_FFFF
DOCUMENT_TTL_MARGIN_S: Final = 60  # allows for clock skew; a document may outlive its contacts


class LocationDocument(NamedTuple):
    """An AoR's registrations as the JSON document that is stored in a key-value database.

    `expires_at` is the Unix time at which the store may delete it, or 0 for never.
    """

    version: bytes
    json_text: bytes
    expires_at: int


def compute_location_document_version(location_record: bytes) -> bytes:
    """Compute the version string of the JSON document that stores a location record.

    Records with equal contents get the same version on every node.
    """
    BINDINGS_CODEC.compute_anti_entropy_checksums(location_record)
    return b"%016x%016x" % (
        BINDINGS_CODEC.highest_replication_version(location_record),
        (BINDINGS_CODEC.live_data_fingerprint + 3 * BINDINGS_CODEC.tombstone_fingerprint) & _MASK_64,
    )


def has_newer_contact_change(aor_version: bytes, known_aor_version: bytes) -> bool:
    """Compare two versions of an AoR's stored registrations. Return True if `aor_version` includes
    a more recent contact change than `known_aor_version`.

    Both are version strings of an AoR's JSON document, which start with the version of its newest
    contact.
    """
    return aor_version[:_CONTACT_VERSION_HEX_DIGITS] > known_aor_version[:_CONTACT_VERSION_HEX_DIGITS]


def read_document_version(document: bytes) -> bytes:
    """Return the version string of an AoR's JSON document, without parsing or validating the document."""
    return document[len(DOCUMENT_JSON_PREFIX) : len(DOCUMENT_JSON_PREFIX) + DOCUMENT_VERSION_HEX_DIGITS]


def encode_location_document(record: bytes, version: bytes, max_registration_s: int) -> LocationDocument:
    """Build the JSON document that stores a valid location record in a key-value database.

    `max_registration_s` is the maximum registration time, which determines how long removed
    contacts are remembered.
    """
    bindings = decode_bindings(record)
    contacts = {
        binding.contact.decode("utf-8", "replace"): _format_expiry(binding.expires_at)
        for binding in bindings
        if not binding.flags & TOMBSTONE_FLAG
    }
    body = orjson.dumps({"contacts": contacts, "record": b64encode(record).decode()})
    text = b'%s%s",%s' % (DOCUMENT_JSON_PREFIX, version, body[1:])
    return LocationDocument(version, text, _document_expiry(bindings, max_registration_s))


def decode_location_document(document: bytes) -> bytes | None:
    """Extract an AoR's binary location record from the JSON document read from a key-value store.

    Return None if the document or the record is invalid.
    """
    try:
        record = b64decode(orjson.loads(document)["record"], validate=True)
    except (ValueError, KeyError, TypeError, Error):
        return None
    return record if BINDINGS_CODEC.is_valid_body(record) else None


def _document_expiry(bindings: Iterable[Binding], max_registration_s: int) -> int:
    """Return the Unix time at which an AoR's document expires, or 0 if a contact is permanent.

    The document must outlive all its contacts and tombstones (markers of removed contacts). A
    tombstone is kept for `max_registration_s` after the removal, because the removed contact cannot
    be valid for longer.
    """
    expires_at = 0
    for binding in bindings:
        if binding.flags & TOMBSTONE_FLAG:
            expires_at = max(
                expires_at, binding.replication_version // BINDING_VERSION_TICKS_PER_SECOND + max_registration_s
            )
        elif binding.expires_at == 0:
            return 0
        else:
            expires_at = max(expires_at, binding.expires_at)
    return expires_at + DOCUMENT_TTL_MARGIN_S


@lru_cache(maxsize=4_096)
def _format_expiry(expires: int) -> str:
    """Format an expiry time as ISO 8601, or as "never" for a permanent contact."""
    if not expires:
        return "never"
    return datetime.fromtimestamp(expires, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
