"""Recognises a device across changes of its address, so that its calls can follow it (rule R34).

Two bindings of an AoR belong to one device if they have the same `+sip.instance`, or else the same Call-ID (RFC 3261
§10.2). A REGISTER from a new address stores the device's former addresses in the binding. So the AoR and the address
that a call already has are enough to name the device.
"""

from __future__ import annotations

from zlib import crc32

from proxy.constants import SIP_PORT
from proxy.errors import BadMessage, CorruptRecord
from proxy.registrar.binding import Binding, decode_bindings
from proxy.registrar.layout import MOVES_FIELD, REGISTERED_FROM_HOSTS_FIELD, REGISTERED_SINCE_FIELD, TOMBSTONE_FLAG
from proxy.sip.uri import parse_uri

_MAX_FORMER_ADDRESSES = 6


def list_bindings(record: bytes | None) -> list[Binding]:
    """Decode a location record; one that is empty or corrupt has no bindings."""
    try:
        return decode_bindings(record) if record else []
    except CorruptRecord:
        return []


def contact_hostport(contact: bytes) -> bytes:
    """Return the host and port of a contact URI."""
    try:
        uri = parse_uri(contact)
    except BadMessage:
        return contact  # added manually, without validation
    return uri.hostport if uri.port else uri.hostport + b":%d" % SIP_PORT


def device_address(binding: Binding) -> bytes:
    """Return where a binding's REGISTER came from; empty if a proxy or a third party has sent it."""
    if binding.path or binding.flags & TOMBSTONE_FLAG or REGISTERED_FROM_HOSTS_FIELD in binding.optional_fields:
        return b""
    return binding.received or contact_hostport(binding.contact)


def record_moves(previous: list[Binding], changed: list[Binding], now_ms: int) -> None:
    """Give the bindings that a REGISTER has changed the former addresses of their devices."""
    addresses = [device_address(binding) for binding in changed]
    for binding in changed:
        old = _find_latest_binding(previous, binding)
        if old is None or not device_address(binding):
            binding.optional_fields.pop(MOVES_FIELD, None)  # another device may have taken the Contact over
        elif device_address(old) not in addresses:
            former = [_checksum(device_address(old)), *_former_addresses(old)]
            binding.optional_fields[MOVES_FIELD] = b" ".join([b"%d" % now_ms, *former[:_MAX_FORMER_ADDRESSES]])
        elif MOVES_FIELD in old.optional_fields:
            binding.optional_fields[MOVES_FIELD] = old.optional_fields[MOVES_FIELD]


def find_device(bindings: list[Binding], address: bytes, contact: bytes) -> Binding | None:
    """Return the latest binding of the device that is or was at an address. If several are, `contact` decides."""
    best, best_rank, checksum = None, (False, False, 0), _checksum(address)
    for binding in bindings if address else ():
        is_there = device_address(binding) == address
        rank = (binding.contact == contact, is_there, binding.replication_version)
        if (is_there or checksum in _former_addresses(binding)) and rank >= best_rank:
            best, best_rank = binding, rank
    return None if best is None else _find_latest_binding(bindings, best)


def arrival_time_ms(binding: Binding) -> int:
    """Return the Unix time since which a device has been registered at its address; 0 if that is unknown."""
    fields = binding.optional_fields
    text = fields.get(MOVES_FIELD, b"").partition(b" ")[0] or fields.get(REGISTERED_SINCE_FIELD, b"") + b"000"
    return int(text[:18]) if text.isdigit() else 0


def is_other_device(binding: Binding, device: Binding | None) -> bool:
    """Return True if a binding cannot be a new registration of `device`, which is None if its binding has gone."""
    if device is not None and (binding.instance or device.instance):
        return binding.instance.lower() != device.instance.lower()
    if device is not None and binding.call_id == device.call_id:
        return False
    has_coexisted = device is not None and 0 < arrival_time_ms(binding) // 1_000 < device.modified_at
    return has_coexisted or MOVES_FIELD in binding.optional_fields


def have_coexisted(record: bytes, old_address: bytes, new_address: bytes, time_ms: int) -> bool:
    """Return True if another device was already at `new_address` while one still used `old_address`, at `time_ms`."""
    bindings = list_bindings(record)
    old, new = find_device(bindings, old_address, b""), find_device(bindings, new_address, b"")
    if old is None or new is None or old.instance or old.call_id == new.call_id:
        return False
    return 0 < arrival_time_ms(new) // 1_000 < time_ms // 1_000


def _find_latest_binding(bindings: list[Binding], device: Binding) -> Binding | None:
    """Return the binding that a device has registered last. Each of its outbound flows (RFC 5626) counts alone."""
    latest = None
    for binding in bindings:
        if binding.instance or device.instance:
            is_same = binding.instance.lower() == device.instance.lower() and binding.reg_id == device.reg_id
        else:
            is_same = binding.call_id == device.call_id
        version = 0 if latest is None else latest.replication_version
        is_later = latest is None or (binding.replication_version, binding is device) > (version, False)
        if is_same and is_later and device_address(binding):
            latest = binding
    return latest


def _former_addresses(binding: Binding) -> list[bytes]:
    return binding.optional_fields.get(MOVES_FIELD, b"").split()[1:]


def _checksum(address: bytes) -> bytes:
    return b"%x" % crc32(address)
