"""Writes SIP messages as a pcap file, for Wireshark and sngrep."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address
from socket import IPPROTO_UDP
from typing import Final

from proxy.tracing.message_store import TracedMessage

_LINKTYPE_RAW: Final = 101  # a packet begins with its IPv4 or IPv6 header
_FILE_HEADER: Final = struct.pack("<IHHiIII", 0xA1B2C3D4, 2, 4, 0, 0, 65_535, _LINKTYPE_RAW)
_HOP_LIMIT: Final = 64


def build_pcap(messages: Iterable[TracedMessage]) -> bytes:
    """Return a pcap file with one UDP packet per message, whatever its transport was."""
    records = [_FILE_HEADER]
    for message in messages:
        packet = _build_packet(message)
        records += [struct.pack("<4I", *divmod(message.timestamp_us, 1_000_000), len(packet), len(packet)), packet]
    return b"".join(records)


def _build_packet(message: TracedMessage) -> bytes:
    source, source_port = _parse_hostport(message.source)
    destination, destination_port = _parse_hostport(message.destination)
    is_ipv4 = source.version == destination.version == 4
    addresses = b"".join(x.packed if is_ipv4 else _to_ipv6(x).packed for x in (source, destination))
    length = 8 + len(message.data)
    udp_header = struct.pack(">3H", source_port, destination_port, length)
    pseudo_header = addresses + struct.pack(">2H", IPPROTO_UDP, length)
    datagram = udp_header + _compute_checksum(pseudo_header + udp_header + message.data) + message.data
    if not is_ipv4:
        return struct.pack(">IHBB", 6 << 28, length, IPPROTO_UDP, _HOP_LIMIT) + addresses + datagram
    ip_header = struct.pack(">BxH4xBB", 0x45, 20 + length, _HOP_LIMIT, IPPROTO_UDP)
    return ip_header + _compute_checksum(ip_header + addresses) + addresses + datagram


def _parse_hostport(hostport: bytes) -> tuple[IPv4Address | IPv6Address, int]:
    host, _, port = hostport.decode().rpartition(":")
    return ip_address(host.strip("[]")), int(port)


def _to_ipv6(address: IPv4Address | IPv6Address) -> IPv6Address:
    return address if isinstance(address, IPv6Address) else IPv6Address(f"::ffff:{address}")


def _compute_checksum(data: bytes) -> bytes:
    """Return the Internet checksum (RFC 1071). A sum of 16-bit words with carry is the remainder modulo 0xFFFF."""
    return (0xFFFF - int.from_bytes(data + bytes(len(data) % 2)) % 0xFFFF).to_bytes(2)
