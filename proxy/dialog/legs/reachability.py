"""When a party last announced a new address, and since when it has missed its pings (rules R34 and R35).

Each field holds one number for the callee and one for the caller.
"""

from __future__ import annotations

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.decoded import decode_numbers
from proxy.dialog.encoding.optional_fields import ADDRESS_CHANGES_FIELD, UNREACHABLE_FIELD
from proxy.dialog.view import Party

RemoteTarget = tuple[bytes, bytes]  # a Contact, and the address behind it if there is NAT


def read_address_time_ms(party: Party) -> int:
    """Return the Unix time of the request from which the record has a party's address."""
    return _read(party, ADDRESS_CHANGES_FIELD) or party.dialog.created_ms


def put_address_time_ms(party: Party, now_ms: int) -> bool:
    """Record that a party's own request has changed its address. Return False if nothing changes."""
    return _put(party, ADDRESS_CHANGES_FIELD, now_ms)


def put_new_address(party: Party, nat_address: bytes, socket: bytes, since_ms: int) -> bool:
    """Record that a party has moved without changing its Contact, and return True."""
    party.nat_address, party.socket = nat_address, socket
    put_address_time_ms(party, since_ms)
    return True


def refresh_targets(dialog: Dialog, own_target: RemoteTarget, other_target: RemoteTarget = (b"", b"")) -> None:
    """Store the sender's and the recipient's new targets after a 2xx to a re-INVITE or UPDATE (RFC 3261 §12.2).

    An empty Contact, which this node has not seen, changes nothing for its party.
    """
    if dialog.has_leg():
        dialog.sender().update_or_retry(_put_targets, own_target, other_target)


def _put_targets(sender: Party, own_target: RemoteTarget, other_target: RemoteTarget) -> bool:
    dialog = sender.dialog
    before = dialog.encoded_record
    if own_target[0]:
        sender.contact, sender.nat_address = own_target
    if dialog.encoded_record != before:
        put_address_time_ms(sender, dialog.store.wall_ms)
    if other_target[0]:
        sender.other.contact, sender.other.nat_address = other_target
    return dialog.encoded_record != before


def read_unreachable_since(party: Party) -> int:
    """Return the Unix time of the first ping that a party has missed; 0 if it has been heard from since."""
    return _read(party, UNREACHABLE_FIELD)


def put_unreachable_since(party: Party, since: int) -> bool:
    """Assign the time that `read_unreachable_since` returns. Return False if nothing changes."""
    return _put(party, UNREACHABLE_FIELD, since)


def _read(party: Party, field: bytes) -> int:
    return decode_numbers(party.dialog.get_optional_field(field), 2)[party.is_caller]


def _put(party: Party, field: bytes, value: int) -> bool:
    numbers = decode_numbers(party.dialog.get_optional_field(field), 2)
    numbers[party.is_caller] = value
    return party.dialog.put_optional_field(field, b"%d %d" % tuple(numbers) if any(numbers) else b"")
