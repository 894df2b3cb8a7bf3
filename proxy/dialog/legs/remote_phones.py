"""The phones that a call reaches through their home nodes. Their legs show only the home node's address."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

_MAX_FIELD_BYTES: Final = 2_048


class RemotePhone(NamedTuple):
    """A binding at another site."""

    home: bytes  # host and port of its home node
    address: bytes  # where the home node sends to
    contact: bytes


def encode_remote_phones(phones: Iterable[RemotePhone]) -> bytes:
    """Return the value of the dialog record's field, without the phones that do not fit."""
    return b"".join(b"%b %b %b\n" % phone for phone in phones)[:_MAX_FIELD_BYTES].rpartition(b"\n")[0]


def find_remote_phone(field: bytes, destination: bytes, contact: bytes) -> RemotePhone | None:
    """Return the phone behind a leg with this destination and Contact; None if the leg does not lead to a home node."""
    rows = [line.split(b" ", 2) for line in reversed(field.splitlines())]
    phones = [RemotePhone(*row) for row in rows if len(row) == len(RemotePhone._fields) and row[0] == destination]
    same = [phone for phone in phones if phone.contact.partition(b";")[0] == contact.partition(b";")[0]]
    return next(iter(same or phones), None)
