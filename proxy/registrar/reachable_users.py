"""Tells quickly which location records have a contact that is online, so that a listing decodes only the others."""

from __future__ import annotations

import cython

from proxy.registrar.layout import (
    BINDING_HEADER_BYTES,
    FLAGS_OFFSET,
    HEADER_BYTES,
    IS_UNRESPONSIVE_OFFSET,
    RECEIVED_ADDRESS_STRING_INDEX,
    TOMBSTONE_FLAG,
)
from proxy.registrar.record import binding_count, read_binding_text_field
from proxy.shm.flows import FlowTables
from proxy.sip.address import parse_hostport_with_uri_params

if not cython.compiled:
    from proxy.shm.little_endian import get_u16
    from proxy.sip.grammar import contains_text


def split_by_reachability(
    rows: list[tuple[bytes, bytes]], flows: FlowTables | None
) -> tuple[list[bytes], list[tuple[bytes, bytes]]]:
    """Return the AoRs in rows of the location table that are online, and the other rows."""
    online, others = [], []
    for row in rows:
        if _has_online_contact(row[1], flows):
            online.append(row[0])
        else:
            others.append(row)
    return online, others


def _has_online_contact(record: bytes, flows: FlowTables | None) -> bool:
    for index in range(binding_count(record)):
        offset = HEADER_BYTES + index * BINDING_HEADER_BYTES
        if get_u16(record, offset + FLAGS_OFFSET) & TOMBSTONE_FLAG or get_u16(record, offset + IS_UNRESPONSIVE_OFFSET):
            continue
        if is_flow_open(read_binding_text_field(record, offset, RECEIVED_ADDRESS_STRING_INDEX), flows):
            return True
    return False


def is_flow_open(received: bytes, flows: FlowTables | None) -> bool:
    """Return False if a binding's received address names a connection that has closed."""
    address = parse_hostport_with_uri_params(received) if flows is not None and contains_text(received, b";") else None
    return address is None or flows is None or not address.flow or flows.is_open(address.flow)
