"""The phones that a call reaches through their home nodes. Their legs show only the home node's address."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

_MAX_FIELD_BYTES: Final = 2_048
_CALLEE_FLOW_PATTERN: Final = re.compile(rb";callee=([\w.:\[\]]+)~")  # the start of a flow token's address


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
    same = [phone for phone in phones if _has_contact(phone, contact)]
    return next(iter(same or phones), None)


def find_remote_address(field: bytes, destination: bytes, contact: bytes, routes: bytes) -> bytes:
    """Return the address of the phone behind a leg, or `destination` if the leg does not lead to a home node.

    A woken app may answer from a binding that has not been replicated yet. Its home node's Record-Route shows it.
    """
    phone = find_remote_phone(field, destination, contact)
    if phone is None:
        return destination
    flow = None if _has_contact(phone, contact) else _CALLEE_FLOW_PATTERN.search(routes)
    return phone.address if flow is None else flow[1]


def _has_contact(phone: RemotePhone, contact: bytes) -> bool:
    return phone.contact.partition(b";")[0] == contact.partition(b";")[0]
