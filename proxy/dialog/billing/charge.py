"""The price of each attempt at a gateway, as the dialog record stores it, and the cost of the attempt that is answered.

The field is the number of entries ever added, a space, and a line for each attempt. Later versions may append to a line
after a tab. An entry is never changed, so the CDR's `gateways` alone says which one applies.
"""

from __future__ import annotations

from functools import lru_cache

import cython

from proxy.dialog.billing.account import read_caller_account
from proxy.dialog.billing.rate import Rate
from proxy.dialog.encoding.fields import read_optional_field_value
from proxy.dialog.encoding.header import read_answered_ms, read_steady_answer_ms, read_steady_end_ms
from proxy.dialog.encoding.optional_fields import (
    CALLED_USER_FIELD,
    CHARGES_FIELD,
    FORWARDED_BY_FIELD,
    GATEWAYS_TRIED_FIELD,
    INVOICE_NUMBERS_FIELD,
)
from proxy.dialog.view import DialogView

if not cython.compiled:
    from proxy.sip.grammar import find_byte

UNPRICED = 0  # such as a voicemail server after a failed forward
PRICED_BY_DECK = 1
PRICED_BY_POLICY = 2
NO_CAP = -1
NO_COST = -1
_MAX_ENTRIES = 40


class Charge:
    """What one attempt costs if it is answered, and against whose caps. Amounts are in millionths."""

    def __init__(self, gateway: bytes, number: bytes, rate: Rate, price_source: int) -> None:
        self.gateway = gateway
        self.number = number  # as the CDR's `dialled`
        self.rate = rate
        self.price_source = price_source
        self.account = b""  # empty if no cap applies
        self.cap = NO_CAP
        self.tenant_cap = NO_CAP
        self.utc_offset_s = 0  # of the zone in which the caps' periods begin
        self.destination = b""  # the country

    def encode(self) -> bytes:
        """Return the entry's line."""
        return b"%b %b %d %d %d %d %b %b %b" % (
            self.gateway,
            self.number,
            self.price_source,
            self.cap,
            self.tenant_cap,
            self.utc_offset_s,
            self.destination,
            self.account,
            self.rate.encoded,
        )


def add_charge(call: DialogView, line: bytes) -> bool:
    """Add an entry, and return False if the record has it. This is a change for `Dialog.update`."""
    stored = call.get_optional_field(CHARGES_FIELD)
    if not stored:
        return call.put_optional_field(CHARGES_FIELD, b"1 " + line)
    count, _, entries = stored.partition(b" ")
    lines = entries.split(b"\n")
    if line == lines[-1]:
        return False
    lines.append(line)
    number = int(count) + 1 if count.isdigit() else 1
    return call.put_optional_field(CHARGES_FIELD, b"%d %b" % (number, b"\n".join(lines[-_MAX_ENTRIES:])))


def find_answered_charge(record: bytes, may_guess: bool) -> Charge | None:
    """Return the entry of the gateway that has answered; None if there is none.

    A node may not have received the entry of its failed peer's last attempt. With `may_guess`, the result is then the
    latest entry that has a cap, so that the call does not escape it.
    """
    stored = read_optional_field_value(record, CHARGES_FIELD)
    if not stored or not read_answered_ms(record) or read_optional_field_value(record, CALLED_USER_FIELD):
        return None
    gateway = read_optional_field_value(record, GATEWAYS_TRIED_FIELD)
    if b" " in gateway:
        gateway = gateway.rpartition(b" ")[2]
    if not gateway:
        return None
    number = read_optional_field_value(record, INVOICE_NUMBERS_FIELD)
    number_end = find_byte(number, 0, len(number), 0)
    if number_end >= 0:
        number = number[:number_end]
    found = guess = None
    for charge in _decode_charges(stored):
        if charge is None:
            continue
        if charge.gateway == gateway and (not number or charge.number == number):
            if found is None or _is_for_payer(charge, record) or not _is_for_payer(found, record):
                found = charge
        elif may_guess and charge.account:
            guess = charge
    return guess if found is None else found


def find_capped_charge(call: DialogView) -> Charge | None:
    """Return the entry at whose price an answered call counts against a cap; None if it counts against none."""
    charge = find_answered_charge(call.encoded_record, True)
    return charge if charge is not None and charge.account else None


def compute_cost(call: DialogView, charge: Charge) -> int:
    """Return the cost of an answered call that has ended."""
    return charge.rate.cost(read_duration_ms(call.encoded_record))


def read_cost(record: bytes) -> int:
    """Return the `cost` in the CDR of an ended call; `NO_COST` if it has none."""
    charge = find_priced_charge(record)
    return NO_COST if charge is None else charge.rate.cost(read_duration_ms(record))


def find_priced_charge(record: bytes) -> Charge | None:
    """Return the charge that determines an ended call's cost; None if the call has no price."""
    charge = find_answered_charge(record, False)
    return None if charge is None or charge.price_source == UNPRICED else charge


def read_duration_ms(record: bytes) -> int:
    """Return the duration of an answered call that has ended, as its CDR states it."""
    end = read_steady_end_ms(record)
    answer = read_steady_answer_ms(record)
    return max(end - answer, 0)


def _is_for_payer(charge: Charge, record: bytes) -> bool:
    """Return True if an entry is that of the call's payer. Several users may forward a call to one number."""
    return charge.account == (read_optional_field_value(record, FORWARDED_BY_FIELD) or read_caller_account(record))


@lru_cache(1_024)  # the history, the CDR, the caps and the statistics each read the entries of an ended call
def _decode_charges(stored: bytes) -> list[Charge | None]:
    return [_decode_charge(line) for line in stored.partition(b" ")[2].split(b"\n")]


def _decode_charge(line: bytes) -> Charge | None:
    try:
        gateway, number, source, cap, tenant_cap, offset, destination, account, rate = line.split(b" ", 8)
        charge = Charge(gateway, number, _decode_rate(rate), int(source))
        charge.cap = int(cap)
        charge.tenant_cap = int(tenant_cap)
        charge.utc_offset_s = int(offset)
    except (OverflowError, TypeError, ValueError):  # a cluster peer may have sent invalid data
        return None
    charge.destination = destination
    charge.account = account
    return charge


@lru_cache(4_096)
def _decode_rate(text: bytes) -> Rate:
    return Rate(*map(int, text.partition(b"\t")[0].split(b" ")))
