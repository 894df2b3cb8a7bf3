"""The numeric `contact_id` used in OpenSIPS' location table and by `ul_show_contact`."""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from typing import Final
from zlib import crc32

from proxy.shm.opensips_hash import opensips_hash

INT63_MASK: Final = 2**63 - 1  # SQLite integers are signed
_CONTACT_HASH_MASK: Final = 0x3FFF


def contact_id(aor: bytes, contact: bytes, call_id: bytes = b"") -> int:
    """Return the value for the `contact_id` column of OpenSIPS' `location` table.

    The value is the same on every node and across restarts. Pass `call_id` if contacts are
    distinguished by Call-ID.

    Bits 46 to 61 must be OpenSIPS' hash of the AoR, or OpenSIPS skips the row. Bits 14 to 45 are
    the same for all contacts of a user, because OpenSIPS uses them to find contacts when it pings.
    The remaining low bits are a hash of the contact and Call-ID.
    """
    bucket, aor_hash, contact_hash = opensips_hash(aor) & 0xFFFF, crc32(aor), crc32(call_id, crc32(contact))
    return bucket << 46 | aor_hash << 14 | contact_hash & _CONTACT_HASH_MASK


def compute_opensips_contact_ids(aor: bytes, uri_and_call_id_pairs: Iterable[tuple[bytes, bytes]]) -> list[int]:
    """Return a distinct value of OpenSIPS' `contact_id` column for each of a user's contacts.

    `uri_and_call_id_pairs` holds pairs of contact URI and Call-ID, where the Call-ID may be empty.
    `aor` is the AoR in the form that OpenSIPS uses. If OpenSIPS' `use_domain` setting is off, that
    is only the user name.
    """
    ids: list[int] = []
    for contact, call_id in uri_and_call_id_pairs:
        row_id = contact_id(aor, contact, call_id)
        while row_id in ids:
            row_id = row_id & ~_CONTACT_HASH_MASK | row_id + 1 & _CONTACT_HASH_MASK
        ids.append(row_id)
    return ids


def tombstone_row_id(aor: bytes, binding_key: bytes) -> int:
    """Return the ID of a removed binding's row in `sipherd_removed`."""
    digest = blake2b(b"%d:%b%b\0" % (len(aor), aor, binding_key), digest_size=8).digest()
    return int.from_bytes(digest, "big") & INT63_MASK or 1
