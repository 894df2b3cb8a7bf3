"""The money that a call has reserved, as the dialog record stores it, and when it needs more.

The field's first line has the number of changes and the two renewal times. Each further line is a hold.
"""

from __future__ import annotations

from proxy.dialog.encoding.optional_fields import RESERVATION_FIELD
from proxy.dialog.store import DialogStore
from proxy.dialog.timers.renewal_time import read_renewal_time
from proxy.dialog.view import DialogView


class Hold:
    """An amount, in millionths, that a call has added to an account's total of one period."""

    def __init__(self, account: bytes, period: int, amount: int) -> None:
        self.account = account
        self.period = period
        self.amount = amount


class Reservation:
    """A call's holds. Until the answer, they may be those of several users who forward it."""

    def __init__(self) -> None:
        self.change_count = 0  # the replica with the higher one wins
        self.renew_after_s = 0  # the first renewal, counted from the answer; 0 for none
        self.renew_at = 0  # the Unix time of a later renewal; 0 for none
        self.holds: list[Hold] = []

    def sum_holds(self, account: bytes) -> int:
        """Return the amount that the call has reserved from an account."""
        total = 0
        for hold in self.holds:
            if hold.account == account:
                total += hold.amount
        return total

    def add_hold(self, added: Hold) -> None:
        """Add a hold, or add its amount to that of the same account and period."""
        for hold in self.holds:
            if hold.account == added.account and hold.period == added.period:
                hold.amount += added.amount
                return
        self.holds.append(Hold(added.account, added.period, added.amount))


def read_reservation(call: DialogView) -> Reservation:
    """Return a call's reservation, which is empty if it has none."""
    reservation, stored = Reservation(), call.get_optional_field(RESERVATION_FIELD)
    if not stored:
        return reservation
    lines = stored.split(b"\n")
    try:
        words = lines[0].split(b" ")
        reservation.change_count = int(words[0])
        reservation.renew_after_s = int(words[1])
        reservation.renew_at = int(words[2])
        for index in range(1, len(lines)):
            words = lines[index].split(b" ")
            reservation.holds.append(Hold(words[0], int(words[1]), int(words[2])))
    except (IndexError, OverflowError, ValueError):  # a cluster peer may have sent invalid data
        return Reservation()
    return reservation


def put_reservation(call: DialogView, reservation: Reservation) -> bool:
    """Assign a changed reservation. This is a change for `Dialog.update`."""
    encoded = b"%d %d %d" % (reservation.change_count + 1, reservation.renew_after_s, reservation.renew_at)
    for hold in reservation.holds:
        encoded += b"\n%b %d %d" % (hold.account, hold.period, hold.amount)
    return call.put_optional_field(RESERVATION_FIELD, encoded)


def count_elapsed_s(call: DialogView, store: DialogStore) -> int:
    """Return the seconds that an answered call has begun."""
    return store.ms_since_answer(call.encoded_record) // 1_000 + 1


def bring_renewal_forward(call: DialogView, now: int) -> bool:
    """Make a renewal due now, after a step of the system clock. Return False if the call needs none."""
    if not read_renewal_time(call.encoded_record):
        return False
    reservation = read_reservation(call)
    reservation.renew_at = now
    return put_reservation(call, reservation)
