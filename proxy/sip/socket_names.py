"""Conversion to and from the socket names in OpenSIPS tables, such as `udp:192.0.2.1:5060`."""

from __future__ import annotations

from typing import Final

_TRANSPORT_PARAM: Final = b";transport="


def to_opensips_socket(address: bytes) -> bytes:
    """Convert "host:port[;transport=x]" to OpenSIPS' "transport:host:port"."""
    hostport, _, transport = address.partition(_TRANSPORT_PARAM)
    return (transport.partition(b";")[0] or b"udp") + b":" + hostport


def convert_from_opensips_socket_name(name: bytes) -> bytes:
    """Convert OpenSIPS' "transport:host:port" to "host:port[;transport=x]"; b"" if invalid."""
    transport, _, hostport = name.partition(b":")
    return hostport if transport == b"udp" or not hostport else hostport + _TRANSPORT_PARAM + transport
