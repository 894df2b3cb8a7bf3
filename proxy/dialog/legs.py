"""Reads what an encoded dialog record says about one party of a call.

A party is named by the offset of a callee leg and by `is_caller`, which selects the caller instead of that callee.
"""

from __future__ import annotations

import cython

from proxy.dialog.fields import read_optional_field_value
from proxy.dialog.layout import (
    CALLER_ROUTES_INDEX,
    CALLER_SOCKET_INDEX,
    FLAG_CALLER_IS_GATEWAY,
    FLAGS_OFFSET,
    LEG_DESTINATION_INDEX,
    LEG_FLAG_GATEWAY,
    LEG_FLAGS_OFFSET,
    LEG_ROUTES_INDEX,
    LEG_SOCKET_INDEX,
    SOURCE_ADDRESS_INDEX,
)
from proxy.dialog.record import read_dialog_string, read_leg_field
from proxy.shm.named_values import find_value_by_name

if not cython.compiled:
    from proxy.shm.little_endian import get_u32


def is_gateway_party(record: bytes, leg: int, is_caller: bool) -> bool:
    """Return True if the party is a gateway, which may bill the call."""
    if is_caller:
        return get_u32(record, FLAGS_OFFSET) & FLAG_CALLER_IS_GATEWAY != 0
    return record[leg + LEG_FLAGS_OFFSET] & LEG_FLAG_GATEWAY != 0


def has_gateway_party(record: bytes, leg: int) -> bool:
    """Return True if the caller or the callee is a gateway; False for a negative `leg`."""
    return leg >= 0 and (is_gateway_party(record, leg, False) or is_gateway_party(record, leg, True))


def read_party_address(record: bytes, leg: int, is_caller: bool) -> bytes:
    """Return the address that the initial INVITE came from or was sent to."""
    if is_caller:
        return read_dialog_string(record, SOURCE_ADDRESS_INDEX)
    return read_leg_field(record, leg, LEG_DESTINATION_INDEX)


def read_party_socket(record: bytes, leg: int, is_caller: bool) -> bytes:
    """Return the listener that faces the party."""
    if is_caller:
        return read_dialog_string(record, CALLER_SOCKET_INDEX)
    return read_leg_field(record, leg, LEG_SOCKET_INDEX)


def read_party_routes(record: bytes, leg: int, is_caller: bool) -> bytes:
    """Return the route set to the party, as comma-separated Route values."""
    if is_caller:
        return read_dialog_string(record, CALLER_ROUTES_INDEX)
    return read_leg_field(record, leg, LEG_ROUTES_INDEX)


def read_party_trunk(record: bytes, leg: int, is_caller: bool) -> bytes:
    """Return the party's encoded `Trunk`, or empty bytes if none is stored."""
    trunks = read_optional_field_value(record, b"trunks")
    if not trunks or not is_gateway_party(record, leg, is_caller):
        return b""
    return find_value_by_name(trunks, b"" if is_caller else host_of(read_party_address(record, leg, False))) or b""


def host_of(address: bytes) -> bytes:
    """Return the IP address in `host:port;parameters`, without the brackets of IPv6."""
    p = address
    end = 0
    for i in range(len(address)):
        if p[i] == ord(";"):
            break
        if p[i] == ord(":"):
            end = i
    if end <= 0:
        return b""
    return p[1 : end - 1] if p[0] == ord("[") and end > 1 else p[:end]
