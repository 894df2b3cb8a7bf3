"""The earlier flow of a contact that has registered at two sites without SIP Outbound.

Both REGISTERs name the same Contact, so they share one binding (RFC 3261 §10.3). An optional field of the binding keeps
the way through the other site until that registration expires.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from proxy.registrar.binding import Binding, decode_bindings

_FIELD: Final = b"second_flow"


class SecondFlow(NamedTuple):
    """Where a contact behind NAT or on a connection registered before."""

    expires_at: int
    node: int
    socket: bytes
    received: bytes


def keep_as_second_flow(binding: Binding) -> None:
    """Store a binding's current flow, before a REGISTER at another node's address overwrites it."""
    flow = SecondFlow(binding.expires_at, binding.origin_node, binding.socket, binding.received)
    if not binding.path:  # every site can reach an edge proxy
        binding.optional_fields[_FIELD] = b"%d %d %b %b" % flow


def find_second_flow(location_record: bytes | None, contact: bytes, now: int) -> SecondFlow | None:
    """Return the unexpired second flow of a contact, or None."""
    for binding in decode_bindings(location_record) if location_record and _FIELD in location_record else ():
        parts = binding.optional_fields.get(_FIELD, b"").split(b" ")
        is_valid = len(parts) == len(SecondFlow._fields) and parts[0].isdigit() and parts[1].isdigit()
        if binding.contact == contact and is_valid and int(parts[0]) > now:
            return SecondFlow(int(parts[0]), int(parts[1]) & 0xFFFF, *parts[2:])
    return None
